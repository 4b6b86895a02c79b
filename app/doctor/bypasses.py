"""Counts the downloads that bypassed this node, and maintains a finding about them for each registry.

A pull has bypassed this node if containerd got some of its bytes from elsewhere, usually straight from the registry.
The cause is looked for afterwards. A read by overlaybd (a lazy-loading snapshotter) also counts as a bypass if this
node redirects it to upstream.

A finding ends in one of three ways: a pull from its registry goes through this node; its cause in containerd's
configuration or in DNS is gone; or `BypassCause.seconds` have passed since the last bypass.
"""

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from cachetools import LRUCache, TTLCache

from app.content.reference import parse_registry
from app.doctor import bypass_causes
from app.doctor.bypass_causes import BypassCause
from app.doctor.finding import Finding
from app.errors import BadRequest, PeerdError
from app.pull_tracker.record import Pull
from app.settings import MirroredRegistry

log = logging.getLogger(__name__)

HOSTS_MAX = 64
"""The maximum number of hosts whose bypasses and errors are remembered. The least recently used is dropped first.

A limit is needed because clients choose the host names.
"""

RESOLVING_SECONDS = 60.0
"""The margin, in seconds, for matching an error or login challenge to a pull that bypassed this node.

An error this long before the pull's recorded start still belongs to the pull, because containerd resolves the image's
name before that start.
"""

_ERROR_SECONDS = 6 * 3600.0
"""How many seconds an error that was sent to containerd is remembered.

This must be longer than a pull takes, because the error is looked up when the pull has ended.
"""


@dataclass(slots=True)
class _Bypass:
    """The downloads from one host that have bypassed this node since the host's finding began.

    Attributes:
        at: the time of the latest bypass, in seconds since the epoch.
        cause: the explanation, or None while it still has to be looked for in containerd's configuration.
        is_of_configuration: whether the cause was found in containerd's configuration.
    """

    size_bytes: int
    at: float
    cause: BypassCause | None
    is_of_configuration: bool = False


