"""A plugin of pytest that runs each unit test in virtual time, also if it has threads, sockets or child processes.

The clock stands still while anything has work to do. When all wait (idleness.py), it jumps to the next deadline. So a
sleep costs no time, and ends only after all that could happen before it has happened. A time-out expires only if the
awaited event would never come, however slow the machine is. Tests can therefore use the product's real time-outs.

The clock is behind the module `time`, the timers of asyncio and uvloop, `poll`, the waits of `threading`, and the
time-outs of blocking sockets. Calls of gRPC have no deadline. `datetime.now`, the times of files, the timers inside
gRPC and those of child processes stay real. A test that needs such a timer to expire is a system test. A loop that
spins on `asyncio.sleep(0)` is always busy, so it must not wait for a thread that sleeps.

pyproject.toml loads this plugin before the product, which stores functions such as `time.monotonic` when imported.
"""

import asyncio
import itertools
import math
import os
import queue
import select
import selectors
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial, wraps
from typing import Any

import grpc.aio._channel
import pytest
import uvloop

from tests.support import tiers
from tests.support.idleness import Idleness

TICK_SECONDS = 1e-6
"""Each reading of the clock is later than the one before, as on a real machine. Code divides by durations."""

_PAUSE_SECONDS_MIN = 0.00005
_PAUSE_SECONDS_MAX = 0.02
"""Real pauses between two looks at a busy process."""
_STEP_SECONDS = 0.05

real_monotonic = time.monotonic
_real_time = time.time
_real_sleep = time.sleep
_real_poll = select.poll


@dataclass(eq=False)
class _Alarm:
    at: float
    ring: Callable[[], object]


class _Clock:
    """The virtual clock, and the thread that advances it."""

    def __init__(self) -> None:
        self.is_running = False
        self._skipped = 0.0
        self._readings = itertools.count()
        self._wall_offset = 0.0
        self._lead = 0.0
        self._alarms: dict[_Alarm, None] = {}
        self._ringing = threading.RLock()
        self._news: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None

    @contextmanager
    def running(self) -> Iterator[None]:
        """Use virtual time in this block. It begins at the real time of day."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._advance, args=(Idleness(),), name="clock", daemon=True)
            self._thread.start()
        self._skip_to(self.monotonic())
        self._wall_offset = _real_time() - self._read()
        self.is_running = True
        self._news.put(None)
        try:
            yield
        finally:
            self._lead = max(self._lead, self._read() - real_monotonic())
            self.is_running = False

    def monotonic(self) -> float:
        """The monotonic time. It does not go back after a test, because fixtures' timers would then be far away."""
        return self._read() if self.is_running else real_monotonic() + self._lead

    def time(self) -> float:
        return self._read() + self._wall_offset if self.is_running else _real_time()

    def is_timing(self, seconds: float | None) -> bool:
        """Whether a wait with this time-out needs an alarm."""
        return self.is_running and seconds is not None and 0 < seconds < math.inf

    def set_alarm(self, seconds: float, ring: Callable[[], object]) -> _Alarm:
        """Let the clock's thread call `ring` after `seconds`."""
        alarm = _Alarm(self._read() + seconds, ring)
        self._alarms[alarm] = None
        self._news.put(None)
        return alarm

    def cancel(self, alarm: _Alarm) -> bool:
        """Remove an alarm, and return whether it had yet to ring."""
        with self._ringing:
            return self._alarms.pop(alarm, False) is None

    def _read(self) -> float:
        return self._skipped + next(self._readings) * TICK_SECONDS

    def _skip_to(self, moment: float) -> None:
        self._skipped += max(0.0, moment - self._read())

    def _advance(self, idleness: Idleness) -> None:
        pause = _PAUSE_SECONDS_MIN
        while True:
            while not (self._news.empty() and self._alarms):
                self._news.get()
            if self.is_running:
                _real_sleep(pause)
                has_rung = idleness.is_idle() and self._ring_next(until=math.inf)
                pause = _PAUSE_SECONDS_MIN if has_rung else min(2 * pause, _PAUSE_SECONDS_MAX)
            elif not self._ring_next(until=self._read()):
                self._follow_real_time()

    def _ring_next(self, *, until: float) -> bool:
        """Jump to the earliest alarm and ring it, unless it comes after `until`. Return whether an alarm rang."""
        with self._ringing:
            alarm = min(list(self._alarms), key=lambda alarm: alarm.at, default=None)
            if alarm is None or alarm.at > until:
                return False
            del self._alarms[alarm]
            self._skip_to(alarm.at)
            alarm.ring()
            return True

    def _follow_real_time(self) -> None:
        """Advance by one step between tests, for the threads of fixtures that began to wait during a test."""
        try:
            self._news.get(timeout=_STEP_SECONDS)
        except queue.Empty:
            self._skipped += _STEP_SECONDS


