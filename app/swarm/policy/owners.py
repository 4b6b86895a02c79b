"""Determines the *owner* of a chunk: the node that coordinates the chunk's download from upstream.

This uses rendezvous hashing (Thaler and Ravishankar, "Using name-based mappings to increase hit rates", 1998): each
node has a score for each chunk, and the node with the highest score is the owner. Nodes that know the same live nodes
agree without communication, and if a node leaves, only the chunks that it owned get a new owner.

Each zone has its own owner for the chunk, and one of these is also the owner for the whole cluster. A node asks its
zone's owner before it uses other zones, and the cluster's owner before it asks upstream. A node that is itself one of
these owners skips that step. An owner only decides which node fetches a chunk (`leases`), or a manifest
(`app.peer_rpc.turns`).

A large zone is divided into *cells* by the hashes of the node names, so that no owner gets requests from all nodes. A
node asks its cell's owner before its zone's owner. An owner need not know the cells, because it treats all nodes of its
zone alike.

The owners that a node asks have rising scores, even if nodes disagree about which of them are alive. The
exception is the *former owner*, which is asked last, and only while the cluster's owner is a new node. Nodes that do
not know the new node yet get their leases from the former owner.

During a rolling upgrade, all nodes must find the same owners, so the hashes and scores must match the last release's
(docs/development/design.md, Formats).
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from hashlib import blake2b
from heapq import nlargest
from itertools import compress

from cachetools import FIFOCache

from peerd_gossip import Member

_MASK = (1 << 64) - 1
# An odd constant with well-spread bits (Steele, Lea and Flood, "Fast splittable pseudorandom number generators", 2014).
_MULTIPLIER = 0xBF58476D1CE4E5B9

FIRST_REMEMBERED = 4
"""How many of the highest-scoring nodes are cached for a chunk: its owner, and the nodes that replace a failed
owner."""

ORDERS_REMEMBERED_MAX = 16_384

UNDIVIDED_MAX, CELL_MAX, LEVEL_BITS = 64, 32, 4
"""A zone with more than UNDIVIDED_MAX nodes is divided into *cells*, so that no owner gets requests from all nodes. The
zone is halved repeatedly until the cells have at most CELL_MAX nodes on average. If there are more than
`2 ** LEVEL_BITS` cells, they are grouped into larger cells of `2 ** LEVEL_BITS` cells each."""


def _hash(text: str) -> int:
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "big")


class Rendezvous:
    """Orders a set of nodes by their scores for each chunk. Create a new instance when nodes join or leave.

    Scoring 3,000 nodes takes almost a millisecond, so results are cached.
    """

    def __init__(self, members: Iterable[Member]) -> None:
        # Sorted by name, so that nodes with equal scores have the same order everywhere.
        self.members = tuple(sorted(members, key=lambda member: member.name))
        self._by_zone: dict[str | None, tuple[Sequence[Member], Sequence[int]]] = {}
        self._orders: FIFOCache[tuple[str | None, int], list[Member]] = FIFOCache(ORDERS_REMEMBERED_MAX)
        self._cells: dict[tuple[str, int, int], Rendezvous] = {}

    def __repr__(self) -> str:
        return f"<Rendezvous members={len(self.members)} orders={len(self._orders)}>"

    def order(self, chunk: int, *, zone: str | None, first: int = FIRST_REMEMBERED) -> list[Member]:
        """Return the `first` nodes with the highest scores for a chunk, beginning with its owner.

        `chunk` is the result of `chunk_hash`. Only nodes of `zone` are considered; None means all zones.
        """
        if first == FIRST_REMEMBERED and (known := self._orders.get((zone, chunk))) is not None:
            return known
        members, hashes = self._of_zone(zone)
        scores = [
            ((mixed := ((member ^ chunk) * _MULTIPLIER) & _MASK) ^ mixed >> 31) * _MULTIPLIER & _MASK
            for member in hashes
        ]
        order = [members[-place] for _, place in nlargest(first, zip(scores, range(0, -len(scores), -1), strict=True))]
        if first == FIRST_REMEMBERED:
            self._orders[zone, chunk] = order
        return order

    def owner(self, chunk: int, *, zone: str | None, without: Collection[str] = ()) -> Member | None:
        """Return the highest-scoring node of `zone` that is not in `without`, or None if there is no such node."""
        for first in (FIRST_REMEMBERED, FIRST_REMEMBERED + len(without)):
            for member in self.order(chunk, zone=zone, first=first):
                if member.name not in without:
                    return member
        return None

    def cells(self, member: Member) -> Iterator[Rendezvous]:
        """Yield the cells (nested groups of nodes in a large zone) that contain `member`, the smallest first.

        A small zone has no cells.
        """
        members, hashes = self._of_zone(member.zone)
        halvings = ((len(members) - 1) // CELL_MAX).bit_length() if len(members) > UNDIVIDED_MAX else 0
        for count in (1 << bits for bits in range(halvings, 0, -LEVEL_BITS)):
            number = _hash(member.name) % count
            if (key := (member.zone, count, number)) not in self._cells:
                self._cells[key] = Rendezvous(compress(members, (one % count == number for one in hashes)))
            yield self._cells[key]

    def _of_zone(self, zone: str | None) -> tuple[Sequence[Member], Sequence[int]]:
        if zone not in self._by_zone:
            members = [member for member in self.members if zone is None or member.zone == zone]
            self._by_zone[zone] = members, [_hash(member.name) for member in members]
        return self._by_zone[zone]


@dataclass(frozen=True)
class LiveMembers:
    """The live nodes as the node `me` sees them. `new` has the names of the nodes that have just started."""

    me: Member
    members: Rendezvous
    new: frozenset[str] = frozenset()

    @classmethod
    def of(
        cls, me: Member, others: Iterable[Member], before: LiveMembers | None = None, *, new_after: int | None = None
    ) -> LiveMembers:
        """Return the `LiveMembers` that consist of `me` and `others`.

        `before` is the previous result. Its cached scores are reused if the nodes are the same. Nodes that started
        after `new_after`, in milliseconds since the epoch, count as new.
        """
        members = Rendezvous((me, *others))
        new = frozenset(one.name for one in members.members if new_after is not None and one.life > new_after)
        if before is None or before.members.members != members.members:
            return cls(me, members, new)
        return before if before.new == new else cls(me, before.members, new)

    @cached_property
    def cells(self) -> list[Rendezvous]:
        """The cells (nested groups of nodes) that contain this node, the smallest first. Empty in a small zone."""
        return list(self.members.cells(self.me))

    def owners(self, chunk: int, *, without: Collection[str] = (), by_cells: bool = True) -> list[Member]:
        """Return the chunk's owners in the order in which this node asks them, without duplicates.

        The owners for this node's cells come first, then the owner for its zone, and then the owner for the cluster.
        """
        found: dict[str, Member] = {}
        for zone in (None, self.me.zone) if self.me.zone else (None,):
            if owner := self.members.owner(chunk, zone=zone, without=without):
                found[owner.name] = owner
        for cell in reversed(self.cells) if by_cells and self.me.name not in found else ():
            # Skip the owners of the later steps, which would refer this whole cell to their lease holder for all cells.
            owner = cell.owner(chunk, zone=None, without=(*without, *found))
            # This node leaves out a cell that it owns: its lease holder there may be waiting for it at the next owner.
            if owner is None or owner.name == self.me.name:
                break
            found[owner.name] = owner
        return list(reversed(found.values()))

    def former_owner(self, chunk: int, *, without: Collection[str] = ()) -> Member | None:
        """Return the node that owned the chunk before a new node became its owner for the whole cluster.

        The former owner is the highest-scoring node that is not new, so nodes agree on it even if they know different
        new nodes. If all nodes are new, the oldest node counts as the former owner.

        Returns None if the current owner is not new, or is itself that oldest node.
        """
        owner = self.members.owner(chunk, zone=None, without=without)
        if owner is None or owner.name not in self.new:
            return None
        if former := self._old_members.owner(chunk, zone=None, without=without):
            return former
        oldest = next(one for one in self._by_age if one.name not in without)
        return None if oldest == owner else oldest

    @cached_property
    def _old_members(self) -> Rendezvous:
        return Rendezvous(one for one in self.members.members if one.name not in self.new)

    @cached_property
    def _by_age(self) -> list[Member]:
        return sorted(self.members.members, key=lambda one: one.life)

    def next_owner(self, chunk: int, *, without: Collection[str] = ()) -> Member | None:
        """Return the first of the chunk's owners that is not this node, or None if there is no such owner.

        This node asks that owner instead of upstream. Nodes in `without` do not count as owners.
        """
        return next((owner for owner in self.owners(chunk, without=without) if owner.name != self.me.name), None)


def chunk_hash(key: str, chunk: int) -> int:
    """Return the hash from which the nodes' scores for a chunk are computed. `key` usually identifies a blob."""
    return _hash(f"{key}#{chunk}")
