"""One record for each host, which says how that host is doing.

A host is a registry's name, a mirror's URL, or the name of any other server. Only a host that has recently been slow or
has failed has a record. Requests write it, and read it to save a wait. `app.access.outages` adds what its clients have
waited for, and `app.doctor` reports it.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass, field
from enum import Enum, auto

from cachetools import LRUCache, TLRUCache

from app.content.requester import Requester
from app.errors import (
    LoginWanted,
    PeerdError,
    UpstreamBlocked,
    UpstreamDenied,
    UpstreamDown,
    UpstreamUnavailable,
    UpstreamUntrusted,
    anew,
    os_error_of,
)
from app.upstream.config import normal_registry
from app.upstream.messages import Hop, UpstreamResponse

log = logging.getLogger(__name__)

KNOWN_SECONDS = 600.0
"""How long a record lasts if nothing is added. The kubelet repeats a failed pull within 300 s."""

HOSTS_MAX, CLIENTS_MAX = 4096, 64
"""Clients can name any number of hosts, and make up any number of credentials for each."""


class Probed(Enum):
    """The result of a probe: a request without a credential that tests whether upstream has an outage."""

    UP = auto()
    SILENT = auto()
    """Upstream has accepted the connection, but has not responded in time."""

    DOWN = auto()


@dataclass(slots=True)
class Pause:
    """A period after a 429, in which the requests with the same `Hop.quota` either wait or fail.

    A 503 causes no pause, because it may concern a single file.

    Attributes:
        since: when the first of the consecutive pauses began.
        until: when this pause ends.
        has_retry_after: whether the host sent `Retry-After`.
        count: how many consecutive pauses came before this pause.
        probe: a lock that lets one request test the host after the pause. Other requests wait briefly for its result.
    """

    since: float
    until: float
    has_retry_after: bool
    count: int
    probe: asyncio.Lock = field(default_factory=asyncio.Lock, repr=False)


@dataclass(slots=True)
class Unanswered:
    """How the access checks of one client have failed.

    Attributes:
        waited_seconds: the longest wait without a response. A slow failure counts as the longest possible wait, and as
            an infinite one if it has proved an outage.
        of_pull: the failure that stands for the rest of the client's pull, until `pull_ends_at`.
    """

    waited_seconds: float = 0.0
    of_pull: PeerdError | None = None
    pull_ends_at: float = -math.inf


@dataclass(slots=True)
class Outage:
    """How a host has failed since its last response.

    Attributes:
        error: the error of the latest request, which has ended at `failed_at`.
        cause: the type of the connection error behind `error`.
        probed: the result of the last probe.
        clients: the clients whose access checks have got no usable response.
        containerd_left_at: when this node last failed a first attempt for a tag, and so sent containerd to the host.
        containerd_timed_out_at: when containerd last came back from there after a timeout.
    """

    error: PeerdError | None = None
    cause: type[OSError] | None = None
    failed_at: float = -math.inf
    probed: Probed = Probed.UP
    clients: LRUCache[Hashable, Unanswered] = field(default_factory=lambda: LRUCache(CLIENTS_MAX))
    containerd_left_at: float = math.inf
    containerd_timed_out_at: float = -math.inf

    def of(self, client: Hashable) -> Unanswered:
        """Return how a client's access checks have failed."""
        return self.clients.get(client) or Unanswered()

    def is_down(self, seconds: float) -> bool:
        """Return whether the host fails for all clients, by the standard of an access check with this time limit.

        A silent probe alone shows only that the host is slow, and a timeout alone may be due to one credential.
        """
        has_timed_out = max((one.waited_seconds for one in self.clients.values()), default=0.0) >= seconds
        return self.probed is Probed.DOWN or (self.probed is Probed.SILENT and has_timed_out)


@dataclass(slots=True)
class HostRecord:
    """How a host is doing. A response replaces `outage`, but leaves the other fields.

    Attributes:
        pauses: by `Hop.quota`. An expired pause stays until a request has another result than a 429.
        first_byte_seconds: how long a transfer waits for its response until `slow_until`, after others have timed out.
        is_dns_silent: whether DNS did not respond to the last lookup of the host's name.
        until: when the record expires.
    """

    outage: Outage = field(default_factory=Outage)
    pauses: LRUCache[Hashable, Pause] = field(default_factory=lambda: LRUCache(CLIENTS_MAX))
    first_byte_seconds: float = 0.0
    slow_until: float = -math.inf
    is_dns_silent: bool = False
    until: float = -math.inf


class Hosts:
    """The records of all hosts. Use this object only on the event loop.

    Pods have their own records, because they lack the node's certificates and headers, and may fail for that.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self._records = TLRUCache[Hashable, HostRecord](HOSTS_MAX, lambda _host, record, _now: record.until, clock)

    def get(self, host: str, requester: Requester = Requester.NODE) -> HostRecord:
        """Return the record of a host, or a blank one that is not stored."""
        return self._records.get((normal_registry(host), requester)) or HostRecord()

    def keep(self, host: str, requester: Requester = Requester.NODE, seconds: float = 0.0) -> HostRecord:
        """Return the record of a host in order to add to it, and keep that record for at least `seconds`."""
        record = self.get(host, requester)
        record.until = max(record.until, self.clock() + max(seconds, KNOWN_SECONDS))
        self._records[normal_registry(host), requester] = record
        return record

    def note_response(self, host: str, requester: Requester = Requester.NODE) -> None:
        """End the outage of a host."""
        self.get(host, requester).outage = Outage()

    def note_failure(self, host: str, error: PeerdError, requester: Requester = Requester.NODE) -> None:
        """Record why a host has given no usable response. An untrusted certificate is logged, but only once."""
        cause = os_error_of(error)
        if type(error) is UpstreamUnavailable and cause is None:  # This node may just be busy.
            return
        outage = self.keep(host, requester).outage
        if isinstance(error, UpstreamUntrusted) and str(outage.error) != str(error):
            log.warning("%s", error)
        outage.error, outage.failed_at = anew(error), self.clock()
        outage.cause = None if cause is None else type(cause)

    async def watch(
        self, host: str, requester: Requester, asking: Awaitable[tuple[Hop, UpstreamResponse]]
    ) -> tuple[Hop, UpstreamResponse]:
        """Return the result of a request to a host, with all its logins and redirects, and record how it has ended."""
        try:
            hop, response = await asking
        except (UpstreamUnavailable, UpstreamBlocked) as error:
            self.note_failure(host, error, requester)
            raise
        except UpstreamDenied as denial:
            if not isinstance(denial, LoginWanted):  # A registry may send its challenge while its logins hang.
                self.note_response(host, requester)
            raise
        if response.status >= 500 and response.status != 501:  # 501: the server does not support HEAD.
            self.note_failure(host, UpstreamDown(f"{host} answers {response.status}"), requester)
        else:
            self.note_response(host, requester)
        return hop, response
