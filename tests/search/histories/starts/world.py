"""Plays a history about starts: pods pull images that are mostly not kept, before and during outages."""

import asyncio
import time
from pathlib import Path

from tests.search.histories.history import History, Step
from tests.search.histories.machine import QUICK_KEEPING, Options
from tests.search.histories.rules.starts import Starts
from tests.search.histories.starts.catalog import CATALOG, FORGED, KUBELET, READERS, UNUSED_SECRET
from tests.search.histories.starts.pull import DIAL_SECONDS, Pull
from tests.search.histories.world import Counts, World

LAST_PULLS_MAX = 6
KEEP_SECONDS = 20.0


class WorldOfStarts(World):
    """The last node is a spare, which pulls only in the end. A step ends when its client has ended."""

    def __init__(self, history: History, folder: Path, counts: Counts, defects: list[str]) -> None:
        super().__init__(history, folder, counts, defects)
        self.starts = Starts(self)
        self._tried: dict[tuple[str | None, str], None] = {}
        for machine in self.machines.values():
            machine.containerd.discards_layers = history.discards_layers

    def _options(self, _history: History) -> Options:
        return QUICK_KEEPING

    def _fill_upstream(self) -> None:
        self.upstream.readers = READERS
        self.upstream.private = set(READERS)
        self.upstream.users.update(*READERS.values())
        for image in CATALOG.values():
            self.upstream.add(image)

    def _check_rules(self) -> None:
        """Each step checks its own requests."""

    async def _try_after(self, step: Step, *, is_last: bool) -> None:
        """Only the history's own outages count, because a start changes what the cluster knows."""

    async def _end(self) -> None:
        """In an outage, the spare node pulls the last images again, and forgers try all that they have listed."""
        await asyncio.sleep(self.starts.aftermath_seconds)
        await self.outage(self.upstream.outage or self._history.tried_in[0])
        *_, spare = self.machines
        tried = list(self._tried)
        honest = [(person, tag) for person, tag in tried if tag not in FORGED]
        for person, tag in honest[-LAST_PULLS_MAX:]:
            await self.start_pod(spare, person, tag)
            await self.remove_images(spare)
        for tag in [tag for _, tag in honest if self.upstream.may_read(UNUSED_SECRET, CATALOG[tag].repository)][-1:]:
            await self.start_pod(spare, UNUSED_SECRET, tag)
        for person, tag in [one for one in tried if one[1] in FORGED]:
            having = [name for name, machine in self.machines.items() if tag in machine.containerd.stored]
            for name in (*having, spare):
                await self.steal(name, person, tag)
        self._check()

    def user(self, person: str | None) -> str | None:
        if person != KUBELET:
            return person
        self.upstream.users.add(user := f"{KUBELET}{len(self.upstream.users)}")
        return user

    # Clients

    async def start_pod(self, name: str, person: str | None, tag: str) -> None:
        pull = Pull(self, self.machines[name], self.user(person), CATALOG[tag])
        self._tried[person, tag] = None
        rows, began = self.starts.rows_for(pull), time.monotonic()
        limited = len(self.upstream.limited)
        has_started = await pull.run()
        seconds = time.monotonic() - began - pull.timeouts * DIAL_SECONDS
        self.starts.check_start(pull, rows, seconds, has_started=has_started)
        self.starts.check_timeouts(pull, began, is_promised=None in rows.values())
        self.starts.check_load(pull, [what for node, what in self.upstream.limited[limited:] if node == name])
        if has_started:
            pull.visit.machine.containerd.store(pull.image)
            self.starts.note_pull(pull, rows)

    async def start_pod_past(self, name: str, person: str | None, tag: str) -> None:
        """containerd pulls without peerd."""
        pull = Pull(self, self.machines[name], self.user(person), CATALOG[tag])
        self._tried[person, tag] = None
        if await pull.run(is_past_node=True):
            pull.visit.machine.containerd.store(pull.image)
            self.starts.note_pull_past(pull)

    async def steal(self, name: str, person: str | None, tag: str, *, in_pod: bool = False) -> None:
        """A forger requests the manifest of a forged image, and then the foreign parts through its repository."""
        image = FORGED[tag]
        pull = Pull(self, self.machines[name], self.user(person), image, in_pod=in_pod)
        for digest in (image.id, *sorted(image.foreign)):
            await pull.get_from_node("GET", image.path(digest), digest, "max-stale")
        self.counts["a forger has requested foreign parts"] += 1

    async def steal_in_pod(self, name: str, person: str | None, tag: str) -> None:
        await self.steal(name, person, tag, in_pod=True)

    async def expect_kept(self, tag: str) -> None:
        """Give the keepers time, and check that they have an image that a pod has pulled with its secret."""
        await asyncio.sleep(KEEP_SECONDS)
        self.starts.check_kept(CATALOG[tag])

    async def idle(self) -> None:
        """Only let the step's time pass."""

    # What ends a promise

    async def outage(self, kind: str | None) -> None:
        if kind is not None and self.upstream.outage is None:
            self.starts.interrupt()
        await super().outage(kind)

    async def remove_image(self, name: str, tag: str) -> None:
        self.machines[name].containerd.remove_image(tag)

    async def restart(self, name: str) -> None:
        await self.kill(name)
        self.starts.note_restart(self.machines[name])
        await self.start(name)

    async def replace(self, name: str) -> None:
        await self.kill(name)
        self.machines[name].wipe()
        self.starts.forget(self.machines[name])
        await self.start(name)
