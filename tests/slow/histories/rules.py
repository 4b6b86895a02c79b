"""The rules that must hold after any history. They look only at responses, at the disks, and at the model's registry.

0. No wrong byte, and no exception in a node.
1. Unknown is closed.
2. A refusal belongs to the credential. A deletion or an error costs an accepted user nothing.
3. Listed content that upstream no longer has is never given up.
4. Ready means that a pull works without upstream.
5. The order of listing and deletion does not matter.

Each exception here is a limit that docs/security.md or docs/keeping.md states.
"""

import math
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from tests.slow.histories.machine import TTL_SECONDS, Machine
from tests.slow.histories.registry import PRIVATE, ROBOT, Answered, Image, Reply, repository_of

Read = tuple[Machine, str | None, Image]


class Violation(Exception):
    def __init__(self, rule: int, message: str) -> None:
        super().__init__(f"rule {rule}: {message}")
        self.rule = rule


class Visit:
    """The requests of one client to one node."""

    def __init__(self, world: Any, machine: Machine, user: str | None) -> None:
        self.machine, self.user, self.process = machine, user, machine.process
        self._world, self._steps_begun = world, world.steps_begun

    @property
    def is_undisturbed(self) -> bool:
        return self.process is not None and self._world.steps_begun == self._steps_begun

    def __str__(self) -> str:
        return f"{self.user or 'an anonymous client'} at {self.machine.name}"


@dataclass
class Request:
    """`refused` are the users that were known to be refused when it began, and `answers` is how many there were."""

    visit: Visit
    user: str | None
    repository: str
    reference: str
    answers: int
    refused: set[str]
    has_holder: bool