class Bypasses:
    """Tracks the downloads that bypassed this node, and their causes.

    Args:
        hosts: the registries of `--hosts`. If it is empty, containerd's configuration is not checked for causes, so a
            bypass without another known cause is counted but gets no finding.
        count: called with the registry and the number of bytes of each bypass.
        clock: returns seconds since the epoch.
    """

    def __init__(
        self,
        hosts: Sequence[MirroredRegistry],
        count: Callable[[str, int], None],
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._hosts = hosts
        self._count = count
        self._clock = clock
        self._errors: TTLCache[str, tuple[float, BypassCause]] = TTLCache(HOSTS_MAX, _ERROR_SECONDS, timer=clock)
        self._challenged_at: LRUCache[str, float] = LRUCache(HOSTS_MAX)
        self._by_host: LRUCache[str, _Bypass] = LRUCache(HOSTS_MAX)

    def declined(self, registry: str, error: PeerdError) -> None:
        """Record that this node sent containerd an error.

        The error is reported only if containerd then pulls without this node.
        """
        registry = registry.lower()
        cause = bypass_causes.of_error(registry, error, self._hosts)
        # A timeout explains little, so prefer the error of an earlier request of the same pull.
        if cause is bypass_causes.NO_SOURCE:
            cause = self._error_since(registry, self._clock()) or cause
        self._errors[registry] = self._clock(), cause

    def challenged(self, registry: str) -> None:
        """Record that this node asked containerd to log in, as it does in every pull that needs a token or password.

        If containerd then sends no credential and bypasses this node, the missing credential is reported as the cause.
        An error that `declined` has recorded takes precedence.
        """
        self._challenged_at[registry.lower()] = self._clock()

    def got_credential(self, registry: str) -> None:
        """Forget the login challenge, because containerd has sent a credential.

        If the registry denies that credential, `declined` is called next.
        """
        self._challenged_at.pop(registry.lower(), None)

    def pulled(self, pull: Pull) -> None:
        """Examine a finished pull, and record any of its bytes that bypassed this node.

        If the pull went through this node without a bypass, end the finding for its registry.
        """
        registry = pull.registry
        if pull.state != "complete" or pull.is_before_peerd or pull.is_excluded or not is_host(registry):
            return
        if pull.bytes.bypassed:
            self._count(registry.lower(), pull.bytes.bypassed)
            cause = (
                bypass_causes.of_name(registry, self._hosts)
                or self._error_since(registry.lower(), pull.began_at)
                or self._challenge_since(registry.lower(), pull.began_at)
                or bypass_causes.of_snapshotter(pull.snapshotter)
            )
            self.add(registry, cause, pull.bytes.bypassed)
        elif pull.bytes.sent or pull.bytes.lazy:
            self._errors.pop(registry.lower(), None)
            self._challenged_at.pop(registry.lower(), None)
            self._by_host.pop(registry, None)

    def redirected(self, host: str, error: PeerdError, size_bytes: int) -> None:
        """Record that this node redirected a read of overlaybd to `host` because of `error`."""
        host = host.lower()
        if is_host(host):
            self._count(host, size_bytes)
            self.add(host, bypass_causes.of_redirect(host, error), size_bytes)

    def add(self, host: str, cause: BypassCause | None, size_bytes: int = 0) -> None:
        """Begin or renew the finding for a host.

        If `cause` is None, the finding is not shown until `explain` supplies a cause.
        """
        known = self._current().get(host)
        bypass = self._by_host[host] = _Bypass(size_bytes + (known.size_bytes if known else 0), self._clock(), cause)
        if cause is not None and (known is None or known.cause != cause):
            log.warning("%s", _finding(host, bypass, cause).line)

    def to_explain(self) -> list[str]:
        """Return the registries for which the caller should check containerd's configuration, and call `explain`.

        A registry is included if its bypass has no known cause yet. It is also included if the cause was found in the
        configuration, because the operator may have fixed the configuration since.
        """
        return [host for host, one in self._current().items() if one.cause is None or one.is_of_configuration]

    def explain(self, found: Mapping[str, BypassCause | None]) -> None:
        """Record what a check of containerd's configuration says about the registries whose pulls bypassed this node.

        `found` maps each registry to the fault in its configuration, or to None if the configuration is correct. For a
        correct configuration:

        - A finding that had blamed the configuration is removed.
        - A bypass that had no cause yet gets the cause `UNKNOWN`.
        """
        for host in found.keys() & self.to_explain():
            bypass = self._by_host[host]
            if found[host] is None and bypass.is_of_configuration:
                del self._by_host[host]
                continue
            cause = found[host] or bypass_causes.UNKNOWN
            if bypass.cause is None:
                log.warning("%s", _finding(host, bypass, cause).line)
            bypass.cause = cause
            bypass.is_of_configuration = found[host] is not None

    def unresolved(self) -> set[str]:
        """Return the host names whose failed DNS lookups are the cause of a current finding."""
        return {one.cause.unresolved for one in self._current().values() if one.cause and one.cause.unresolved}

    def resolved(self, name: str) -> None:
        """End the findings that a failed DNS lookup of `name` has caused, because the name resolves again."""
        for host, one in self._current().items():
            if one.cause and one.cause.unresolved == name:
                del self._by_host[host]

    def findings(self) -> dict[str, Finding]:
        """Return the current findings by host, beginning with the host that has the most bypassed bytes."""
        largest_first = sorted(self._current().items(), key=lambda pair: -pair[1].size_bytes)
        return {host: _finding(host, one, one.cause) for host, one in largest_first if one.cause is not None}

    def _current(self) -> dict[str, _Bypass]:
        now = self._clock()
        return {
            host: one
            for host, one in self._by_host.items()
            if now < one.at + (one.cause or bypass_causes.UNKNOWN).seconds
        }

    def _error_since(self, registry: str, began_at: float) -> BypassCause | None:
        at, cause = self._errors.get(registry, (0.0, None))
        return cause if at >= began_at - RESOLVING_SECONDS else None

    def _challenge_since(self, registry: str, began_at: float) -> BypassCause | None:
        at = self._challenged_at.get(registry)
        return bypass_causes.REFUSED if at is not None and at >= began_at - RESOLVING_SECONDS else None


def _finding(host: str, bypass: _Bypass, cause: BypassCause) -> Finding:
    seen = f"downloads bypassed peerd: {cause.why}"
    return Finding(host, cause.verdict, seen, cause.advice, cause.lines, bypass.size_bytes, cause.addition)


def is_host(text: str) -> bool:
    """Return whether `text` is a valid registry host. containerd accepts any text as the name of an image."""
    try:
        parse_registry(text)
    except BadRequest:
        return False
    return True
