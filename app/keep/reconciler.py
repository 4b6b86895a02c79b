"""The loop that works on all goals of this node, and records the state of each goal and the reason for it."""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace

from app.access.background.readiness import Servable, Unservable
from app.access.records.store import FactStore
from app.concurrency.backoff import backoff_seconds
from app.concurrency.tasks import Tasks
from app.concurrency.timeouts import sleep_until_set
from app.content.digest import Digest
from app.content.manifest_document import Platform
from app.content.names import Name
from app.content.reference import ImageReference
from app.errors import NotCached, PeerdError
from app.keep.formats import AdvertisementKind
from app.keep.goal import Goal, GoalProgress
from app.keep.keep_list.kept_list import KeptList
from app.keep.rules import Deleted, Followed, Outage, UpstreamState
from app.prepare.layers import Unsuitable
from app.prepare.unpacking import Unpacker, UnpackTarget

log = logging.getLogger(__name__)

POLL_SECONDS = 1.0
"""How often the loop starts the attempts that are due, and looks whether its inputs have changed."""

RETRY_SECONDS = 2.0
"""The pause after a failed attempt. It doubles with each further failure."""

SLOW_INTERVALS = 5
"""The pause between checks of an image that upstream has deleted, as a multiple of `--keep-interval`.

It is also the longest pause after failed attempts. Nodes do not share upstream's errors, so every node repeats the
failing request itself, and a short pause would put much load on upstream.
"""

_NOTES: dict[type[UpstreamState], str] = {
    Deleted: "upstream has deleted it, so it exists only in the cluster",
    Followed: "this node has no credential for it, so it keeps the version that pods have pulled",
    Outage: "upstream does not answer, so a newer version would not be noticed",
}