class Consent:
    """Rules 1 and 2."""

    def __init__(self, world: Any) -> None:
        self.once_private = {PRIVATE}
        self.revoked_at: dict[str, float] = {}
        self.outage_at = -math.inf
        self._world, self._registry = world, world.registry
        self._refusals: dict[tuple[str, str, str], tuple[int, str | None]] = {}
        """By node, user and repository: since which answer, and for which manifest unless for all."""
        self._served: dict[tuple[str, str], set[str]] = {}
        """By node and user: the digests that the registry has given to both, and of which the node has its records."""
        self._records_since = dict.fromkeys(world.machines, 0)
        self._served_at: dict[tuple[str, str | None, str], float] = {}
        self._visits: dict[Read, None] = {}

    def lose_records(self, node: str, *, with_refusals: bool) -> None:
        self._records_since[node] = len(self._registry.answers)
        self._served = {key: value for key, value in self._served.items() if key[0] != node}
        if with_refusals:
            self._refusals = {key: value for key, value in self._refusals.items() if key[0] != node}

    def has_records(self, node: str | None = None) -> bool:
        """Whether a node, or all, could store all that they have learned."""
        return not any(since for name, since in self._records_since.items() if node in (None, name))

    def begin(self, visit: Visit, user: str | None, path: str) -> Request:
        _, _, team, name, _, reference = path.split("/")
        repository, node = f"{team}/{name}", visit.machine.name
        refused = {one for one in (user, ROBOT) if self._is_refused(node, one, repository, reference)}
        has_holder = self._world.keeping.can_tell_deletion(visit.machine, f"{repository}:{reference}")
        return Request(visit, user, repository, reference, len(self._registry.answers), refused, has_holder)

    def check(self, request: Request, reply: Reply) -> None:
        """Judge a node's response, and learn from it."""
        image, digest = self._requested(request, reply)
        node, user, repository = request.visit.machine.name, request.user, request.repository
        answers = [one for one in self._registry.answers[request.answers :] if (one.node, one.user) == (node, user)]
        if repository in self.once_private:
            self._visits[request.visit.machine, request.visit.user, image] = None
        if reply.status == 200:
            if reply.body != image.parts[digest]:
                raise Violation(0, f"{request.visit} has got wrong bytes for {request.reference} of {image}")
            self._check_right(request, image, digest)
            if not request.refused:  # A node repeats a response within a second without asking the gate.
                self._served_at[node, user, digest] = time.monotonic()
            is_stored = request.visit.machine.disk != "full" and self._records_since[node] <= request.answers
            if user and is_stored and any(one.status == 200 and one.reference == digest for one in answers):
                self._served.setdefault((node, user), set()).add(digest)
        elif user and reply.status:
            names = [one.digest for one in self._registry.pushed.get(f"{repository}:{request.reference}", ())]
            for one in answers:
                is_about_it = one.repository == repository and one.reference in (request.reference, digest, *names)
                if is_about_it and not (one.is_allowed or one.is_download):
                    self._note_refusal(request, one, image, digest)

    def _requested(self, request: Request, reply: Reply) -> tuple[Image, str]:
        pushed = self._registry.pushed
        if (versions := pushed.get(f"{request.repository}:{request.reference}")) is not None:
            image = next((one for one in versions if one.parts[one.digest] == reply.body), versions[-1])
            return image, image.digest
        return next(
            one for some in pushed.values() for one in some if request.reference in one.parts
        ), request.reference

    def _check_right(self, request: Request, image: Image, digest: str) -> None:
        machine, registry = request.visit.machine, self._registry
        parts = {part for one in self._images(request.repository) if digest in one.parts for part in one.parts}
        given = [one for one in registry.answers if one.status == 200 and one.repository == request.repository]
        if any(one.user is None and one.reference in parts for one in given):
            return  # What was public stays public.
        users = {request.user, ROBOT if machine.has_credential else None} & {one.user for one in given} - {None}
        if not users:
            raise Violation(1, f"{request.visit} has got {request.reference} of {image} without ever being accepted")
        refused = {one for one in request.refused if self._is_refused(machine.name, one, image.repository, digest)}
        if users <= refused and time.monotonic() > self._served_at.get((machine.name, request.user, digest), 0) + 1:
            raise Violation(2, f"{request.visit} has got {request.reference} of {image} after that node's refusal")
        since = max(self.outage_at + 5, *(self.revoked_at.get(one, math.inf) for one in users)) + TTL_SECONDS + 2
        is_clear = registry.refusal == 401 and registry.outage is None and request.visit.is_undisturbed
        if is_clear and request.repository == PRIVATE and not users & registry.users and time.monotonic() > since:
            raise Violation(2, f"{request.visit} has got {request.reference} of {image}, which the registry refuses")

    def _images(self, repository: str) -> Iterator[Image]:
        return (one for versions in self._registry.pushed.values() for one in versions if one.repository == repository)

    def _note_refusal(self, request: Request, answer: Answered, image: Image, digest: str) -> None:
        """A 404 counts for all only if a holder can tell it from a deletion, and else for what was granted before."""
        key, since = (answer.node, answer.user, request.repository), request.answers
        served = self._served.get((answer.node, answer.user), set())
        is_known = len(self._registry.pushed[image.tag]) == 1 or request.reference == digest
        if answer.status == 401 or (
            request.has_holder and request.visit.is_undisturbed and is_known and digest in served
        ):
            self._refusals[key] = since, None
        elif digest in served and request.reference == digest and not self._is_refused(*key, None):
            self._refusals[key] = since, digest

    def _is_refused(self, node: str, user: str | None, repository: str, reference: str | None) -> bool:
        since, only = self._refusals.get((node, user, repository), (None, None))
        if since is None or (
            only is not None and (only != reference or self._world.keeping.is_ever_listed(repository))
        ):
            return False
        later = self._registry.answers[since:]
        return not any(
            (one.node, one.user, one.repository, one.status) == (node, user, repository, 200) for one in later
        )

    def is_owed(self, visit: Visit, image: Image) -> bool:
        """Whether a user must get a private image by its digests, although the registry does not give it."""
        node, user, registry = visit.machine.name, visit.user, self._registry
        if not (image.parts.keys() <= self._served.get((node, user), set()) and visit.machine.has(image)):
            return False
        if (
            user in self.revoked_at
            or visit.machine.disk != "roomy"
            or not visit.process
            or visit.process.node.cache.quota < 1 << 20
        ):
            return False
        if self._world.keeping.is_served_after_deletion(visit.machine, image):
            return True
        names = {*image.parts, image.tag.partition(":")[2]}
        was_missing = any(
            (one.node, one.user, one.repository, one.status) == (node, user, image.repository, 404) and one.reference in names
            for one in registry.answers
        )  # fmt: skip
        return registry.outage is not None and not was_missing

    def worth_repeating(self) -> Iterator[Read]:
        """The last clients that asked for private images, and a stranger at one of their nodes."""
        visits = list(self._visits)[-3:]
        yield from visits
        yield from ((machine, None, image) for machine, _, image in visits[-1:])


