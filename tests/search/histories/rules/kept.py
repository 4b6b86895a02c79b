"""Rule 3, and what the other rules need to know about lists and copies."""

import time
from dataclasses import dataclass
from itertools import takewhile
from typing import Any

from tests.search.histories.machine import EACH_POOL, Machine, Process
from tests.search.histories.rules.limits import Limit, first_of
from tests.search.histories.rules.violations import Violation
from tests.search.histories.upstream import Answered
from tests.search.histories.versions import ARCHITECTURES, Version, is_image, repository_of

RESPONSE_SECONDS = 0.1
"""Until an answer of upstream has reached a node."""

REACH_SECONDS, REPEAT_SECONDS = 2.0, 5.0
"""Until a denial has reached a keeper, and how long a node may repeat what it has served in place of upstream."""


@dataclass(frozen=True)
class Edit:
    """A `new` tag has replaced another in all lists `at` some time. The change before it was at `previous_at`."""

    new: str
    at: float
    previous_at: float


class Kept:
    """`edits` are by the replaced tag."""

    def __init__(self, world: Any) -> None:
        self._world, self._upstream, self._machines = world, world.upstream, world.machines.values()
        self.edits: dict[str, Edit] = {}
        self._newest: dict[tuple[str, str], Version] = {}
        """By tag and architecture: the newest version that the cluster has kept, and has no reason to have lost."""
        self._was_upstream: set[str] = set()
        self._giving_way: set[str] = set()
        self._listed: set[tuple[Machine, str]] = set()
        self._unlisted_at: dict[tuple[Machine, str], float] = {}
        self._ever_listed: set[str] = set()
        self._without_heir: set[str] = set()
        """The edited tags whose new entry has had no copy yet."""
        self._destroyed: dict[tuple[Machine, str], Limit] = {}
        self._public: dict[Version, float] = {}
        """The images that were public while they were kept, and when each was last seen to be kept."""
        self._rotten: dict[tuple[Machine, str], Process | None] = {}

    # Steps

    def destroy(self, machine: Machine, how: Limit, tag: str | None = None, *, is_rot: bool = False) -> None:
        """A step destroys a node's copy of one tag, or all its copies. Rot is not noticed at once."""
        for one in [tag] if tag else self._upstream.pushed:
            self._destroyed[machine, one] = how
            if is_rot:
                self._rotten[machine, one] = machine.process

    def edit(self, old: str, new: str) -> None:
        self.edits[old] = Edit(new, time.monotonic(), max(one.list_written_at for one in self._machines))
        self._without_heir.add(old)

    def note_copies(self) -> None:
        """A node has saved its kept copies. A new copy may give way again before the next check would see it."""
        self._without_heir = {tag for tag in self._without_heir if not self.copies(self.edits[tag].new)}
        for image in self._kept_images():
            answers = self._upstream.answers_to(None, image.repository)
            verdicts = [one.is_allowed for one in answers if one.at < time.monotonic() - REACH_SECONDS]
            is_public = image.repository not in self._upstream.private or verdicts[-1:] != [False]
            was_shown = any((one.status, one.reference) == (200, image.id) for one in answers)
            if image in self._public or (is_public and was_shown):
                self._public[image] = time.monotonic()

    def _kept_images(self) -> set[Version]:
        listed = {tag for one in self._machines for tag in one.listed} | {one.tag for one in self._public}
        return {image for tag in filter(is_image, listed) for image in self.copies(tag).values()}

    # Questions

    def stays_public(self, repository: str, digest: str) -> bool:
        """Whether it is a part of an image that was public when it was kept, and is still kept or has just been."""
        self.note_copies()
        kept = (image for image, at in self._public.items() if time.monotonic() < at + REPEAT_SECONDS)
        return any(one.repository == repository and digest in one.parts for one in kept)

    def agreed(self, tag: str) -> tuple[str | None, int | None] | None:
        """The pool and the copies of a tag's entry; None unless all nodes have that entry."""
        entries = {(one.listed.get(tag), one.pinned.get(tag)) for one in self._machines}
        return entries.pop()[0] if len(entries) == 1 else None

    def matching(self, pool: str | None) -> list[Machine]:
        return [one for one in self._machines if pool in (None, EACH_POOL, one.pool)]

    def was_listed(self, repository: str) -> bool:
        return repository in self._ever_listed

    def copies(self, tag: str) -> dict[Machine, Version]:
        """The nodes that have recorded that they keep a version, whether they run or not."""
        versions = {one.id: one for one in self._upstream.pushed[tag]}
        return {one: versions[digest] for one in self._machines for digest in one.kept_versions() & versions.keys()}

    def keepers(self, version: Version) -> list[Machine]:
        """The nodes that call a version ready."""
        return [one for one in self._machines if version in one.ready()]

    def newest(self, tag: str) -> Version | None:
        """The version that all platforms keep."""
        versions = {version for (one, _), version in self._newest.items() if one == tag}
        return versions.pop() if len(versions) == 1 else None

    def damage(self, tag: str) -> Limit | None:
        """What a step has done to a copy that nodes may still rely on."""
        if any(one == tag for _, one in self._rotten):
            return Limit.DAMAGED
        return self._destruction(tag)

    def _destruction(self, tag: str) -> Limit | None:
        return next((how for (_, one), how in self._destroyed.items() if one == tag), None)

    def has_unnoticed_rot(self, machine: Machine, tag: str | None = None) -> bool:
        """Whether bytes have rotted since a node has started. It must notice that at its next start."""
        own = (process for (one, which), process in self._rotten.items() if one is machine and tag in (None, which))
        return machine.process in own

    def may_be_giving_way(self, tag: str) -> bool:
        """Whether upstream has just told a node that is short of room that it has a tag. The answer is in flight."""
        short = {one.name for one in self._machines if one.is_short_of_room}
        return any(one.node in short and one.status == 200 for one in self.in_flight(repository_of(tag)))

    def in_flight(self, repository: str) -> list[Answered]:
        since = time.monotonic() - RESPONSE_SECONDS
        latest = takewhile(lambda one: one.at > since, reversed(self._upstream.answers))
        return [one for one in latest if one.repository == repository]

    # The rule

    def check(self) -> None:
        listed = {(one, tag) for one in self._machines for tag in one.listed}
        self._unlisted_at |= dict.fromkeys(self._listed - listed, time.monotonic())
        self._listed = listed
        self._ever_listed |= {repository_of(tag) for _, tag in listed}
        self._without_heir = {tag for tag in self._without_heir if self.agreed(self.edits[tag].new)}
        self.note_copies()
        for tag in sorted({tag for _, tag in (*listed, *self._unlisted_at)}):
            self._check_copies(tag)
        upstream = self._upstream
        self._was_upstream = set() if upstream.is_down else set(filter(upstream.current, upstream.tags))
        self._giving_way = set(filter(self.may_be_giving_way, {tag for _, tag in listed}))

    def _check_copies(self, tag: str) -> None:
        recorded = self.copies(tag)
        whole = {machine: image for machine, image in recorded.items() if machine.has(image)}
        for architecture in ARCHITECTURES:
            before = self._newest.pop((tag, architecture), None)
            usable = [image for one, image in whole.items() if one.parts_of(image) == image.by_platform[architecture]]
            newest = max(usable, key=lambda one: one.number, default=None)
            is_pinned = newest is not None and any(one.pinned.get(tag) == newest.id for one in self._machines)
            is_lost = before is not None and (newest is None or (newest.number < before.number and not is_pinned))
            if is_lost and tag not in self._was_upstream:
                message = f"{before} for {architecture} was given up, and upstream does not provide it"
                self._world.excuse(Violation(3, message), self._limit_of_loss(tag))
            if newest is not None:
                self._newest[tag, architecture] = newest
        for one in self._machines:  # Nodes may rely on a damaged copy until its keeper notices.
            if one in whole or one not in recorded:
                self._destroyed.pop((one, tag), None)

    def _limit_of_loss(self, tag: str) -> Limit | None:
        is_edited = tag in self._without_heir
        return self._destruction(tag) or first_of(
            {
                Limit.REMOVED: not is_edited and any(self._may_have_dropped(one, tag) for one in self._machines),
                Limit.GIVING_WAY: tag in self._giving_way,
                Limit.NO_ROOM_FOR_BOTH: is_edited and any(one.is_cramped for one in self._machines),
            }
        )

    def _may_have_dropped(self, machine: Machine, tag: str) -> bool:
        at = self._unlisted_at.get((machine, tag))
        return at is not None and (tag not in machine.listed or time.monotonic() - at < 30)

    def safely_ready(self, tag: str) -> list[tuple[Machine, Version]]:
        """The ready copies of a tag, if neither a list nor a disk gives a reason to give one up."""
        if not (self._world.is_settled and self.agreed(tag)) or any(one.is_short_of_room for one in self._machines):
            return []
        return [(one, version) for one in self._machines for version in one.ready() if version.tag == tag]

    def check_still_kept(self, ready: list[tuple[Machine, Version]]) -> None:
        """A version that has made room for a new one in vain must be kept again."""
        for machine, version in ready:
            if machine.has(version) and not self.copies(version.tag):
                raise Violation(3, f"{machine.name} has given up {version} for one that upstream did not send")
