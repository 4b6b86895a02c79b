"""Simulates network links and upstream: how long transfers take.

A chunk is sent in `PIECES` pieces. The running transfers of a sender take turns, one piece each, so they share its link
equally. A node only sends as many chunks at the same time as its peer listener allows; other transfers wait. A
receiver's link processes pieces in the order of arrival. Both links are thus shared and never idle while there is data
for them, and a transfer runs at the speed of the slower link: the network buffers one piece per transfer, and the
sender continues when the receiver's link starts to process it. For the receiver, the bytes of all buffered pieces
arrive gradually, like packets that share a link.
"""

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field

from bench.simulation.events import Events

CHUNK_SIZE_BYTES = 1 << 20
PIECES, SMALL_PIECES = 4, 64
LATENCY_SECONDS = 0.001
"""In one direction."""

NODE_BYTES_PER_S = 125e6
UPSTREAM_BYTES_PER_S = 1.25e9


@dataclass(frozen=True, slots=True)
class SimulatedContent:
    """A blob to download."""

    name: str
    chunks: int

    @property
    def every(self) -> int:
        """The bit field of the complete blob."""
        return (1 << self.chunks) - 1


class Downlink:
    """The receiving direction of a node's link."""

    __slots__ = ("_free_at", "bytes_per_s", "dead")

    def __init__(self, bytes_per_s: float) -> None:
        self.bytes_per_s = bytes_per_s
        self.dead = False
        self._free_at = 0.0

    def carry(self, earliest: float, seconds: float) -> float:
        """Return when a piece that arrives at `earliest` has been received. Must be called in chronological order."""
        self._free_at = max(earliest, self._free_at) + seconds
        return self._free_at


@dataclass(slots=True, eq=False)
class Transfer:
    """The transfer of a chunk.

    `arrived` is called when it is complete, `lost` when the sender gives up on a receiver that is gone.
    """

    into: Downlink
    arrived: Callable[[], None]
    lost: Callable[[], None]
    pieces: int = PIECES
    left: int = PIECES
    begun: bool = False
    aborted: bool = False
    arrivals: list[tuple[float, float]] = field(default_factory=list)
    """For each piece that was sent, the times at which its first and its last byte are received."""

    def received(self, now: float) -> int:
        """Return the number of bytes received."""
        pieces = sum(min((now - first) / (last - first), 1.0) for first, last in self.arrivals if first < now)
        return int(pieces * CHUNK_SIZE_BYTES / self.pieces)


