"""Plays a history: its steps, the rules after each, and in the end an outage in which clients ask again."""

import asyncio
import json
import logging
import random
import shutil
import time
from collections import Counter
from collections.abc import Coroutine
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

from app import assembly
from tests.search.histories.copies import in_copy
from tests.search.histories.loop import Loop
from tests.search.histories.machine import CACHE_KIB, TTL_SECONDS, Machine
from tests.search.histories.rules.downloads import Downloads
from tests.search.histories.rules.holders import Holders
from tests.search.histories.rules.images import Images
from tests.search.histories.rules.kept import Kept
from tests.search.histories.rules.limits import Limit, first_of
from tests.search.histories.rules.progress import Progress
from tests.search.histories.rules.ready import Promise, Ready
from tests.search.histories.rules.violations import Violation, Visit
from tests.search.histories.steps import ALL, FORMER, HOLDER, WORKERS, History, Step
from tests.search.histories.surroundings import (
    SMALL_GRANTS_MAX,
    SMALL_REFUSALS_MAX,
    Gossip,
    few_asked,
    serve,
    small_tables,
    spread,
)
from tests.search.histories.upstream import (
    PAGE,
    PAGE_BYTES,
    ROBOT,
    TOKEN,
    Reply,
    Upstream,
    basic,
    bearer,
    file_headers,
    is_lasting,
    login,
)
from tests.search.histories.versions import (
    FILE,
    FILES_URL,
    HOST,
    HUB_URL,
    MODEL,
    TAGS,
    Version,
    is_image,
    kind_of,
    reference_of,
    repository_of,
)

START_SECONDS = 4.0
SETTLE_SECONDS_MAX = 60
FAILING_SECONDS = 12.0
"""Until a holder has noticed a new version, and has given up its download."""

SUSPENDED_SECONDS = 86_400.0

Statuses = list[int]
Counts = Counter[str | Limit]