class Reconciler:
    """Regularly checks and downloads each goal (content that this node should keep), and advertises the results.

    Args:
        kept: computes this node's goals. The progress is published through `kept.advertisements`.
        fetch: brings the current version of a goal into the cache.
        unpacker: unpacks the images of goals with `unpack`.
        facts: has the denials that may end the clients' access to a ready goal.
        interval_seconds: the time between two checks of a goal at upstream.
        rng: spreads the checks of all nodes over time.
    """

    def __init__(
        self,
        kept: KeptList,
        fetch: Callable[[GoalProgress], Awaitable[None]],
        unpacker: Unpacker,
        facts: FactStore,
        *,
        interval_seconds: float,
        rng: random.Random,
    ) -> None:
        self._progress: dict[str, GoalProgress] = {}
        self._kept = kept
        self._fetch = fetch
        self._kept_copies = kept.kept_copies
        self._unpacker = unpacker
        self._facts = facts
        self._interval_seconds = interval_seconds
        self._rng = rng
        self._woken = asyncio.Event()

    def current(self, goal_id: str | None = None) -> list[GoalProgress]:
        """Return the progress of all goals, or only of the goal with this ID.

        A ready goal is reported as waiting if some of its content has just been lost, or if its clients are no longer
        authorized. Each call checks that anew, so the result does not depend on whether the loop has noticed a change.
        """
        found = (one for identity, one in self._progress.items() if goal_id in (None, identity))
        return [replace(one, state="waiting") if self._has_lapsed(one) else one for one in found]

    async def run(self) -> None:
        """Start the attempts that are due, and update and advertise the progress after each change, until cancelled."""
        clock = asyncio.get_running_loop().time
        attempts: dict[str, asyncio.Task[None]] = {}
        seen: object = None
        async with Tasks() as tasks:
            while True:
                self._kept.reconcile()
                self._kept_copies.save_if_due()
                if (inputs := self._inputs()) != seen or self._woken.is_set():
                    seen = inputs
                    self._woken.clear()
                    await self._reconcile(attempts)
                    self._kept.advertisements.publish("progress", self._to_advertise())
                if self._kept.is_complete and all(one.is_hashed or one.failures for one in self._progress.values()):
                    self._unpacker.end_take_overs()
                now = clock()
                for identity, progress in self._progress.items():
                    if now >= progress.due_at and (identity not in attempts or attempts[identity].done()):
                        attempts[identity] = tasks.create_task(self._attempt(progress), name=f"goal {identity}")
                await self._wait(seen)

    def _inputs(self) -> object:
        """Return a value that changes whenever a ready goal may have lapsed, or the advertisements may be outdated.

        It covers the list, gossip, the kept copies and their bytes, denials, snapshots, and the goals for which
        upstream's last response was not `Resolved`. All else changes only in an attempt, which then wakes the loop.
        """
        unresolved = [identity for identity, one in self._progress.items() if not one.is_resolved]
        return self._kept.revision, self._facts.revision, self._unpacker.losses, unresolved

    async def _wait(self, seen: object) -> None:
        """Wait for the next poll. A node whose list is empty waits for an entry, once it has given up all copies."""
        if not self._kept.entries and self._kept.is_complete and self._inputs() == seen:
            await self._kept.has_entries.wait()
            return
        await sleep_until_set(self._woken, POLL_SECONDS)

    async def _reconcile(self, attempts: dict[str, asyncio.Task[None]]) -> None:
        """Sync `_progress` with the current goals, and cancel the attempts for goals that were removed or changed.

        If a ready goal has lost some of its content, or its clients are no longer authorized, its next attempt becomes
        due immediately.
        """
        goals = self._kept.goals
        for old in [one.goal for one in self._progress.values() if one.goal != goals.get(one.goal.id)]:
            if (attempt := attempts.pop(old.id, None)) is not None:
                attempt.cancel()
                await asyncio.wait([attempt])
            if old.unpack:
                self._unpacker.release(_unpack_target(old))
            del self._progress[old.id]
        self._progress = {
            identity: self._progress.get(identity) or GoalProgress(goal) for identity, goal in goals.items()
        }
        for progress in filter(self._has_lapsed, self._progress.values()):
            progress.state = "waiting"
            progress.due_at = 0.0

    def _has_lapsed(self, progress: GoalProgress) -> bool:
        """Return whether a goal is marked as ready, although a pull would no longer work without upstream."""
        return progress.state == "ready" and not self._is_reached(progress)

    def _is_reached(self, progress: GoalProgress) -> bool:
        if not progress.is_checked or self._kept_copies.whole(progress.goal.id) is None:
            return False
        is_denied = isinstance(progress.access, Servable) and progress.access.has_lapsed
        return not is_denied and self._to_unpack(progress) is None

    def _to_unpack(self, progress: GoalProgress) -> ImageReference | None:
        """Return the kept image of a goal if it still has to be unpacked.

        Return None if the goal does not ask for unpacking, has no copy, is unpacked already, or cannot be unpacked on
        this node.
        """
        goal = progress.goal
        kept_copy = self._kept_copies.get(goal.id)
        if not goal.unpack or kept_copy is None or not isinstance(goal.reference, ImageReference):
            return None
        image = replace(goal.reference, digest=Digest.parse(kept_copy.version))
        is_unsuitable = progress.unsuitable is not None and progress.unsuitable[0] == image
        return None if is_unsuitable or self._unpacker.holds(_unpack_target(goal), image) else image

    # One attempt

    async def _attempt(self, progress: GoalProgress) -> None:
        reference = progress.goal.reference
        previous = (progress.state, progress.why)
        try:
            await self._reach(progress)
        except Exception as error:
            if not isinstance(error, PeerdError | OSError):
                log.exception("%s (kept) failed", reference)
            pause = self._pause_after(error, progress.failures)
            progress.state = "failed"
            progress.why = progress.refusal or str(error) or type(error).__name__
            progress.failures += 1
        else:
            pause = self._interval_seconds * (SLOW_INTERVALS if isinstance(progress.upstream_state, Deleted) else 1)
            progress.state = "ready"
            progress.why = _remark(progress)
            progress.failures = 0
        progress.job = None
        progress.due_at = asyncio.get_running_loop().time() + pause * self._rng.uniform(0.9, 1.1)
        if (progress.state, progress.why) != previous:
            self._woken.set()
            _log_state(progress)
        elif self._has_lapsed(progress):  # The loop may have seen the cause while the goal was not ready.
            self._woken.set()

    async def _reach(self, progress: GoalProgress) -> None:
        goal = progress.goal
        if not progress.is_hashed and (image := self._to_unpack(progress)) is not None:
            # Protect the existing snapshots first, because asking upstream and hashing may take long.
            await self._unpacker.take_over(_unpack_target(goal), image)
        await self._fetch(progress)
        if (image := self._to_unpack(progress)) is not None:
            progress.state = "unpacking"
            progress.unsuitable = None
            try:
                await self._unpacker.unpack(_unpack_target(goal), image)
            except Unsuitable as error:
                progress.unsuitable = image, f"not unpacked: {error}"

    def _pause_after(self, error: Exception, earlier_failures: int) -> float:
        pause = backoff_seconds(earlier_failures, first=RETRY_SECONDS, longest=self._interval_seconds * SLOW_INTERVALS)
        if isinstance(error, NotCached):  # While the disk fills, each attempt would download in vain.
            return max(pause, self._interval_seconds)
        return pause

    # What other nodes learn

    def _to_advertise(self) -> Iterable[str]:
        if self._progress or any(self._kept_copies):
            yield AdvertisementKind.GOALS
            yield AdvertisementKind.PLATFORM.about(str(Platform.here()))
        for identity in self._kept_copies:
            # `_reconcile` has just checked that the copies of ready goals are complete.
            is_whole = identity in self._progress and self._progress[identity].state == "ready"
            if (kept_copy := (self._kept_copies.get if is_whole else self._kept_copies.whole)(identity)) is not None:
                yield from (
                    AdvertisementKind.HOLDS.about(identity, *what)
                    for what in ((), (kept_copy.version,), (kept_copy.content,))
                )
        for scope in self._kept.scopes_with_copies():
            yield from self._to_advertise_of_access(scope)
        for progress in self._progress.values():
            yield from self._to_advertise_of_trouble(progress)

    def _to_advertise_of_access(self, scope: Name) -> Iterable[str]:
        yield AdvertisementKind.ACCESS.about(scope.identity)
        if self._kept.images_of(scope):
            for kept_copy in self._kept.copies_in(scope):
                kinds = AdvertisementKind.PART, *([AdvertisementKind.DELETED] if kept_copy.is_deleted else [])
                yield from (kind.about(part, scope.identity) for kind in kinds for part in kept_copy.parts)

    def _to_advertise_of_trouble(self, progress: GoalProgress) -> Iterable[str]:
        goal = progress.goal
        if progress.failures:
            yield AdvertisementKind.FAILS.about(goal.id)
        if self._kept_copies.get(goal.id) and (progress.refusal or self._follows_in_vain(progress)):
            yield AdvertisementKind.REFUSED.about(goal.id)
        if (kept_copy := self._kept_copies.get(goal.id)) and (kept_copy.is_deleted or not progress.is_resolved):
            yield AdvertisementKind.IRREPLACEABLE.about(goal.id)

    def _follows_in_vain(self, progress: GoalProgress) -> bool:
        """Return whether this node only follows pods, although its copy is closed, or another node could do better."""
        if not isinstance(progress.upstream_state, Followed):
            return False
        return isinstance(progress.access, Unservable) or self._kept.has_candidate_with_credential(progress.goal)


def _remark(progress: GoalProgress) -> str | None:
    """Return what the operator should know about a ready goal, or None if there is nothing to say."""
    of_copy = progress.unsuitable[1] if progress.unsuitable else _NOTES.get(type(progress.upstream_state))
    of_access = progress.access.remark if isinstance(progress.access, Servable) else None
    return "; ".join(filter(None, (of_copy, of_access))) or None


def _unpack_target(goal: Goal) -> UnpackTarget:
    return UnpackTarget(goal.id, is_kept=True)


def _log_state(progress: GoalProgress) -> None:
    """Log the new state of a goal. Of several failures in a row, only the first is logged."""
    if progress.failures > 1:
        return
    if progress.why:
        log.warning("%s (kept): %s: %s", progress.goal.reference, progress.state, progress.why)
    else:
        log.info("%s (kept): %s", progress.goal.reference, progress.state)
