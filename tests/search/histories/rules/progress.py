"""What a healthy cluster must reach in the end: all entries are ready (rules 3 to 5), and no old ones hide (rule 6)."""

from typing import Any

from tests.search.histories.machine import EACH_POOL, LIST_SECONDS, Machine
from tests.search.histories.rules.kept import Edit
from tests.search.histories.rules.limits import Limit, first_of
from tests.search.histories.rules.violations import Violation
from tests.search.histories.upstream import ROBOT, Answered, is_lasting
from tests.search.histories.versions import FILE, Version, is_image, repository_of

Shortfall = tuple[Violation, Limit | None]


class Progress:
    def __init__(self, world: Any) -> None:
        self._world, self._upstream, self._machines = world, world.upstream, world.machines.values()
        self._kept = world.kept

    async def shortfalls(self) -> list[Shortfall]:
        found = [await self._of_entry(tag) for tag in self._upstream.pushed if self._has_enough(tag)]
        found += [await self._of_edit(old, edit) for old, edit in self._kept.edits.items()]
        return [(violation, limit or self._limit_of_lists()) for violation, limit in filter(None, found)]

    def _has_enough(self, tag: str, able: list[Machine] | None = None) -> bool:
        """Whether all lists have a tag, and enough nodes match it; or enough of the `able` ones."""
        if (entry := self._kept.agreed(tag)) is None:
            return False
        pool, copies = entry
        for matching in map(self._kept.matching, "xy" if pool == EACH_POOL else [pool]):
            if sum(able is None or one in able for one in matching) < (copies or len(matching) or 1):
                return False
        return True

    async def _of_entry(self, tag: str) -> Shortfall | None:
        first, versions = next(iter(self._machines)), self._upstream.pushed[tag]
        pinned = next((one for one in versions if one.id == first.pinned.get(tag)), None)
        named = pinned or self._upstream.tags.get(tag)
        upstream = named if named is not None and self._upstream.has(named) and not self._looks_deleted(tag) else None
        running = [one.containerd.stored[tag][0] for one in self._machines if tag in one.containerd.stored]
        # An older version may be all that is left, or the newest may be known but lost.
        only = running[0] if len(versions) == 1 and running else None
        wanted = upstream or self._kept.newest(tag) or only
        goal = await self._world.goal(first, tag)
        if goal is None or (wanted and goal["version"] not in [one.id for one in versions[wanted.number - 1 :]]):
            rule = 4 if upstream else 3 if self._kept.newest(tag) else 5
            violation = Violation(rule, f"{wanted or tag} does not become ready: {self._states()}")
        elif upstream and any(
            self._can_ask(name, wanted) for one in goal["remarks"] if one["state"] == "ready" for name in one["names"]
        ):
            violation = Violation(4, f"the keepers of {wanted} do not find upstream again: {self._states()}")
        else:
            return None
        return violation, self._limit_of_fetch(tag) if upstream else self._limit_of_rescue(tag, wanted, named)

    def _can_ask(self, name: str, version: Version) -> bool:
        """Whether upstream gives a keeper a version. One without a credential keeps what pods have pulled."""
        is_private_image = is_image(version.tag) and version.repository in self._upstream.private
        return self._world.machines[name].has_credential or not is_private_image

    def _looks_deleted(self, tag: str) -> bool:
        """Whether the registry denies a keeper an image that stays public, as Docker Hub does after a deletion."""
        upstream = self._upstream
        return any(
            not upstream.may_read(ROBOT if keeper.has_credential else None, image.repository)
            for keeper, image in self._kept.copies(tag).items()
            if self._kept.stays_public(image.repository, image.id)
        )

    def _limit_of_fetch(self, tag: str) -> Limit | None:
        if repository_of(tag) not in self._upstream.private:
            return None
        able = [one for one in self._machines if one.has_credential and ROBOT in self._upstream.users]
        return first_of({Limit.NO_LOGIN_FOR_URL: tag == FILE, Limit.NO_CREDENTIAL: not self._has_enough(tag, able)})

    def _limit_of_rescue(self, tag: str, image: Version | None, named: Version | None) -> Limit | None:
        """For content that upstream lacks. `named` is the version that the entry still stands for."""
        if not is_image(tag):
            return Limit.DELETED_FILE
        if image is None:
            return Limit.NO_SOURCE
        newer = [one for one in (named, *self._kept.copies(tag).values()) if one and one.number > image.number]
        given = [one for one in self._upstream.answers if one.status == 200 and one.repository == image.repository]
        recorded = [one for one in given if self._world.machines[one.node].has_recorded(one.number)]
        keepers = [one for one in self._machines if self._world.ready.was_ready(one, image)]
        is_on_record = self._shows_readers(recorded, image) and self._covers_layers(recorded, image)
        # A kept copy says whether its image was public. One that was fetched again after the loss cannot.
        is_in_holding = any(
            self._kept.copies(tag).get(one) == image and image.id in one.kept_at_loss for one in keepers
        )
        has_record = is_in_holding or is_on_record or any(not one.has_lost_records for one in keepers)
        is_public = image.repository not in self._upstream.once_private
        able = [one for one in self._machines if one.has_had_access(image)]
        return first_of(
            {
                Limit.INCOMPLETE: newer or named not in (None, self._kept.newest(tag)),
                Limit.NO_CREDENTIAL: not self._has_enough(tag, able),
                Limit.NOT_KNOWN_AS_PUBLIC if is_public else Limit.NEVER_SEEN: not self._shows_readers(given, image),
                Limit.LOST_RECORD: not has_record,
                Limit.OTHER_PLATFORM: len({one.architecture for one in self._machines}) > 1,
                Limit.REFUSED_PART: self._world.images.got_page(ROBOT, image.repository),
            }
        )

    def _shows_readers(self, given: list[Answered], image: Version) -> bool:
        """Whether these answers show that an image is public, or that a password may read it."""
        if image.repository not in self._upstream.once_private:
            return any((one.user, one.reference) == (None, image.id) for one in given)
        lasting = (one for one in given if one.user in (None, ROBOT) or is_lasting(one.user))
        accepted = {one.reference for one in lasting if self._world.images.is_vouched_for(one)}
        return any(parts.keys() <= accepted for parts in image.by_platform.values())

    def _covers_layers(self, recorded: list[Answered], image: Version) -> bool:
        """A manifest can list any digest. So its record counts for the other parts only if a containerd has them."""
        is_pulled = any(stored == image for one in self._machines for stored, _ in one.containerd.stored.values())
        references = {one.reference for one in recorded}
        return is_pulled or any(parts.keys() <= references for parts in image.by_platform.values())

    async def _of_edit(self, old: str, edit: Edit) -> Shortfall | None:
        first = next(iter(self._machines))
        if any(old in one.listed for one in self._machines) or not self._kept.agreed(edit.new):
            return None
        if not (copies := self._kept.copies(old)) or await self._world.goal(first, edit.new) is None:
            return None
        remarks = [one["why"] or "" for goal in (await self._world.goals(first))["goals"] for one in goal["remarks"]]
        is_shown = any("replaced versions" in one for one in remarks)
        was_alone = edit.at > edit.previous_at + LIST_SECONDS and first.list_written_at < edit.at + 0.001
        has_restarted = all(one.process.started_at > edit.previous_at for one in copies)
        violation = Violation(6, f"{edit.new} is ready, but {[one.name for one in copies]} still keep {old}")
        return violation, first_of({Limit.UNCLEAR_EDIT: is_shown and (has_restarted or not was_alone)})

    def _limit_of_lists(self) -> Limit | None:
        """An invalid entry keeps the removed ones in force, but only at the nodes that have read them."""
        written = {(tuple(one.listed.items()), frozenset(one.pinned.items())) for one in self._machines}
        has_old_entries = any(one.has_typo and one.has_removed_entries for one in self._machines)
        return first_of({Limit.LISTS_DIFFER: len(written) > 1, Limit.INVALID_ENTRY: has_old_entries})

    def _states(self) -> dict[str, list[tuple[str, str | None]]]:
        return {one.name: [(report.state, report.why) for report in one.reports()] for one in self._machines}
