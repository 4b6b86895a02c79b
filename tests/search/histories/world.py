"""Plays a history: its steps, the rules after each, and in the end an outage in which clients ask again."""

import asyncio
import json
import logging
import random
import shutil
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from itertools import starmap
from pathlib import Path
from typing import Any

from app import assembly
from tests.search.histories.clients import Clients
from tests.search.histories.copies import in_copy
from tests.search.histories.history import ALL, FORMER, KEEPER, WORKERS, History, Step
from tests.search.histories.loop import Loop
from tests.search.histories.machine import CACHE_KIB, SHORT_LIFETIMES, TTL_SECONDS, Machine, Options
from tests.search.histories.rules.downloads import Downloads
from tests.search.histories.rules.images import Images
from tests.search.histories.rules.keepers import Keepers
from tests.search.histories.rules.kept import Kept
from tests.search.histories.rules.limits import Limit
from tests.search.histories.rules.progress import Progress
from tests.search.histories.rules.ready import Ready
from tests.search.histories.rules.violations import Violation
from tests.search.histories.surroundings import (
    Gossip,
    all_layers_large,
    erase_grants,
    erase_tables,
    false_matches,
    few_asked,
    noted_late_denials,
    serve,
    small_tables,
    spread,
)
from tests.search.histories.upstream import (
    DURING,
    REFUSES,
    Upstream,
)
from tests.search.histories.versions import (
    FILE,
    MODEL,
    TAGS,
    is_image,
    kind_of,
    reference_of,
)

START_SECONDS = 4.0
SETTLE_SECONDS_MAX = 60
FAILING_SECONDS = 12.0
"""Until a keeper has noticed a new version, and has given up its download."""

SUSPENDED_SECONDS = 86_400.0

Counts = Counter[str | Limit]