class Uplink:
    """The sending direction of the link of a node or upstream.

    `at_once` transfers share it and others wait; with None, all share it.
    """

    __slots__ = (
        "_at_once",
        "_busy",
        "_events",
        "_in_flight",
        "_piece_seconds",
        "_pieces",
        "_timeout_seconds",
        "_turns",
        "_waiting",
    )

    def __init__(
        self, events: Events, bytes_per_s: float, *, at_once: int | None = None, timeout_seconds: float = 0.0
    ) -> None:
        self._events = events
        self._piece_seconds = CHUNK_SIZE_BYTES / PIECES / bytes_per_s
        self._pieces = PIECES
        self._at_once = at_once
        self._timeout_seconds = timeout_seconds
        self._turns: deque[Transfer] = deque()
        self._waiting: deque[Transfer] = deque()
        self._in_flight = 0
        self._busy = False

    def limit(self, bytes_per_s: float) -> None:
        """Slow an idle link down. It then sends small pieces, or receivers would take the gaps for stalls."""
        self._pieces = SMALL_PIECES
        self._piece_seconds = CHUNK_SIZE_BYTES / SMALL_PIECES / bytes_per_s

    def send(self, transfer: Transfer) -> None:
        """Start a transfer, or queue it."""
        if self._at_once is not None and self._in_flight >= self._at_once:
            self._waiting.append(transfer)
        else:
            self._begin(transfer)

    def abort(self, transfer: Transfer) -> None:
        """Abort a transfer; its unsent pieces are dropped."""
        if not transfer.aborted:
            transfer.aborted = True
            if transfer.begun and transfer.left:
                self._end()

    def _begin(self, transfer: Transfer) -> None:
        transfer.begun = True
        transfer.pieces = transfer.left = self._pieces
        self._in_flight += 1
        self._turns.append(transfer)
        if not self._busy:
            self._next()

    def _next(self) -> None:
        while self._turns:
            transfer = self._turns.popleft()
            if not transfer.aborted:
                self._busy = True
                self._events.after(self._piece_seconds, self._sent, transfer)
                return
        self._busy = False

    def _sent(self, transfer: Transfer) -> None:
        """A piece has been sent."""
        if not transfer.aborted:
            if transfer.into.dead:
                # The network buffers what fits; then nothing is sent until the sender gives up.
                self._events.after(self._timeout_seconds, transfer.lost)
            else:
                reached = self._events.now + LATENCY_SECONDS
                seconds = CHUNK_SIZE_BYTES / transfer.pieces / transfer.into.bytes_per_s
                through = transfer.into.carry(reached, seconds)
                transfer.arrivals.append((reached, through))
                transfer.left -= 1
                if not transfer.left:
                    self._events.at(through, self._delivered, transfer)
                elif (carried_from := through - seconds) > reached:
                    self._events.at(carried_from, self._send_on, transfer)
                else:
                    self._turns.append(transfer)
        self._next()

    def _send_on(self, transfer: Transfer) -> None:
        """The receiver's link has started to process the last piece, so the network can buffer another one."""
        self._turns.append(transfer)
        if not self._busy:
            self._next()

    def _delivered(self, transfer: Transfer) -> None:
        self._end()
        if not transfer.aborted:
            transfer.arrived()

    def _end(self) -> None:
        self._in_flight -= 1
        while self._waiting and (self._at_once is None or self._in_flight < self._at_once):
            waiting = self._waiting.popleft()
            if not waiting.aborted:
                self._begin(waiting)


@dataclass(slots=True)
class Upstream:
    """The registry with statistics of its requests. All its transfers share its link."""

    events: Events
    bytes_per_s: float = UPSTREAM_BYTES_PER_S
    silent_until: float = 0.0
    """Upstream sends nothing before this time, like a caching registry that has to fetch the blob first."""

    line: Uplink = field(init=False)
    sent: Counter[tuple[str, int]] = field(default_factory=Counter)
    """By zone."""

    fetching: dict[tuple[str, int], set[str]] = field(default_factory=dict)
    doubles: list[tuple[str, int]] = field(default_factory=list)
    """Chunks that were requested while upstream was sending them to another node."""

    lost: set[tuple[str, int]] = field(default_factory=set)
    """Chunks that were lost with their only holder, and have not been sent again."""

    replacements: int = 0
    """How many lost chunks were sent again."""

    def __post_init__(self) -> None:
        self.line = Uplink(self.events, self.bytes_per_s)

    def send(self, content: str, chunk: int, member: str, into: Downlink, arrived: Callable[[], None]) -> Transfer:
        """Send a chunk to a node."""
        key = content, chunk
        self.sent[key] += 1
        if key in self.lost:
            self.lost.remove(key)
            self.replacements += 1
        asking = self.fetching.setdefault(key, set())
        if asking - {member}:
            self.doubles.append(key)
        asking.add(member)
        transfer = Transfer(into, arrived, lambda: self.line.abort(transfer))
        self.events.at(max(self.events.now, self.silent_until) + LATENCY_SECONDS, self.line.send, transfer)
        return transfer

    def ended(self, content: str, chunk: int, member: str) -> None:
        """The node has received the chunk, or died."""
        asking = self.fetching.get((content, chunk), set())
        asking.discard(member)
        if not asking:
            self.fetching.pop((content, chunk), None)
