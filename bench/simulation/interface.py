"""The interface of the simulated cluster for its nodes."""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Protocol

from bench.simulation.events import Events
from bench.simulation.network import SimulatedContent, Upstream
from peerd_gossip import Member

if TYPE_CHECKING:
    from bench.simulation.node import Node


class ClusterInterface(Protocol):
    """The interface of the simulated cluster for its nodes."""

    events: Events
    upstream: Upstream

    def node(self, name: str) -> Node:
        """Return the current incarnation of a node."""

    def member(self, name: str) -> Member:
        """Return the member entry of a node."""

    def hash_of(self, content: str, chunk: int) -> int:
        """Return the `chunk_hash` of a chunk."""

    def holders(self, key: str) -> Iterable[str]:
        """Return the nodes that advertise a key, as far as gossip has announced them."""

    def advertise(self, node: Node, key: str) -> None:
        """Announce a key to the other nodes, which takes a while."""

    def asked(self) -> None:
        """Count a request."""

    def left(self) -> None:
        """Count a slow node that was left for another."""

    def carried(self, server: Member | None, asker: Member) -> None:
        """Count a chunk sent by a node, or by upstream if `server` is None."""

    def landed(self, content: str, chunk: int) -> None:
        """Record that a node has a complete chunk."""

    def pulled(self, node: Node, content: SimulatedContent) -> None:
        """Record that a client has finished a download."""
