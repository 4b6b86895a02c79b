"""Limits for received bytes: their logic in virtual time, and fetches that wait for them."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from app.concurrency.tasks import Tasks
from app.content.byte_range import ByteRange
from app.content.source import Demand, SourceKind
from app.download.bandwidth_limit import (
    BURST_SECONDS,
    RETRY_SECONDS_MAX,
    YIELD_SECONDS,
    BandwidthLimit,
    BandwidthLimits,
    Booking,
    OwnSchedule,
    Scheduler,
)
from app.download.fetch import CHECK_SECONDS, SHORT_IDLE_SECONDS
from tests.content.core import CHUNK, Behaviour, FakeSource, ignores_ranges, pattern, running_core
from tests.download.limited import MIB, receive, receive_many
from tests.support.virtual_time import in_virtual_time
from tests.support.waiting import until


@pytest.mark.parametrize("at_once", [1, 8])
@pytest.mark.parametrize(("rate", "size"), [(10_000, MIB), (4 * MIB, MIB), (100 * MIB, MIB), (MIB, 4096)])
@in_virtual_time
async def test_rate_is_kept(rate: int, size: int, at_once: int) -> None:
    chunks = max(8, 8 * rate // size)
    async with Tasks() as tasks:
        await asyncio.sleep(100)  # Idle time is not saved up.
        end = await receive_many(
            BandwidthLimit(rate, OwnSchedule(), tasks), chunks, awaited=True, at_once=at_once, size=size
        )
    assert chunks * size / (end - 100) == pytest.approx(rate, rel=0.03)


@in_virtual_time
async def test_client_goes_before_prefetching() -> None:
    async with Tasks() as tasks:
        limit = BandwidthLimit(MIB, OwnSchedule(), tasks)
        demands = [Demand(awaited=False) for _ in range(5)]
        fetches = asyncio.gather(*(receive(limit, MIB, demand) for demand in demands))
        await asyncio.sleep(0.5)
        demands[4].awaited = True
        assert await receive(limit, MIB, Demand(awaited=True)) == pytest.approx(2 - BURST_SECONDS)
        assert [round(began) for began in await fetches] == [3, 4, 5, 6, 1]


@pytest.mark.parametrize("is_same_node", [False, True])
@in_virtual_time
async def test_background_work_goes_on_while_clients_use_up_the_limit(is_same_node: bool) -> None:
    async with Tasks() as tasks:
        schedule = OwnSchedule()
        limits = [BandwidthLimit(MIB, schedule, tasks) for _ in range(3)]
        clients = asyncio.gather(*(receive_many(limit, 60, awaited=True) for limit in limits[:2]))
        await asyncio.sleep(1)
        began = await receive(limits[0 if is_same_node else 2], MIB, Demand(awaited=True, is_background=lambda: True))
        await clients
    assert YIELD_SECONDS < began < 2 * YIELD_SECONDS


@pytest.mark.parametrize(("arrive", "seconds"), [(0, 0), (MIB, 1), (3 * MIB, 3)])
@in_virtual_time
async def test_only_bytes_that_arrive_count(arrive: int, seconds: int) -> None:
    async with Tasks() as tasks:
        limit = BandwidthLimit(MIB, OwnSchedule(), tasks)
        first = await receive(limit, MIB, Demand(awaited=True), arrive=arrive)
        assert await receive(limit, MIB, Demand(awaited=True)) - first == pytest.approx(seconds, abs=0.01)


@in_virtual_time
async def test_the_wait_is_counted() -> None:
    async with Tasks() as tasks:
        waited: list[float] = []
        demand = Demand(awaited=True)
        await receive(BandwidthLimit(MIB, OwnSchedule(), tasks, waited=waited.append), 5 * MIB, demand)
    assert demand.waits.limit_seconds == pytest.approx(5, abs=0.25)
    assert sum(waited) == pytest.approx(5, abs=0.25)


@in_virtual_time
async def test_refused_prefetching_comes_back_one_after_another() -> None:
    schedule = OwnSchedule()
    await schedule.book(60, is_urgent=True)
    refusals = [await schedule.book(1, is_urgent=False) for _ in range(7)]
    assert refusals == [Booking(min(wait, RETRY_SECONDS_MAX), is_granted=False) for wait in range(1, 8)]


class Gate:
    """A scheduler that grants nothing until it is opened, and then everything."""

    def __init__(self) -> None:
        self.asked, self.opened = asyncio.Event(), asyncio.Event()

    async def book(self, seconds: float, *, is_urgent: bool) -> Booking:
        self.asked.set()
        await self.opened.wait()
        return Booking(0, is_granted=True)


@asynccontextmanager
async def limited(which: str, scheduler: Scheduler) -> AsyncIterator[BandwidthLimits]:
    async with Tasks() as tasks, asyncio.timeout(30):
        yield BandwidthLimits(
            *(BandwidthLimit(MIB if name == which else None, scheduler, tasks) for name in ("download", "upstream"))
        )


@pytest.mark.parametrize(("which", "is_promised"), [("download", False), ("upstream", True)])
async def test_others_wait_only_for_a_fetch_that_they_could_not_overtake(
    tmp_path: Path, which: str, is_promised: bool
) -> None:
    upstream, gate = FakeSource(pattern(CHUNK)), Gate()
    async with limited(which, gate) as limits, running_core(tmp_path, [upstream], limits=limits) as core:
        content, entry = core.content(upstream.data)
        core.downloader.join(content, entry, 0, Demand(awaited=False))
        await gate.asked.wait()
        assert core.downloader.promise_to_peer(entry, 0) is is_promised
        assert core.downloader._fetches[entry][0].demand.is_urgent is is_promised
        await until(lambda: core.downloader.limit_seconds(entry))
        assert upstream.fetched == []
        gate.opened.set()
        assert await core.read(content, entry) == upstream.data


@pytest.mark.parametrize("is_queued", [True, False], ids=["waits for the limit", "has asked upstream"])
async def test_fetch_without_readers_ends_soon_only_while_it_waits_for_upstream(
    tmp_path: Path, is_queued: bool
) -> None:
    upstream = FakeSource(pattern(CHUNK), gate=asyncio.Event())
    scheduler = Gate() if is_queued else OwnSchedule()
    async with limited("upstream", scheduler) as limits, running_core(tmp_path, [upstream], limits=limits) as core:
        fill = core.downloader.join(*core.content(upstream.data), 0, Demand(awaited=True))
        await asyncio.sleep(SHORT_IDLE_SECONDS + CHECK_SECONDS)
        assert fill.has_ended is is_queued


@pytest.mark.parametrize("which", ["download", "upstream"])
async def test_content_of_this_node_is_not_limited(tmp_path: Path, which: str) -> None:
    source = FakeSource(pattern(3 * CHUNK), kind=SourceKind.CONTAINERD)
    async with limited(which, Gate()) as limits, running_core(tmp_path, [source], limits=limits) as core:
        assert await core.read(*core.content(source.data)) == source.data


class OnlyUrgent:
    """The scheduler of a link that clients keep busy."""

    async def book(self, seconds: float, *, is_urgent: bool) -> Booking:
        return Booking(0 if is_urgent else 1, is_granted=is_urgent)


@pytest.mark.parametrize("which", ["download", "upstream"])
async def test_run_takes_over_a_chunk_that_waits(tmp_path: Path, which: str) -> None:
    """Otherwise an upstream without ranges would send the file once more for that chunk."""
    upstream = FakeSource(pattern(3 * CHUNK + 1), [Behaviour(ignores_ranges)])
    async with limited(which, OnlyUrgent()) as limits, running_core(tmp_path, [upstream], limits=limits) as core:
        content, entry = core.content(upstream.data)
        starved = core.downloader.join(content, entry, 1, Demand(awaited=False))
        assert await core.read(content, entry, ByteRange(3 * CHUNK, 3 * CHUNK + 1)) == upstream.data[-1:]
        assert starved.done
        assert {chunk for chunk, _ in upstream.fetched} == {3}