_CLOCK = _Clock()


@pytest.fixture(autouse=True)
def unit_time(request: pytest.FixtureRequest) -> Iterator[None]:
    """Virtual time for a unit test and its own fixtures."""
    if tiers.tier_of(request.node) is tiers.Tier.UNIT:
        with _CLOCK.running():
            yield
    else:
        yield


def _sleep(seconds: float) -> None:
    if _CLOCK.is_timing(seconds):
        threading.Event().wait(seconds)
    else:
        _real_sleep(seconds)


def _wait_for_condition(real: Callable[..., bool], condition: Any, timeout: float | None = None) -> bool:
    """`Condition.wait`, on which events, semaphores, queues and futures are built."""
    if not _CLOCK.is_timing(timeout):
        return real(condition, timeout)
    waiter = threading.Lock()
    waiter.acquire()

    def wake() -> None:
        with suppress(RuntimeError):  # It has just been notified.
            waiter.release()

    condition._waiters.append(waiter)
    state = condition._release_save()
    alarm = _CLOCK.set_alarm(timeout, wake)
    try:
        waiter.acquire()
    finally:
        _CLOCK.cancel(alarm)
        condition._acquire_restore(state)
        is_notified = waiter not in condition._waiters
        if not is_notified:
            condition._waiters.remove(waiter)
    return is_notified


def _wait_for_files[T](poller: Any, wait: Callable[[float | None], list[T]], seconds: float) -> list[T]:
    """The result of `wait`, which waits for the files of a `poll` or `epoll` object. An alarm is one more file."""
    if ready := wait(0):
        return ready
    bell = os.eventfd(0)
    poller.register(bell, select.POLLIN)
    alarm = _CLOCK.set_alarm(seconds, partial(os.eventfd_write, bell, 1))
    try:
        wait(None)
    finally:
        _CLOCK.cancel(alarm)
        poller.unregister(bell)
        os.close(bell)
    return wait(0)


def _select[T](real: Callable[..., list[T]], selector: Any, timeout: float | None = None) -> list[T]:
    """The wait of asyncio's event loop, and of other users of `selectors`."""
    if not _CLOCK.is_timing(timeout):
        return real(selector, timeout)
    return _wait_for_files(selector._selector, partial(real, selector), timeout)


class _Poll:
    """`select.poll`."""

    def __init__(self) -> None:
        self._real = _real_poll()
        self.register = self._real.register
        self.modify = self._real.modify
        self.unregister = self._real.unregister

    def poll(self, milliseconds: float | None = None) -> list[tuple[int, int]]:
        if not _CLOCK.is_timing(milliseconds):
            return self._real.poll(milliseconds)
        return _wait_for_files(self._real, self._real.poll, milliseconds / 1000)


def _wait_for_socket(connection: socket.socket, events: int) -> None:
    """Wait until a blocking socket is ready. Raises TimeoutError."""
    poller = _Poll()
    poller.register(connection, events)
    if not poller.poll(1000 * connection.gettimeout()):
        raise TimeoutError("timed out")


def _use_socket[T](
    events: int, real: Callable[..., T], connection: socket.socket, *arguments: Any, **options: Any
) -> T:
    """A call that does not block once its socket has `events`."""
    if _CLOCK.is_timing(connection.gettimeout()) and connection.fileno() >= 0:
        _wait_for_socket(connection, events)
    return real(connection, *arguments, **options)


