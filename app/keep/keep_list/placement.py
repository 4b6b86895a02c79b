"""Decides which nodes keep the copies of a goal. It does no I/O: each node decides for itself, from gossip.

The nodes that match a list entry are ranked by rendezvous hashing. So all nodes agree, goals spread evenly, and a node
that joins or leaves moves only its own share of the copies. Four rules refine that:

- A node takes on a new entry only when the other matching nodes have had time to announce themselves.
- A node that has a copy (a keeper) but is no longer chosen keeps the copy until enough chosen nodes have theirs.
  `app.keep.retention` then gives it up.
- A keeper that disappears stays chosen for a while, so that a restart moves nothing.
- A node that fails to download the goal keeps trying, but does not count towards the wanted number of copies. So the
  next node is chosen too. The same applies to a keeper that upstream refuses, because the next may have a credential.
"""

import math
from dataclasses import dataclass

from app.keep.formats import ranked

ANNOUNCED_SECONDS = 3.0
"""How long a node waits before it decides whether to download a new list entry.

In that time it learns which other nodes match the entry. Gossip reaches 99 % of a thousand nodes within two seconds.
"""

FAILING_MAX = 3
"""While no keeper counts, at most `copies + FAILING_MAX` nodes try to download the content of a list entry.

Each node that fails causes the next node to be chosen too. Without this limit, a typo in the list would make every node
send requests to upstream.
"""


@dataclass(frozen=True, slots=True)
class View:
    """What one node knows about a goal from gossip. The sets contain the names of live nodes.

    Attributes:
        candidates: the nodes that have the entry in their own list and match its selector.
        keepers: the nodes that have a complete copy.
        failing: the nodes whose last attempt has failed.
        is_irreplaceable: whether upstream cannot supply the content now. If so, no node waits for a keeper that has
            disappeared.
        refused: the keepers to which upstream no longer gives the content.
    """

    candidates: frozenset[str]
    keepers: frozenset[str] = frozenset()
    failing: frozenset[str] = frozenset()
    is_irreplaceable: bool = False
    refused: frozenset[str] = frozenset()

    @property
    def counted_keepers(self) -> frozenset[str]:
        """The keepers that count towards the wanted number of copies."""
        return self.keepers - self.refused


class Placement:
    """Decides whether the node `me` should keep one goal. Times are in seconds, on a monotonic clock."""

    def __init__(self, me: str, goal_id: str, *, grace_seconds: float, now: float) -> None:
        self._announced_at = now + ANNOUNCED_SECONDS
        self._me = me
        self._goal_id = goal_id
        self._grace_seconds = grace_seconds
        self._keepers: frozenset[str] = frozenset()
        self._away_since: dict[str, float] = {}

    def is_mine(self, copies: int, view: View, *, now: float) -> bool:
        """Return whether this node should have one of the `copies`.

        Call this after each change of the view, because it also notices the keepers that disappear.
        """
        chosen = self._chosen(copies, view, self._away(view, now))
        if now < self._announced_at:
            return self._me in view.keepers
        if self._me in chosen:
            return True
        return self._me in view.keepers and len(view.counted_keepers.intersection(chosen)) < copies

    def next_deadline(self, now: float) -> float:
        """Return when the result of `is_mine` may change although the view does not, or infinity if it cannot."""
        if now < self._announced_at:
            return self._announced_at
        return min(self._away_since.values(), default=math.inf) + self._grace_seconds

    def _away(self, view: View, now: float) -> frozenset[str]:
        """Return the keepers that have disappeared within the grace period, and may only be restarting.

        The result is empty if upstream cannot supply the content, because a new copy is then too urgent to wait.
        """
        gone = dict.fromkeys(self._keepers - view.candidates, now) | self._away_since
        self._away_since = {
            name: since
            for name, since in gone.items()
            if name not in view.candidates and now - since < self._grace_seconds
        }
        self._keepers = view.keepers & view.candidates
        return frozenset(() if view.is_irreplaceable else self._away_since)

    def _chosen(self, copies: int, view: View, away: frozenset[str]) -> list[str]:
        chosen: list[str] = []
        counted, keepers, failing = 0, view.counted_keepers, view.failing | view.refused
        for name in ranked(self._goal_id, view.candidates | away if away else view.candidates):
            if counted == copies or (not keepers and len(chosen) == copies + FAILING_MAX):
                break
            chosen.append(name)
            counted += name in keepers or name not in failing
        return chosen