class World:
    """`counts` has how often each kind of ready content was tried without upstream, and each limit was an excuse.

    `defects` gets the exceptions that nodes log.
    """

    UPSTREAM = Upstream

    def __init__(self, history: History, folder: Path, counts: Counts, defects: list[str]) -> None:
        self.upstream = self.UPSTREAM(
            history.refusal,
            has_tokens=history.has_tokens,
            is_model_held=self._is_model_held,
            is_file_kept=self._is_file_kept,
        )
        self._folder = folder
        self.counts = counts
        self._defects = defects
        self.has_provider = history.has_provider
        self.has_small_tables = history.has_small_tables
        self.plugin_seconds = history.plugin_seconds
        self.gossips: list[Gossip] = []
        self.machines = {
            name: Machine(
                self,
                name,
                folder / name,
                has_credential=name in history.with_credential,
                pool=pool,
                architecture=history.architecture(name),
            )
            for name, pool in history.pools.items()
        }
        for machine in self.machines.values():
            machine.options = self._options(history)
        self.steps_begun = 0
        self.unsettled_at = time.monotonic()
        self.images = Images(self)
        self.downloads = Downloads(self)
        self.keepers = Keepers(self)
        self.kept = Kept(self)
        self.ready = Ready(self)
        self._clients = Clients(self)
        self._history = history
        self._users: dict[str | None, str | None] = {}
        """The users that stand for the newest secrets of persons, and for their former ones."""

    def _options(self, _history: History) -> Options:
        return SHORT_LIFETIMES

    async def play(self) -> None:
        """Raises Violation."""
        gossip = asyncio.create_task(spread(self.gossips))
        try:
            self._fill_upstream()
            for name in self.machines:
                await self.start(name, 20 if self._history.has_small_caches else CACHE_KIB)
            await asyncio.sleep(START_SECONDS)
            for number, step in enumerate(self._history.steps, 1):
                self.steps_begun += 1
                await self._take(step)
                self._check()
                await asyncio.sleep(step.seconds)
                self._check()
                await self._try_after(step, is_last=number == len(self._history.steps))
            await self._end()
        finally:
            for task in (gossip, *self._clients.tasks):
                task.cancel()
            await asyncio.gather(gossip, *self._clients.tasks, return_exceptions=True)
            for machine in self.machines.values():
                await machine.stop(is_killed=True)

    def _fill_upstream(self) -> None:
        for tag in TAGS:
            self.upstream.push(tag)

    async def _try_after(self, step: Step, *, is_last: bool) -> None:
        if (self._history.tries_each_step or is_last) and step.kind != "try_ready" and self.ready.is_any():
            await self._try_in_copies(is_last=is_last)

    async def _take(self, step: Step) -> None:
        take = getattr(self if hasattr(self, step.kind) else self._clients, step.kind)
        names = [*self.machines]
        if step.arguments[:1] == (KEEPER,):
            names = [max(names, key=lambda name: bool(self.machines[name].kept_versions()))]
        if step.arguments[:1] == (WORKERS,):
            names = [name for name in names if self.machines[name].pool == "y"]
        if step.arguments[:1] in ((ALL,), (KEEPER,), (WORKERS,)):
            for name in names:
                await take(name, *step.arguments[1:])
        else:
            await take(*step.arguments)

    def _check(self) -> None:
        for client in self._clients.tasks:
            if client.done():
                client.result()
        if self._defects:
            raise Violation(0, f"a node has logged {self._defects[0]}")
        self._check_rules()

    def _check_rules(self) -> None:
        self.kept.check()
        self.ready.check()
        self.keepers.check()

    def _is_model_held(self) -> bool:
        return any(machine.process for machine in self.kept.copies(MODEL))

    def _is_file_kept(self) -> bool:
        # On a full disk, `kept.json` may still list a copy that was given up and evicted.
        is_held = any(machine.process and machine.has(one) for machine, one in self.kept.copies(FILE).items())
        has_list = not any(machine.is_list_empty for machine in self.machines.values())
        return is_held and has_list and self.is_settled and bool(self.kept.agreed(FILE))

    def excuse(self, violation: Violation, limit: Limit | None) -> None:
        """Raise a violation, unless the manual states a limit for it."""
        if limit is None:
            raise violation
        self.counts[limit] += 1

    async def _try_in_copies(self, *, is_last: bool) -> None:
        """With and without the tables in turn, and after the last step both ways, which must give the same."""
        for outage in self._history.tried_in:
            results = []
            is_compared = is_last and outage == self._history.tried_in[0]
            for erases in (False, True) if is_compared else (self.steps_begun % 2 == 0,):
                counts, kept = await in_copy(self._folder, partial(self._count_tries, outage, erases=erases))
                self.counts.update(counts)
                results.append(kept)
            if changed := results[0].items() - results[-1].items():
                raise Violation(8, f"erasing all tables changes whether these promises are kept: {sorted(changed)}")

    async def _count_tries(self, outage: str, *, erases: bool) -> tuple[Counts, dict[str, bool]]:
        before = self.counts.copy()
        kept = await self.try_ready(outage, erases=erases)
        self._check()
        return self.counts - before, kept

    async def _end(self) -> None:
        """Mend all but the lists, and let the cluster settle. Then let the registry fail."""
        await asyncio.gather(*self._clients.tasks)
        self.steps_begun += 1
        await self.outage(None)
        self._check()
        for name, machine in self.machines.items():
            await self.free(name)
            await self.restore_list(name)
            await self.reconnect(name)
            if machine.is_cramped or self.kept.has_unnoticed_rot(machine):
                await self.stop(name)
            await self.start(name)
        for _ in range(SETTLE_SECONDS_MAX):
            await asyncio.sleep(1)
            self._check()
            if self.is_settled:
                shortfalls = await Progress(self).shortfalls()
                if all(limit for _, limit in shortfalls):
                    break
        for shortfall in shortfalls:
            self.excuse(*shortfall)
        await self.try_ready()
        await self.outage(REFUSES)
        await asyncio.sleep(TTL_SECONDS + 0.5)
        await self._clients.ask_again()

    async def try_ready(self, outage: str | None = None, *, erases: bool = False) -> dict[str, bool]:
        """Cut upstream off, and get all that is ready as a pod would: by the name in the list, with every part.

        Returns for each promise whether it was kept. `erases`: whether all nodes first lose all that they may evict.
        Otherwise, versions are left out that a keeper has ceased to call ready meanwhile, or of which it lacks bytes.
        """
        await asyncio.gather(*self._clients.tasks)
        places = await self.ready.places()
        promises = [promise for place in places for promise in self.ready.promises(*place)]
        refused = [(machine, user, one.tag) for machine, one in places for user in self.keepers.refused(machine, one)]
        if not (promises or refused):
            return {}
        copies = [(keeper, version) for _, version in places for keeper in self.kept.keepers(version)]
        before = self.upstream.outage
        await self.outage(outage or self._history.tried_in[0])
        await asyncio.sleep(TTL_SECONDS + 0.5)  # Until nodes have forgotten upstream's last answers.
        for process in [one.process for one in self.machines.values() if one.process and erases]:
            await process.start(erase_tables(process.node))
        tries = (*map(self._clients.try_promise, promises), *starmap(self._clients.try_refused, refused))
        with false_matches() if self._history.has_false_matches else nullcontext():
            results = await asyncio.gather(*tries)
        await self.outage(before)
        lapsed = {version for keeper, version in copies if version not in keeper.ready() or not keeper.has(version)}
        tried = zip(promises, results, strict=False)
        return {str(one): is_kept for one, is_kept in tried if erases or one.version not in lapsed}

    @property
    def is_settled(self) -> bool:
        """Whether all running nodes have known each other for a while."""
        return time.monotonic() - self.unsettled_at > 5 and not any(one.is_cut_off for one in self.machines.values())

    # Upstream

    async def push(self, tag: str) -> None:
        self.upstream.push(tag)

    async def edit_config(self) -> None:
        self.upstream.push(MODEL, keeps_weights=True)

    async def delete(self, tag: str) -> None:
        self.upstream.delete(tag)

    async def push_and_fail(self, tag: str, when: str = DURING) -> None:
        """An outage begins during or just after a node's download of the new version."""
        ready = self.kept.safely_ready(tag)
        for_pods = self.ready.for_pods(tag)
        self.upstream.push(tag)
        self._check()
        self.upstream.fails = when
        await asyncio.sleep(FAILING_SECONDS)
        self.kept.check_still_kept(ready)
        self.ready.check_still_for_pods(tag, for_pods)

    async def lose(self, tag: str, what: str) -> None:
        """A cleanup deletes the untagged "manifests" of an image, or its "blobs", and leaves the tag."""
        if (image := self.upstream.tags.get(tag)) is not None and is_image(tag):
            blobs = set(map(image.own_blob, image.by_platform))
            self.upstream.lost |= blobs if what == "blobs" else image.media_types.keys() - {image.id}

    async def renew_password(self) -> None:
        self.upstream.password += 1
        for machine in self.machines.values():
            machine.write_password(self.upstream.password)

    async def make_private(self, repository: str) -> None:
        self.upstream.private.add(repository)
        self.upstream.closed_at[repository] = time.monotonic()

    async def make_public(self, repository: str) -> None:
        self.upstream.private.discard(repository)

    async def grant(self, person: str) -> None:
        self.upstream.users.add(self.user(person))

    async def revoke(self, person: str) -> None:
        self.upstream.users.discard(self.user(person))
        self.upstream.revoked_at[self.user(person)] = time.monotonic()

    async def renew_secret(self, person: str, kind: str) -> None:
        """A person gets a new "password" or "token", and the former secret expires."""
        former, had_access = self.user(person), self.user(person) in self.upstream.users
        await self.revoke(person)
        self.upstream.expired.add(former)
        self._users[f"{FORMER}{person}"] = former
        self._users[person] = f"{person}{self.steps_begun}{kind}"
        await (self.grant if had_access else self.revoke)(person)

    def user(self, person: str | None) -> str | None:
        return self._users.get(person, person and person.removeprefix(FORMER))

    async def outage(self, kind: str | None) -> None:
        if kind is not None or self.upstream.outage is not None:
            self.upstream.outage_at = time.monotonic()
        if kind is None and self.upstream.outage is not None:
            self.upstream.outage_ends.append(time.monotonic())
        self.upstream.outage = kind
        self.upstream.fails = None

    async def ask_for_pauses(self) -> None:
        self.upstream.asks_for_pauses = True

    # The list

    async def list(self, name: str, tag: str, pool: str | None, copies: int | None) -> None:
        if self.machines[name].listed.get(tag) != (pool, copies):
            self.machines[name].listed[tag] = pool, copies
            self.machines[name].list_changed_at[tag] = time.monotonic()
        self._write_list(name)

    async def unlist(self, name: str, tag: str) -> None:
        self.machines[name].listed.pop(tag, None)
        self.machines[name].pinned.pop(tag, None)
        self.machines[name].list_changed_at.pop(tag, None)
        self._write_list(name)

    async def edit(self, old: str, new: str) -> None:
        """In all lists, an entry gets another tag of its repository."""
        entry = self.kept.agreed(old)
        if entry is not None and not any(new in one.listed for one in self.machines.values()):
            self.kept.edit(old, new)
            for name in self.machines:
                await self.unlist(name, old)
                await self.list(name, new, *entry)

    async def pin(self, tag: str) -> None:
        """All entries of an image get the digest of the version that is kept, or lose it again."""
        version = self.kept.newest(tag)
        for name, machine in self.machines.items():
            if machine.pinned.pop(tag, None) is None and version and is_image(tag) and tag in machine.listed:
                machine.pinned[tag] = version.id
            self._write_list(name)

    async def empty_list(self, name: str) -> None:
        """As a write to a full disk leaves it."""
        self.unsettled_at = time.monotonic()
        (self.machines[name].folder / "keep.yaml").write_text("")
        self.machines[name].is_list_empty = True

    async def restore_list(self, name: str) -> None:
        if self.machines[name].is_list_empty:
            self._write_list(name)

    async def typo(self, name: str) -> None:
        """Add an invalid entry, or correct it."""
        self.machines[name].has_typo ^= True
        self._write_list(name)

    def _write_list(self, name: str) -> None:
        self.unsettled_at = time.monotonic()
        self.machines[name].write_list()

    # Nodes

    async def start(self, name: str, cache_kib: int = CACHE_KIB) -> None:
        if self.machines[name].process is None:
            self.unsettled_at = time.monotonic()
            await self.machines[name].start(cache_kib)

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
        machine = self.machines[name]
        for tag in self.upstream.pushed:
            if machine in self.kept.copies(tag):
                self.kept.destroy(machine, Limit.REPLACED, tag)
        machine.wipe()
        self.images.forget(name)
        self.downloads.forget(name)
        self.keepers.forget(machine)
        self.ready.forget(machine)
        await self.start(name)

    async def cut_off(self, name: str) -> None:
        """From the other nodes."""
        self.machines[name].is_cut_off = True

    async def reconnect(self, name: str) -> None:
        if self.machines[name].is_cut_off:
            self.machines[name].is_cut_off, self.unsettled_at = False, time.monotonic()

    async def suspend(self) -> None:
        """Let a day pass."""
        await asyncio.gather(*self._clients.tasks)
        self.ready.note_suspension()
        asyncio.get_running_loop().skip(SUSPENDED_SECONDS)
        self.unsettled_at = time.monotonic()

    # Disks

    async def fill(self, name: str, state: str) -> None:
        if "full" in (state, self.machines[name].disk):
            self._lose_records(self.machines[name])
        self.machines[name].disk = state

    async def free(self, name: str) -> None:
        self.machines[name].free()

    def _lose_records(self, machine: Machine) -> None:
        machine.lose_records()
        self.images.lose_grants(machine.name)
        self.keepers.forget(machine)

    async def damage(self, name: str, what: str, tag: str) -> None:
        """As a power loss does. Only the bytes of content also rot while the node runs."""
        machine, was_running = self.machines[name], self.machines[name].process is not None
        files = [machine.data_file(image.own_blob(machine.architecture)) for image in self.upstream.pushed[tag]]
        if what == "consent" and was_running:
            await machine.process.start(erase_grants(machine.process.node))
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
            self._lose_records(machine)
        else:
            self.kept.destroy(machine, Limit.DAMAGED, None if what == "kept" else tag, is_rot=what == "bytes")
        if was_running:
            await self.start(name)

    async def purge(self, name: str, tag: str) -> None:
        if (process := self.machines[name].process) is not None and kind_of(tag) != "model":
            await process.start(process.node.operations.purge(reference_of(tag), all_nodes=False))

    async def remove_images(self, name: str) -> None:
        self.machines[name].containerd.remove_images()

    # Reports

    async def goal(self, machine: Machine, tag: str) -> dict[str, Any] | None:
        """What a node says about a tag, if `peerd wait` would succeed there."""
        with suppress(ConnectionError):
            found = await self.goals(machine, f"?reference={reference_of(tag)}")
            for goal in () if found["unanswered"] else found["goals"]:
                if 0 < goal["ready_nodes"] == goal["wanted_nodes"]:
                    return goal
        return None

    async def goals(self, machine: Machine, query: str = "") -> dict[str, Any]:
        return json.loads((await serve(machine.process, "--http-addr", "GET", f"/api/v1/goals{query}", {})).body)


class _Defects(logging.Handler):
    """Collects the exceptions that nodes log."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.found: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info:
            self.found.append(self.format(record))


@contextmanager
def logged_defects() -> Iterator[list[str]]:
    logging.root.addHandler(defects := _Defects())
    try:
        yield defects.found
    finally:
        logging.root.removeHandler(defects)


def played(history: History, world: type[World], folder: Path, counts: Counts) -> Violation | None:
    """The first violation in a history, if any. `folder` is for the machines; `counts` as in `World`."""
    random.seed(history.seed)
    assembly._RANDOM.seed(history.seed)

    async def play() -> None:
        await world(history, folder, counts, defects).play()

    try:
        with (
            logged_defects() as defects,
            small_tables() if history.has_small_tables else nullcontext(),
            few_asked() if history.asks_few else nullcontext(),
            all_layers_large() if history.is_about_parity else noted_late_denials(),
            asyncio.Runner(loop_factory=Loop) as runner,
        ):
            runner.run(play())
    except Violation as violation:
        return violation
    finally:
        shutil.rmtree(folder)
    return Violation(0, f"a node has logged {defects[0]}") if defects else None