class World:
    """`counts` has how often each kind of ready content was tried without upstream, and each limit was an excuse.

    `defects` gets the exceptions that nodes log.
    """

    def __init__(self, history: History, folder: Path, counts: Counts, defects: list[str]) -> None:
        self.upstream = Upstream(history.refusal, has_tokens=history.has_tokens)
        self._folder = folder
        self._counts = counts
        self._defects = defects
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
        self.steps_begun = 0
        self.unsettled_at = time.monotonic()
        self.images = Images(self)
        self.downloads = Downloads(self)
        self.holders = Holders(self)
        self.kept = Kept(self)
        self.ready = Ready(self)
        self._history = history
        self._users: dict[str | None, str | None] = {}
        """The users that stand for the newest secrets of persons, and for their former ones."""
        self._in_pods: dict[tuple[Machine, str | None, str], None] = {}
        self._clients: list[asyncio.Task[None]] = []

    async def play(self) -> None:
        """Raises Violation."""
        gossip = asyncio.create_task(spread(self.gossips))
        try:
            for tag in TAGS:
                self.upstream.push(tag)
            for name in self.machines:
                await self.start(name, 20 if self._history.has_small_caches else CACHE_KIB)
            await asyncio.sleep(START_SECONDS)
            for number, step in enumerate(self._history.steps, 1):
                self.steps_begun += 1
                await self._take(step)
                self._check()
                await asyncio.sleep(step.seconds)
                self._check()
                is_tried = self._history.tries_each_step or number == len(self._history.steps)
                if is_tried and step.kind != "try_ready" and self.ready.is_any():
                    self._counts.update(await in_copy(self._folder, self._count_tries))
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
        if step.arguments[:1] == (WORKERS,):
            names = [name for name in names if self.machines[name].pool == "y"]
        if step.arguments[:1] in ((ALL,), (HOLDER,), (WORKERS,)):
            for name in names:
                await take(name, *step.arguments[1:])
        else:
            await take(*step.arguments)

    def _check(self) -> None:
        for client in self._clients:
            if client.done():
                client.result()
        if self._defects:
            raise Violation(0, f"a node has logged {self._defects[0]}")
        self.kept.check()
        self.ready.check()
        self.holders.check()

    def excuse(self, violation: Violation, limit: Limit | None) -> None:
        """Raise a violation, unless the manual states a limit for it."""
        if limit is None:
            raise violation
        self._counts[limit] += 1

    async def _count_tries(self) -> Counts:
        before = self._counts.copy()
        await self.try_ready()
        self._check()
        return self._counts - before

    async def _end(self) -> None:
        """Mend all but the lists, and let the cluster settle. Then let the registry fail."""
        await asyncio.gather(*self._clients)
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
        await self.outage("refuses connections")
        await asyncio.sleep(TTL_SECONDS + 0.5)
        await asyncio.gather(
            *(self._read(*one) for one in dict.fromkeys(self.images.worth_repeating())),
            *(self._download(*one) for one in self.downloads.worth_repeating()),
            *(self._read_in_pod(*one) for one in list(self._in_pods)[-3:]),
        )

    async def try_ready(self) -> None:
        """Cut upstream off, and get all that is ready as a pod would: by the name in the list, with every part."""
        await asyncio.gather(*self._clients)
        places = await self.ready.places()
        promises = [promise for place in places for promise in self.ready.promises(*place)]
        refused = [(machine, user, one.tag) for machine, one in places for user in self.holders.refused(machine, one)]
        if not (promises or refused):
            return
        before = self.upstream.outage
        await self.outage(PAGE if self._history.has_pages else "refuses connections")
        await asyncio.sleep(TTL_SECONDS + 0.5)  # Until nodes have forgotten upstream's last answers.
        await asyncio.gather(*map(self._try, promises), *(self._try_refused(*one) for one in refused))
        await self.outage(before)

    async def _try(self, promise: Promise) -> None:
        machine, tag, got = promise.machine, promise.tag, {}
        self._counts[kind_of(tag) + (" with a secret" if promise.rule == 7 else "")] += 1
        if seconds := self.ready.seconds_until_due(promise):
            await asyncio.sleep(seconds)
        for user in promise.users:
            for password in range(self.upstream.password if user == ROBOT else 0, -1, -1):
                if is_image(tag):
                    got[user] = await self._pull_without_upstream(Visit(self, machine, user), tag, password)
                else:
                    got[user] = await self._download(machine, user, tag, password=password)
                if set(got[user]) == {200}:
                    return
        message = f"{tag} is ready, but in an outage, pods at {machine.name} have got {got}"
        has_page = any((machine.name, user) in self.upstream.pages_in_pauses for user in promise.users if user)
        self.excuse(Violation(promise.rule, message), promise.limit or first_of({Limit.UNJUDGED_PAGE: has_page}))

    async def _try_refused(self, machine: Machine, user: str, tag: str) -> None:
        self._counts[f"{kind_of(tag)} with a refused secret"] += 1
        if is_image(tag):
            await self._get(Visit(self, machine, user), _path(tag), user, {"Cache-Control": "max-stale"})
        else:
            await self._download(machine, user, tag)

    async def _pull_without_upstream(self, visit: Visit, tag: str, password: int) -> Statuses:
        headers, digest = {"User-Agent": "containerd/2", "Cache-Control": "max-stale"}, visit.machine.pinned.get(tag)
        path = f"/v2/{repository_of(tag)}/manifests/{digest}" if digest else _path(tag)
        sends = None

        async def get(path: str) -> Reply:
            nonlocal sends
            reply = await self._get(visit, path, sends, headers)
            # containerd waits for a challenge. Only other clients show a node their password for a token server.
            if visit.user and not sends and reply.status != 200 and (reply.status == 401 or self.upstream.has_tokens):
                sends = visit.user
                headers["Authorization"] = basic(sends, password) if is_lasting(sends) else login(sends)
                reply = await self._get(visit, path, sends, headers)
            return reply

        if (reply := await get(path)).status != 200:
            return [reply.status]
        image = self._image_in(reply, tag)
        return [(await get(image.path(one))).status for one in visit.machine.parts_of(image)]

    def _image_in(self, reply: Reply, tag: str) -> Version:
        return next(one for one in self.upstream.pushed[tag] if one.parts[one.id] == reply.body)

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

    async def push_and_fail(self, tag: str) -> None:
        """An outage begins when a node has read the name of the new version, and downloads its first bytes."""
        ready = self.kept.safely_ready(tag)
        self.upstream.push(tag)
        self._check()
        self.upstream.fails_in_download = True
        await asyncio.sleep(FAILING_SECONDS)
        self.kept.check_still_kept(ready)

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
        self.upstream.users.add(self._user(person))

    async def revoke(self, person: str) -> None:
        self.upstream.users.discard(self._user(person))
        self.upstream.revoked_at[self._user(person)] = time.monotonic()

    async def renew_secret(self, person: str, kind: str) -> None:
        """A person gets a new "password" or "token", and the former secret expires."""
        former, had_access = self._user(person), self._user(person) in self.upstream.users
        await self.revoke(person)
        self.upstream.expired.add(former)
        self._users[f"{FORMER}{person}"] = former
        self._users[person] = f"{person}{self.steps_begun}{kind}"
        await (self.grant if had_access else self.revoke)(person)

    def _user(self, person: str | None) -> str | None:
        return self._users.get(person, person and person.removeprefix(FORMER))

    async def outage(self, kind: str | None) -> None:
        if kind is not None or self.upstream.outage is not None:
            self.upstream.outage_at = time.monotonic()
        if kind is None and self.upstream.outage is not None:
            self.upstream.outage_ends.append(time.monotonic())
        self.upstream.outage = kind
        self.upstream.fails_in_download = False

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
        self.holders.forget(machine)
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
        await asyncio.gather(*self._clients)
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
        self.holders.forget(machine)

    async def damage(self, name: str, what: str, tag: str) -> None:
        """As a power loss does. Only the bytes of content also rot while the node runs."""
        machine, was_running = self.machines[name], self.machines[name].process is not None
        files = [machine.data_file(image.own_blob(machine.architecture)) for image in self.upstream.pushed[tag]]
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
            self._lose_records(machine)
        else:
            self.kept.destroy(machine, Limit.DAMAGED, None if what == "kept" else tag, is_rot=what == "bytes")
        if was_running:
            await self.start(name)

    async def purge(self, name: str, tag: str) -> None:
        if (process := self.machines[name].process) is not None and kind_of(tag) != "model":
            await process.start(process.node.operations.purge(reference_of(tag), all_nodes=False))
            self.kept.destroy(self.machines[name], Limit.REMOVED)

    async def remove_images(self, name: str) -> None:
        self.machines[name].containerd.remove_images()

    # Clients

    async def pull(self, name: str, person: str | None, tag: str) -> None:
        """As containerd does: the node, the registry, and the node again, with the pod's secret after a challenge."""
        self._begin((self._pull if is_image(tag) else self._download)(self.machines[name], self._user(person), tag))

    async def pull_past(self, name: str, person: str, tag: str) -> None:
        user = self._user(person)
        if is_image(tag) and self.upstream.current(tag) and self.upstream.answer(_path(tag), login(user)).status == 200:
            self.machines[name].containerd.store(self.upstream.tags[tag])

    async def read(self, name: str, person: str | None, tag: str) -> None:
        """As a client that knows all digests, and asks only the node. It asks for a model's files through `/blobs`."""
        user = self._user(person)
        if is_image(tag):
            self._begin(self._read(self.machines[name], user, self.upstream.pushed[tag][-1]))
        else:
            self._begin(self._download(self.machines[name], user, tag, f"/blobs/{HUB_URL}" if user else "/hf"))

    async def read_in_pod(self, name: str, person: str | None, tag: str) -> None:
        """As `read`, at the listener for pods. Models have the same rules at both."""
        if tag != MODEL:
            self._begin(self._read_in_pod(self.machines[name], self._user(person), tag))

    async def look_up(self, name: str, tag: str) -> None:
        """As a client that only asks which version is current."""
        file = "/hf/org/model/resolve/main/model.bin" if tag != FILE else f"/blobs/{reference_of(tag)}"
        await self._ask(self.machines[name], "HEAD", f"{_path(tag)}?ns={HOST}" if is_image(tag) else file, {})

    async def read_others(self, name: str) -> None:
        """As clients of other content, whose names and records fill the tables."""
        for number in range(7):
            await self._ask(self.machines[name], "GET", f"/blobs/{FILES_URL}/{self.steps_begun}-{number}", {})

    async def pull_with_many_tokens(self, name: str, person: str, tag: str) -> None:
        """More than a small table of grants takes. A person's own secret stays in use meanwhile."""
        if not is_image(tag):
            return
        machine, user = self.machines[name], self._user(person)
        image = self.upstream.pushed[tag][-1]
        self.images.lose_grants(name, except_for=user)

        async def use_own_secret(pod: str) -> None:
            # A node repeats a response to the same client for a second, without noting the use.
            await self._get(Visit(self, machine, user), image.path(image.id), user, {"User-Agent": pod})

        for number in range(SMALL_GRANTS_MAX + 1):
            token = f"pod{self.steps_begun}{name}{number}{TOKEN}"
            if number % (SMALL_GRANTS_MAX // 2 - 1) == 0:
                await use_own_secret(f"before {token}")
            self.upstream.users.add(token)
            await self._ask(machine, "HEAD", f"{image.path(image.id)}?ns={HOST}", {"Authorization": login(token)})
        await use_own_secret(f"after {token}")

    async def guess_tokens(self, name: str, tag: str) -> None:
        """More than a small table of refusals takes."""
        if not is_image(tag):
            return
        self.images.lose_refusals_of_strangers(name)
        for number in range(SMALL_REFUSALS_MAX + 1):
            token = f"guess{self.steps_begun}{number}{TOKEN}"
            self.upstream.expired.add(token)
            await self._ask(self.machines[name], "HEAD", f"{_path(tag)}?ns={HOST}", {"Authorization": login(token)})
        self.images.lose_refusals_of_strangers(name)

    async def wait(self, name: str, tag: str) -> None:
        """As `peerd wait` with no time to wait."""
        self._begin(self.ready.check_wait(self.machines[name], tag))

    def _begin(self, client: Coroutine[Any, Any, None]) -> None:
        self._clients.append(asyncio.create_task(client))

    async def _pull(self, machine: Machine, user: str | None, tag: str) -> None:
        visit, sends = Visit(self, machine, user), None
        needs_token = self.upstream.has_tokens and user is not None

        async def from_node(path: str, **headers: str) -> Reply:
            nonlocal sends
            headers["User-Agent"] = "containerd/2"
            reply = await self._get(visit, path, sends, headers)
            if reply.status == 401 and user is not None and sends is None:
                sends = self.upstream.token_for(user) if needs_token else user
                reply = await self._get(visit, path, sends, headers) if sends else reply
            return reply

        reply = await from_node(_path(tag), **{"Cache-Control": "max-stale=0"})
        if reply.status != 200 and (reply := self.upstream.answer(_path(tag), user and login(user))).status != 200:
            reply = await from_node(_path(tag), **{"Cache-Control": "max-stale"})
        if reply.status == 200:
            image = self._image_in(reply, tag)
            for path in map(image.path, machine.parts_of(image)):
                if 200 not in ((await from_node(path)).status, self.upstream.answer(path, user and login(user)).status):
                    return
            if not visit.process or not visit.process.is_killed:
                machine.containerd.store(image)
            self._note_grant(visit, image)

    def _note_grant(self, visit: Visit, image: Version) -> None:
        if self.images.has_recorded(visit, image):
            self.holders.note_grant(visit, image.repository)

    async def _read(self, machine: Machine, user: str | None, image: Version) -> None:
        visit = Visit(self, machine, user)
        is_owed = self.images.is_owed(visit, image)
        limit = self.images.limit_of_debt(visit, image) if is_owed else None
        await self._get(visit, _path(image.tag), user, {})
        statuses = [(await self._get(visit, image.path(one), user, {})).status for one in machine.parts_of(image)]
        if set(statuses) == {200}:
            self._note_grant(visit, image)
        elif is_owed and visit.is_undisturbed:
            self.excuse(Violation(2, f"{visit} was accepted for {image}, and has got {statuses}"), limit)

    async def _read_in_pod(self, machine: Machine, user: str | None, tag: str) -> None:
        visit = Visit(self, machine, user, is_at_pod_listener=True)
        self._in_pods[machine, user, tag] = None
        if not is_image(tag):
            await self._download_files(visit, tag)
            return
        image = self.upstream.pushed[tag][-1]
        for path in (_path(tag), *map(image.path, machine.parts_of(image))):
            await self._get(visit, path, user, {})

    async def _download(
        self, machine: Machine, user: str | None, tag: str, hub: str = "/hf", *, password: int = 0
    ) -> Statuses:
        return await self._download_files(Visit(self, machine, user), tag, hub, password)

    async def _download_files(self, visit: Visit, tag: str, hub: str = "/hf", password: int = 0) -> Statuses:
        """Get the file, or all files of the model at the commit that the first response names."""
        machine, user, revision, statuses = visit.machine, visit.user, "main", []
        for_hub = {"Authorization": bearer(user, password)} if user else {}
        headers = file_headers(user, password) if tag == FILE else for_hub
        for path in self.upstream.pushed[tag][0].files:
            target = f"/blobs/{reference_of(tag)}" if tag == FILE else f"{hub}/org/model/resolve/{revision}/{path}"
            is_refused = self.downloads.is_refused(visit, tag)
            reply = await self._ask(machine, "GET", target, headers, in_pod=visit.is_at_pod_listener)
            if reply.body == PAGE_BYTES and (self.upstream.outage == PAGE or not visit.is_undisturbed):
                reply = Reply(0)  # As without the node.
            self.downloads.check(visit, tag, path, reply, was_refused=is_refused)
            revision = reply.headers.get("X-Repo-Commit", revision)
            statuses.append(reply.status)
        if (tag, hub, set(statuses)) == (MODEL, "/hf", {200}) and machine.has_recorded(visit.answers):
            self.holders.note_grant(visit, repository_of(tag))
        return statuses

    async def _get(self, visit: Visit, path: str, user: str | None, headers: dict[str, str]) -> Reply:
        request = self.images.begin(visit, user, path)
        headers = ({"Authorization": login(user)} if user else {}) | headers
        reply = await self._ask(visit.machine, "GET", f"{path}?ns={HOST}", headers, in_pod=visit.is_at_pod_listener)
        self.images.check(request, reply)
        return reply

    async def _ask(
        self, machine: Machine, method: str, target: str, headers: dict[str, str], *, in_pod: bool = False
    ) -> Reply:
        listener = "--hub-addr" if in_pod else "--http-addr"
        with suppress(ConnectionError):
            return await serve(machine.process, listener, method, target, {"Host": "node", **headers})
        return Reply(0)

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


def played(history: History, folder: Path, counts: Counts) -> Violation | None:
    """The first violation in a history, if any. `folder` is for the machines; `counts` as in `World`."""
    defects = _Defects()
    logging.root.addHandler(defects)
    random.seed(history.seed)
    assembly._RANDOM.seed(history.seed)

    async def play() -> None:
        await World(history, folder, counts, defects.found).play()

    try:
        with (
            small_tables() if history.has_small_tables else nullcontext(),
            few_asked() if history.asks_few else nullcontext(),
            asyncio.Runner(loop_factory=Loop) as runner,
        ):
            runner.run(play())
    except Violation as violation:
        return violation
    finally:
        logging.root.removeHandler(defects)
        shutil.rmtree(folder)
    return Violation(0, f"a node has logged {defects.found[0]}") if defects.found else None
