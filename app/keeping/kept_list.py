"""The source of kept goals: follows the list and this node's labels, and decides which entries fall to this node."""

import asyncio
import hashlib
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from app.keeping.entries import Entry, parse_list
from app.keeping.facts import Facts, Statement
from app.keeping.goal import Goal
from app.keeping.holdings import Holdings
from app.keeping.placement import Placement, View, ranked

log = logging.getLogger(__name__)

ReadLabels = Callable[[], Awaitable[Mapping[str, str]]]
"""Asks the API server for the labels of this node. Raises OSError."""

POLL_SECONDS = 1.0

SPREAD_SECONDS = 120.0
"""How long other nodes may take to see a changed list. The kubelet updates a ConfigMap about once a minute."""

LOOKUPS_PER_SECOND = 2000
"""Limits the work of placement, in candidates: with 1,000 nodes and 20 entries, it is repeated every ten seconds."""

LABEL_PAUSES_SECONDS = (10, 20, 30, 60, 120, 240, 480, 960)
"""Between readings of the labels, after a start or a change of the list. Some are added minutes after a node has
joined, such as those of its GPUs. Later, the node sends no requests."""

LABEL_RETRY_SECONDS = 30.0


class KeptList:
    """The entries, and the goals that they give to this node.

    Attributes:
        entries: the last valid list; None before the first.
        faults: why the list or the labels cannot be read.
    """

    def __init__(self, facts: Facts, holdings: Holdings, labels: Mapping[str, str], *, grace_seconds: float) -> None:
        self.entries: Sequence[Entry] | None = None
        self.faults: dict[str, str] = {}
        self.facts = facts
        self.holdings = holdings
        self._given_labels = labels
        self._labels: Mapping[str, str] | None = labels
        self._grace_seconds = grace_seconds
        self._placements: dict[str, Placement] = {}
        self._goals: dict[str, Goal] = {}
        self._started_at = self._due_at = asyncio.get_running_loop().time()
        self._is_settled = False
        self._list_id, self._spread_at = "", 0.0
        self._changed = asyncio.Event()

    def goals(self) -> Collection[Goal]:
        """See `GoalSource`."""
        now = asyncio.get_running_loop().time()
        if self.entries is None or now < self._due_at:
            return self._goals.values()
        self._is_settled = self._is_settled or (bool(self.entries) and self.facts.is_settled(now - self._started_at))
        self.facts.publish("entries", self._statements(self.entries))
        self._goals, self._due_at = {}, now
        for entry in self.entries:
            if self._is_mine(entry, now):
                known = self._goals.get(entry.goal.id, entry.goal)
                self._goals[known.id] = entry.goal if entry.goal.unpack else known
        self.holdings.keep_only(self._goals)
        return self._goals.values()

    def undecided(self, others: Iterable[str]) -> frozenset[str]:
        """The nodes that may yet find that an entry is for them."""
        late: frozenset[str] = frozenset()
        if asyncio.get_running_loop().time() < self._spread_at:
            late = frozenset([self.facts.me, *others]) - self.facts.nodes(Statement.APPLIED.about(self._list_id))
        return late | self.facts.nodes(Statement.UNDECIDED)

    def is_required(self, goal: Goal) -> bool:
        """Whether an entry names this node among all that must have a goal, rather than a number of nodes."""
        return any(not one.copies and one.matches(self._labels or {}) for one in self.entries_of(goal.id))

    def entries_of(self, goal_id: str) -> list[Entry]:
        """The entries with one goal, which may have several selectors."""
        return [entry for entry in self.entries or () if entry.goal.id == goal_id]

    def holders(self, goal: Goal) -> frozenset[str]:
        """The live nodes that have a complete copy."""
        return self.facts.nodes(Statement.HOLDS.about(goal.id))

    def is_irreplaceable(self, goal: Goal) -> bool:
        """Whether a holder has found that upstream does not provide a goal."""
        return bool(self.facts.nodes(Statement.IRREPLACEABLE.about(goal.id)))

    def is_first_holder(self, goal: Goal) -> bool:
        """Whether this node comes first among the holders."""
        return ranked(goal.id, self.holders(goal))[:1] == (self.facts.me,)

    def _statements(self, entries: Sequence[Entry]) -> Iterator[str]:
        if entries:
            yield Statement.APPLIED.about(self._list_id)
        if not all(map(self._can_decide, entries)):
            yield Statement.UNDECIDED
        for entry in entries:
            if entry.copies and entry.matches(self._labels or {}):
                yield Statement.CANDIDATE.about(entry.id)

    def _can_decide(self, entry: Entry) -> bool:
        return self._is_settled and not (entry.selector and self._labels is None)

    def _is_mine(self, entry: Entry, now: float) -> bool:
        goal, facts = entry.goal, self.facts
        is_held = self.holdings.get(goal.id) is not None
        if not self._can_decide(entry):
            return is_held
        matches = entry.matches(self._labels or {})
        if not matches and not is_held:
            return False
        if entry.copies is None:  # A node that no longer matches does not drop the last copy.
            return matches or not self.holders(goal) - {facts.me}
        view = View(
            facts.nodes(Statement.CANDIDATE.about(entry.id)),
            self.holders(goal),
            facts.nodes(Statement.FAILS.about(goal.id)),
            self.is_irreplaceable(goal),
        )
        self._due_at += len(view.candidates) / LOOKUPS_PER_SECOND
        return self._placements[entry.id].is_mine(entry.copies, view, now=now)

    def set_entries(self, entries: Sequence[Entry]) -> None:
        """Replace the list."""
        now = asyncio.get_running_loop().time()
        if self.entries is not None:
            self._spread_at = now + SPREAD_SECONDS
        self.entries, self._due_at = entries, 0.0
        self._list_id = hashlib.sha256(" ".join(entry.id for entry in entries).encode()).hexdigest()
        self._placements = {
            one.id: self._placements.get(one.id)
            or Placement(self.facts.me, one.goal.id, grace_seconds=self._grace_seconds, now=now)
            for one in entries
        }
        self._changed.set()

    async def follow_file(self, path: Path) -> None:
        """Read the list, and again whenever it changes. An unusable file changes nothing."""
        applied: bytes | None = None
        previous: bytes | None = None
        while True:
            try:
                text = await asyncio.to_thread(path.read_bytes)
                # A file that is being written may look like a shorter list, so a change must be seen twice.
                if text != applied and (text == previous or self.entries is None):
                    self.set_entries(await asyncio.to_thread(parse_list, text))
                    applied = text
                if text == applied:
                    self.faults.pop("list", None)
                previous = text
            except (OSError, ValueError) as error:
                why = error.strerror if isinstance(error, OSError) else error
                # A file of options without a list may be deleted after the start.
                if self.entries != () or isinstance(error, ValueError):
                    self._fault("list", f"the list in {path} cannot be used, so nothing changes: {why}")
            await asyncio.sleep(POLL_SECONDS)

    async def follow_labels(self, read: ReadLabels) -> None:
        """Read the labels of this node for a while after each change of a list that has selectors. Start it first."""
        self._labels = None
        pauses: list[float] = []
        while True:
            try:
                await asyncio.wait_for(self._changed.wait(), pauses.pop(0) if pauses else None)
                self._changed.clear()
                pauses = list(LABEL_PAUSES_SECONDS)
            except TimeoutError:
                pass
            if not any(entry.selector for entry in self.entries or ()):
                self.faults.pop("labels", None)
                pauses = []
                continue
            try:
                self._labels = {**await read(), **self._given_labels}
                self.faults.pop("labels", None)
            except OSError as error:
                self._fault("labels", f"the labels of this node cannot be read for the selectors of the list: {error}")
                pauses = pauses or [LABEL_RETRY_SECONDS]

    def _fault(self, subject: str, message: str) -> None:
        if self.faults.get(subject) != message:
            self.faults[subject] = message
            log.error("%s", message)
