"""Tests of `pytest --late-threads`."""

import asyncio
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from tests.support import late_threads
from tests.support.clock import Clock
from tests.support.commands import completed
from tests.support.late_threads import DELAY_SECONDS_MAX, LOOPS, SAVED_SECONDS_MAX, SHARE_OF_TIME, Delays, late
from tests.support.nodes import running_alone
from tests.support.origin import Origin, file
from tests.support.virtual_time import VirtualLoop
from tests.support.waiting import hold_until, until

Loop = type[asyncio.AbstractEventLoop]


def run_with(delay: Callable[[], object], loop: Loop, test: Callable) -> None:
    """Run a coroutine function in a new loop, whose threads call `delay`."""
    with asyncio.Runner(loop_factory=loop) as runner, pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "call_soon_threadsafe", late(loop.call_soon_threadsafe, delay))
        runner.run(test())


@pytest.mark.parametrize("loop", LOOPS)
def test_work_of_a_thread_is_visible_before_its_result_arrives(loop: Loop) -> None:
    may_begin, is_delayed, may_continue = threading.Event(), threading.Event(), threading.Event()

    def delay() -> None:
        is_delayed.set()
        hold_until(may_continue)

    async def test() -> None:
        result = asyncio.get_running_loop().run_in_executor(None, hold_until, may_begin)
        may_begin.set()
        await until(lambda: is_delayed.is_set() or result.done())
        await asyncio.sleep(0.01)
        was_done = result.done()
        may_continue.set()
        await result
        assert not was_done

    run_with(delay, loop, test)


@pytest.mark.parametrize("loop", LOOPS)
def test_calls_of_one_thread_keep_their_order(loop: Loop) -> None:
    delays = Delays()
    arrived: list[int] = []

    def send(running: asyncio.AbstractEventLoop) -> None:
        for number in range(10):
            running.call_soon_threadsafe(arrived.append, number)

    async def test() -> None:
        await asyncio.to_thread(send, asyncio.get_running_loop())

    run_with(lambda: time.sleep(delays.draw()), loop, test)
    assert arrived == list(range(10))


@pytest.mark.parametrize("loop", LOOPS)
def test_the_loop_itself_is_never_delayed(loop: Loop) -> None:
    async def test() -> None:
        asyncio.get_running_loop().call_soon_threadsafe(int)

    run_with(partial(pytest.fail, "delayed"), loop, test)


def test_virtual_time_is_not_delayed() -> None:
    with closing(VirtualLoop()) as loop:
        late(VirtualLoop.call_soon_threadsafe, partial(pytest.fail, "delayed"))(loop, loop.stop)
        loop.run_forever()


def test_delays_take_only_their_share_of_the_time() -> None:
    clock = Clock()
    delays = Delays(clock)
    clock.now += 3600
    drawn = []
    for _ in range(10_000):
        drawn.append(delays.draw())
        clock.now += 0.001
    assert all(0 < seconds <= DELAY_SECONDS_MAX for seconds in drawn[:10])
    assert sum(drawn) == pytest.approx(SAVED_SECONDS_MAX + 10 * SHARE_OF_TIME, abs=2 * DELAY_SECONDS_MAX)


@pytest.mark.system
def test_tests_and_nodes_follow_the_option(pytestconfig: pytest.Config, tmp_path: Path, origin: Origin) -> None:
    with running_alone(tmp_path, "--log-level", "debug") as node:
        assert node.ask(f"/blobs/{origin.at('/late', file(bytes(1000), ETag='1'))}").correct
    is_wanted = pytestconfig.getoption("--late-threads")
    assert late_threads.is_on() == is_wanted
    assert bool(node.program.logged("delaying a thread")) == is_wanted


@pytest.mark.system
def test_option_switches_the_delays_on() -> None:
    test = f"{__file__}::{test_tests_and_nodes_follow_the_option.__name__}"
    run = completed([sys.executable, "-m", "pytest", "--late-threads", "-p", "no:cacheprovider", test], timeout=240)
    assert "1 passed" in run.stdout, run.stdout
