"""Gives up kept copies that other nodes have taken over, or that no longer fit on the disk.

The cache does not evict a kept copy until it has been given up.

Gossip may be outdated, so a node first asks upstream or another keeper whether the content would survive. While the
node asks a keeper, it tells other nodes that they cannot rely on its own copy. So if two nodes ask each other at the
same time, at least one keeps its copy.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial

from app.concurrency.backoff import backoff_seconds
from app.concurrency.tasks import Tasks
from app.keep.goal import Goal
from app.keep.keeper_versions import KeeperVersions
from app.keep.rules import may_give_up

log = logging.getLogger(__name__)

POLL_SECONDS = 0.5
"""How often the loop checks whether kept content still fits.

The interval is short, because other programs may fill the disk quickly.
"""

CHECKS_AT_ONCE = 16


class Retention:
    """Watches this node's kept copies, and gives one up when that is both needed and safe.

    Args:
        versions: knows which versions this node and other nodes keep.
        is_at_upstream: returns whether a goal could be fetched again, or None if upstream does not respond.
        interval_seconds: the longest pause between two attempts to give up one copy.
        rng: varies the pauses, so that two nodes do not keep asking each other at the same time.
    """

    def __init__(
        self,
        versions: KeeperVersions,
        is_at_upstream: Callable[[Goal], Awaitable[bool | None]],
        *,
        interval_seconds: float,
        rng: random.Random,
    ) -> None:
        self._versions = versions
        self._kept = versions.list
        self._kept_copies = versions.list.kept_copies
        self._is_at_upstream = is_at_upstream
        self._interval_seconds = interval_seconds
        self._rng = rng
        self._checks = asyncio.Semaphore(CHECKS_AT_ONCE)

    async def run(self) -> None:
        """Start a task for each copy that should be given up, until cancelled."""
        running: dict[str, asyncio.Task[None]] = {}
        async with Tasks() as tasks:

            def start(goal_id: str, release: Coroutine[None, None, None]) -> None:
                running[goal_id] = tasks.create_task(release, name=f"release {goal_id}")
                running[goal_id].add_done_callback(partial(running.pop, goal_id))

            while True:
                self._kept_copies.drop_downloads()
                for goal in self._kept.listed() if self._kept_copies.excess_bytes else self._kept.spare.values():
                    if goal.id not in running and self._should_release(goal):
                        start(goal.id, self._release(goal))
                for old_id, goal in self._kept.superseded.items():
                    if old_id not in running:
                        start(old_id, self._release_superseded(old_id, goal))
                await self._kept.has_entries.wait()
                await asyncio.sleep(POLL_SECONDS)

    def _should_release(self, goal: Goal) -> bool:
        if (kept_copy := self._kept_copies.get(goal.id)) is None:
            return False
        return goal.id in self._kept.spare or (self._kept_copies.excess_bytes > 0 and not kept_copy.is_deleted)

    async def _release(self, goal: Goal) -> None:
        failures = 0
        while self._should_release(goal) and not await self._try(goal):
            pause = backoff_seconds(failures, first=2 * POLL_SECONDS, longest=self._interval_seconds)
            failures += 1
            await asyncio.sleep(pause * self._rng.uniform(0.5, 1.0))

    async def _release_superseded(self, old_id: str, goal: Goal) -> None:
        if (kept_copy := self._kept_copies.get(old_id)) is None:
            return
        if not await self._versions.has_successor(goal, kept_copy):
            await asyncio.sleep(self._interval_seconds)
        elif old_id in self._kept.superseded:
            self._kept_copies.give_up({old_id})

    async def _try(self, goal: Goal) -> bool:
        kept_copy = self._kept_copies.get(goal.id)
        async with self._checks:
            is_at_upstream = await self._is_at_upstream(goal) if self._kept_copies.excess_bytes else None

        def is_allowed(*, has_successor: bool) -> bool:
            is_spare = goal.id in self._kept.spare
            is_short = self._kept_copies.excess_bytes > 0
            return may_give_up(
                is_spare=is_spare, is_short=is_short, is_at_upstream=is_at_upstream, has_successor=has_successor
            )

        if kept_copy is None or not is_allowed(has_successor=True):
            return False
        with self._versions.leaving(goal):
            needs_successor = not is_allowed(has_successor=False)
            has_successor = needs_successor and await self._versions.has_successor(goal, kept_copy)
            now = self._kept_copies.get(goal.id)
            if now is None or now.version != kept_copy.version or not is_allowed(has_successor=has_successor):
                return False
            log.info("%s (kept): %s", goal.reference, "another node has it" if has_successor else "gives way for room")
            self._kept_copies.give_up({goal.id})
        return True
