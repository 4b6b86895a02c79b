"""Passes listening sockets to the next process, so that no connection is refused or reset while peerd restarts.

    next process (`take_over`)                     this process (`Handover`)
    connects to <cache-dir>/handover
                                                   leaves the cluster, and hands the cache folder over
                                                   sends its listening sockets, and stops accepting
    accepts connections                            finishes its responses, and waits for SIGTERM

If a client connects while neither process accepts connections, the kernel queues the connection. The two processes stay
connected with each other until one of them ends.

In an upgrade, the last release hands over to this one, so the socket's name and these steps must work with both
(docs/development/design.md, Formats).
"""

import asyncio
import contextlib
import logging
import os
import socket
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

from app.settings import Address

log = logging.getLogger(__name__)

POLL_SECONDS = 0.05

_LISTENERS_MAX = 16


class Handover:
    """Passes this process's listening sockets to the peerd process that replaces it.

    `requested` is called when the new process asks for the sockets.
    """

    def __init__(self, requested: Callable[[], None]) -> None:
        self._requested = requested
        self._successor: socket.socket | None = None
        self.is_done = False

    @contextlib.contextmanager
    def offered(self, folder: Path) -> Iterator[None]:
        """Listen on the Unix socket in `folder` within this block, so that the next process can ask to take over."""
        loop = asyncio.get_running_loop()
        with socket.socket(socket.AF_UNIX) as endpoint:
            try:
                (folder / "handover").unlink(missing_ok=True)
                with _reachable(folder) as path:
                    endpoint.bind(path)
                endpoint.listen()
            except OSError as error:
                log.warning("no other process can take over from this one: %s: %s", folder / "handover", error)
                yield
                return
            endpoint.setblocking(False)
            loop.add_reader(endpoint, self._connected, endpoint)
            try:
                yield
            finally:
                loop.remove_reader(endpoint)

    def _connected(self, endpoint: socket.socket) -> None:
        with contextlib.suppress(BlockingIOError):
            successor, _ = endpoint.accept()
            if self.is_requested:
                successor.close()
                return
            self._successor = successor
            self._requested()

    @property
    def is_requested(self) -> bool:
        """Whether the next process has asked to take over, and is still connected."""
        if self._successor is None:
            return False
        try:
            return self._successor.recv(1, socket.MSG_DONTWAIT) != b""
        except BlockingIOError:
            return True

    def send(self, listeners: Collection[socket.socket]) -> None:
        """Send the listening sockets, so that the next process can accept connections."""
        if self._successor is not None:
            try:
                socket.send_fds(self._successor, [b"listeners"], [listener.fileno() for listener in listeners])
            except OSError as error:
                log.warning("the process that wanted to take over has ended: %s", error)
            else:
                self.is_done = True

    async def until_successor_ends(self, ended: asyncio.Event) -> None:
        """Wait until the next process has ended or `ended` is set. Return at once if no process has connected."""
        loop = asyncio.get_running_loop()
        if self._successor is not None:
            loop.add_reader(self._successor, ended.set)
            await ended.wait()
            loop.remove_reader(self._successor)


class Inherited:
    """Listening sockets that this process has received from the peerd process that it replaces."""

    def __init__(self, predecessor: socket.socket | None = None, listeners: Collection[int] = ()) -> None:
        self._predecessor = predecessor  # The former process waits until this connection closes.
        self._listeners = [socket.socket(fileno=number) for number in listeners]
        for listener in self._listeners:
            listener.set_inheritable(False)

    def take(self, address: Address, *, is_dual_stack: bool) -> socket.socket | None:
        """Remove and return the inherited socket that listens at `address`, or None if there is no such socket.

        If there is no such socket, inherited sockets with the same port are closed, so that the caller can bind that
        port. `is_dual_stack` says whether an IPv6 socket must also accept IPv4. Raises OSError if the host name cannot
        be resolved.
        """
        wanted = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)[0][4][:2]
        at_port = [listener for listener in self._listeners if listener.getsockname()[1] == wanted[1]]
        for listener in at_port:
            if listener.getsockname()[:2] == wanted and _is_dual_stack(listener) == is_dual_stack:
                self._listeners.remove(listener)
                return listener
        for listener in at_port:  # They may prevent binding this port at another address.
            self._listeners.remove(listener)
            listener.shutdown(socket.SHUT_RDWR)  # Ends listening now; the former process may close it later.
            listener.close()
        return None

    def close_rest(self) -> None:
        """Close the sockets that were not taken."""
        while self._listeners:
            self._listeners.pop().close()


def _is_dual_stack(listener: socket.socket) -> bool:
    return listener.family == socket.AF_INET6 and not listener.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)


async def take_over(folder: Path, *, obstacle: Callable[[], str | None], ended: asyncio.Event) -> Inherited:
    """Return the listening sockets of the running process that uses the cache folder `folder`.

    `obstacle` returns a description of what prevents this process from starting, or None. If the other process cannot
    hand its sockets over, this waits until `obstacle` returns None or `ended` is set. The result then has no sockets.
    """
    is_logged = False
    while (found := obstacle()) is not None and not ended.is_set():
        try:
            if (inherited := await _inherited(folder, ended)) is not None:
                return inherited
        except OSError as error:
            found += f"; {folder / 'handover'}: {error.strerror}"
        if not is_logged:
            log.warning("waiting while %s", found)
            is_logged = True
        await asyncio.sleep(POLL_SECONDS)
    return Inherited()


async def _inherited(folder: Path, ended: asyncio.Event) -> Inherited | None:
    """Ask the running process for its sockets, and return them.

    Return None if that process ends first, or if `ended` is set. Raises OSError if the process cannot be reached.
    """
    with contextlib.ExitStack() as stack:
        predecessor = stack.enter_context(socket.socket(socket.AF_UNIX))
        with _reachable(folder) as path:
            predecessor.connect(path)
        log.info("taking over from the peerd that uses %s", folder)
        predecessor.setblocking(False)
        while not ended.is_set():
            with contextlib.suppress(BlockingIOError):
                if not (listeners := socket.recv_fds(predecessor, 64, _LISTENERS_MAX)[1]):
                    break
                stack.pop_all()
                return Inherited(predecessor, listeners)
            await asyncio.sleep(POLL_SECONDS)
    return None


@contextlib.contextmanager
def _reachable(folder: Path) -> Iterator[str]:
    """Yield a short path to the Unix socket in `folder`, because the kernel accepts at most 107 bytes (unix(7))."""
    number = os.open(folder, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{number}/handover"
    finally:
        os.close(number)
