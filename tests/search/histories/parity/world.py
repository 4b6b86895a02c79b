"""Plays a history about parity: each pull runs with peerd and without it, and all lifetimes are the defaults."""

import asyncio
import time
from collections.abc import Callable
from itertools import chain
from pathlib import Path

from tests.search.histories.clients import ask, tag_path
from tests.search.histories.history import FORMER, History, Step
from tests.search.histories.machine import CACHE_KIB, Machine, Options
from tests.search.histories.parity.catalog import SERVICES, TAGS, TEAM_HOST, forgery, image_at, own_layer
from tests.search.histories.parity.drill import Drill
from tests.search.histories.parity.leak import store_leak
from tests.search.histories.parity.pull import WITH_PEERD, WITHOUT_PEERD, Pull, Wanted
from tests.search.histories.parity.registries import FAILED_LOGINS_MAX, Registries, secret_of
from tests.search.histories.rules.parity import AFTERMATH_SECONDS, VERDICT_SECONDS, Outcomes, Parity
from tests.search.histories.rules.violations import Violation, Visit
from tests.search.histories.upstream import ROBOT, basic, bearer, file_headers
from tests.search.histories.versions import (
    FILE,
    FILES_URL,
    HOST,
    MODEL,
    Version,
    digest_of,
    reference_of,
    repository_of,
    scope_of,
)
from tests.search.histories.world import Counts, World

LAST_PULLS_MAX = 5
SLOW_PULL_SECONDS = VERDICT_SECONDS + 10
MANY_PASSWORDS = 70

STEP_SECONDS = 0.002
"""The shortest time between two steps. Facts are dated in milliseconds, and a denial wins a tie."""