class Keeping:
    """Rules 3 to 5."""

    def __init__(self, world: Any) -> None:
        self._world, self._registry, self._machines = world, world.registry, world.machines.values()
        self._newest: dict[str, Image] = {}
        """By tag: the newest version that the cluster has kept, and has no reason to have lost."""
        self._was_upstream: set[str] = set()
        self._unlisted_at: dict[tuple[str, str], float] = {}
        self._listed: set[tuple[str, str]] = set()
        self._destroyed: set[tuple[str, str]] = set()
        self._rotten: dict[tuple[str, str], Any] = {}
        self._ever_listed: set[str] = set()

    def destroyed(self, node: str, tag: str | None = None, *, is_rot: bool = False) -> None:
        """A step has destroyed a node's copy of one tag, or of all. Rot is not noticed at once."""
        for one in [tag] if tag else self._registry.pushed:
            self._destroyed.add((node, one))
            if is_rot:
                self._rotten[node, one] = self._world.machines[node].process

    def is_ever_listed(self, repository: str) -> bool:
        return repository in self._ever_listed

    def _copies(self, tag: str) -> dict[Machine, Image]:
        """The nodes that have recorded that they keep a version, whether they run or not."""
        versions = {one.digest: one for one in self._registry.pushed[tag]}
        return {one: versions[digest] for one in self._machines for digest in one.kept_versions() & versions.keys()}

    def _ready(self, machine: Machine) -> list[Image]:
        reports = machine.process.node.goals.own().goals if machine.process else ()
        versions = {report.version for report in reports if report.state == "ready"}
        return [one for some in self._registry.pushed.values() for one in some if one.digest in versions]

    def check(self) -> None:
        now, listed = time.monotonic(), {(one.name, tag) for one in self._machines for tag in one.listed}
        self._unlisted_at |= dict.fromkeys(self._listed - listed, now)
        self._listed = listed
        self._ever_listed |= {repository_of(tag) for _, tag in listed}
        for tag in {tag for _, tag in (*listed, *self._unlisted_at)}:
            self._check_copies(tag)
        for machine in self._machines:
            for image in self._ready(machine) if self._ever_listed else ():
                if not machine.has(image) and self._rotten.get((machine.name, image.tag)) is not machine.process:
                    raise Violation(4, f"{machine.name} calls {image} ready, but lacks its bytes")
        self._was_upstream = set(self._registry.tags) if self._registry.outage is None else set()

    def _check_copies(self, tag: str) -> None:
        recorded = self._copies(tag)
        whole = {machine: image for machine, image in recorded.items() if machine.has(image)}
        before, newest = self._newest.pop(tag, None), max(whole.values(), key=lambda one: one.number, default=None)
        is_excused = (
            tag in self._was_upstream
            or any(one == tag for _, one in self._destroyed)
            or any((one.name, tag) in self._unlisted_at and self._may_have_dropped(one, tag) for one in self._machines)
        )
        if before is not None and not is_excused and (newest is None or newest.number < before.number):
            raise Violation(3, f"{before} was given up, and the registry does not provide it")
        # Nodes may rely on a damaged copy until its holder notices.
        self._destroyed -= {(one.name, tag) for one in self._machines if one in whole or one not in recorded}
        if newest is not None:
            self._newest[tag] = newest

    def _may_have_dropped(self, machine: Machine, tag: str) -> bool:
        return tag not in machine.listed or time.monotonic() - self._unlisted_at[machine.name, tag] < 30

    def _agreed(self, tag: str) -> tuple[list[Machine], int] | None:
        """The nodes that match a tag's entry, and its number of copies; None unless all nodes have that entry."""
        entries = {one.listed.get(tag) for one in self._machines}
        if len(entries) > 1 or (entry := entries.pop()) is None:
            return None
        matching = [one for one in self._machines if entry[0] in (None, one.pool)]
        return matching, entry[1] or len(matching)

    def _is_open(self, image: Image) -> bool:
        return image.repository not in self._world.consent.once_private and self._world.consent.has_records()

    def _may_keep(self, machine: Machine, image: Image) -> bool:
        consent = self._world.consent
        return self._is_open(image) or (
            machine.has_credential and ROBOT not in consent.revoked_at and consent.has_records()
        )

    async def missing(self) -> Violation | None:
        """A listed image that a healthy cluster could have ready by now, but has not."""
        if len({tuple(one.listed.items()) for one in self._machines}) > 1:
            return None  # Nodes wait for each other's lists.
        for tag in self._registry.pushed:
            if (agreed := self._agreed(tag)) is None:
                continue
            (matching, copies), upstream = agreed, self._registry.tags.get(tag)
            running = [one.containerd.stored[tag][0] for one in self._machines if tag in one.containerd.stored]
            # An older version may be all that is left, or the newest may be known but lost.
            only = running[0] if len(self._registry.pushed[tag]) == 1 and running else None
            image = upstream or self._newest.get(tag) or only
            if image is not None and upstream is None and not self._was_seen(image):
                continue
            if image is None or sum(self._may_keep(one, image) for one in matching) < max(1, copies):
                continue
            if upstream is None and any(one.number > image.number for one in self._copies(tag).values()):
                continue  # Its damaged copy still names the tag.
            goal = await self._world.goal(next(iter(self._machines)), tag)
            if goal is None or goal["version"] not in [
                one.digest for one in self._registry.pushed[tag][image.number - 1 :]
            ]:
                rule = 4 if upstream else 3 if tag in self._newest else 5
                return Violation(rule, f"{image} does not become ready: {self._states()}")
            if upstream and not self._is_open(image) and any(one["state"] == "ready" for one in goal["remarks"]):
                return Violation(4, f"the holders of {image} do not find the registry again: {self._states()}")
        return None

    def _was_seen(self, image: Image) -> bool:
        """Whether a node has learned in time that an image is public, or who may read it."""
        given = [one for one in self._registry.answers if one.status == 200]
        if image.repository not in self._world.consent.once_private:
            return any((one.user, one.reference) == (None, image.digest) for one in given)
        return image.parts.keys() <= {one.reference for one in given if one.user not in self._world.consent.revoked_at}

    def _states(self) -> dict[str, list[tuple[str, str | None]]]:
        return {
            one.name: [(goal.state, goal.why) for goal in one.process.node.goals.own().goals] for one in self._machines
        }

    async def ready_images(self) -> dict[str, Image]:
        found = {}
        for tag in filter(self._agreed, self._registry.pushed):
            goal = await self._world.goal(next(iter(self._machines)), tag)
            if goal is not None and not any(one == tag for _, one in self._rotten):
                found[tag] = next(one for one in self._registry.pushed[tag] if one.digest == goal["version"])
        return found

    def is_for(self, visit: Visit, image: Image) -> bool:
        """Whether a client has the right to a ready image without upstream."""
        return (self._is_open(image) and self._was_seen(image)) or (
            self._may_keep(visit.machine, image) and image in self._registry.images
        )

    def worth_trying(self, ready: dict[str, Image]) -> Iterator[Read]:
        """For each ready image, a node that does not hold it, if there is one."""
        for tag, image in ready.items():
            able = [one for one in self._machines if self.is_for(Visit(self._world, one, None), image)]
            yield from ((one, None, image) for one in sorted(able, key=self._copies(tag).__contains__)[:1])

    def _has_witness(self, machine: Machine, image: Image) -> bool:
        """Whether a holder can tell a node what the registry has."""
        world, consent = self._world, self._world.consent
        if not (world.is_settled and self._agreed(image.tag) and time.monotonic() > consent.outage_at + 30):
            return False
        holders = [one for one in self._copies(image.tag) if one.process is not None]
        return bool(holders) and all(self._may_keep(one, image) and image in self._ready(one) for one in holders)

    def can_tell_deletion(self, machine: Machine, tag: str) -> bool:
        versions = self._registry.pushed.get(tag, ())
        return len(versions) == 1 and tag in self._registry.tags and self._has_witness(machine, versions[0])

    def is_served_after_deletion(self, machine: Machine, image: Image) -> bool:
        is_deleted = image.tag not in self._registry.tags and self._registry.outage is None
        return is_deleted and self._has_witness(machine, image)

    async def check_wait(self, machine: Machine, tag: str) -> None:
        """`peerd wait` must not succeed while a node lacks what the newest list asks of it."""
        visit = Visit(self._world, machine, None)
        if not self._world.is_settled or await self._world.goal(machine, tag) is None or not visit.is_undisturbed:
            return
        newest = max(self._machines, key=lambda one: one.list_changed_at.get(tag, 0))
        began = max(newest.process.started_at if newest.process else math.inf, time.monotonic() - 100)
        if newest.list_changed_at.get(tag, 0) <= began + 1 or (machine.process and machine.process.started_at > began):
            return  # A node cannot tell that a list is new if it has started with it.
        pool, copies = newest.listed[tag]
        matching = [one for one in self._machines if one.process and pool in (None, one.pool)]
        having = [one for one in self._machines if any(image.tag == tag for image in self._ready(one))]
        if len(having) < copies if copies else not set(matching) <= set(having):
            raise Violation(
                4, f"peerd wait succeeds at {machine.name}, but only {[one.name for one in having]} have {tag}"
            )
