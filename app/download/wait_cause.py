"""Tells what a client is waiting for while its chunk is being fetched, so that pull reports can show it."""

from typing import Literal, NamedTuple

from app.content.source import PeerCandidate, SourceKind
from app.download.bandwidth_limit import BandwidthLimits
from app.download.fetch import Fetch
from app.download.fetch_state import FetchState
from app.download.fill import Fill


class WaitCause(NamedTuple):
    """What a download is waiting for. `name` is the peer's name, the limit's option, or "CPU time"."""

    kind: Literal["upstream", "peer", "limit", "disk", "containerd"]
    name: str | None = None


UPSTREAM = WaitCause("upstream")
DISK = WaitCause("disk")
CONTAINERD = WaitCause("containerd")

CPU = WaitCause("limit", "CPU time")
"""peerd itself waits for CPU time, which other pods or its CPU limit withhold. The API counts that among the limits."""


def wait_of(fill: Fill, fetch: Fetch, limits: BandwidthLimits) -> WaitCause | None:
    """Return what a chunk's download is waiting for now.

    Return None if the fetch is switching to another source, or is reading from containerd's store.
    """
    if limits.upstream.is_waiting(fetch.demand):
        return WaitCause("limit", "--cluster-upstream-limit")
    if limits.download.is_waiting(fetch.demand):
        return WaitCause("limit", "--download-limit")
    if fill.lock.locked() and fill.index not in fill.entry.elsewhere:  # A thread holds the lock while it writes.
        return DISK
    if fetch.state in {FetchState.QUEUED_FOR_UPSTREAM, FetchState.AT_UPSTREAM}:
        return UPSTREAM
    candidate = None if fetch.transfer is None else fetch.transfer.candidate
    if candidate is None or candidate.kind is SourceKind.CONTAINERD:
        return None
    if candidate.kind is SourceKind.UPSTREAM or (isinstance(candidate, PeerCandidate) and candidate.is_relaying()):
        return UPSTREAM
    return WaitCause("peer", candidate.name)