class WorldOfParity(World):
    """The last node is a spare, which pulls only in the end. A step ends when its clients have ended."""

    UPSTREAM = Registries
    upstream: Registries

    def __init__(self, history: History, folder: Path, counts: Counts, defects: list[str]) -> None:
        super().__init__(history, folder, counts, defects)
        self.is_air_gapped, self.asks_few = history.is_air_gapped, history.asks_few
        self.parity = Parity(self)
        self._local_images: list[Version] = []
        self._tried: dict[tuple[str | None, Wanted], None] = {}
        self._forged: dict[Version, None] = {}
        self._passwords = 0

    def _options(self, history: History) -> Options:
        registries = tuple(f"{host}=https://{host}" for host in (HOST, TEAM_HOST))
        return {"registry": registries, "air_gapped": history.is_air_gapped}

    def image_with(self, digest: str) -> Version:
        pushed = (one for versions in self.upstream.pushed.values() for one in versions)
        images = chain(pushed, self.upstream.for_strangers.values(), self._local_images)
        return next(one for one in images if one.id == digest)

    def _fill_upstream(self) -> None:
        for tag in (*TAGS, FILE, MODEL):
            self.upstream.push(tag)

    def _check_rules(self) -> None:
        """Each step checks its own requests."""
        self.kept.note_copies()

    async def _take(self, step: Step) -> None:
        await asyncio.sleep(STEP_SECONDS)
        self.parity.note_state()
        await super()._take(step)

    async def _try_after(self, step: Step, *, is_last: bool) -> None:
        """Only the history's own outages count, because a pull changes what the cluster knows."""

    async def _end(self) -> None:
        """In an outage, the spare node repeats the last pulls, and a stranger asks for their layers."""
        await asyncio.sleep(AFTERMATH_SECONDS)
        self.steps_begun += 1
        await self.outage(self.upstream.outage or self._history.tried_in[0])
        *_, spare = self.machines.values()
        for user, wanted in list(self._tried)[-LAST_PULLS_MAX:]:
            if (image := await self._start(spare, user, wanted)) is not None:
                await self._read(spare, None, wanted.host, wanted.repository, own_layer(image))
            spare.containerd.remove_images()
        for image in self._forged:
            await self._read(spare, None, image.host, image.repository, *image.foreign)
        self._check()

    # Pulls

    async def start_pod(self, name: str, person: str | None, tag: str) -> None:
        await self._start(self.machines[name], self.user(person), Wanted(HOST, *tag.split(":")))

    async def start_pod_by_digest(self, name: str, person: str | None, tag: str) -> None:
        image = self.upstream.pushed[tag][-1]
        await self._start(self.machines[name], self.user(person), Wanted(HOST, image.repository, image.id))

    async def start_pods_at_once(self, person: str | None, tag: str) -> None:
        """On all nodes but the spare."""
        await asyncio.gather(*(self.start_pod(name, person, tag) for name in list(self.machines)[:-1]))

    async def start_pods_around(self, name: str, person: str | None, tag: str, seconds: float, *change: str) -> None:
        """One pull is under way when the step `change` is taken, and another one begins just after that step."""
        machine, user, wanted = self.machines[name], self.user(person), Wanted(HOST, *tag.split(":"))
        first = asyncio.create_task(self._pull(machine, user, wanted).run(self.image_with))
        await asyncio.sleep(seconds)
        await self._take(Step(change[0], change[1:]))
        try:
            await self._start(machine, user, wanted)
        finally:
            await first

    async def start_pod_slowly(self, name: str, person: str, tag: str) -> None:
        """The pull outlasts a verdict. If it has a token, its user meanwhile loses the right to begin another."""
        user = self.user(person)

        def in_pause() -> None:
            self.steps_begun += 1
            self.parity.note_state()
            if self.upstream.has_tokens:
                self.upstream.users.discard(user)

        await self._start(self.machines[name], user, Wanted(HOST, *tag.split(":")), in_pause)

    async def start_services(self, name: str, person: str | None, count: int) -> None:
        """Each has its own repository, on one base. The end of the history repeats the first two and the last ones."""
        tags = [f"{repository}:2" for repository in SERVICES[:count]]
        for tag in tags:
            if tag not in self.upstream.pushed:
                self.upstream.push(tag)
        for tag in (*tags, tags[1], tags[0]):
            await self.start_pod(name, person, tag)

    async def start_with_many_passwords(self, name: str, person: str, tag: str) -> None:
        """As a cloud's short-lived logins do. Nodes may forget all but the last of these."""
        before = {one: None for one in self._tried if not (one[0] or "").startswith(person)}
        for _ in range(MANY_PASSWORDS):
            await self.rotate(person)
            self._tried = before.copy()
            await self.start_pod(name, person, tag)

    async def start_forged(self, name: str, host: str, victim: str) -> None:
        """A public image lists a layer of the victim's, which its own repository lacks."""
        image = self._forge(host, victim)
        await self._start(self.machines[name], None, Wanted(host, *image.tag.split(":")))

    def _forge(self, host: str, victim: str) -> Version:
        if (image := forgery(host, self.upstream.pushed[victim][0])) not in self._forged:
            self.upstream.add(image)
            self._forged[image] = None
        return image

    def _pull(self, machine: Machine, user: str | None, wanted: Wanted) -> Pull:
        return Pull(self.upstream, machine, user and secret_of(user), wanted, WITH_PEERD)

    async def _start(
        self, machine: Machine, user: str | None, wanted: Wanted, in_pause: Callable[[], None] | None = None
    ) -> Version | None:
        if machine.process is None:
            return None
        self._tried.pop((user, wanted), None)
        self._tried[user, wanted] = None
        visit, began, pull = Visit(self, machine, user), time.monotonic(), self._pull(machine, user, wanted)
        without = await self._without_peerd(machine, user, wanted)
        pause = {"pause_seconds": SLOW_PULL_SECONDS, "in_pause": in_pause} if in_pause else {}
        image = await pull.run(self.image_with, **pause)
        self.parity.check_pull(visit, pull, image, without, began)
        if image is not None:
            machine.containerd.store(image, by_digest=wanted.tag is None)
        return image

    async def _without_peerd(self, machine: Machine, user: str | None, wanted: Wanted) -> Outcomes:
        """It takes no time, and changes neither the registry nor containerd."""

        async def outcome(secret: str | None) -> Version | None:
            return await Pull(self.upstream.snapshot(), machine, secret, wanted, WITHOUT_PEERD).run(self.image_with)

        of_node = await outcome(basic(ROBOT, self.upstream.password)) if machine.has_credential else None
        return Outcomes(await outcome(user and secret_of(user)), of_node)

    async def drill(self, *options: str) -> None:
        """`peerd drill` for the latest pods. Some earlier pods have ended, and must not lose their cover."""
        tried, drill = list(self._tried), Drill(self, self._folder, self._history.tried_in[0])
        await drill.run(tried[-4:], tried[-8:-4], fetches="--fetch" in options, has_imports=bool(self._local_images))

    async def start_pod_past(self, name: str, person: str | None, tag: str) -> None:
        """As before peerd was installed."""
        machine, user, wanted = self.machines[name], self.user(person), Wanted(HOST, *tag.split(":"))
        self._tried[user, wanted] = None
        if (image := (await self._without_peerd(machine, user, wanted)).own) is not None:
            machine.containerd.store(image)

    # Other clients

    async def read(self, name: str, person: str | None, tag: str, through: str, listener: str) -> None:
        """A tool that knows an image's digests asks for them in the repository `through`."""
        image = self.upstream.pushed[tag][-1]
        for digest in (*image.layers, image.id):
            kind = "manifests" if digest == image.id else "blobs"
            await self._read(self.machines[name], self.user(person), HOST, through, digest, kind, listener)

    async def steal(self, name: str, host: str, victim: str) -> None:
        """An anonymous client asks for the layer of a forgery, in the forger's repository and in the victim's."""
        image, victims = self._forge(host, victim), self.upstream.pushed[victim][0]
        for one in (image, victims):
            await self._read(self.machines[name], None, one.host, one.repository, *image.foreign)

    async def claim(self, name: str, victim: str) -> None:
        """An anonymous client asks for a model and for files whose servers say that they are the victim's layer."""
        (digest,) = self._forge(TEAM_HOST, victim).foreign
        machine, claim = self.machines[name], f"claim-{digest.removeprefix('sha256:')}"
        redirects = (f"/blobs/{FILES_URL}/{claim}/{host}" for host in (TEAM_HOST, HOST))
        for target in (f"/hf/org/{claim}/resolve/main/model.bin", *redirects):
            visit, began = Visit(self, machine, None), time.monotonic()
            if digest_of((await ask(machine, "GET", target, {})).body) == digest:
                self.parity.check_part(visit, scope_of(TEAM_HOST, repository_of(victim)), digest, began)
            self.counts["a hub or a redirect has claimed a private layer"] += 1

    async def _read(
        self,
        machine: Machine,
        user: str | None,
        host: str,
        repository: str,
        digest: str,
        kind: str = "blobs",
        listener: str = "local",
    ) -> None:
        visit, began = Visit(self, machine, user, is_at_pod_listener=listener == "pod"), time.monotonic()
        headers = {"Authorization": secret_of(user)} if user else {}
        target = f"/v2/{repository}/{kind}/{digest}?ns={host}"
        reply = await ask(machine, "GET", target, headers, in_pod=visit.is_at_pod_listener)
        if digest_of(reply.body) == digest:
            self.parity.check_part(visit, scope_of(host, repository), digest, began)
        elif reply.status == 200 and host == HOST:
            raise Violation(0, f"{visit} has got wrong bytes for {target}")

    async def resolve(self, name: str, person: str | None, tag: str, listener: str) -> None:
        """Another client than containerd begins a pull, and sends its secret at once."""
        machine, user = self.machines[name], self.user(person)
        visit, began = Visit(self, machine, user, is_at_pod_listener=listener == "pod"), time.monotonic()
        headers = {"User-Agent": "docker/27"} | ({"Authorization": secret_of(user)} if user else {})
        reply = await ask(machine, "GET", f"{tag_path(tag)}?ns={HOST}", headers, in_pod=visit.is_at_pod_listener)
        if reply.status == 200:
            self.parity.check_tag(visit, tag, self.image_with(digest_of(reply.body)), began)

    async def download(self, name: str, person: str | None, tag: str) -> None:
        """Get the file, or the weights of the model."""
        machine, user = self.machines[name], self.user(person)
        if machine.process is None:
            return
        visit, began = Visit(self, machine, user), time.monotonic()
        target = f"/blobs/{reference_of(FILE)}" if tag == FILE else "/hf/org/model/resolve/main/model.bin"
        headers = file_headers(user) if tag == FILE or user is None else {"Authorization": bearer(user)}
        reply = await ask(machine, "GET", target, headers)
        got = next((one for one in self.upstream.pushed[tag] if reply.body in one.files.values()), None)
        if reply.status == 200 and got is None:
            raise Violation(0, f"{visit} has got wrong bytes for {tag}")
        self.parity.check_download(visit, tag, got, began)

    async def idle(self) -> None:
        """Only let the step's time pass."""

    # Upstream

    async def outage(self, kind: str | None) -> None:
        if kind is not None and self.upstream.outage is None:
            self.parity.note_outage()
        await super().outage(kind)

    async def untag(self, tag: str) -> None:
        """Its images remain under their digests."""
        self.upstream.tags.pop(tag, None)

    async def roll_back(self, tag: str) -> None:
        """The tag gets its first image again."""
        if (first := self.upstream.pushed[tag][0]) in self.upstream.versions:
            self.upstream.tags[tag] = first

    async def make_private(self, repository: str) -> None:
        self.parity.note_closing(repository)
        await super().make_private(repository)

    async def block(self, tag: str) -> None:
        """A scanner has found a vulnerability in one image."""
        self.upstream.blocked.add(self.upstream.pushed[tag][-1].id)

    async def expire(self, person: str) -> None:
        """The login itself fails from now on, while `revoke` only takes its rights."""
        self.upstream.expired.add(self.user(person))

    async def lock(self, person: str) -> None:
        """An expired secret was tried too often outside the cluster."""
        await self.expire(person)
        self.upstream.failed_logins[self.user(person)] = FAILED_LOGINS_MAX

    async def rotate(self, person: str) -> None:
        """A person gets a new password, and the former one expires."""
        former = self.user(person)
        self._passwords += 1
        self._users |= {f"{FORMER}{person}": former, person: f"{person}{self._passwords}"}
        self.upstream.expired.add(former)
        if former in self.upstream.users:
            self.upstream.users.add(self.user(person))

    async def freeze_mirror(self, names: str) -> None:
        """These nodes reach the registry through a mirror, which learns of no more pushes."""
        self.upstream.outdated |= dict.fromkeys(names, self.upstream.tags.copy())

    async def update_mirror(self) -> None:
        self.upstream.outdated = {}

    async def drop_egress(self, name: str) -> None:
        self.parity.note_outage()
        self.upstream.without_egress.add(name)

    # Nodes

    async def starve(self, name: str) -> None:
        """Its pods use all CPU time from now on, so its node may leave layers to containerd."""
        machine = self.machines[name]
        machine.starved_since = machine.starved_since or time.monotonic()

    async def import_image(self, name: str, tag: str) -> None:
        """As `ctr images import` of a debug build."""
        self._local_images.append(image := image_at(tag, 0, f"import on {name}"))
        self.machines[name].containerd.store(image, is_imported=True)
        self.parity.note_local_name(self.machines[name], tag, image)

    async def retag(self, name: str, source: str, target: str) -> None:
        containerd = self.machines[name].containerd
        if source in containerd.stored:
            containerd.add_name(target, image := containerd.stored[source][0])
            self.parity.note_local_name(self.machines[name], target, image)

    async def upgrade_with_leak(self, name: str, victim: str) -> None:
        """The node has cached a forged manifest, and an earlier release has recorded its private layer as public."""
        machine, image = self.machines[name], self._forge(HOST, victim)
        await self._read(machine, None, HOST, image.repository, image.id, "manifests")
        await self.stop(name)
        for digest in image.foreign:
            store_leak(machine.layout.root, digest, len(image.parts[digest]))
        self.parity.note_leak(image)
        await self.start(name)

    async def start(self, name: str, cache_kib: int = CACHE_KIB) -> None:
        if self.machines[name].process is None:
            await super().start(name, cache_kib)
            self.parity.note_return()

    async def stop(self, name: str, *, is_killed: bool = False) -> None:
        """Nodes are stopped only after what they were doing in the background has ended."""
        await asyncio.sleep(AFTERMATH_SECONDS)
        await super().stop(name, is_killed=is_killed)

    async def replace(self, name: str) -> None:
        await self.kill(name)
        self.machines[name].wipe()
        self.parity.forget(self.machines[name])
        await self.start(name)
