"""A client reads through a real cache and swarm, while the only holder hardly sends."""

import asyncio
import random
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from app.cache.hashing import checksum_of
from app.concurrency.tasks import Tasks
from app.content.byte_range import ByteRange
from app.content.location import Location
from app.content.source import Candidate, Content, Sink, SourceKind
from app.download.bandwidth_limit import BandwidthLimit, BandwidthLimits, Booking
from app.errors import ContentChanged, RangesUnsupported, TooManyConnections, UpstreamDown
from app.observability.metrics import Metrics
from app.swarm import failover
from app.swarm.client import ChunkRequest, Peers
from app.swarm.client.peer_client import ProgressSink
from app.swarm.policy import Bitfields, Delays, Leases, Ranking, Reply, download_rate
from app.swarm.policy.failover import lease_name
from app.swarm.swarm import Swarm
from tests.content.core import UPSTREAM, RunningCore, no_limits, running_core
from tests.swarm.members import Gossip, members

pytestmark = pytest.mark.system

CHUNK = 4096
DATA = random.Random(1).randbytes(8 * CHUNK)


class Holder:
    """Sends single bytes until it has recovered, which a request for its bit field also causes."""

    def __init__(self) -> None:
        self.delays = Delays(time.monotonic)
        self.has_recovered = False

    async def get_chunk(self, request: ChunkRequest, span: ByteRange, progress_sink: ProgressSink) -> Reply:
        if progress_sink.sink is None:
            self.has_recovered = True
            return Reply(chunks=0xFF)
        data = memoryview(DATA)[request.chunk.start : request.chunk.stop]
        skip = span.start - request.chunk.start
        progress_sink.began = time.perf_counter()
        progress_sink.sink.expect_checksum(checksum_of(bytes(data)))
        progress_sink.has_headers = True
        while not self.has_recovered:
            progress_sink.write(skip, data[progress_sink.received : progress_sink.received + 1])
            await asyncio.sleep(0.05)
        await asyncio.to_thread(progress_sink.write, skip, data[progress_sink.received :])
        return Reply()


class Upstream:
    """With an error, it raises that after some bytes, or is silent for a TimeoutError. The holder then recovers."""

    kind, name, trusted = SourceKind.UPSTREAM, "upstream", True

    def __init__(self, error: type[Exception] | None = None) -> None:
        self.holder = Holder()
        self.asked = 0
        self._error = error

    def candidates(self, _content: Content, _chunk: int) -> Iterator[Candidate]:
        yield self

    async def fetch(self, span: ByteRange, sink: Sink) -> None:
        self.asked += 1
        if self._error is None:
            await asyncio.to_thread(sink.write, DATA[span.start : span.stop])
            return
        try:
            if self._error is TimeoutError:
                await asyncio.Event().wait()
            sink.write(DATA[span.start : span.start + 100])
            raise self._error("no")
        finally:
            self.holder.has_recovered = True


class Bookings:
    """Grants all time within a limit at once, and adds it up."""

    seconds = 0.0

    async def book(self, seconds: float, *, is_urgent: bool) -> Booking:
        self.seconds += seconds
        return Booking(0.0, is_granted=True)


@pytest.fixture(autouse=True)
def _impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(download_rate, "MEASURE_SECONDS", 0.2)
    monkeypatch.setattr(download_rate, "HINDERED_SHARE_MAX", 1.0)


@asynccontextmanager
async def after_read(
    folder: Path,
    upstream: Upstream,
    leases: Leases,
    limits: BandwidthLimits | None = None,
    location: Location | None = UPSTREAM,
) -> AsyncIterator[RunningCore]:
    rng, metrics = random.Random(1), Metrics("node-0")
    peers = Peers(Gossip(members(2)), upstream.holder, Ranking(time.monotonic, rng), Bitfields(rng), metrics=metrics)
    async with Tasks() as tasks:
        limits = limits or no_limits(tasks)
        swarm = Swarm(
            peers,
            [],
            upstream,
            leases,
            chunk_size=CHUNK,
            rng=rng,
            metrics=metrics,
            tasks=tasks,
            upstream_rate_max=limits.rate,
        )
        async with running_core(folder, swarm, chunk_size=CHUNK, limits=limits) as core:
            await core.cached(DATA, location=location)
            assert not peers.ranking.failing(), "slow is not dead"
            yield core
            await core.assert_nothing_is_left_behind()


async def test_a_fast_upstream_sends_one_copy(tmp_path: Path) -> None:
    leases = Leases()
    async with after_read(tmp_path, Upstream(), leases) as core:
        assert core.counts.received[SourceKind.UPSTREAM] == len(DATA)
        assert leases.lease_holder(lease_name("url:test"), 0) == "node-0"


@pytest.mark.parametrize("error", [UpstreamDown, TooManyConnections, ContentChanged, RangesUnsupported, TimeoutError])
async def test_the_holder_is_used_if_upstream_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: type[Exception]
) -> None:
    monkeypatch.setattr(failover, "JUDGE_SECONDS", 0.1)
    upstream = Upstream(error)
    async with after_read(tmp_path, upstream, Leases()):
        assert upstream.asked == 1


async def test_a_failover_keeps_to_both_limits(tmp_path: Path) -> None:
    rate, bookings = len(DATA), [Bookings(), Bookings()]
    async with Tasks() as tasks:
        limits = BandwidthLimits(*(BandwidthLimit(rate, one, tasks) for one in bookings))
        async with after_read(tmp_path, Upstream(), Leases(), limits) as core:
            assert core.counts.received[SourceKind.UPSTREAM] == len(DATA)
    assert all(round(one.seconds * rate) >= len(DATA) for one in bookings)


@pytest.mark.parametrize("cause", ["a low limit", "no pull-through"])
async def test_no_lease_is_taken_in_vain(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cause: str) -> None:
    upstream, leases = Upstream(), Leases()
    check = failover.FailoverRunner.check

    def recover_after_check(*arguments) -> bool:
        upstream.holder.has_recovered = True
        return check(*arguments)

    monkeypatch.setattr(failover.FailoverRunner, "check", recover_after_check)
    monkeypatch.setattr(download_rate.DownloadRate, "slow_speed", lambda *_, **__: CHUNK)
    rate, location = (2 * CHUNK, UPSTREAM) if cause == "a low limit" else (None, None)
    async with Tasks() as tasks:
        limits = BandwidthLimits(BandwidthLimit(None, Bookings(), tasks), BandwidthLimit(rate, Bookings(), tasks))
        async with after_read(tmp_path, upstream, leases, limits, location):
            assert leases.lease_holder(lease_name("url:test"), 0) is None
            assert upstream.asked == 0


async def test_a_starved_node_does_not_blame_the_holder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    upstream, reports = Upstream(), []
    upstream.holder.delays.starved(1000)

    def note_and_recover(_rate: object, _sender: str, *, is_hindered: bool) -> None:
        reports.append(is_hindered)
        upstream.holder.has_recovered = True

    monkeypatch.setattr(download_rate.DownloadRate, "sending", note_and_recover)
    async with after_read(tmp_path, upstream, Leases()):
        assert set(reports) == {True}


async def test_upstream_is_not_asked_if_another_node_has_the_lease(tmp_path: Path) -> None:
    upstream, leases = Upstream(), Leases()
    leases.ask(lease_name("url:test"), 0, "node-1", same_zone=True)
    async with after_read(tmp_path, upstream, leases):
        assert upstream.asked == 0
