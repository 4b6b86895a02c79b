"""The clients of a history: containerd, pods and tools. The rules check each response that they get."""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

from tests.search.histories.combinations import combination
from tests.search.histories.logins import authorization_after
from tests.search.histories.machine import Machine
from tests.search.histories.rules.limits import Limit, first_of
from tests.search.histories.rules.ready import Promise
from tests.search.histories.rules.violations import Violation, Visit
from tests.search.histories.surroundings import (
    SMALL_PRINCIPALS_MAX,
    serve,
)
from tests.search.histories.upstream import (
    DROPS,
    HANGS,
    PAGE,
    PAGE_BYTES,
    ROBOT,
    TOKEN,
    Reply,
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
    Version,
    is_image,
    kind_of,
    reference_of,
    repository_of,
)

Statuses = list[int]

PULL_SECONDS, LATE_PULL_SECONDS = 20.0, 60.0
"""How long ready content may take in any outage, and an image whose tag no keeper may have got from the registry."""

SILENT_PULL_SECONDS = 35.0
"""The same for an image while the registry hangs. Its pull waits 20 s for a slow response, but only once."""

NODE_URL = "http://localhost"

WITH_OWN_TOKENS = "bob"
"""The user whose pulls bring the registry's own tokens, as those of a containerd on another host do."""


