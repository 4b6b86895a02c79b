"""Replaces the histories' sockets, which deliver a response at once, with links that have a speed and can be silent."""

import asyncio
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from app.download.range_fetch import _RangeTransfer
from app.swarm.policy.delays import Delays
from app.upstream.messages import Hop, UpstreamResponse
from peerd_gossip import Member
from tests.search.histories.loop import PROCESS
from tests.search.histories.machine import Machine
from tests.search.histories.surroundings import PEER_SECONDS, RegistryClient, serve
from tests.search.histories.transfers.scenario import STARVED_SECONDS
from tests.search.histories.transfers.turns import Event, in_loop, in_thread, wait_for_futures

PIECE_SECONDS = 0.02
"""The transfers on a link take turns after this time."""

_WAIT_FOR_TURN = _RangeTransfer._wait_for_turn


class Link:
    """The sending side of a node or of upstream. `sent` counts the bytes of all bodies with chunks."""

    def __init__(self, rate: float) -> None:
        self.rate = rate
        self.is_silent = False
        self.sent = 0
        self._busy_until = 0.0

    def pieces(self, data: bytes) -> Iterator[bytes]:
        size = int(self.rate * PIECE_SECONDS)
        return (data[start : start + size] for start in range(0, len(data), size))

    async def carry(self, count: int) -> None:
        now = time.monotonic()
        self._busy_until = max(self._busy_until, now) + count / self.rate
        await asyncio.sleep(self._busy_until - now)


def _link_of(machine: Machine) -> Link:
    return machine.world.links[machine.name]


class _Connection:
    """As `app.http1.Connection`, and then as its `Response`. The other node's application writes to it."""

    is_reusable = False

    def __init__(self, machine: Machine) -> None:
        self._machine, self._link, self._asker = machine, _link_of(machine), PROCESS.get()
        self._unread = bytearray()
        self._changed = asyncio.Event()
        self._is_closed = self._has_ended = False
        self.status = self.length = 0

    def close(self) -> None:
        self._is_closed = True

    interrupt = close

    def _is_silent(self) -> bool:
        return self._asker.is_killed or self._link.is_silent or _link_of(self._asker.machine).is_silent

    # The other node

    async def _respond(self, method: str, target: str, headers: Mapping[str, str], body: bytes | None) -> None:
        await asyncio.sleep(PEER_SECONDS)
        if not self._is_silent():
            with suppress(ConnectionError):
                await serve(self._machine.process, "--peer-addr", method, target, headers, body or b"", into=self)
        self._has_ended = not self._is_silent()
        self._changed.set()

    async def begin(self, status: int, headers: Mapping[str, str]) -> None:
        await asyncio.sleep(PEER_SECONDS)
        await self._link.carry(0)
        if not self._is_silent():
            self.status, self.headers, self.length = status, headers, int(headers.get("Content-Length", 0))
            self._changed.set()

    async def add(self, data: bytes) -> None:
        for piece in self._link.pieces(data):
            await self._link.carry(len(piece))
            if self._is_closed or self._is_silent():
                return
            self._link.sent += len(piece) if self.status == 206 else 0
            self._unread += piece
            self._changed.set()

    # The thread that asks

    def ask(self, *request: Any, silence_seconds: float, until: float) -> _Connection:
        self._silence_seconds, self._until = silence_seconds, until

        async def send() -> None:
            self._asker.start(self._respond(*request))
            await self._wait_for(lambda: self.status)

        in_loop(send)
        return self

    async def _wait_for(self, has_arrived: Callable[[], object]) -> None:
        async with asyncio.timeout(min(self._silence_seconds, self._until - time.monotonic())):
            while not has_arrived():
                if self._has_ended:
                    raise ConnectionResetError
                self._changed.clear()
                await self._changed.wait()

    def pending_bytes(self) -> int:
        return len(self._unread)

    def read(self, size_max: int) -> bytes:
        body = bytearray()
        self.copy_to(body.extend, size_max)
        return bytes(body)

    def copy_to(self, write: Callable[[memoryview], None], size_max: int, **_: float) -> None:
        while size := min(size_max, self.length):
            if not self._unread:
                in_loop(partial(self._wait_for, self.pending_bytes))
            piece = self._unread[:size]
            del self._unread[:size]
            self.length -= len(piece)
            size_max -= len(piece)
            write(memoryview(piece))


def _connect(member: Member, _tls: None, delays: Delays, _seconds: float) -> _Connection:
    machine = PROCESS.get().machine.world.machines[member.name]
    in_loop(partial(asyncio.sleep, PEER_SECONDS))
    delays.connected(member.name, PEER_SECONDS)
    if machine.process is None:
        raise ConnectionRefusedError
    return _Connection(machine)


class _Download:
    """As `app.http1.Response`, for a body from upstream. A silent node receives no more of it."""

    def __init__(self, body: bytes) -> None:
        machine = PROCESS.get().machine
        self._link, self._own_link = machine.world.upstream_link, _link_of(machine)
        self._body, self.length = body, len(body)

    is_over = property(lambda self: not self.length)

    def copy_to(self, write: Callable[[memoryview], None], size_max: int, **_: float) -> None:
        for piece in self._link.pieces(self._body[:size_max]):
            in_loop(asyncio.Future if self._own_link.is_silent else partial(self._link.carry, len(piece)))
            self._link.sent += len(piece)
            self.length -= len(piece)
            write(memoryview(piece))


class _ByteConnections(RegistryClient):
    async def finish(self, begun: UpstreamResponse, read_body: Any) -> None:
        await _wait_for_cpu()
        await in_thread(partial(read_body, _Download(begun.body)))

    async def exchange(self, hop: Hop, headers: Mapping[str, str], receive: Any, **_: object) -> UpstreamResponse:
        await _wait_for_cpu()
        answer = await self.send("GET", hop, headers=headers)
        if answer.status in (200, 206):
            await in_thread(partial(receive, answer, _Download(answer.body)))
        return answer


async def _wait_for_cpu() -> None:
    if PROCESS.get().machine.starved_since is not None:
        await asyncio.sleep(STARVED_SECONDS)


@contextmanager
def with_links() -> Iterator[None]:
    """Use it within `replaced_surroundings`. The world needs `links` by node, and an `upstream_link`."""
    replacements = {
        "app.swarm.client.peer_client._connect": _connect,
        "app.swarm.client.peer_client.ask": _Connection.ask,
        "app.upstream.source.ByteConnections": _ByteConnections,
        "app.download.range_fetch._RangeTransfer._wait_for_turn": _WAIT_FOR_TURN,
        "app.download.range_fetch.threading": SimpleNamespace(Lock=threading.Lock, Event=Event),
        "app.download.throttling.concurrent": SimpleNamespace(futures=SimpleNamespace(wait=wait_for_futures)),
    }
    with ExitStack() as stack:
        for target, replacement in replacements.items():
            stack.enter_context(patch(target, replacement))
        yield
