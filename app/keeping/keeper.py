"""The one loop that brings this node to its goals, and records how far each one is and why not further."""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import replace

from app.calls.facts import Facts
from app.concurrency.tasks import Tasks
from app.consent.access import scope_of
from app.content.digest import Digest
from app.content.manifest_document import Platform
from app.content.reference import ImageReference
from app.errors import NotCached, PeerdError
from app.keeping.formats import Statement
from app.keeping.goal import Goal, Progress
from app.keeping.holdings import Holdings
from app.keeping.kept_list import KeptList
from app.keeping.rules import is_ready
from app.preparing.layers import Unsuitable
from app.preparing.unpacking import Owner, Unpacker

log = logging.getLogger(__name__)

ROUND_SECONDS = 1.0
"""How often the goals are looked at. A round reads only memory."""

RETRY_SECONDS = 2.0
"""The pause after a failure. It doubles with each further one."""

SLOW_INTERVALS = 5
"""The longest pause, in intervals: after failures, and between the checks of a deleted image. Nodes do not share
upstream's errors, so each one asks by itself."""


class Keeper:
    """Pursues the goals of this node.

    Args:
        kept: decides the goals.
        fetch: brings the current version of a kept goal into the cache.
        holdings: what `fetch` has completed.
        unpacker: for goals that ask for it.
        facts: tells other nodes how far the goals are.
        is_refused: whether upstream's last answer to this node's credential closes a goal.
        interval_seconds: between two checks of a kept goal at upstream.
        rng: spreads the checks of all nodes over time.
    """

    def __init__(
        self,
        kept: KeptList,
        fetch: Callable[[Progress], Awaitable[None]],
        holdings: Holdings,
        unpacker: Unpacker,
        facts: Facts,
        *,
        is_refused: Callable[[Goal], bool],
        interval_seconds: float,
        rng: random.Random,
    ) -> None:
        self._progress: dict[str, Progress] = {}
        self._kept = kept
        self._fetch = fetch
        self._holdings = holdings
        self._unpacker = unpacker
        self._facts = facts
        self._is_refused = is_refused
        self._interval_seconds = interval_seconds
        self._rng = rng
        self._attempts: dict[str, asyncio.Task[None]] = {}
        self._woken = asyncio.Event()

    def current(self, goal_id: str | None = None) -> Collection[Progress]:
        """All goals, or the one with an ID. One that has lost content or access since it was ready is due again."""
        found = [one for identity, one in self._progress.items() if goal_id in (None, identity)]
        for progress in found:
            if progress.state == "ready" and not self._is_reached(progress):
                progress.state = "waiting"
                progress.due_at = 0.0
        return found

    def wake(self) -> None:
        """Ask the sources now."""
        self._woken.set()

    async def run(self) -> None:
        """Run until cancelled."""
        clock = asyncio.get_running_loop().time
        async with Tasks() as tasks:
            while True:
                self._woken.clear()
                await self._set_goals({goal.id: goal for goal in self._kept.goals()})
                for progress in self.current():
                    if (identity := progress.goal.id) not in self._attempts and clock() >= progress.due_at:
                        self._attempts[identity] = tasks.create_task(self._attempt(progress), name=f"goal {identity}")
                self._facts.publish("progress", self._statements())
                with suppress(TimeoutError):
                    async with asyncio.timeout(ROUND_SECONDS):
                        await self._woken.wait()

    async def _set_goals(self, goals: dict[str, Goal]) -> None:
        for identity, old in list(self._progress.items()):
            if goals.get(identity) != old.goal:
                if (attempt := self._attempts.pop(identity, None)) is not None:
                    attempt.cancel()
                    await asyncio.wait([attempt])
                if old.goal.unpack:
                    self._unpacker.release(_owner_of(old.goal))
                del self._progress[identity]
        self._progress = {identity: self._progress.get(identity) or Progress(goal) for identity, goal in goals.items()}

    def _is_reached(self, progress: Progress) -> bool:
        goal = progress.goal
        image = self._to_unpack(progress)
        return is_ready(
            is_whole=self._holdings.whole(goal.id) is not None,
            is_checked=progress.is_checked and not self._is_newly_refused(progress),
            is_unpacked=image is None or self._unpacker.holds(_owner_of(goal), image),
        )

    def _is_newly_refused(self, progress: Progress) -> bool:
        """A client's request can bring a refusal between two checks."""
        return not progress.was_refused and self._is_refused(progress.goal)

    def _to_unpack(self, progress: Progress) -> ImageReference | None:
        goal = progress.goal
        held = self._holdings.get(progress.goal.id)
        if not goal.unpack or not isinstance(goal.reference, ImageReference):
            return None
        image = goal.reference if held is None else replace(goal.reference, digest=Digest.parse(held.version))
        return None if progress.unsuitable and progress.unsuitable[0] == image else image

    async def _attempt(self, progress: Progress) -> None:
        goal = progress.goal
        said = (progress.state, progress.why)
        try:
            await self._reach(progress)
            progress.failures = 0
            intervals = SLOW_INTERVALS if progress.upstream == "deleted" else 1
            pause = self._interval_seconds * intervals
        except Exception as error:
            if not isinstance(error, PeerdError | OSError):
                log.exception("%s (kept) failed", goal.reference)
            progress.state = "failed"
            progress.why = str(error) or type(error).__name__
            pause = RETRY_SECONDS * 2 ** min(progress.failures, 20)
            if isinstance(error, NotCached):  # While the disk fills, each attempt would download in vain.
                pause = max(pause, self._interval_seconds)
            pause = min(pause, self._interval_seconds * SLOW_INTERVALS)
            progress.failures += 1
            if pause < ROUND_SECONDS:
                asyncio.get_running_loop().call_later(1.2 * pause, self.wake)  # Just after it is due.
        progress.job = None
        progress.due_at = asyncio.get_running_loop().time() + pause * self._rng.uniform(0.9, 1.1)
        if (progress.state, progress.why) != said and progress.failures <= 1:
            level = logging.WARNING if progress.why else logging.INFO
            why = f": {progress.why}" if progress.why else ""
            log.log(level, "%s (kept): %s%s", goal.reference, progress.state, why)
        self._attempts.pop(goal.id, None)
        if (progress.state, progress.why) != said:
            self._woken.set()

    async def _reach(self, progress: Progress) -> None:
        goal = progress.goal
        was_refused = self._is_refused(goal)
        await self._fetch(progress)
        progress.was_refused = was_refused and self._is_refused(goal)
        if (image := self._to_unpack(progress)) is not None and not self._unpacker.holds(_owner_of(goal), image):
            progress.state = "unpacking"
            progress.unsuitable = None
            try:
                await self._unpacker.unpack(_owner_of(goal), image)
            except Unsuitable as error:
                progress.unsuitable = image, f"not unpacked: {error}"
        progress.state = "ready"
        progress.why = progress.unsuitable[1] if progress.unsuitable else _NOTES.get(progress.upstream)

    def _statements(self) -> Iterable[str]:
        if self._progress:
            yield from (Statement.GOALS, Statement.VERSIONS)
            yield from (Statement.PLATFORM, Statement.PLATFORM.about(str(Platform.here())))
        for identity in self._holdings:
            is_whole = identity in self._progress and self._progress[identity].state == "ready"  # By `current`.
            if (held := (self._holdings.get if is_whole else self._holdings.whole)(identity)) is not None:
                yield from (Statement.HOLDS.about(identity, *what) for what in ((), (held.version,), (held.content,)))
        for progress in self._progress.values():
            yield from self._statements_of_trouble(progress)

    def _statements_of_trouble(self, progress: Progress) -> Iterable[str]:
        goal = progress.goal
        if progress.failures:
            yield Statement.FAILS.about(goal.id)
        if (held := self._holdings.get(goal.id)) and (held.is_deleted or progress.upstream != "available"):
            yield Statement.IRREPLACEABLE.about(goal.id)
            if held.is_deleted and isinstance(goal.reference, ImageReference):
                scope = scope_of(goal.reference.location).identity
                yield from (Statement.DELETED.about(part, scope) for part in held.parts)


def _owner_of(goal: Goal) -> Owner:
    return Owner(goal.id, is_kept=True)


_NOTES = {
    "deleted": "upstream has deleted it, so it exists only in the cluster",
    "unavailable": "upstream does not answer, so a newer version would not be noticed",
}
