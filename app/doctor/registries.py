"""Finds the listed registries that are down or rate-limit this node, from its own requests. Sends no request.

Equal causes have equal texts, so an outage for all nodes is one finding in the cluster's report. Other nodes' clients
can read these texts, so they neither name a repository nor quote an error.
"""

from collections.abc import Callable
from typing import NamedTuple

from cachetools import TTLCache

from app.doctor.bypasses import HOSTS_MAX
from app.doctor.finding import Finding, warning
from app.errors import (
    UpstreamBlocked,
    UpstreamDown,
    UpstreamLimited,
    UpstreamUnresolved,
    UpstreamUntrusted,
)
from app.upstream.config import normal_registry
from app.upstream.hosts import KNOWN_SECONDS, Hosts, Outage


class _Cause(NamedTuple):
    why: str
    advice: str
    what: str = "peerd cannot reach this registry, or a host that it refers to"


_CHECK_NETWORK = "if only some nodes report this, check their firewall, routes and proxy; otherwise, check the registry"

_UNRESOLVED = _Cause("DNS gives no address", "check the name servers that peerd uses")
_UNTRUSTED = _Cause(
    "the certificate is not trusted", "put its CA into --upstream-ca, which trusts that CA for all upstreams"
)
_BLOCKED = _Cause("a firewall or a CDN responds with 403", "have the node's address unblocked, or use a proxy")
_TIMED_OUT = _Cause("requests time out", _CHECK_NETWORK)
_NO_CONNECTION = _Cause("connections are refused, reset or have no route", _CHECK_NETWORK)
_BROKEN = _Cause("TLS fails, a proxy refuses, or the response is broken", "see peerd's log")
_SERVER_ERRORS = _Cause("the responses are server errors (5xx)", "check the registry, and any proxy in front of it")
_LIMITED = _Cause(
    "the responses are 429, so images that no node has may fail, and tags may be stale",
    "pull with an account that has a higher limit, or wait until the limit ends",
    "this registry is rate-limiting pulls",
)


class UnreachableRegistries:
    """Reports the registries whose latest request from this node has failed. `is_listed` says which may be named.

    Only registries that a client has recently asked for are reported. peerd also makes requests in the background, and
    the default list has registries that a cluster with restricted egress never uses.
    """

    def __init__(self, hosts: Hosts, is_listed: Callable[[str], bool]) -> None:
        self._hosts = hosts
        self._is_listed = is_listed
        self._wanted: TTLCache[str, None] = TTLCache(HOSTS_MAX, KNOWN_SECONDS, hosts.clock)

    def note_client(self, registry: str) -> None:
        """Record that a client has asked this node for content of `registry`."""
        if self._is_listed(registry):
            self._wanted[normal_registry(registry)] = None

    def findings(self) -> list[Finding]:
        """Return a warning for each registry that is down or rate-limiting. The subject is the registry's name.

        It is no failure, because peerd still serves what the cluster has, and an outage must not fail its checks.
        """
        causes = {name: _cause_of(self._hosts.get(name).outage) for name in sorted(self._wanted)}
        return [warning(name, f"{cause.what}: {cause.why}", cause.advice) for name, cause in causes.items() if cause]


def _cause_of(outage: Outage) -> _Cause | None:
    """Return why the registry is unusable, or None if its record does not show that it is."""
    match outage.error:
        case UpstreamUnresolved():
            return _UNRESOLVED
        case UpstreamUntrusted():
            return _UNTRUSTED
        case UpstreamLimited():
            return _LIMITED
        case UpstreamBlocked():
            return _BLOCKED
        case _ if outage.cause is TimeoutError:
            return _TIMED_OUT
        case UpstreamDown():
            return _SERVER_ERRORS if outage.cause is None else _NO_CONNECTION
        case _:
            return None if outage.cause is None else _BROKEN
