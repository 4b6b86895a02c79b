"""Runs real servers as child processes: starts them, waits until they are ready, and stops them by process ID."""

import operator
import os
import re
import signal
import subprocess
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from tests.containerd.network import Host
from tests.support.needs import installed
from tests.support.ports import listens
from tests.support.waiting import wait_until

ENDED_WITHIN_SECONDS = 12.0 + 30.0
"""The `--drain-timeout` of hosted nodes, and the time that the chart gives a pod in addition."""

LOG_LINES_SHOWN = 25


_PARENT = ThreadPoolExecutor(1, thread_name_prefix="parent")
"""The thread that starts all processes. The kernel kills them when this thread ends (PR_SET_PDEATHSIG of prctl(2)), so
it must persist."""

RUNNING: list[Program] = []
"""All running programs. Their logs are shown when a test fails."""

UNPRIVILEGED = ("setpriv", "--bounding-set=-dac_override,-dac_read_search") if os.geteuid() == 0 else ()
"""Runs a command so that file permissions apply to it, even if the tests run as root."""


def start_child(command: Sequence[str | Path], **arguments: Any) -> subprocess.Popen[bytes]:
    """Start a process that the kernel kills if the tests are killed. `arguments` are those of `subprocess.Popen`."""
    # Servers must not use peerd's options or the proxies of the environment in which the tests run.
    environment = {
        key: value
        for key, value in os.environ.items()
        if not key.startswith("PEERD_") and not key.lower().endswith("_proxy")
    }
    # setpriv replaces itself with the command, so the process ID is the server's.
    words = [installed("setpriv", "util-linux"), "--pdeathsig", "KILL", "--", *command]
    return _PARENT.submit(subprocess.Popen, words, stdin=subprocess.DEVNULL, env=environment, **arguments).result()


def freeze(pid: int) -> None:
    """Stop a process, and wait until it has stopped. Right after SIGSTOP, its threads may still serve a request."""

    def running() -> list[str]:
        names = []
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):  # It has just ended.
                if "\nState:\tT" not in (thread / "status").read_text():
                    names.append(thread.name)
        return names

    os.kill(pid, signal.SIGSTOP)
    wait_until(running, f"all threads of process {pid} stopped", holds=operator.not_)


class Program:
    """A process and its log. It can be restarted after its end."""

    def __init__(self, name: str, command: Sequence[str | Path], log: Path, *, ready: Callable[[], bool]) -> None:
        self.name = name
        self.log = log
        self._command = command
        self._ready = ready
        self._process = self._started()

    def _started(self) -> subprocess.Popen[bytes]:
        with self.log.open("ab") as output:
            started = start_child(self._command, stdout=output, stderr=subprocess.STDOUT)
        RUNNING.append(self)
        return started

    @property
    def pid(self) -> int:
        """The ID of the process that does the work. A launcher (`launcher.py`) has that ID in its name."""
        if self.runs and (found := re.match(r"runs as (\d+)", Path(f"/proc/{self._process.pid}/comm").read_text())):
            return int(found[1])
        return self._process.pid

    @property
    def runs(self) -> bool:
        return self._process.poll() is None

    def wait_until_ready(self) -> None:
        self.wait_until(self._ready, "ready")

    def wait_until[T](
        self, look: Callable[[], T], what: str, *, holds: Callable[[T], object] = bool, **times: float
    ) -> T:
        """`waiting.wait_until`, which also fails if the process ends, and shows the end of its log."""
        __tracebackhide__ = True

        def look_while_running() -> T:
            had_ended = not self.runs  # Asked first: what a process does just before its end still counts.
            value = look()
            if had_ended and not holds(value):
                pytest.fail(f"{self.name} ended with {self._process.returncode}, not {what}\n{self.tail()}")
            return value

        return wait_until(look_while_running, f"{self.name} {what}", holds=holds, explain=self.tail, **times)

    def logged(self, text: str) -> list[str]:
        """The lines of the log so far that contain `text`."""
        return [line for line in self.log.read_text(errors="replace").splitlines() if text in line]

    def wait_for_log(self, text: str, count: int = 1) -> list[str]:
        """Wait until at least `count` lines of the log contain `text`, and return them."""
        __tracebackhide__ = True
        what = f"logging {text!r}, x{count}"
        return self.wait_until(lambda: self.logged(text), what, holds=lambda lines: len(lines) >= count)

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the process, if it runs. After SIGSTOP, wait until it has stopped."""
        if not self.runs:
            return
        with suppress(ProcessLookupError):
            if number is signal.SIGSTOP:
                freeze(self.pid)
            else:
                os.kill(self.pid, number)

    def end(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Stop the process, if it runs. Returns its exit code."""
        self.send(number)
        try:
            return self._process.wait(ENDED_WITHIN_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
            pytest.fail(f"{self.name} did not end within {ENDED_WITHIN_SECONDS:.0f} s of {number.name}\n{self.tail()}")
        finally:
            if self in RUNNING:
                RUNNING.remove(self)

    def start_again(self, **times: float) -> None:
        """Start the same command again, and wait until it is ready."""
        self._process = self._started()
        self.wait_until(self._ready, "ready", **times)

    def beside(self, *options: str) -> Program:
        """Start the same command with more options, while this process keeps running."""
        return Program(self.name, [*self._command, *options], self.log, ready=self._ready)

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """Stop the server within this block, and restart it afterwards."""
        self.end()
        try:
            yield
        finally:
            self.start_again()

    def tail(self) -> str:
        """The last lines of the log."""
        lines = self.log.read_text(errors="replace").splitlines()
        return "\n".join(lines[-LOG_LINES_SHOWN:])


@contextmanager
def running(
    name: str, command: Sequence[str | Path], log: Path, *, ready: Callable[[], bool], package: str
) -> Iterator[Program]:
    """Run a server within this block. `package` is the Debian package with the program."""
    program = Program(name, [installed(str(command[0]), package), *command[1:]], log, ready=ready)
    try:
        program.wait_until_ready()
        yield program
    finally:
        program.end()


def listening(
    name: str, command: Sequence[str | Path], folder: Path, port: int, host: Host | None = None
) -> AbstractContextManager[Program]:
    """Run a server that is ready when it listens on `port` of `host`, or of loopback. Its log is in `folder`."""

    def ready() -> bool:
        return host.inside(lambda: listens(host.address, port)) if host else listens("127.0.0.1", port)

    words = host.command(*command) if host else command
    return running(name, words, folder / f"{name}.log", ready=ready, package="util-linux")
