"""Tells whether this process can only continue when time passes. It asks Linux, so it sees every kind of wait."""

import ctypes
import os
import socket
import struct
import threading
import time
from contextlib import suppress
from pathlib import Path

_RESTING = (b"S", b"T", b"Z")
"""Sleeping, stopped or ended. A thread that waits for a core or for the disk has another state."""
_STAT_BYTES_MAX = 1024
_HAS_WAIT_CHANNELS = os.path.exists("/proc/self/wchan")

_PROCESS_CLOCK = 2
_THREAD_CLOCK = 6
"""The low bits of the id of a CPU clock, as in `clock_getcpuclockid` and `pthread_getcpuclockid`."""

_TCP_INFO = struct.Struct("BxB21xI")
"""`tcpi_state`, `tcpi_retransmits` and `tcpi_unacked` of the kernel's `struct tcp_info`."""
_SYN_SENT = 2
_LISTEN = 10
_REPEATS_MAX = 2
"""After these, a packet counts as refused by a receiver that does not read."""

_LIBC = ctypes.CDLL(None)
_pread = os.pread
"""Tests replace `os.pread` to imitate a slow or broken disk."""


class Idleness:
    """Observes all threads except the one that asks, all child processes, and the TCP sockets of this process."""

    def __init__(self) -> None:
        self._main_thread = os.open(f"/proc/self/task/{os.getpid()}/stat", os.O_RDONLY)
        self._shows_wait_channels = False

    def is_idle(self) -> bool:
        """Whether all threads sleep, and no packet is on its way to wake one.

        A thread may wake another while their states are read, or only wait for the interpreter's lock, which each
        reading releases. So none may have used any CPU time meanwhile.
        """
        # This opens no file, so it does not disturb a running test that counts the open files.
        if _state(_pread(self._main_thread, _STAT_BYTES_MAX, 0)) not in _RESTING:
            return False
        try:
            before = _cpu_times()
            if _has_packets_in_flight() or not all(map(self._is_thread_resting, before)):
                return False
            return _cpu_times() == before
        except OSError:  # A thread has just ended, or a test has used up all files.
            return False

    def _is_thread_resting(self, thread: int) -> bool:
        """A thread that was preempted within a call such as `waitpid` is shown as sleeping, but has no wait channel.

        Some kernels show no wait channel for any thread.
        """
        if (state := _state(_about(thread, "stat"))) != b"S" or not _HAS_WAIT_CHANNELS:
            return state in _RESTING
        is_waiting = _about(thread, "wchan") != b"0"
        self._shows_wait_channels |= is_waiting
        return is_waiting or not self._shows_wait_channels


def _state(stat: bytes) -> bytes:
    return stat.rpartition(b")")[2].split()[0]


def _about(thread: int, name: str) -> bytes:
    file = os.open(f"/proc/{thread}/task/{thread}/{name}", os.O_RDONLY)
    try:
        return _pread(file, _STAT_BYTES_MAX, 0)
    finally:
        os.close(file)


def _cpu_times() -> dict[int, int]:
    """The CPU time of each other thread by its id. For a thread of a descendant, that of its whole process."""
    threads = _threads_of(os.getpid())
    threads.remove(threading.get_native_id())
    times = {thread: time.clock_gettime_ns(~thread << 3 | _THREAD_CLOCK) for thread in threads}
    parents = threads if _has_children() else []
    while parents:
        thread = parents.pop()
        for child in map(int, Path(f"/proc/{thread}/task/{thread}/children").read_bytes().split()):
            threads = _threads_of(child)
            times |= dict.fromkeys(threads, time.clock_gettime_ns(~child << 3 | _PROCESS_CLOCK))
            parents += threads
    return times


def _threads_of(process: int) -> list[int]:
    return [int(name) for name in os.listdir(f"/proc/{process}/task")]


def _has_children() -> bool:
    with suppress(ChildProcessError):
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        return True
    return False


def _has_packets_in_flight() -> bool:
    """Whether a TCP socket waits for an acknowledgement, after all sockets have sent those that they were delaying.

    The kernel delays them by a real timer, and a sender may hold back data until then. An unanswered request for a
    connection does not count, because that is how tests imitate a silent host.
    """
    files = [int(name) for name in os.listdir("/proc/self/fd")]
    # These calls take plain numbers. A `socket` object would own the file, which another thread may close.
    on = ctypes.byref(ctypes.c_int(1))
    sockets = [file for file in files if _LIBC.setsockopt(file, socket.IPPROTO_TCP, socket.TCP_QUICKACK, on, 4) == 0]
    for file in sockets:
        info = ctypes.create_string_buffer(_TCP_INFO.size)
        _LIBC.getsockopt(file, socket.IPPROTO_TCP, socket.TCP_INFO, info, ctypes.byref(ctypes.c_int(len(info))))
        state, repeats, unacknowledged = _TCP_INFO.unpack(info)
        if unacknowledged and repeats < _REPEATS_MAX and state not in (_SYN_SENT, _LISTEN):
            return True
    return False
