"""Holds the operator's list of content to keep, and computes this node's goals from it.

A goal is an image, model or file that this node should keep, and a keeper is a node that has a complete copy of it.
`KeptList.set_entries` and `KeptList.reconcile` change the state. The other public methods are queries.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from app.content.location import ManifestInRegistry
from app.content.names import Name
from app.content.reference import ImageReference, Reference
from app.keep.formats import AdvertisementKind, KeptCopy, changes_of, id_of_list, ranked
from app.keep.goal import Goal
from app.keep.keep_list.edits import Edits
from app.keep.keep_list.entries import ListEntry
from app.keep.keep_list.placement import Placement, View
from app.keep.kept_copies import KeptCopies, parts_of
from app.peer_rpc.advertisements import Advertisements

SPREAD_SECONDS = 120.0
"""How long after a change of the list a node assumes that other nodes may still have the old list.

During this time the node advertises the change, so that the cluster's status can show the nodes with the old list as
waiting. The kubelet updates a ConfigMap about once a minute.
"""

LOOKUPS_PER_SECOND = 2000
"""The average number of nodes per second that may be ranked to decide which nodes keep which list entry.

This limits CPU use. For example, 20 entries with `copies` in a cluster of 1,000 nodes need 20,000 lookups, so the
decision is repeated at most every 10 seconds, however often gossip changes.
"""


class KeptList:
    """The list entries, and the goals that follow from them for this node.

    Attributes:
        entries: the valid entries; None until the first list is read. While the list has an invalid entry, the entries
            of earlier lists remain too.
        is_complete: whether all entries were valid when the list was last read.
        scopes: maps each listed repository or URL to one of its images, or to None for a model or a file. The argument
            `scope_of` computes the keys.
        labels: the Kubernetes labels of this node; None while they are unknown.
        changed: an event that is set with each new list.
        has_entries: an event that is set while the list has entries. Without entries, loops wait for it.
        goals: what this node should keep, by goal ID.
        spare: the goals whose copy on this node is no longer needed, because this node is not chosen to keep them and
            enough other nodes have a copy.
        superseded: this node's copies whose entry has left the list, but whose content other nodes keep for another
            entry. It maps the copy's old goal ID to the goal of that other entry.
        faults: the reasons why the list or the labels cannot be read.
    """

    def __init__(
        self,
        advertisements: Advertisements,
        kept_copies: KeptCopies,
        labels: Mapping[str, str],
        *,
        scope_of: Callable[[Reference], Name | None],
        grace_seconds: float,
    ) -> None:
        self.entries: Sequence[ListEntry] | None = None
        self.is_complete = False
        self.scopes: dict[Name, ManifestInRegistry | None] = {}
        self.goals: dict[str, Goal] = {}
        self.spare: dict[str, Goal] = {}
        self.superseded: dict[str, Goal] = {}
        self.faults: dict[str, str] = {}
        self.advertisements = advertisements
        self.kept_copies = kept_copies
        self.labels: Mapping[str, str] | None = labels
        self._scope_of = scope_of
        self._grace_seconds = grace_seconds
        self._edits = Edits()
        self._placements: dict[str, Placement] = {}
        self._started_at = asyncio.get_running_loop().time()
        self._due_at = self._started_at
        self._is_settled = False
        self._by_goal: dict[str, list[ListEntry]] = {}
        self._by_scope: dict[Name, list[Goal]] = {}
        self._images: dict[Name, list[tuple[Goal, ImageReference]]] = {}
        self._list_id = ""
        self._spread_at = 0.0
        self._lately_changed: set[str] = set()
        self._change_count = 0
        self._reconciled: object = None
        self._deadline = math.inf
        self.changed = asyncio.Event()
        self.has_entries = asyncio.Event()

    @property
    def revision(self) -> int:
        """A counter that grows whenever the entries, the goals, the kept copies or looked-up advertisements change."""
        return self._change_count + self.kept_copies.revision + self.advertisements.revision

    def reconcile(self) -> None:
        """Compute the goals from the list and from gossip, and give up the copies that have left the list.

        Call this every second. It does nothing unless an input has changed, or a `Placement` has reached a deadline.
        """
        now = asyncio.get_running_loop().time()
        if self.entries is None or now < self._due_at:
            return
        self._is_settled = self._is_settled or (
            bool(self.entries) and self.advertisements.is_settled(now - self._started_at)
        )
        inputs = self.revision, self.labels, self._is_settled, now < self._spread_at
        if inputs == self._reconciled and now < self._deadline:
            return
        self.advertisements.publish("entries", self._to_advertise(self.entries, now))
        self._due_at = now
        self._place(now)
        if self.is_complete:
            self._end_unlisted()
        self._reconciled = inputs

    def _place(self, now: float) -> None:
        """Compute `goals` and `spare`.

        If this node has a copy but is no longer chosen for it, the copy stays in `goals` until `Retention` gives it up.
        """
        goals: dict[str, Goal] = {}
        spare: dict[str, Goal] = {}
        self._deadline = math.inf
        for identity, entries in self._by_goal.items():
            if mine := [entry.goal for entry in entries if self._is_mine(entry, now)]:
                goals[identity] = max(mine, key=lambda goal: goal.unpack)
            elif (kept_copy := self.kept_copies.get(identity)) is not None:
                goals[identity] = goal = replace(entries[0].goal, unpack=False)
                if self._has_enough_other_keepers(goal, kept_copy.version):
                    spare[identity] = goal
        if goals != self.goals:
            self._change_count += 1
        self.goals = goals
        self.spare = spare

    def _end_unlisted(self) -> None:
        """Stop keeping the copies whose entries have been removed from the list.

        There are two exceptions:

        - If a new entry replaces the removed entry, the copy stays kept until some node has a copy for the new entry.
        - If only other nodes keep the same content for another entry, the copy is put into `superseded`. `Retention`
          gives the copy up after one of these nodes has confirmed its own copy.
        """
        ended = {one for one in self._unlisted() if not self._successors(one)}
        self.superseded = {one: goal for one in ended if (goal := self._kept_elsewhere_as(one)) is not None}
        self.kept_copies.give_up(ended - self.superseded.keys())

    def _kept_elsewhere_as(self, goal_id: str) -> Goal | None:
        if (kept_copy := self.kept_copies.get(goal_id)) is None:
            return None
        same = {
            goal: self.keepers(goal, kept_copy.content) for goal in self.listed() if goal.subject == kept_copy.subject
        }
        if any(self.advertisements.me in keepers for keepers in same.values()):
            return None
        return next((goal for goal, keepers in same.items() if keepers), None)

    def _has_enough_other_keepers(self, goal: Goal, version: str) -> bool:
        copies = max(one.copies or 1 for one in self.entries_of(goal.id))
        return len(self.keepers(goal, version) - {self.advertisements.me}) >= copies

    def _unlisted(self) -> dict[str, KeptCopy]:
        return {
            one: kept_copy
            for one in self.kept_copies
            if one not in self._by_goal and (kept_copy := self.kept_copies.get(one))
        }

    def _successors(self, goal_id: str) -> list[Goal]:
        """Return the listed goals that may replace the removed goal `goal_id`, and that no node has downloaded yet."""
        if (kept_copy := self.kept_copies.get(goal_id)) is None:
            return []

        def has_copy(goal: Goal) -> bool:
            of_other_platforms = self.keepers(goal, kept_copy.version) - self.keepers(goal, kept_copy.content)
            return bool(self.keepers(goal) - of_other_platforms)

        related = (goal for goal in self.listed() if goal.subject == kept_copy.subject)
        return [goal for goal in related if self._edits.may_replace(goal_id, goal.id) and not has_copy(goal)]

    def replaced_bytes(self) -> dict[str, int]:
        """Return how many bytes of old copies wait to be replaced, by the ID of the new goal that no node has yet."""
        waiting: defaultdict[str, list[KeptCopy]] = defaultdict(list)
        for old_id, kept_copy in self._unlisted().items():
            for goal in self._successors(old_id):
                waiting[goal.id].append(kept_copy)
        return {goal_id: sum(parts_of(kept_copies).values()) for goal_id, kept_copies in waiting.items()}

    def predecessors(self, goal: Goal) -> set[str]:
        """Return the IDs of the kept copies that may be given up to make room for a new version of a goal.

        These are the goal's own copy, and the copies of the same repository whose entries have left the list.

        If upstream has deleted one of those unlisted copies, it cannot be downloaded again. It is then included only if
        `goal` is the last of its replacements that no node has downloaded yet.
        """
        found = {goal.id}
        for old_id, kept_copy in self._unlisted().items() if self.is_complete else ():
            is_dispensable = kept_copy.subject == goal.subject and not kept_copy.is_deleted
            if is_dispensable or [heir.id for heir in self._successors(old_id)] == [goal.id]:
                found.add(old_id)
        return found

    def undecided(self, others: Iterable[str]) -> frozenset[str]:
        """Return the nodes that may not know yet which list entries apply to them.

        The result includes:

        - The nodes that say so in gossip, because they have just started or do not know their labels.
        - Shortly after a change of the list, the nodes in `others` that do not advertise the same list as this node.
          This node is included too until it has advertised its own list.
        """
        late: frozenset[str] = frozenset()
        changed = (self.advertisements.nodes(AdvertisementKind.CHANGED.about(identity)) for identity in self._by_goal)
        if asyncio.get_running_loop().time() < self._spread_at or any(changed):
            late = frozenset([self.advertisements.me, *others]) - self.advertisements.nodes(
                AdvertisementKind.APPLIED.about(self._list_id)
            )
        return late | self.advertisements.nodes(AdvertisementKind.UNDECIDED)

    def is_outdated(self, goal_id: str) -> bool:
        """Return whether this node's list may be outdated for a goal.

        That is so if this node has no entry for the goal, or if another node's entries for the goal have recently
        changed and differ from this node's.
        """
        every, same = map(self.advertisements.nodes, self._changes(goal_id))
        return not self.entries_of(goal_id) or bool(every - same)

    def _changes(self, goal_id: str) -> tuple[str, str]:
        entries = [(entry.id, entry.copies, entry.goal.unpack) for entry in self.entries_of(goal_id)]
        return changes_of(goal_id, entries)

    def is_required(self, goal: Goal) -> bool:
        """Return whether this node itself must keep the goal: one of the goal's list entries selects this node.

        An entry with `copies` does not count, because other nodes could keep those copies.
        """
        return any(not one.copies and one.matches(self.labels or {}) for one in self.entries_of(goal.id))

    def listed(self) -> list[Goal]:
        """Return the goals of all list entries, including the goals that only other nodes keep."""
        return [entries[0].goal for entries in self._by_goal.values()]

    def entries_of(self, goal_id: str) -> list[ListEntry]:
        """Return the list entries for one goal. There may be several, with different selectors."""
        return self._by_goal.get(goal_id, [])

    def goals_in(self, scope: Name) -> Sequence[Goal]:
        """Return the listed goals in a repository."""
        return self._by_scope.get(scope, ())

    def copies_in(self, scope: Name) -> list[KeptCopy]:
        """Return this node's kept copies of a listed repository, including copies whose entry was replaced."""
        subjects = {goal.subject for goal in self.goals_in(scope)}
        return [kept_copy for subject in subjects for kept_copy in self.kept_copies.of_subject(subject)]

    def scopes_with_copies(self) -> list[Name]:
        """Return the listed repositories of which this node has at least one kept copy."""
        subjects = {kept_copy.subject for kept_copy in self.kept_copies.values()}
        return [scope for scope, goals in self._by_scope.items() if any(goal.subject in subjects for goal in goals)]

    def images_of(self, name: Name) -> Sequence[tuple[Goal, ImageReference]]:
        """Return the goal and reference of each listed image that matches `name`, which is a tag or a repository."""
        return self._images.get(name, ())

    def keepers(self, goal: Goal, *version: str) -> frozenset[str]:
        """Return the live nodes that advertise a complete copy of a goal.

        If `version` is given, only copies that match it count. It may be a `KeptCopy.version` (such as a digest) or a
        `KeptCopy.content` (an ID that also differs between platforms).
        """
        return self.advertisements.nodes(AdvertisementKind.HOLDS.about(goal.id, *version))

    def is_irreplaceable(self, goal: Goal) -> bool:
        """Return whether some keeper has found that upstream does not provide a goal at the moment."""
        return bool(self.advertisements.nodes(AdvertisementKind.IRREPLACEABLE.about(goal.id)))

    def has_candidate_with_credential(self, goal: Goal) -> bool:
        """Return whether a node that matches one of a goal's entries has a credential for it, and is not failing."""
        nodes = self.advertisements.nodes
        able = nodes(AdvertisementKind.CREDENTIAL.about(goal.id)) - nodes(AdvertisementKind.FAILS.about(goal.id))
        return any(able & nodes(AdvertisementKind.CANDIDATE.about(entry.id)) for entry in self.entries_of(goal.id))

    def is_first_keeper(self, goal: Goal) -> bool:
        """Return whether this node comes first in `ranked` among the nodes with the same copy of a goal."""
        kept_copy = self.kept_copies.get(goal.id)
        return kept_copy is not None and ranked(goal.id, self.keepers(goal, kept_copy.content))[:1] == (
            self.advertisements.me,
        )

    def keepers_for(self, entry: ListEntry, keepers: frozenset[str]) -> frozenset[str]:
        """Return those of a goal's `keepers` that count towards one list entry.

        If the goal is listed several times with different selectors, such as once for each platform, only the nodes
        that match this entry's selector count.
        """
        if len({one.selector for one in self.entries_of(entry.goal.id)}) <= 1:
            return keepers
        return keepers & self.advertisements.nodes(AdvertisementKind.CANDIDATE.about(entry.id))

    def _to_advertise(self, entries: Sequence[ListEntry], now: float) -> Iterator[str]:
        for identity in self._lately_changed if now < self._spread_at else ():
            yield from self._changes(identity)
        if entries:
            yield AdvertisementKind.APPLIED.about(self._list_id)
        if not all(map(self._can_decide, entries)):
            yield AdvertisementKind.UNDECIDED
        for entry in entries:
            if entry.copies and entry.matches(self.labels or {}):
                yield AdvertisementKind.CANDIDATE.about(entry.id)

    def _can_decide(self, entry: ListEntry) -> bool:
        return self._is_settled and not (entry.selector and self.labels is None)

    def _is_mine(self, entry: ListEntry, now: float) -> bool:
        goal = entry.goal
        advertisements = self.advertisements
        has_copy = self.kept_copies.get(goal.id) is not None
        if not self._can_decide(entry):
            return has_copy
        matches = entry.matches(self.labels or {})
        if not matches and not has_copy:
            return False
        if entry.copies is None:
            return matches
        view = View(
            advertisements.nodes(AdvertisementKind.CANDIDATE.about(entry.id)),
            self.keepers(goal),
            advertisements.nodes(AdvertisementKind.FAILS.about(goal.id)),
            self.is_irreplaceable(goal),
            advertisements.nodes(AdvertisementKind.REFUSED.about(goal.id)),
        )
        self._due_at += len(view.candidates) / LOOKUPS_PER_SECOND
        placement = self._placements[entry.id]
        is_mine = placement.is_mine(entry.copies, view, now=now)
        self._deadline = min(self._deadline, placement.next_deadline(now))
        return is_mine

    def set_entries(self, entries: Sequence[ListEntry], *, is_complete: bool = True) -> None:
        """Replace the entries of the keep list.

        Pass `is_complete=False` if the list file had an invalid entry. Goals that are missing from `entries` then stay
        listed, because the invalid entry could be any of them with a typo.
        """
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
        self.is_complete = is_complete
        self._due_at = 0.0
        self._index(entries)
        self._edits.note(before, self._by_goal, set(self.kept_copies))
        changed = {one for one, same in self._by_goal.items() if one in still_new or same != before.get(one)}
        self._lately_changed = changed if now < self._spread_at else set()
        self._list_id = id_of_list(map(self._changes, self._by_goal))
        self._placements = {
            one.id: self._placements.get(one.id)
            or Placement(self.advertisements.me, one.goal.id, grace_seconds=self._grace_seconds, now=now)
            for one in entries
        }
        self._change_count += 1
        self.changed.set()
        if entries:
            self.has_entries.set()
        else:
            self.has_entries.clear()

    def _index(self, entries: Sequence[ListEntry]) -> None:
        """Build the indexes of the entries by goal, by tag and by repository."""
        self._by_goal = defaultdict(list)
        for entry in entries:
            self._by_goal[entry.goal.id].append(entry)
        self._by_scope = defaultdict(list)
        self._images = defaultdict(list)
        self.scopes = {}
        for goal in self.listed():
            if (scope := self._scope_of(goal.reference)) is None:
                continue
            self._by_scope[scope].append(goal)
            self.scopes.setdefault(scope, None)
            if isinstance(image := goal.reference, ImageReference):
                self.scopes[scope] = image.location
                for name in filter(None, (image.name, scope)):
                    self._images[name].append((goal, image))
