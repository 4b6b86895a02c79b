"""State of a simulated node: its blobs, running fetches of chunks, and requests to other nodes."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from app.content.source import Demand
from app.swarm.policy.failover import Failover
from app.swarm.policy.peer_selection import PeerSelector
from app.swarm.policy.replies import PeerRole
from app.swarm.policy.transfer_watch import TransferWatch
from app.swarm.protocol import hold_seconds
from bench.simulation.network import SimulatedContent, Transfer

if TYPE_CHECKING:
    from bench.simulation.node import Node


@dataclass(slots=True)
class Holding:
    """A blob on a node. `begun` is its position in the order in which the node started its blobs."""

    content: SimulatedContent
    bits: int = 0
    pending: int = 0
    begun: int = 0


@dataclass(slots=True, eq=False)
class Flight:
    """A run from `chunk` up to `stop`.

    `readers` are called after each chunk, `waiters` at the end. See `Swarm.candidates` for `is_probe`.
    """

    holding: Holding
    chunk: int
    stop: int
    demand: Demand
    readers: list[Callable[[], None]] = field(default_factory=list)
    selector: PeerSelector | None = None
    waiters: list[Callable[[bool], None]] = field(default_factory=list)
    request: Request | None = None
    is_probe: bool = False
    is_at_upstream: bool = False
    from_upstream: Transfer | None = None
    failover: Failover | None = None

    @property
    def is_in_progress(self) -> bool:
        """Whether upstream has the request, or a peer is sending."""
        return self.from_upstream is not None or (self.request is not None and self.request.transfer is not None)

    def received(self, now: float) -> int:
        """Return the number of bytes received so far."""
        if self.from_upstream is not None:
            return self.from_upstream.received(now)
        return self.request.received(now) if self.request is not None else 0


@dataclass(slots=True, eq=False)
class Request:
    """A request for a chunk from one node to another."""

    asker: Node
    server: Node
    flight: Flight
    role: PeerRole
    sent_at: float
    without: frozenset[str]
    watch: TransferWatch
    transfer: Transfer | None = None
    done: bool = False
    is_awaited: bool = False
    held_seconds: float = 0.0
    counted: int = 0

    @property
    def wait_seconds(self) -> float:
        """How long the other node may hold this request."""
        return hold_seconds(self.watch.response_seconds) if self.is_awaited else 0.0

    def received(self, now: float) -> int:
        """Return the number of bytes received so far."""
        return 0 if self.transfer is None else self.transfer.received(now)
