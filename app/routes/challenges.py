"""Decides where containerd is asked to log in: at peerd, or at the server that the registry names (decision 0023)."""

import socket

from fastapi import Request

from app.content.pull_token import PullToken
from app.content.requester import Requester
from app.errors import UpstreamDenied
from app.routes.node import node_of
from app.routes.responses import clients
from app.settings.values import Address, split_host_port
from app.upstream.auth.challenge import challenges

REGISTRY = "peerd.registry"
"""The key in a request's ASGI scope for the name of the registry that the request is for."""


def is_local(request: Request) -> bool:
    """Return whether the request comes from a local client over loopback, so that a password stays on the node.

    Both the connection and the `Host` header must be loopback, because a remote request that passes a proxy or a NAT
    can have a loopback address in one of the two. A pod's request is never local.
    """
    if request.client is None or node_of(request).access.requester is Requester.POD:
        return False
    try:
        host, port = split_host_port(request.headers.get("Host", ""))
    except ValueError:
        return False
    if not _is_loopback(host) or not (port is None or port.isdecimal()):
        return False
    client = request.client.host
    # A rule that masquerades all outgoing traffic replaces a loopback source with one of the node's other addresses.
    return _is_loopback(client) or (_is_loopback(request.scope["server"][0]) and _is_own_address(client))


def _is_loopback(host: str) -> bool:
    return Address(host.removeprefix("::ffff:"), 0).is_loopback


def _is_own_address(host: str) -> bool:
    """Return whether this node has the IP address `host`.

    The kernel chooses an address as the source for itself only if the address is local. Connecting a datagram socket
    sends nothing. `bind` would be no test, because it accepts any address with `ip_nonlocal_bind`.
    """
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((host, 9))
            return bool(probe.getsockname()[0] == host)
    except OSError:
        return False


def can_log_in_here(request: Request) -> bool:
    """Return whether the client would send peerd its pull secret after a challenge.

    That is true if the client is containerd on this node, and its request has no `Authorization` header.
    """
    is_containerd = clients.is_containerd(request.scope["headers"])
    return is_containerd and "authorization" not in request.headers and is_local(request)


def challenges_for(request: Request, denial: UpstreamDenied) -> list[str]:
    """Return the `WWW-Authenticate` values for a denied request; an empty list if a login would not help.

    Each challenge is a separate value, because containerd reads only one challenge from each header. If the registry
    uses tokens, a local containerd is sent to peerd's own token server.
    """
    headers = request.scope["headers"]
    if not clients.logs_in(headers) or PullToken.of(request.headers.get("Authorization")):
        return []
    offered = challenges(denial.challenge)
    if any(one.scheme == "bearer" for one in offered):
        # When containerd comes back to peerd after failing at the registry, it must not repeat a failed login, because
        # registries lock accounts after a few failures.
        is_retry = request.method == "HEAD" and clients.has_asked_registry(headers)
        if can_log_in_here(request):
            realm = f"{request.scope['scheme']}://{request.headers['Host']}/v2/token{'?retry=1' if is_retry else ''}"
            return [f'Bearer realm="{realm}",service="{request.scope[REGISTRY]}"']
        if is_retry:
            return []
    return [one.text for one in offered]
