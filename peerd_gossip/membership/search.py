"""Finds a live node in a list of addresses of which most may be dead. Both engines use it.

A machine that has vanished answers nothing, so addresses must not be tried in turn. But a thousand new nodes must not
dial all others either. So a search dials in waves: three addresses, and twice as many each time that nobody responds.
It dials a few times as many addresses as there are for each live one, and covers a thousand in half a second.
"""

import asyncio
import logging
import math
import os
import socket
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import closing

from peerd_gossip._tasks import owned_tasks, sleep_until_set
from peerd_gossip.member import join_address, split_address

log = logging.getLogger(__name__)

FIRST_WAVE = 3
WAVE_S = 0.05
"""Time between two waves: many round trips within a region."""

ACCEPTED_MAX = 16
"""If this many have accepted a connection and none has responded, they are overloaded. No further ones are dialled."""

FIRST_CONNECT_S = 0.2
"""How long a node's first search waits for a connection. Its first requests wait meanwhile."""

CONNECT_S = 2.0
"""How long later searches wait for a connection: long enough for a second SYN, which follows after a second."""

RESPONSE_S = 1.0
"""The least time that a search waits for a program that has accepted a connection."""

NAME_S = 0.5
"""A name server that takes longer is probably down."""

Probe = Callable[[str, Callable[[], None]], Awaitable[None]]


async def probe(address: str, accepted: Callable[[], None]) -> None:
    """Return once a running program has responded at `address`. Raises OSError, and has no time-out.

    The kernel also accepts connections for a program that is frozen. So this ends the connection, and waits until the
    program ends it too. A Serf agent logs no error for a stream that ends before its first byte, but it does for a
    reset or for any byte (memberlist's `handleConn`).
    """
    reader, writer = await asyncio.open_connection(*split_address(address))
    with closing(writer):
        accepted()
        if not writer.is_closing():
            writer.write_eof()
        while await reader.read(4096):  # A gRPC server speaks first.
            pass


class Search:
    """One search for a program that responds.

    Attributes:
        failures: why an address is of no use, for those that were dialled.
    """

    def __init__(self, *, connect_s: float, probe: Probe = probe) -> None:
        self.failures: dict[str, str] = {}
        self._connect_s = connect_s
        self._probe = probe
        self._found: str | None = None
        self._pending: set[str] = set()
        self._accepted: set[str] = set()
        self._decided = asyncio.Event()  # One has responded, or all that were dialled have failed.

    async def first(self, addresses: Sequence[str], fallbacks: Sequence[str] = ()) -> str | None:
        """Return the first address that responds, or None. `fallbacks` are dialled once no other is likely to."""
        waves = self._waves(addresses, fallbacks)
        # Pauses are counted, not measured: the event loop of a starting node is blocked for longer than the time-out.
        waited_s = 0.0
        async with owned_tasks() as tasks:
            while self._found is None:
                if wave := next(waves, ()):
                    waited_s = 0.0
                for address in wave:
                    self._pending.add(address)
                    tasks.start(self._dial(address), name=f"probe of {address}")
                if not self._pending or waited_s >= max(self._connect_s, RESPONSE_S if self._is_awaited() else 0.0):
                    self.failures |= dict.fromkeys(self._pending, "no response")
                    break
                self._decided.clear()
                await sleep_until_set(self._decided, WAVE_S)
                waited_s += WAVE_S
        return self._found

    def _waves(self, addresses: Sequence[str], fallbacks: Sequence[str]) -> Iterator[Sequence[str]]:
        yield from self._doubling(addresses)
        while self._is_awaited():
            yield ()
        yield from self._doubling(fallbacks)

    def _doubling(self, addresses: Sequence[str]) -> Iterator[Sequence[str]]:
        start = 0
        size = FIRST_WAVE
        while start < len(addresses):
            if len(self._accepted & self._pending) >= ACCEPTED_MAX:
                yield ()
                continue
            yield addresses[start : start + size]
            start += size
            size *= 2

    def _is_awaited(self) -> bool:
        """Whether a program has accepted a connection, and not responded yet."""
        return not self._accepted.isdisjoint(self._pending)

    async def _dial(self, address: str) -> None:
        try:
            await self._probe(address, lambda: self._accepted.add(address))
        except OSError as error:
            self.failures[address] = os.strerror(error.errno).lower() if error.errno else str(error)
        else:
            self._found = self._found or address
        self._pending.remove(address)
        if self._found is not None or not self._pending:
            self._decided.set()


class ListedAddresses:
    """The addresses behind a list of hosts and ports. A name that cannot be resolved keeps its last ones."""

    def __init__(self, listed: Sequence[str], clock: Callable[[], float]) -> None:
        self._addresses: dict[tuple[str, int], list[str]] = {split_address(one): [] for one in listed}
        self._clock = clock
        self._due_at = math.inf
        self._logged: set[str] = set()  # hosts whose failure has been logged
        self._unanswered = set(self._addresses)

    def __iter__(self) -> Iterator[str]:
        """Yield each address once, as `ip:port`."""
        return iter(dict.fromkeys(address for addresses in self._addresses.values() for address in addresses))

    @property
    def is_complete(self) -> bool:
        """Whether the last query for each name got an answer, which may be that the name does not exist."""
        return not self._unanswered

    @property
    def due_at(self) -> float:
        """Until when it is worth waiting for the query that is running; infinite if none is."""
        return self._due_at

    async def resolve(self) -> None:
        """Resolve all names again. Without a name server, this can take a minute."""
        self._due_at = self._clock() + NAME_S
        try:
            await asyncio.gather(*(self._resolve(host, port) for host, port in self._addresses))
        finally:
            self._due_at = math.inf

    async def _resolve(self, host: str, port: int) -> None:
        try:
            answers = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:  # UnicodeError: not a valid host name
            if isinstance(error, socket.gaierror) and error.errno == socket.EAI_NONAME:
                self._unanswered.discard((host, port))
            else:
                self._unanswered.add((host, port))
            if host not in self._logged:
                log.warning("%s cannot be resolved (%s); trying again", host, error)
                self._logged.add(host)
            return
        self._logged.discard(host)
        self._unanswered.discard((host, port))
        self._addresses[host, port] = [join_address(str(address[0]), port) for *_, address in answers]
