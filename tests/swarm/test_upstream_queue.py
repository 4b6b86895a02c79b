"""Tests of `upstream_queue`: which chunk is requested from upstream next."""

import asyncio

import pytest

from app.content.source import Want
from app.swarm.upstream_queue import UpstreamQueue


class Fetches:
    """Fetches in turn, by name. Each lasts until the test ends it."""

    def __init__(self) -> None:
        self.turns = UpstreamQueue()
        self.wants: dict[str, Want] = {}
        self.begun: list[str] = []
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._over: dict[str, asyncio.Future[None]] = {}

    async def begin(self, *names: str, awaited: bool = False) -> None:
        for name in names:
            self.wants[name] = Want(awaited)
            self._over[name] = asyncio.get_running_loop().create_future()
            self._tasks[name] = asyncio.create_task(self._fetch(name))
            await asyncio.sleep(0)

    async def _fetch(self, name: str) -> None:
        async with self.turns.turn(self.wants[name], lambda: 0):
            self.begun.append(name)
            await self._over[name]

    async def finishes(self, name: str) -> None:
        self._over[name].set_result(None)
        await self._tasks[name]
        await asyncio.sleep(0)

    async def fails(self, name: str) -> None:
        self._over[name].set_exception(OSError())
        with pytest.raises(OSError):
            await self._tasks[name]
        await asyncio.sleep(0)

    async def cancel(self, *names: str) -> None:
        await self.cancelled_with(*names)

    async def cancelled_with(self, *names: str) -> list[type | None]:
        for name in names:
            self._tasks[name].cancel()
        ends = await asyncio.gather(*(self._tasks[name] for name in names), return_exceptions=True)
        await asyncio.sleep(0)
        return [type(end) for end in ends]


@pytest.fixture
async def fetches() -> Fetches:
    return Fetches()


async def test_requests_without_a_client_wait_in_order(fetches: Fetches) -> None:
    await fetches.begin("a", "b", "c", "d")
    assert fetches.begun == ["a", "b"]
    await fetches.fails("b")
    assert fetches.begun == ["a", "b", "c"]


async def test_each_received_chunk_raises_the_limit_by_one(fetches: Fetches) -> None:
    await fetches.begin("a", "b", "c", "d", "e")
    await fetches.finishes("a")
    assert fetches.begun == ["a", "b", "c", "d"]


async def test_requests_for_a_client_do_not_wait(fetches: Fetches) -> None:
    await fetches.begin("a", "b", "c")
    await fetches.begin("read", awaited=True)
    assert fetches.begun == ["a", "b", "read"]
    await fetches.fails("a")
    assert fetches.begun == ["a", "b", "read"], "it counts towards the limit"


async def test_a_waiting_request_is_next_when_a_client_needs_it(fetches: Fetches) -> None:
    await fetches.begin("a", "b", "c", "d")
    fetches.wants["d"].awaited = True
    await fetches.fails("a")
    assert fetches.begun == ["a", "b", "d"]


async def test_a_cancelled_request_does_not_use_a_turn(fetches: Fetches) -> None:
    await fetches.begin("a", "b", "c", "d", "e")
    await fetches.cancel("c")
    await fetches.fails("a")
    assert fetches.begun == ["a", "b", "d"]
    await fetches.cancel("b", "d")
    assert fetches.begun == ["a", "b", "d", "e"]
    await fetches.finishes("e")
    assert fetches.turns.is_idle


async def test_a_request_cancelled_as_its_turn_begins_passes_the_turn_on(fetches: Fetches) -> None:
    await fetches.begin("a", "b", "c", "d")
    fetches._over["a"].set_exception(OSError())
    await asyncio.sleep(0)  # "a" ends now and passes its turn to "c", whose task has not run yet.
    await fetches.cancel("c")
    await fetches.cancel("a")
    assert fetches.begun == ["a", "b", "d"]


async def test_a_request_cancelled_together_with_a_running_one_is_skipped(fetches: Fetches) -> None:
    await fetches.begin("a", "b", "c", "d")
    assert fetches.begun == ["a", "b"]
    assert await fetches.cancelled_with("b", "c") == [asyncio.CancelledError] * 2
    assert fetches.begun == ["a", "b", "d"]
    await fetches.finishes("a")
    await fetches.finishes("d")
    assert fetches.turns.is_idle
