"""Follows the list and this node's labels, and decides which entries fall to this node."""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from app.calls.facts import Facts
from app.consent.access import scope_of
from app.content.names import Name
from app.content.reference import ImageReference
from app.keeping.entries import ListEntry, parse_list
from app.keeping.formats import Statement, changes_of, id_of_list, older_id_of_list, ranked
from app.keeping.goal import Goal
from app.keeping.holdings import Holdings
from app.keeping.placement import Placement, View
from app.settings.loading import KEEP_KEY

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
        entries: the valid ones; None before the first list. While one is invalid, those of earlier lists remain too.
        spare: the goals that this node holds, although the list wants them on other nodes, and these have them.
        superseded: by the ID of an unlisted holding, a goal for which other nodes say that they hold the same content.
        faults: why the list or the labels cannot be read.
    """

    def __init__(self, facts: Facts, holdings: Holdings, labels: Mapping[str, str], *, grace_seconds: float) -> None:
        self.entries: Sequence[ListEntry] | None = None
        self.spare: dict[str, Goal] = {}
        self.superseded: dict[str, Goal] = {}
        self.faults: dict[str, str] = {}
        self.facts = facts
        self.holdings = holdings
        self._given_labels = labels
        self._labels: Mapping[str, str] | None = labels
        self._grace_seconds = grace_seconds
        self._placements: dict[str, Placement] = {}
        self._goals: dict[str, Goal] = {}
        self._started_at = asyncio.get_running_loop().time()
        self._due_at = self._started_at
        self._is_settled = False
        self._is_complete = False
        self._by_goal: dict[str, list[ListEntry]] = {}
        self._images: dict[Name, list[tuple[Goal, ImageReference]]] = {}
        self._list_id = ""
        self._older_list_id = ""
        self._spread_at = 0.0
        self._lately_changed: set[str] = set()
        self._changed = asyncio.Event()

    def goals(self) -> Collection[Goal]:
        """The goals of this node, from memory. The keeper asks every second."""
        now = asyncio.get_running_loop().time()
        if self.entries is None or now < self._due_at:
            return self._goals.values()
        self._is_settled = self._is_settled or (bool(self.entries) and self.facts.is_settled(now - self._started_at))
        self.facts.publish("entries", self._statements(self.entries, now))
        self._goals = {}
        self.spare = {}
        self._due_at = now
        for identity, entries in self._by_goal.items():
            if mine := [entry.goal for entry in entries if self._is_mine(entry, now)]:
                self._goals[identity] = max(mine, key=lambda goal: goal.unpack)
            elif (held := self.holdings.get(identity)) is not None:
                goal = replace(entries[0].goal, unpack=False)
                self._goals[identity] = goal
                if self._has_enough_other_holders(goal, held.version):
                    self.spare[identity] = goal
        if self._is_complete:
            self._end_unlisted()
        return self._goals.values()

    def _end_unlisted(self) -> None:
        """Give up what has left the list. If an edit has moved it to another node, that must confirm it first."""
        ended = {one for one in self._unlisted() if not self._heirs(one)}
        self.superseded = {one: goal for one in ended if (goal := self._held_elsewhere_as(one)) is not None}
        self.holdings.give_up(ended - self.superseded.keys())

    def _held_elsewhere_as(self, goal_id: str) -> Goal | None:
        if (held := self.holdings.get(goal_id)) is None:
            return None
        same = {goal: self.holders(goal, held.content) for goal in self.listed() if goal.subject == held.subject}
        if any(self.facts.me in holders for holders in same.values()):
            return None
        return next((goal for goal, holders in same.items() if holders), None)

    def _has_enough_other_holders(self, goal: Goal, version: str) -> bool:
        copies = max(one.copies or 1 for one in self.entries_of(goal.id))
        return len(self.holders(goal, version) - {self.facts.me}) >= copies

    def _unlisted(self) -> set[str]:
        return set(self.holdings) - self._by_goal.keys()

    def _heirs(self, goal_id: str) -> list[Goal]:
        """The entries that may be edits of an unlisted holding, and whose content no node holds yet."""
        if (held := self.holdings.get(goal_id)) is None:
            return []

        def is_held(goal: Goal) -> bool:
            of_other_platforms = self.holders(goal, held.version) - self.holders(goal, held.content)
            return bool(self.holders(goal) - of_other_platforms)

        return [goal for goal in self.listed() if held.subject in (None, goal.subject) and not is_held(goal)]

    def predecessors(self, goal: Goal) -> set[str]:
        """The holdings that a new version of a goal replaces: its own, and unlisted ones that wait only for it."""
        unlisted = self._unlisted() if self._is_complete else ()
        return {goal.id, *(one for one in unlisted if [heir.id for heir in self._heirs(one)] == [goal.id])}

    def undecided(self, others: Iterable[str]) -> frozenset[str]:
        """The nodes that may yet find that an entry is for them. A list spreads while it is new to any node."""
        late: frozenset[str] = frozenset()
        changed = (self.facts.nodes(Statement.CHANGED.about(identity)) for identity in self._by_goal)
        if asyncio.get_running_loop().time() < self._spread_at or any(changed):
            late = frozenset([self.facts.me, *others]) - self.facts.nodes(Statement.APPLIED.about(self._list_id))
        return late | self.facts.nodes(Statement.UNDECIDED)

    def is_outdated(self, goal_id: str) -> bool:
        """Whether this node has no entry for a goal, or another node has lately got other entries than this one."""
        every, same = map(self.facts.nodes, self._changes(goal_id))
        return not self.entries_of(goal_id) or bool(every - same)

    def _changes(self, goal_id: str) -> tuple[str, str]:
        entries = [(entry.id, entry.copies, entry.goal.unpack) for entry in self.entries_of(goal_id)]
        return changes_of(goal_id, entries)

    def is_required(self, goal: Goal) -> bool:
        """Whether an entry names this node among all that must have a goal, rather than a number of nodes."""
        return any(not one.copies and one.matches(self._labels or {}) for one in self.entries_of(goal.id))

    def listed(self) -> list[Goal]:
        """The goals of all entries, whichever nodes they are for."""
        return [entries[0].goal for entries in self._by_goal.values()]

    def entries_of(self, goal_id: str) -> list[ListEntry]:
        """The entries with one goal, which may have several selectors."""
        return self._by_goal.get(goal_id, [])

    def images_of(self, name: Name) -> Sequence[tuple[Goal, ImageReference]]:
        """The listed images with a tag, or in a repository (`Name.of_scope`)."""
        return self._images.get(name, ())

    def holders(self, goal: Goal, *version: str) -> frozenset[str]:
        """The live nodes that have a complete copy, or one with this `version` or `Holding.content`.

        Nodes before 0.4.0 name no version, and those of 0.4.0 no content.
        """
        return self.facts.nodes(Statement.HOLDS.about(goal.id, *version))

    def is_irreplaceable(self, goal: Goal) -> bool:
        """Whether a holder has found that upstream does not provide a goal."""
        return bool(self.facts.nodes(Statement.IRREPLACEABLE.about(goal.id)))

    def is_first_holder(self, goal: Goal) -> bool:
        """Whether this node comes first among those that hold the same as it does."""
        held = self.holdings.get(goal.id)
        return held is not None and ranked(goal.id, self.holders(goal, held.content))[:1] == (self.facts.me,)

    def holders_for(self, entry: ListEntry, holders: frozenset[str]) -> frozenset[str]:
        """Those of a goal's holders that count for one entry. Other entries may be for other platforms."""
        if len({one.selector for one in self.entries_of(entry.goal.id)}) <= 1:
            return holders
        return holders & self.facts.nodes(Statement.CANDIDATE.about(entry.id))

    def _statements(self, entries: Sequence[ListEntry], now: float) -> Iterator[str]:
        for identity in self._lately_changed if now < self._spread_at else ():
            yield from self._changes(identity)
        if entries:
            yield from map(Statement.APPLIED.about, (self._list_id, self._older_list_id))
        if not all(map(self._can_decide, entries)):
            yield Statement.UNDECIDED
        for entry in entries:
            if entry.copies and entry.matches(self._labels or {}):
                yield Statement.CANDIDATE.about(entry.id)

    def _can_decide(self, entry: ListEntry) -> bool:
        return self._is_settled and not (entry.selector and self._labels is None)

    def _is_mine(self, entry: ListEntry, now: float) -> bool:
        goal = entry.goal
        facts = self.facts
        is_held = self.holdings.get(goal.id) is not None
        if not self._can_decide(entry):
            return is_held
        matches = entry.matches(self._labels or {})
        if not matches and not is_held:
            return False
        if entry.copies is None:
            return matches
        view = View(
            facts.nodes(Statement.CANDIDATE.about(entry.id)),
            self.holders(goal),
            facts.nodes(Statement.FAILS.about(goal.id)),
            self.is_irreplaceable(goal),
        )
        self._due_at += len(view.candidates) / LOOKUPS_PER_SECOND
        return self._placements[entry.id].is_mine(entry.copies, view, now=now)

    def set_entries(self, entries: Sequence[ListEntry], *, is_complete: bool = True) -> None:
        """Replace the list. Unless it `is_complete`, an invalid entry may stand for any goal that is missing now."""
        now = asyncio.get_running_loop().time()
        before = self._by_goal
        still_new = self._lately_changed if now < self._spread_at else set()
        if self.entries is not None:
            self._spread_at = now + SPREAD_SECONDS
        if not is_complete:
            listed = {entry.goal.id for entry in entries}
            entries = [*entries, *(entry for entry in self.entries or () if entry.goal.id not in listed)]
        self.entries = entries
        self.superseded = {}
        self._is_complete = is_complete
        self._due_at = 0.0
        self._index(entries)
        changed = {one for one, same in self._by_goal.items() if one in still_new or same != before.get(one)}
        self._lately_changed = changed if now < self._spread_at else set()
        self._identify(entries)
        self._placements = {
            one.id: self._placements.get(one.id)
            or Placement(self.facts.me, one.goal.id, grace_seconds=self._grace_seconds, now=now)
            for one in entries
        }
        self._changed.set()

    def _index(self, entries: Sequence[ListEntry]) -> None:
        """Prepare the lookups by goal, by tag and by repository."""
        self._by_goal = defaultdict(list)
        for entry in entries:
            self._by_goal[entry.goal.id].append(entry)
        self._images = defaultdict(list)
        for goal in self.listed():
            if isinstance(image := goal.reference, ImageReference):
                for name in filter(None, (image.name, scope_of(image.location))):
                    self._images[name].append((goal, image))

    def _identify(self, entries: Sequence[ListEntry]) -> None:
        """Compute the IDs by which nodes compare their lists."""
        self._list_id = id_of_list(map(self._changes, self._by_goal))
        self._older_list_id = older_id_of_list(entry.id for entry in entries)

    async def follow_file(self, path: Path) -> None:
        """Read the list, and again whenever it changes. An unusable file changes nothing."""
        applied: bytes | None = None
        previous: bytes | None = None
        invalid: str | None = None
        while True:
            try:
                text = await asyncio.to_thread(path.read_bytes)
                if not text.strip() and (self.entries or any(self.holdings)):
                    raise ValueError(f"it is empty; to remove all entries, write {KEEP_KEY}: []")
                # A file that is being written may look like a shorter list, so a change must be seen twice.
                if text != applied and (text == previous or self.entries is None):
                    entries, invalid = await asyncio.to_thread(parse_list, text)
                    self.set_entries(entries, is_complete=invalid is None)
                    applied = text
                if text == applied and invalid:
                    self._fault("list", f"the list in {path} has an invalid entry, so none is removed: {invalid}")
                elif text == applied:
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
