"""Plays a history: its steps, the rules after each, and in the end an outage in which clients ask again."""

import asyncio
import json
import logging
import random
import shutil
import time
from collections.abc import Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any

from app import assembly
from tests.slow.histories.loop import Loop
from tests.slow.histories.machine import Machine
from tests.slow.histories.registry import HOST, Image, Registry, Reply, basic, repository_of
from tests.slow.histories.rules import Consent, Keeping, Violation, Visit
from tests.slow.histories.steps import ALL, HOLDER, TAGS, History, Step
from tests.slow.histories.surroundings import Gossip, serve, spread

START_SECONDS = 4.0
SETTLE_SECONDS_MAX = 60
SUSPENDED_SECONDS = 86_400.0


class World:
    def __init__(self, history: History, folder: Path) -> None:
        self.registry = Registry(history.refusal)
        self.gossips: list[Gossip] = []
        self.machines = {
            name: Machine(self, name, folder / name, has_credential=name in history.with_credential, pool=pool)
            for name, pool in history.pools.items()
        }
        self.steps_begun = 0
        self.unsettled_at = time.monotonic()
        self.consent, self.keeping = Consent(self), Keeping(self)
        self._history = history
        self._clients: list[asyncio.Task[None]] = []

    async def play(self) -> None:
        """Raises Violation."""
        gossip = asyncio.create_task(spread(self.gossips))
        try:
            for tag in TAGS:
                self.registry.push(tag)
            for name in self.machines:
                await self.start(name)
            await asyncio.sleep(START_SECONDS)
            for step in self._history.steps:
                self.steps_begun += 1
                await self._take(step)
                self._check()
                await asyncio.sleep(step.seconds)
                self._check()
            await self._end()
        finally:
            for task in (gossip, *self._clients):
                task.cancel()
            await asyncio.gather(gossip, *self._clients, return_exceptions=True)
            for machine in self.machines.values():
                await machine.stop(is_killed=True)

    async def _take(self, step: Step) -> None:
        take, names = getattr(self, step.kind), [*self.machines]
        if step.arguments[:1] == (HOLDER,):
            names = [max(names, key=lambda name: bool(self.machines[name].kept_versions()))]
        if step.arguments[:1] in ((ALL,), (HOLDER,)):
            for name in names:
                await take(name, *step.arguments[1:])
        else:
            await take(*step.arguments)

    def _check(self) -> None:
        for client in self._clients:
            if client.done():
                client.result()
        self.keeping.check()

    async def _end(self) -> None:
        """Mend all but the lists, and let the cluster settle. Then let the registry fail."""
        await asyncio.gather(*self._clients)
        self.steps_begun += 1
        await self.outage(None)
        for name, machine in self.machines.items():
            await self.free(name)
            await self.reconnect(name)
            if machine.process is not None and machine.process.node.cache.quota < 1 << 20:
                await self.stop(name)
            await self.start(name)
        for _ in range(SETTLE_SECONDS_MAX):
            await asyncio.sleep(1)
            self._check()
            if self.is_settled and (missing := await self.keeping.missing()) is None:
                break
        else:
            raise missing
        await self.outage("refuses connections")
        await asyncio.sleep(2.5)
        ready = await self.keeping.ready_images()
        visits = [*self.consent.worth_repeating(), *self.keeping.worth_trying(ready)]
        await asyncio.gather(*(self._read(*one, ready=ready) for one in dict.fromkeys(visits)))

    @property
    def is_settled(self) -> bool:
        """Whether all running nodes have known each other for a while."""
        return time.monotonic() - self.unsettled_at > 5 and not any(one.is_cut_off for one in self.machines.values())

    # The registry

    async def push(self, tag: str) -> None:
        self.registry.push(tag)

    async def delete(self, tag: str) -> None:
        self.registry.delete(tag)

    async def make_private(self, repository: str) -> None:
        self.registry.private.add(repository)
        self.consent.once_private.add(repository)

    async def make_public(self, repository: str) -> None:
        self.registry.private.discard(repository)

    async def grant(self, user: str) -> None:
        self.registry.users.add(user)

    async def revoke(self, user: str) -> None:
        self.registry.users.discard(user)
        self.consent.revoked_at[user] = time.monotonic()

    async def outage(self, kind: str | None) -> None:
        if kind is not None or self.registry.outage is not None:
            self.consent.outage_at = time.monotonic()
        self.registry.outage = kind

    # The list

    async def list(self, name: str, tag: str, pool: str | None, copies: int | None) -> None:
        if self.machines[name].listed.get(tag) != (pool, copies):
            self.machines[name].listed[tag] = pool, copies
            self.machines[name].list_changed_at[tag] = time.monotonic()
        self._write_list(name)

    async def unlist(self, name: str, tag: str) -> None:
        self.machines[name].listed.pop(tag, None)
        self.machines[name].list_changed_at.pop(tag, None)
        self._write_list(name)

    async def typo(self, name: str) -> None:
        """Add an invalid entry, or correct it."""
        self.machines[name].has_typo ^= True
        self._write_list(name)

    def _write_list(self, name: str) -> None:
        self.unsettled_at = time.monotonic()
        self.machines[name].write_list()

    # Nodes

    async def start(self, name: str, cache_size: str = "1MiB") -> None:
        if self.machines[name].process is None:
            self.unsettled_at = time.monotonic()
            await self.machines[name].start(cache_size)

    async def stop(self, name: str, *, is_killed: bool = False) -> None:
        self.unsettled_at = time.monotonic()
        await self.machines[name].stop(is_killed=is_killed)

    async def kill(self, name: str) -> None:
        await self.stop(name, is_killed=True)

    async def relabel(self, name: str, pool: str) -> None:
        await self.stop(name)
        self.machines[name].pool = pool
        await self.start(name)

    async def replace(self, name: str) -> None:
        await self.kill(name)
        self.machines[name].wipe()
        self.consent.lose_records(name, with_refusals=True)
        self.keeping.destroyed(name)
        await self.start(name)

    async def cut_off(self, name: str) -> None:
        """From the other nodes."""
        self.machines[name].is_cut_off = True

    async def reconnect(self, name: str) -> None:
        if self.machines[name].is_cut_off:
            self.machines[name].is_cut_off, self.unsettled_at = False, time.monotonic()

    async def suspend(self) -> None:
        """Let a day pass."""
        await asyncio.gather(*self._clients)
        asyncio.get_running_loop().skip(SUSPENDED_SECONDS)
        self.unsettled_at = time.monotonic()

    # Disks

    async def fill(self, name: str, state: str) -> None:
        self.machines[name].disk = state
        if state == "full":
            self.consent.lose_records(name, with_refusals=False)

    async def free(self, name: str) -> None:
        self.machines[name].disk = "roomy"

    async def damage(self, name: str, what: str, tag: str) -> None:
        """As a power loss does. Only the bytes of content also rot while the node runs."""
        machine, was_running = self.machines[name], self.machines[name].process is not None
        files = [machine.data_file(list(image.parts)[1]) for image in self.registry.pushed[tag]]
        if what == "bytes":
            await self.suspend()  # A chunk is served unchecked for some minutes after it was hashed.
        else:
            await self.kill(name)
        if what == "description":
            files = [file.with_name("meta.json") for file in files]
        for file in filter(
            Path.exists, [machine.layout.kept] if what == "kept" else () if what == "consent" else files
        ):
            file.write_bytes(bytes(file.stat().st_size if what == "bytes" else 0))
        if what == "consent":
            for file in list(machine.layout.consents()):
                file.unlink()
            self.consent.lose_records(name, with_refusals=False)
        else:
            self.keeping.destroyed(name, None if what == "kept" else tag, is_rot=what == "bytes")
        if was_running:
            await self.start(name)

    async def purge(self, name: str, tag: str) -> None:
        if (process := self.machines[name].process) is not None:
            await process.start(process.node.operations.purge(f"{HOST}/{tag}", all_nodes=False))
            self.keeping.destroyed(name)

    async def remove_images(self, name: str) -> None:
        self.machines[name].containerd.remove_images()

    # Clients

    async def pull(self, name: str, user: str | None, tag: str) -> None:
        """As containerd does: the node, the registry, and the node again, with the pod's secret after a challenge."""
        self._begin(self._pull(self.machines[name], user, tag))

    async def pull_past(self, name: str, user: str, tag: str) -> None:
        if self.registry.answer(_path(tag), basic(user)).status == 200:
            self.machines[name].containerd.store(self.registry.tags[tag])

    async def read(self, name: str, user: str | None, tag: str) -> None:
        """As a client that knows all digests, and asks only the node."""
        self._begin(self._read(self.machines[name], user, self.registry.pushed[tag][-1]))

    async def wait(self, name: str, tag: str) -> None:
        """As `peerd wait` with no time to wait."""
        self._begin(self.keeping.check_wait(self.machines[name], tag))

    def _begin(self, client: Coroutine[Any, Any, None]) -> None:
        self._clients.append(asyncio.create_task(client))

    async def _pull(self, machine: Machine, user: str | None, tag: str) -> None:
        visit, sends = Visit(self, machine, user), None

        async def from_node(path: str, **headers: str) -> Reply:
            nonlocal sends
            headers["User-Agent"] = "containerd/2"
            reply = await self._get(visit, path, sends, headers)
            if reply.status == 401 and user is not None and sends is None:
                reply = await self._get(visit, path, sends := user, headers)
            return reply

        reply = await from_node(_path(tag), **{"Cache-Control": "max-stale=0"})
        if reply.status != 200 and (reply := self.registry.answer(_path(tag), user and basic(user))).status != 200:
            reply = await from_node(_path(tag), **{"Cache-Control": "max-stale"})
        if reply.status == 200:
            image = next(one for one in self.registry.pushed[tag] if one.parts[one.digest] == reply.body)
            for path in map(image.path, image.parts):
                if 200 not in ((await from_node(path)).status, self.registry.answer(path, user and basic(user)).status):
                    return
            if not visit.process or not visit.process.is_killed:
                machine.containerd.store(image)

    async def _read(
        self, machine: Machine, user: str | None, image: Image, ready: dict[str, Image] | None = None
    ) -> None:
        visit = Visit(self, machine, user)
        is_owed = self.consent.is_owed(visit, image)
        tagged, *parts = [
            await self._get(visit, path, user, {}) for path in (_path(image.tag), *map(image.path, image.parts))
        ]
        statuses = [one.status for one in parts]
        if is_owed and visit.is_undisturbed and set(statuses) != {200}:
            raise Violation(2, f"{visit} was accepted for {image}, and has got {statuses}")
        is_ready = ready and ready.get(image.tag) is image and self.keeping.is_for(visit, image)
        if is_ready and {tagged.status, *statuses} != {200}:
            raise Violation(4, f"{image} is ready, but {visit} has got {[tagged.status, *statuses]} in an outage")

    async def _get(self, visit: Visit, path: str, user: str | None, headers: dict[str, str]) -> Reply:
        request = self.consent.begin(visit, user, path)
        headers = {"Host": "node", **headers, **({"Authorization": basic(user)} if user else {})}
        reply = Reply(0)
        with suppress(ConnectionError):
            reply = await serve(visit.machine.process, "--http-addr", "GET", f"{path}?ns={HOST}", headers)
        self.consent.check(request, reply)
        return reply

    async def goal(self, machine: Machine, tag: str) -> dict[str, Any] | None:
        """What a node says about a tag, if `peerd wait` would succeed there."""
        with suppress(ConnectionError):
            reply = await serve(machine.process, "--http-addr", "GET", f"/api/v1/goals?reference={HOST}/{tag}", {})
            found = json.loads(reply.body)
            for goal in () if found["unanswered"] else found["goals"]:
                if 0 < goal["ready_nodes"] == goal["wanted_nodes"]:
                    return goal
        return None


def _path(tag: str) -> str:
    return f"/v2/{repository_of(tag)}/manifests/{tag.partition(':')[2]}"


class _Defects(logging.Handler):
    """Collects the exceptions that nodes log."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.found: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info:
            self.found.append(self.format(record))


def played(history: History, folder: Path) -> Violation | None:
    """The first violation in a history, if any. `folder` is for the machines."""
    defects = _Defects()
    logging.root.addHandler(defects)
    random.seed(history.seed)
    assembly._RANDOM.seed(history.seed)

    async def play() -> None:
        await World(history, folder).play()

    try:
        with asyncio.Runner(loop_factory=Loop) as runner:
            runner.run(play())
    except Violation as violation:
        return violation
    finally:
        logging.root.removeHandler(defects)
        shutil.rmtree(folder)
    return Violation(0, f"a node has logged {defects.found[0]}") if defects.found else None