class Clients:
    """`tasks` has the clients that steps have begun. They continue during the next steps."""

    def __init__(self, world: Any) -> None:
        self._world, self._upstream, self._machines = world, world.upstream, world.machines
        self._images, self._downloads = world.images, world.downloads
        self._in_pods: dict[tuple[Machine, str | None, str], None] = {}
        self.tasks: list[asyncio.Task[None]] = []

    # Steps

    async def pull(self, name: str, person: str | None, tag: str) -> None:
        """As containerd does: the node, the registry, and the node again, with the pod's secret after a challenge."""
        self._begin(
            (self._pull if is_image(tag) else self._download)(self._machines[name], self._world.user(person), tag)
        )

    async def pull_past(self, name: str, person: str, tag: str) -> None:
        user = self._world.user(person)
        if (
            is_image(tag)
            and self._upstream.current(tag)
            and self._upstream.answer(tag_path(tag), login(user)).status == 200
        ):
            self._machines[name].containerd.store(self._upstream.tags[tag])

    async def read(self, name: str, person: str | None, tag: str) -> None:
        """As a client that knows all digests, and asks only the node. It asks for a model's files through `/blobs`."""
        user = self._world.user(person)
        if is_image(tag):
            self._begin(self._read(self._machines[name], user, self._upstream.pushed[tag][-1]))
        else:
            self._begin(self._download(self._machines[name], user, tag, f"/blobs/{HUB_URL}" if user else "/hf"))

    async def read_in_pod(self, name: str, person: str | None, tag: str) -> None:
        """As `read`, at the listener for pods. Models have the same rules at both."""
        if tag != MODEL:
            self._begin(self._read_in_pod(self._machines[name], self._world.user(person), tag))

    async def look_up(self, name: str, tag: str) -> None:
        """As a client that only asks which version is current."""
        file = "/hf/org/model/resolve/main/model.bin" if tag != FILE else f"/blobs/{reference_of(tag)}"
        await ask(self._machines[name], "HEAD", f"{tag_path(tag)}?ns={HOST}" if is_image(tag) else file, {})

    async def read_others(self, name: str) -> None:
        """As clients of other content, whose names and records fill the tables."""
        for number in range(7):
            await ask(self._machines[name], "GET", f"/blobs/{FILES_URL}/{self._world.steps_begun}-{number}", {})

    async def pull_with_many_tokens(self, name: str, person: str, tag: str) -> None:
        """More than a small table of grants takes. A person's own secret stays in use meanwhile."""
        if not is_image(tag):
            return
        machine, user = self._machines[name], self._world.user(person)
        image = self._upstream.pushed[tag][-1]
        self._images.lose_grants(name, except_for=user)

        async def use_own_secret(pod: str) -> None:
            # A node repeats a response to the same client for a second, without noting the use.
            await self._get(Visit(self._world, machine, user), image.path(image.id), user, {"User-Agent": pod})

        for number in range(SMALL_PRINCIPALS_MAX + 1):
            token = f"pod{self._world.steps_begun}{name}{number}{TOKEN}"
            if number % (SMALL_PRINCIPALS_MAX // 2 - 1) == 0:
                await use_own_secret(f"before {token}")
            self._upstream.users.add(token)
            await ask(machine, "HEAD", f"{image.path(image.id)}?ns={HOST}", {"Authorization": login(token)})
        await use_own_secret(f"after {token}")

    async def guess_tokens(self, name: str, tag: str) -> None:
        """More than a small table of refusals takes."""
        if not is_image(tag):
            return
        self._images.lose_refusals_of_strangers(name)
        for number in range(SMALL_PRINCIPALS_MAX + 1):
            token = f"guess{self._world.steps_begun}{number}{TOKEN}"
            self._upstream.expired.add(token)
            await ask(self._machines[name], "HEAD", f"{tag_path(tag)}?ns={HOST}", {"Authorization": login(token)})
        self._images.lose_refusals_of_strangers(name)

    async def wait(self, name: str, tag: str) -> None:
        """As `peerd wait` with no time to wait."""
        self._begin(self._world.ready.check_wait(self._machines[name], tag))

    # Tries in an outage

    async def ask_again(self) -> None:
        """Repeat the requests whose results the history may have changed."""
        await asyncio.gather(
            *(self._read(*one) for one in dict.fromkeys(self._images.worth_repeating())),
            *(self._download(*one) for one in self._downloads.worth_repeating()),
            *(self._read_in_pod(*one) for one in list(self._in_pods)[-3:]),
        )

    async def try_promise(self, promise: Promise) -> bool:
        """Whether it is kept. Raises Violation unless a limit excuses that."""
        machine, version, got = promise.machine, promise.version, {}
        tag, outage = version.tag, self._upstream.outage
        is_prompt = not is_image(tag) or self._world.ready.was_named(version)
        if seconds := self._world.ready.seconds_until_due(promise):
            await asyncio.sleep(seconds)
        for user in promise.users:
            for password in range(self._upstream.password if user == ROBOT else 0, -1, -1):
                visit = Visit(self._world, machine, user, is_at_pod_listener=promise.is_at_pod_listener)
                got[user] = ["no end"]
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._pull_seconds(tag) if is_prompt else LATE_PULL_SECONDS):
                        if is_image(tag):
                            got[user] = await self._pull_without_upstream(visit, version, password, is_prompt=is_prompt)
                        else:
                            got[user] = await self._download_files(visit, tag, password=password)
                if set(got[user]) == {200}:
                    self._world.counts[combination(kind_of(tag), outage, promise.client)] += 1
                    return True
        message = f"{tag} is ready, but in the outage {outage!r}, {promise.client} at {machine.name} has got {got}"
        has_page = any((machine.name, user) in self._upstream.unjudged_pages for user in promise.users if user)
        has_page |= outage == PAGE and any(promise.users) and not self._world.kept.keepers(version)
        credentials = (user or ROBOT for user in promise.users if user or machine.has_credential)
        is_denied_again = any(self._world.ready.may_be_denied_again(one, version.repository) for one in credentials)
        limit = promise.limit_in(outage) or first_of(
            {Limit.UNJUDGED_PAGE: has_page, Limit.LATE_DENIAL: is_denied_again}
        )
        self._world.excuse(Violation(promise.rule, message), limit)
        return False

    async def try_refused(self, machine: Machine, user: str, tag: str) -> None:
        self._world.counts[f"{kind_of(tag)} with a refused secret"] += 1
        with suppress(TimeoutError):
            async with asyncio.timeout(self._pull_seconds(tag)):
                if is_image(tag):
                    await self._get(
                        Visit(self._world, machine, user), tag_path(tag), user, {"Cache-Control": "max-stale"}
                    )
                else:
                    await self._download(machine, user, tag)

    # Requests

    def _pull_seconds(self, tag: str) -> float:
        return SILENT_PULL_SECONDS if is_image(tag) and self._upstream.outage == HANGS else PULL_SECONDS

    async def _pull_without_upstream(self, visit: Visit, ready: Version, password: int, *, is_prompt: bool) -> Statuses:
        headers, tag = {"User-Agent": "containerd/2", "Cache-Control": "max-stale"}, ready.tag
        if visit.is_at_pod_listener:
            headers = {"User-Agent": "docker/27"}
        elif is_prompt and self._upstream.outage in (DROPS, HANGS):  # containerd would not return from the registry.
            headers["Cache-Control"] = "max-stale=0"
        is_pinned = visit.machine.pinned.get(tag) == ready.id
        path = ready.path(ready.id) if is_pinned and not self._world.ready.is_only_whole_one(ready) else tag_path(tag)
        sends = visit.user if visit.is_at_pod_listener else None  # containerd waits for a challenge.
        secret = visit.user and (basic(visit.user, password) if is_lasting(visit.user) else login(visit.user))
        headers |= {"Authorization": secret} if sends else {}

        async def get(path: str) -> Reply:
            nonlocal sends
            reply = await self._get(visit, path, sends, headers)
            if reply.status == 401 and "Authorization" not in headers and not visit.is_at_pod_listener:
                headers.update(await log_in(visit.machine, reply, secret, ready.repository))
                if "Authorization" in headers:
                    sends = visit.user
                    reply = await self._get(visit, path, sends, headers)
            return reply

        if (reply := await get(path)).status != 200:
            return [reply.status]
        image = self._image_in(reply, tag)
        return [(await get(image.path(one))).status for one in visit.machine.parts_of(image)]

    def _image_in(self, reply: Reply, tag: str) -> Version:
        return next(one for one in self._upstream.pushed[tag] if one.parts[one.id] == reply.body)

    def _begin(self, client: Coroutine[Any, Any, None]) -> None:
        self.tasks.append(asyncio.create_task(client))

    async def _pull(self, machine: Machine, user: str | None, tag: str) -> None:
        with machine.containerd.pulling():
            await self._pull_with_lease(machine, user, tag)

    async def _pull_with_lease(self, machine: Machine, user: str | None, tag: str) -> None:
        visit, sends = Visit(self._world, machine, user), None
        needs_token = self._upstream.has_tokens and user and (user == WITH_OWN_TOKENS or not is_lasting(user))
        logged_in: dict[str, str] = {}

        async def from_node(path: str, **headers: str) -> Reply:
            nonlocal sends
            headers["User-Agent"] = "containerd/2"
            reply = await self._get(visit, path, sends, headers | logged_in)
            if reply.status == 401 and not logged_in:
                has = self._upstream.token_for(user) if needs_token else user
                if has or not user:
                    logged_in.update(await log_in(machine, reply, has and login(has), repository_of(tag)))
                if logged_in:
                    sends = has
                    reply = await self._get(visit, path, sends, headers | logged_in)
            return reply

        reply = await from_node(tag_path(tag), **{"Cache-Control": "max-stale=0"})
        if reply.status != 200 and (reply := self._upstream.answer(tag_path(tag), user and login(user))).status != 200:
            reply = await from_node(tag_path(tag), **{"Cache-Control": "max-stale"})
        if reply.status == 200:
            image = self._image_in(reply, tag)
            for path in map(image.path, machine.parts_of(image)):
                if 200 not in (
                    (await from_node(path)).status,
                    self._upstream.answer(path, user and login(user)).status,
                ):
                    return
            if not visit.process or not visit.process.is_killed:
                machine.containerd.store(image)
            self._note_grant(visit, image)

    def _note_grant(self, visit: Visit, image: Version) -> None:
        if self._images.has_recorded(visit, image):
            self._world.keepers.note_grant(visit, image.repository, visit.machine.parts_of(image))

    async def _read(self, machine: Machine, user: str | None, image: Version) -> None:
        visit = Visit(self._world, machine, user)
        is_owed = self._images.is_owed(visit, image)
        limit = self._images.limit_of_debt(visit, image) if is_owed else None
        await self._get(visit, tag_path(image.tag), user, {})
        statuses = [(await self._get(visit, image.path(one), user, {})).status for one in machine.parts_of(image)]
        if set(statuses) == {200}:
            self._note_grant(visit, image)
        elif is_owed and visit.is_undisturbed:
            self._world.excuse(Violation(2, f"{visit} was accepted for {image}, and has got {statuses}"), limit)

    async def _read_in_pod(self, machine: Machine, user: str | None, tag: str) -> None:
        visit = Visit(self._world, machine, user, is_at_pod_listener=True)
        self._in_pods[machine, user, tag] = None
        if not is_image(tag):
            await self._download_files(visit, tag)
            return
        image = self._upstream.pushed[tag][-1]
        is_kept = self._world.is_settled and self._world.kept.agreed(tag) and not machine.is_list_empty
        paths = (tag_path(tag), *map(image.path, machine.parts_of(image)))
        if {(await self._get(visit, path, user, {})).status for path in paths} == {200} and is_kept:
            self._note_grant(visit, image)

    async def _download(self, machine: Machine, user: str | None, tag: str, hub: str = "/hf") -> Statuses:
        return await self._download_files(Visit(self._world, machine, user), tag, hub)

    async def _download_files(self, visit: Visit, tag: str, hub: str = "/hf", password: int = 0) -> Statuses:
        """Get the file, or all files of the model at the commit that the first response names."""
        machine, user, revision, statuses = visit.machine, visit.user, "main", []
        for_hub = {"Authorization": bearer(user, password)} if user else {}
        headers = file_headers(user, password) if tag == FILE else for_hub
        for path in self._upstream.pushed[tag][0].files:
            target = f"/blobs/{reference_of(tag)}" if tag == FILE else f"{hub}/org/model/resolve/{revision}/{path}"
            is_refused = self._downloads.is_refused(visit, tag)
            reply = await ask(machine, "GET", target, headers, in_pod=visit.is_at_pod_listener)
            if reply.body == PAGE_BYTES and (self._upstream.outage == PAGE or not visit.is_undisturbed):
                reply = Reply(0)  # As without the node.
            self._downloads.check(visit, tag, path, reply, was_refused=is_refused)
            revision = reply.headers.get("X-Repo-Commit", revision)
            statuses.append(reply.status)
        if (tag, hub, set(statuses)) == (MODEL, "/hf", {200}) and machine.has_recorded(visit.answers):
            self._world.keepers.note_grant(visit, repository_of(tag))
        return statuses

    async def _get(self, visit: Visit, path: str, user: str | None, headers: dict[str, str]) -> Reply:
        request = self._images.begin(visit, user, path)
        headers = ({"Authorization": login(user)} if user else {}) | headers
        reply = await ask(visit.machine, "GET", f"{path}?ns={HOST}", headers, in_pod=visit.is_at_pod_listener)
        self._images.check(request, reply)
        return reply


async def ask(machine: Machine, method: str, target: str, headers: dict[str, str], *, in_pod: bool = False) -> Reply:
    listener = "--hub-addr" if in_pod else "--http-addr"
    with suppress(ConnectionError, TimeoutError):
        async with asyncio.timeout(LATE_PULL_SECONDS):
            return await serve(machine.process, listener, method, target, {"Host": "localhost", **headers})
    return Reply(0)


async def log_in(machine: Machine, challenged: Reply, secret: str | None, repository: str) -> dict[str, str]:
    """containerd's next `Authorization` header, or no header if its login at the node fails."""

    async def get(url: str, authorization: str | None) -> Reply:
        headers = {"Authorization": authorization} if authorization else {}
        return await ask(machine, "GET", url.removeprefix(NODE_URL), headers)

    authorization = await authorization_after(challenged, secret, repository, get)
    return {"Authorization": authorization} if authorization else {}


def tag_path(tag: str) -> str:
    return f"/v2/{repository_of(tag)}/manifests/{tag.partition(':')[2]}"
