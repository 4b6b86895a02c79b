"""The listening sockets of a node."""

import errno
import socket
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from ipaddress import ip_address

from app.server.handover import Inherited
from app.server.limits import connections_max
from app.settings import Address, Settings

LOCALHOST = "localhost"
"""The name of an additional socket at 127.0.0.1, which is opened if `--http-addr` is at `[::1]` or `[::]`.

A hand-written `hosts.toml` must address such a node as `localhost`. On some systems, such as Ubuntu, that name resolves
only to 127.0.0.1.
"""

MIRROR = "mirror"
"""The name of the socket that serves the API of `--http-addr` with TLS. The `hosts.toml` files from peerd name it."""


class ListenError(Exception):
    """A listener cannot be opened."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """The address at which a socket listens, and the command-line option that sets the address.

    With `is_dual_stack`, a socket at `[::]` also accepts IPv4.
    """

    option: str
    address: Address
    is_dual_stack: bool = False


def bind(endpoint: Endpoint, inherited: Inherited | None = None) -> socket.socket:
    """Return a socket that listens at the endpoint: an inherited socket if there is one, and otherwise a new socket.

    Raises ListenError, whose message has the option and the cause.
    """
    address = endpoint.address
    try:
        listener = inherited.take(address, is_dual_stack=endpoint.is_dual_stack) if inherited else None
        if listener is not None:
            return listener
        listener = _create_server(endpoint)
    except OSError as error:
        advice = "; stop the program that uses it, or set another address" if error.errno == errno.EADDRINUSE else ""
        raise ListenError(
            f"{endpoint.option}: cannot listen on {address}: {error.strerror or error}{advice}"
        ) from error
    if address.is_loopback:
        # BBR, the default on some hosts, paces packets with timers. That is useless on loopback, and costs a tenth of
        # the throughput. Every process may choose Reno (tcp(7)), except in sandboxes. Accepted connections inherit it.
        with suppress(OSError):
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
    return listener


def endpoints_of(settings: Settings) -> dict[str, Endpoint]:
    """Return the endpoints at which a node listens for HTTP, by the name of their listener.

    Gossip and Serf are not included. They open their own sockets, whose wildcard addresses accept IPv4 and IPv6.
    """
    http = settings.http_addr
    endpoints = {"http": Endpoint("--http-addr", http)}
    if http.host in {"::1", "::"} and http.port != 0:
        endpoints[LOCALHOST] = Endpoint(f"--http-addr {http}, as localhost", Address("127.0.0.1", http.port))
    if http.port != 0:
        endpoints[MIRROR] = Endpoint(f"--http-addr {http}, with TLS for containerd", http.mirror_listener)
    for_other_hosts = {
        "metrics": settings.metrics_addr,
        "hub": settings.hub_addr,
        "peer": None if settings.alone else settings.peer_addr,
    }
    for name, address in for_other_hosts.items():
        if address is not None:
            endpoints[name] = _reachable_at(settings.advertise_host, f"--{name}-addr", address)
    return endpoints


def _reachable_at(advertised_host: str, option: str, address: Address) -> Endpoint:
    """Return the endpoint for `address`, such that other hosts can reach it at `advertised_host`.

    If `address` is a wildcard of the other IP version than `advertised_host`, the endpoint is `[::]` for both IPv4 and
    IPv6. Both versions are enabled only in that case, because a firewall may protect only one of them.
    """
    if address.is_wildcard and _is_other_family(advertised_host, address.host) and socket.has_dualstack_ipv6():
        return Endpoint(option, Address("::", address.port), is_dual_stack=True)
    return Endpoint(option, address)


def _is_other_family(host: str, wildcard: str) -> bool:
    try:
        return ip_address(host).version != ip_address(wildcard).version
    except ValueError:  # The host is a DNS name.
        return False


@contextmanager
def listening(settings: Settings, inherited: Inherited) -> Iterator[Mapping[str, socket.socket]]:
    """Yield the node's listening sockets by name, new or `inherited`, and close them at the end of the block.

    Raises ListenError if a socket cannot be opened. A node calls this early in its start, so that an unusable
    address is reported before the cache is loaded.
    """
    with ExitStack() as stack:
        listeners = {
            name: stack.enter_context(bind(endpoint, inherited)) for name, endpoint in endpoints_of(settings).items()
        }
        inherited.close_rest()
        yield listeners


def bound(listeners: Mapping[str, socket.socket]) -> dict[str, str]:
    """Return the address of each socket by its name, with the port that was actually bound."""
    return {name: str(Address(*listener.getsockname()[:2])) for name, listener in listeners.items()}


def check_addresses(settings: Settings) -> None:
    """Raise ListenError for an address at which this host cannot listen.

    An address in use is not an error, because the process that listens there may hand it over.
    """
    for endpoint in endpoints_of(settings).values():
        if not _is_taken(endpoint):
            bind(endpoint).close()


def taken_address(settings: Settings) -> Address | None:
    """Return one of this node's addresses at which another process listens, or None if there is none."""
    endpoints = list(endpoints_of(settings).values())
    if not settings.alone:
        endpoints.append(Endpoint("--gossip-addr", settings.gossip_addr))
    return next((endpoint.address for endpoint in endpoints if _is_taken(endpoint)), None)


def _is_taken(endpoint: Endpoint) -> bool:
    try:
        _create_server(endpoint).close()
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False


def _create_server(endpoint: Endpoint) -> socket.socket:
    address = endpoint.address
    return socket.create_server(
        (address.host, address.port),
        family=socket.AF_INET6 if ":" in address.host else socket.AF_INET,
        backlog=connections_max(),
        dualstack_ipv6=endpoint.is_dual_stack,
    )
