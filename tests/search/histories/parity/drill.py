"""The step `drill`, and rule 13. Outages are tried in copies of the world, just before the drill and just after it."""

import asyncio
import json
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from tests.search.histories.copies import in_copy
from tests.search.histories.machine import Machine
from tests.search.histories.parity.pull import WITH_PEERD, Pull, Wanted
from tests.search.histories.parity.registries import secret_of
from tests.search.histories.rules.limits import Limit, first_of
from tests.search.histories.rules.parity import AFTERMATH_SECONDS
from tests.search.histories.rules.violations import Violation
from tests.search.histories.surroundings import serve
from tests.search.histories.upstream import HANGS, ROBOT
from tests.search.histories.versions import scope_of

JOINING_SECONDS = 2.0
"""Until a node that joins at the start of the outage knows what its peers advertise."""

SETTLING_SECONDS = 6.0

Workload = tuple[str | None, Wanted]


class Drill:
    """One drill. The spare node stands for the new one, so the drill runs on a node with the same credential."""

    def __init__(self, world: Any, folder: Path, outage: str) -> None:
        self._world, self._folder, self._outage = world, folder, outage
        *self._others, self._spare = world.machines.values()

    async def run(
        self, drilled: Sequence[Workload], undrilled: Sequence[Workload], *, fetches: bool, has_imports: bool
    ) -> None:
        """Raises Violation."""
        world = self._world
        await asyncio.sleep(AFTERMATH_SECONDS if world.is_settled else SETTLING_SECONDS)
        alike = [one for one in self._others if one.process and one.has_credential == self._spare.has_credential]
        if not (alike and drilled):
            return
        starting = partial(in_copy, self._folder, partial(self._starting, [*drilled, *undrilled]))
        before, answers = await starting(), len(world.upstream.answers)
        for user, wanted in drilled:
            request = {"running": self._running(wanted), "platforms": ["linux/amd64"], "fetch": fetches}
            verdict = await _call(alike[0], "check", user, wanted, request)
            world.counts[f"the registry's verdict in a drill was {verdict['outcome']}"] += 1
        simulated = {one: await _call(alike[0], "simulation", *one, {"platform": "linux/amd64"}) for one in drilled}
        after = await starting()
        for workload, result in simulated.items():
            self._check_verdict(workload, result["obstacle"], has_started=workload in after, has_imports=has_imports)
        for user, wanted in before - after:
            if not self._was_refused(user, wanted, answers):
                raise Violation(13, f"{user} could pull {wanted} in the outage {self._outage!r}, but not after a drill")
        world.counts["a drill has closed a gap"] += len(after - before)

    def _check_verdict(self, workload: Workload, obstacle: str | None, *, has_started: bool, has_imports: bool) -> None:
        world, (user, wanted) = self._world, workload
        world.counts[
            f"a drill has said {obstacle or 'safe'}, and the pod {'started' if has_started else 'failed'}"
        ] += 1
        if obstacle is None and not has_started:
            is_shared_import = world.is_air_gapped or wanted.tag in self._spare.listed
            limit = first_of(
                {
                    Limit.ONLY_RATE_LIMITED: is_shared_import and self._outage == "429",
                    Limit.FIRST_TIMEOUT: world.is_air_gapped and self._outage == HANGS,
                }
            )
            message = f"a drill has called {wanted} safe for {user}, but it fails in the outage {self._outage!r}"
            limit = (limit if has_imports else None) or first_of({Limit.REFUSED_PART: self._was_blocked_here(wanted)})
            world.excuse(Violation(13, message), limit)

    def _was_blocked_here(self, wanted: Wanted) -> bool:
        """Whether the spare has got a 412 for an image as its keeper. A new node would not have that refusal."""
        upstream, spare = self._world.upstream, self._spare
        answers = upstream.answers[spare.answers_before :]
        blocked = {one.reference for one in answers if (one.node, one.status) == (spare.name, 412)}
        return wanted.reference in blocked or any(one.id in blocked for one in upstream.pushed.get(wanted.tag, ()))

    def _running(self, wanted: Wanted) -> list[str]:
        stored = (one.containerd.stored.get(wanted.tag) for one in self._others)
        return sorted({image.id for image, _ in filter(None, stored) if image.host == wanted.host})

    def _was_refused(self, user: str | None, wanted: Wanted, since: int) -> bool:
        """Whether the registry has refused the drill something in the repository, or a login."""
        upstream, scopes = self._world.upstream, (scope_of(wanted.host, wanted.repository), "")
        users = user, None, ROBOT
        answers = (each for one in users for scope in scopes for each in upstream.answers_to(one, scope, since=since))
        is_private = wanted.repository in upstream.private and not self._spare.has_credential
        # A private repository refuses anonymous requests anyway, which must not excuse the loss of a secret's access.
        relevant = (one for one in answers if one.user == user or not is_private or self._was_public(wanted))
        return any(400 <= one.status < 429 for one in relevant)

    def _was_public(self, wanted: Wanted) -> bool:
        answers = self._world.upstream.answers_to(None, scope_of(wanted.host, wanted.repository))
        return any(one.status == 200 for one in answers)

    async def _starting(self, workloads: Sequence[Workload]) -> set[Workload]:
        world = self._world
        await world.outage(self._outage)
        await asyncio.sleep(JOINING_SECONDS)
        pulls = (
            Pull(world.upstream, self._spare, user and secret_of(user), one, WITH_PEERD) for user, one in workloads
        )
        images = await asyncio.gather(*(pull.run(world.image_with) for pull in pulls))
        return {workload for workload, image in zip(workloads, images, strict=True) if image is not None}


async def _call(machine: Machine, path: str, user: str | None, wanted: Wanted, fields: dict[str, object]) -> Any:
    image = f"{wanted.host}/{wanted.tag or f'{wanted.repository}@{wanted.reference}'}"
    headers = {"Host": "localhost", "Content-Type": "application/json"}
    headers |= {"X-Pull-Secret": secret_of(user)} if user else {}
    body = json.dumps({"image": image, **fields}).encode()
    reply = await serve(machine.process, "--http-addr", "POST", f"/api/v1/drill/{path}", headers, body)
    assert reply.status == 200, reply.body
    return json.loads(reply.body)
