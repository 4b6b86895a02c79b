"""Declares what a node must know to choose a source for a chunk. Real and simulated nodes each implement it."""

from collections.abc import Iterable
from typing import Protocol

from app.swarm.policy.owners import LiveMembers


class ClusterView(Protocol):
    """What a `PeerSelector` knows about the cluster. No method does I/O."""

    def live_members(self) -> LiveMembers:
        """Return this node and the other live nodes."""

    def failing(self) -> frozenset[str]:
        """Return the nodes to which a request has recently failed. They are skipped as owners and lease holders."""

    def known_holders(self, chunk: int) -> Iterable[str]:
        """Return the nodes whose bit fields show that they have the chunk."""

    def whole_holders(self, chunk: int) -> Iterable[str]:
        """Return the nodes whose Bloom filters match the whole blob, except nodes that are known to lack the chunk."""

    def near_holders(self, chunk: int) -> Iterable[str]:
        """Return further nodes that might have the chunk, such as nodes that advertise neighbouring chunks."""

    def keepers(self) -> Iterable[str]:
        """Return the nodes that advertise that they keep the blob permanently.

        These nodes almost certainly have the blob, whereas `whole_holders` may be false positives of Bloom filters.
        """

    def lease_holder(self, chunk: int) -> str | None:
        """Return the node to get the chunk from, if this node is the chunk's owner. None means that there is none.

        For a whole chunk, that is the live node to which this node has granted the lease.

        If only a block (a small part) of the chunk is needed, the nodes that need it form a tree. The call then adds
        this node to the tree, and returns its parent.
        """

    def in_order(self, members: Iterable[str], *, across: bool) -> list[str]:
        """Return those of `members` that can be asked now, the best first: by zone, earlier behaviour and chance.

        Nodes of other zones are included only if `across` is true.
        """