def _send_all(real: Callable[..., None], connection: socket.socket, data: bytes, *flags: int) -> None:
    if not _CLOCK.is_timing(connection.gettimeout()):
        real(connection, data, *flags)
        return
    rest = memoryview(data).cast("B")
    while rest:
        rest = rest[connection.send(rest, *flags) :]


def _use_tls[T](real: Callable[..., T], connection: ssl.SSLSocket, *arguments: Any, **options: Any) -> T:
    """A call on a blocking TLS socket. Only an attempt shows whether it has to wait, and for what."""
    if not _CLOCK.is_timing(seconds := connection.gettimeout()):
        return real(connection, *arguments, **options)
    while True:
        connection.settimeout(0)
        try:
            return real(connection, *arguments, **options)
        except ssl.SSLWantReadError:
            events = select.POLLIN
        except ssl.SSLWantWriteError:
            events = select.POLLOUT
        finally:
            connection.settimeout(seconds)
        _wait_for_socket(connection, events)


def _call_later(
    real: Callable[..., Any], loop: uvloop.Loop, delay: float, callback: Any, *arguments: Any, context: Any = None
) -> Any:
    """`call_later` of uvloop, on which its other timers are built."""
    if not _CLOCK.is_timing(delay):
        return real(loop, delay, callback, *arguments, context=context)
    return _UvloopTimer(loop, delay, callback, arguments, context)


class _UvloopTimer(asyncio.TimerHandle):
    def __init__(self, loop: uvloop.Loop, delay: float, callback: Any, arguments: Any, context: Any) -> None:
        super().__init__(loop.time() + delay, callback, arguments, loop, context)
        self._alarm = _CLOCK.set_alarm(delay, self._ring)

    def cancel(self) -> None:
        _CLOCK.cancel(self._alarm)
        asyncio.Handle.cancel(self)

    def _ring(self) -> None:
        with suppress(RuntimeError):  # The loop is closed.
            _call_soon_threadsafe(self._loop, lambda: self.cancelled() or self._run())


_call_soon_threadsafe = uvloop.Loop.call_soon_threadsafe
"""Without the delays of late_threads.py, for which the clock's own thread cannot wait."""


def _loop_time(real: Callable[..., float], loop: uvloop.Loop) -> float:
    return _CLOCK.monotonic() if _CLOCK.is_running else real(loop)


def _grpc_deadline(real: Callable[..., float | None], timeout: float | None) -> float | None:
    """No deadline in virtual time, because gRPC's core would measure it with a real timer."""
    return None if _CLOCK.is_running else real(timeout)


def _wrap(owner: object, name: str, replacement: Callable[..., Any]) -> None:
    """Replace a function or method. The replacement gets the original as its first argument."""
    real = getattr(owner, name)

    @wraps(real)
    def call(*arguments: Any, **options: Any) -> Any:
        return replacement(real, *arguments, **options)

    setattr(owner, name, call)


def _install() -> None:
    time.time = _CLOCK.time
    time.monotonic = time.perf_counter = _CLOCK.monotonic
    threading._time = queue.time = subprocess._time = _CLOCK.monotonic  # They have imported `time.monotonic`.
    time.sleep = _sleep
    select.poll = _Poll
    _wrap(threading.Condition, "wait", _wait_for_condition)
    _wrap(selectors.EpollSelector, "select", _select)
    _wrap(selectors.PollSelector, "select", _select)
    for name in ("accept", "recv", "recv_into"):
        _wrap(socket.socket, name, partial(_use_socket, select.POLLIN))
    _wrap(socket.socket, "send", partial(_use_socket, select.POLLOUT))
    _wrap(socket.socket, "sendall", _send_all)
    for name in ("do_handshake", "read", "send"):
        _wrap(ssl.SSLSocket, name, _use_tls)
    _wrap(uvloop.Loop, "time", _loop_time)
    _wrap(uvloop.Loop, "call_later", _call_later)
    _wrap(grpc.aio._channel, "_timeout_to_deadline", _grpc_deadline)


_install()
