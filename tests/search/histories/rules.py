"""The rules that must hold after any history. They look only at responses, at the disks, and at the model of upstream.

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
from itertools import takewhile
from typing import Any

from app.consent.repositories import scope_of
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import ManifestInRegistry
from tests.search.histories.machine import EACH_POOL, INTERVAL_SECONDS, TTL_SECONDS, Machine
from tests.search.histories.upstream import LOGINS_FAIL, ROBOT, Answered, Reply
from tests.search.histories.versions import ARCHITECTURES, HOST, MODEL, PRIVATE, Version, is_image, repository_of

LIST_SECONDS = 3.5
"""Until a node has read its list twice, and has acted on it."""

ANSWER_SECONDS = 0.1
"""Until an answer of upstream has reached a node."""

Read = tuple[Machine, str | None, Version]


class Violation(Exception):
    def __init__(self, rule: int, message: str) -> None:
        super().__init__(rule, message)
        self.rule = rule
        self.message = message

    def __str__(self) -> str:
        return f"rule {self.rule}: {self.message}"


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
        self._world, self._upstream = world, world.upstream
        self._refusals: dict[tuple[str, str, str], tuple[int, str | None]] = {}
        """By node, user and repository: since which answer, and for which manifest unless for all."""
        self._served: dict[tuple[str, str], set[str]] = {}
        """By node and user: the digests that the registry has given to both, and of which the node has its records."""
        self._records_since = dict.fromkeys(world.machines, 0)
        self._served_at: dict[tuple[str, str | None, str], float] = {}
        self._visits: dict[Read, None] = {}

    def lose_records(self, node: str, *, with_refusals: bool) -> None:
        self._records_since[node] = len(self._upstream.answers)
        self._served = {key: value for key, value in self._served.items() if key[0] != node}
        if with_refusals:
            self._refusals = {key: value for key, value in self._refusals.items() if key[0] != node}

    def lose_grants(self, node: str, *, except_for: str) -> None:
        """Many newer credentials have pushed out those of users that were not in use."""
        self._served = {key: value for key, value in self._served.items() if key[0] != node or key[1] == except_for}

    def lose_refusals_of_strangers(self, node: str) -> None:
        """Many newer refusals have pushed out those of users that a node has no record of having accepted."""
        self._refusals = {key: one for key, one in self._refusals.items() if key[0] != node or self._is_known(*key)}

    def _is_known(self, node: str, user: str, repository: str) -> bool:
        served = self._served.get((node, user), set())
        return any(served & image.parts.keys() for image in self._images(repository))

    def has_records(self, node: str | None = None) -> bool:
        """Whether a node, or all, could store all that they have learned."""
        return not any(since for name, since in self._records_since.items() if node in (None, name))

    def begin(self, visit: Visit, user: str | None, path: str) -> Request:
        _, _, team, name, _, reference = path.split("/")
        repository, node = f"{team}/{name}", visit.machine.name
        refused = {one for one in (user, ROBOT) if self._is_refused(node, one, repository, reference)}
        has_holder = self._world.keeping.can_tell_deletion(visit.machine, f"{repository}:{reference}")
        return Request(visit, user, repository, reference, len(self._upstream.answers), refused, has_holder)

    def check(self, request: Request, reply: Reply) -> None:
        """Judge a node's response, and learn from it."""
        image, digest = self._requested(request, reply)
        node, user, repository = request.visit.machine.name, request.user, request.repository
        answers = [one for one in self._upstream.answers[request.answers :] if (one.node, one.user) == (node, user)]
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
            names = [one.id for one in self._upstream.pushed.get(f"{repository}:{request.reference}", ())]
            for one in answers:
                is_about_it = one.repository == repository and one.reference in (request.reference, digest, *names)
                if is_about_it and not (one.is_allowed or one.is_download):
                    self._note_refusal(request, one, image, digest)

    def _requested(self, request: Request, reply: Reply) -> tuple[Version, str]:
        pushed = self._upstream.pushed
        if (versions := pushed.get(f"{request.repository}:{request.reference}")) is not None:
            image = next((one for one in versions if one.parts[one.id] == reply.body), versions[-1])
            return image, image.id
        return next(
            one for some in pushed.values() for one in some if request.reference in one.parts
        ), request.reference

    def _check_right(self, request: Request, image: Version, digest: str) -> None:
        machine, upstream = request.visit.machine, self._upstream
        parts = {part for one in self._images(request.repository) if digest in one.parts for part in one.parts}
        given = [one for one in upstream.answers if one.status == 200 and one.repository == request.repository]
        if any(one.user is None and one.reference in parts for one in given):
            return  # What was public stays public.
        users = {request.user, ROBOT if machine.has_credential else None} & {one.user for one in given} - {None}
        if not users:
            raise Violation(1, f"{request.visit} has got {request.reference} of {image} without ever being accepted")
        refused = {one for one in request.refused if self._is_refused(machine.name, one, image.repository, digest)}
        if users <= refused and time.monotonic() > self._served_at.get((machine.name, request.user, digest), 0) + 1:
            raise Violation(2, f"{request.visit} has got {request.reference} of {image} after that node's refusal")
        since = max(self.outage_at + 5, *(self.revoked_at.get(one, math.inf) for one in users)) + TTL_SECONDS + 2
        is_clear = upstream.refusal == 401 and upstream.outage is None and request.visit.is_undisturbed
        if is_clear and request.repository == PRIVATE and not users & upstream.users and time.monotonic() > since:
            raise Violation(2, f"{request.visit} has got {request.reference} of {image}, which the registry refuses")

    def _images(self, repository: str) -> Iterator[Version]:
        return (one for versions in self._upstream.pushed.values() for one in versions if one.repository == repository)

    def _note_refusal(self, request: Request, answer: Answered, image: Version, digest: str) -> None:
        """A 404 counts for all only if a holder can tell it from a deletion, and else for what was granted before."""
        key, since = (answer.node, answer.user, request.repository), request.answers
        served = self._served.get((answer.node, answer.user), set())
        is_known = len(self._upstream.pushed[image.tag]) == 1 or request.reference == digest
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
        later = self._upstream.answers[since:]
        return not any(
            (one.node, one.user, one.repository, one.status) == (node, user, repository, 200) for one in later
        )

    def is_owed(self, visit: Visit, image: Version) -> bool:
        """Whether a user must get a private image by its digests, although the registry does not give it."""
        node, user, upstream = visit.machine.name, visit.user, self._upstream
        served = self._served.get((node, user), set())
        if not (visit.machine.parts_of(image).keys() <= served and visit.machine.has(image)):
            return False
        if (
            user in self.revoked_at
            or self.has_failed_login(node, user, image.repository)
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
            for one in upstream.answers
        )  # fmt: skip
        return upstream.outage not in (None, LOGINS_FAIL) and not was_missing

    def has_failed_login(
        self, node: str, user: str | None, repository: str, *, until: tuple[int, ...] = (200,)
    ) -> bool:
        """Whether a node has got a 401 for a user, and none of these statuses since."""
        own = (
            one for one in self._upstream.answers if (one.node, one.user, one.repository) == (node, user, repository)
        )
        # Only answers to requests for consent count, which are for a digest.
        counted = (one for one in own if one.status != 200 or (one.is_by_digest and not one.is_download))
        return [one.status for one in counted if one.status in (401, *until)][-1:] == [401]

    def is_vouched_for(self, given: Answered) -> bool:
        """Whether the node that got an answer has not seen its user refused since. Only its own 401 ends with a 404."""
        ends = (200, 404) if given.user == ROBOT else (200,)
        is_refused = given.user and self.has_failed_login(given.node, given.user, given.repository, until=ends)
        return given.user not in self.revoked_at and not is_refused

    def worth_repeating(self) -> Iterator[Read]:
        """The last clients that asked for private images, and a stranger at one of their nodes."""
        visits = list(self._visits)[-3:]
        yield from visits
        yield from ((machine, None, image) for machine, _, image in visits[-1:])


class Downloads:
    """Rules 0 to 2 for the file and the model."""

    def __init__(self, world: Any) -> None:
        self._world, self._upstream = world, world.upstream
        self._refused_at: dict[tuple[Machine, str | None, str], float] = {}
        """By node, user and tag: when a client has last got upstream's refusal."""

    def lose_refusals(self, node: str) -> None:
        self._refused_at = {key: at for key, at in self._refused_at.items() if key[0].name != node}

    def _given(self, tag: str, user: str | None) -> list[Answered]:
        answers = self._upstream.answers
        return [one for one in answers if (one.status, one.user, one.repository) == (200, user, repository_of(tag))]

    def is_refused(self, visit: Visit, tag: str) -> bool:
        """Whether a node has refused a client that upstream has not accepted since. Public content needs no token."""
        at = self._refused_at.get((visit.machine, visit.user, tag), math.inf)
        if visit.user is not None and self._given(tag, None):
            return False
        return time.monotonic() > at + TTL_SECONDS + 1 and all(one.at < at - 1 for one in self._given(tag, visit.user))

    def check(self, visit: Visit, tag: str, path: str, reply: Reply, *, was_refused: bool) -> None:
        """Judge a node's response, and learn from it."""
        # In an outage, a node may repeat the challenge that another node has got.
        if reply.status == 401 and visit.is_undisturbed and self._upstream.outage in (None, LOGINS_FAIL):
            self._refused_at.setdefault((visit.machine, visit.user, tag), time.monotonic())
        if reply.status != 200:
            return
        commit = reply.headers.get("X-Repo-Commit")
        if not any(one.files[path] == reply.body and commit in (None, one.id) for one in self._upstream.pushed[tag]):
            raise Violation(0, f"{visit} has got wrong bytes for {path} of {tag}")
        if not (self._given(tag, None) or self._given(tag, visit.user)):
            raise Violation(1, f"{visit} has got {path} of {tag} without ever being accepted")
        if was_refused and self.is_refused(visit, tag):
            raise Violation(2, f"{visit} has got {path} of {tag} after that node's refusal")

    def worth_repeating(self) -> list[tuple[Machine, str | None, str]]:
        """The last clients that were refused."""
        return list(self._refused_at)[-2:]


class Keeping:
    """Rules 3 to 5."""

    def __init__(self, world: Any) -> None:
        self._world, self._upstream, self._machines = world, world.upstream, world.machines.values()
        self._newest: dict[tuple[str, str], Version] = {}
        """By tag and architecture: the newest version that the cluster has kept, and has no reason to have lost."""
        self._was_upstream: set[str] = set()
        self._unlisted_at: dict[tuple[str, str], float] = {}
        self._listed: set[tuple[str, str]] = set()
        self._destroyed: set[tuple[str, str]] = set()
        self._rotten: dict[tuple[str, str], Any] = {}
        self._ever_listed: set[str] = set()
        self._has_nodes_grant: dict[tuple[Machine, Version], bool] = {}
        """Whether a holder was accepted with the credential of the nodes, or could learn from one that was."""

    def destroyed(self, node: str, tag: str | None = None, *, is_rot: bool = False) -> None:
        """A step has destroyed a node's copy of one tag, or of all. Rot is not noticed at once."""
        for one in [tag] if tag else self._upstream.pushed:
            self._destroyed.add((node, one))
            if is_rot:
                self._rotten[node, one] = self._world.machines[node].process

    def has_unnoticed_rot(self, machine: Machine) -> bool:
        """Whether bytes have rotted since a node has started. It must notice that at its next start."""
        return any(process is machine.process for (node, _), process in self._rotten.items() if node == machine.name)

    def is_ever_listed(self, repository: str) -> bool:
        return repository in self._ever_listed

    def newest(self, tag: str) -> Version | None:
        """The version that all platforms keep."""
        versions = {version for (one, _), version in self._newest.items() if one == tag}
        return versions.pop() if len(versions) == 1 else None

    def _copies(self, tag: str) -> dict[Machine, Version]:
        """The nodes that have recorded that they keep a version, whether they run or not."""
        versions = {one.id: one for one in self._upstream.pushed[tag]}
        return {one: versions[digest] for one in self._machines for digest in one.kept_versions() & versions.keys()}

    def _ready(self, machine: Machine) -> list[Version]:
        reports = machine.process.node.goals.own().goals if machine.process else ()
        versions = {report.version for report in reports if report.state == "ready"}
        return [one for some in self._upstream.pushed.values() for one in some if one.id in versions]

    def may_promise(self) -> bool:
        """False if there are no `promises`. Unlike that, it sends no request."""
        ready = {image for one in self._machines for image in self._ready(one)}
        return any(self._is_promised(one, image) for one in self._machines if one.process for image in ready)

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
                if (machine, image) not in self._has_nodes_grant and self._is_closed_to_all(machine, image):
                    raise Violation(4, f"{machine.name} has begun to call {image} ready, but nobody may read it there")
                if self._was_given(image, machine, ROBOT) and self._upstream.has(image):
                    self._has_nodes_grant[machine, image] = True
                elif (machine, image) not in self._has_nodes_grant:
                    self._has_nodes_grant[machine, image] = self._can_inherit(machine, image)
        is_up = self._upstream.outage in (None, LOGINS_FAIL)
        self._was_upstream = set(filter(self._upstream.current, self._upstream.tags)) if is_up else set()
        self._was_upstream.update(filter(self._may_be_giving_way, {tag for _, tag in listed}))

    def _is_closed_to_all(self, machine: Machine, image: Version) -> bool:
        """Whether a node lacks a grant for a part. That is wrong even where no pod has a right to the image."""
        if not is_image(image.tag) or not self._world.consent.has_records(machine.name):
            return False
        manifest = ManifestInRegistry(HOST, image.repository, Digest.parse(image.id))
        records = map(machine.process.node.access.gate.ledger.record, map(ContentKey, machine.parts_of(image)))
        return not all(one.has_reader(scope_of(manifest)) for one in records)

    def _with_nodes_grant(self, machine: Machine, image: Version) -> list[Machine]:
        """The nodes that have it for the parts that a machine needs."""
        alike = (one for one in self._machines if one.parts_of(image) == machine.parts_of(image))
        return [one for one in alike if self._has_nodes_grant.get((one, image))]

    def _can_inherit(self, machine: Machine, image: Version) -> bool:
        reachable = (one for one in self._with_nodes_grant(machine, image) if one.process and not one.is_cut_off)
        return not machine.is_cut_off and any(one.has(image) for one in reachable)

    def _may_be_giving_way(self, tag: str) -> bool:
        """Whether upstream has just told a node that is short of room that it has a tag. The answer is in flight."""
        short = {one.name for one in self._machines if one.process and one.process.node.goals._holdings.excess_bytes}
        return any(one.node in short and one.status == 200 for one in self._in_flight(repository_of(tag)))

    def _in_flight(self, repository: str) -> list[Answered]:
        since = time.monotonic() - ANSWER_SECONDS
        latest = takewhile(lambda one: one.at > since, reversed(self._upstream.answers))
        return [one for one in latest if one.repository == repository]

    def _was_given(self, image: Version, machine: Machine, user: str | None) -> bool:
        answers = self._upstream.answers
        given = {one.reference for one in answers if (one.node, one.user, one.status) == (machine.name, user, 200)}
        return given >= (machine.parts_of(image).keys() if is_image(image.tag) else {image.id})

    def _check_copies(self, tag: str) -> None:
        recorded = self._copies(tag)
        whole = {machine: image for machine, image in recorded.items() if machine.has(image)}
        is_excused = (
            tag in self._was_upstream
            or any(one == tag for _, one in self._destroyed)
            or any((one.name, tag) in self._unlisted_at and self._may_have_dropped(one, tag) for one in self._machines)
        )
        for architecture in ARCHITECTURES:
            before = self._newest.pop((tag, architecture), None)
            usable = [image for one, image in whole.items() if one.parts_of(image) == image.by_platform[architecture]]
            newest = max(usable, key=lambda one: one.number, default=None)
            is_pinned = newest is not None and any(one.pinned.get(tag) == newest.id for one in self._machines)
            is_lost = before is not None and (newest is None or (newest.number < before.number and not is_pinned))
            if is_lost and not is_excused:
                raise Violation(3, f"{before} for {architecture} was given up, and upstream does not provide it")
            if newest is not None:
                self._newest[tag, architecture] = newest
        # Nodes may rely on a damaged copy until its holder notices.
        self._destroyed -= {(one.name, tag) for one in self._machines if one in whole or one not in recorded}

    def safely_ready(self, tag: str) -> list[tuple[Machine, Version]]:
        """The ready copies of a tag, if neither a list nor a disk gives a reason to give one up."""
        if not (self._world.is_settled and self._agreed(tag) and all(one.disk == "roomy" for one in self._machines)):
            return []
        able = [one for one in self._machines if one.process and not one.process.node.goals._holdings.excess_bytes]
        return [(one, version) for one in able for version in self._ready(one) if version.tag == tag]

    def check_still_kept(self, ready: list[tuple[Machine, Version]]) -> None:
        """A version that has made room for a new one in vain must be kept again."""
        for machine, version in ready:
            if machine.has(version) and not self._copies(version.tag):
                raise Violation(3, f"{machine.name} has given up {version} for one that upstream did not send")

    def _may_have_dropped(self, machine: Machine, tag: str) -> bool:
        return tag not in machine.listed or time.monotonic() - self._unlisted_at[machine.name, tag] < 30

    def _agreed(self, tag: str) -> tuple[list[Machine], int] | None:
        """The nodes that match a tag's entry, and its number of copies; None unless all nodes have that entry."""
        entries = {one.listed.get(tag) for one in self._machines}
        digests = {one.pinned.get(tag) for one in self._machines}
        if len(entries) > 1 or len(digests) > 1 or (entry := entries.pop()) is None:
            return None
        matching = [one for one in self._machines if entry[0] in (None, EACH_POOL, one.pool)]
        return matching, entry[1] or len(matching)

    def _is_open(self, image: Version) -> bool:
        return image.repository not in self._world.consent.once_private and self._world.consent.has_records()

    def _may_keep(self, machine: Machine, image: Version) -> bool:
        consent = self._world.consent
        return self._is_open(image) or (
            machine.has_credential and ROBOT not in consent.revoked_at and consent.has_records()
        )

    async def missing(self) -> Violation | None:
        """A listed image that a healthy cluster could have ready by now, but has not."""
        if self._do_lists_differ():
            return None  # Nodes wait for each other's lists.
        for tag in self._upstream.pushed:
            if (agreed := self._agreed(tag)) is None or not self._can_be_ready(tag):
                continue
            (matching, copies), upstream = agreed, self._upstream.current(tag)
            running = [one.containerd.stored[tag][0] for one in self._machines if tag in one.containerd.stored]
            # An older version may be all that is left, or the newest may be known but lost.
            only = running[0] if len(self._upstream.pushed[tag]) == 1 and running else None
            image = upstream or self.newest(tag) or only
            if image is not None and upstream is None and not self._was_seen(image):
                continue
            if image is None or sum(self._may_keep(one, image) for one in matching) < max(1, copies):
                continue
            if upstream is None and any(one.number > image.number for one in self._copies(tag).values()):
                continue  # Its damaged copy still names the tag.
            goal = await self._world.goal(next(iter(self._machines)), tag)
            if goal is None or goal["version"] not in [
                one.id for one in self._upstream.pushed[tag][image.number - 1 :]
            ]:
                rule = 4 if upstream else 3 if self.newest(tag) else 5
                return Violation(rule, f"{image} does not become ready: {self._states()}")
            if upstream and not self._is_open(image) and any(one["state"] == "ready" for one in goal["remarks"]):
                return Violation(4, f"the holders of {image} do not find the registry again: {self._states()}")
        return None

    def _do_lists_differ(self) -> bool:
        """An invalid entry keeps the removed ones in force, but only at the nodes that have read them."""
        written = {(tuple(one.listed.items()), frozenset(one.pinned.items())) for one in self._machines}
        in_force = {tuple(one.process.node.goals._kept.entries or ()) for one in self._machines}
        return len(written) > 1 or (any(one.has_typo for one in self._machines) and len(in_force) > 1)

    def _can_be_ready(self, tag: str) -> bool:
        """Whether the rules for an entry that follows its tag apply, and each of its platforms has a source."""
        if any(tag in one.pinned for one in self._machines):
            return False
        if self._entry(tag)[0] == EACH_POOL:
            for pool in "xy":
                able = [
                    one
                    for one in self._machines
                    if one.pool == pool and self._may_keep(one, self._upstream.pushed[tag][0])
                ]
                if len(able) < (self._entry(tag)[1] or 1):
                    return False
        if not is_image(tag):  # After a refusal or a 404, clients are refused.
            return tag in self._upstream.tags and repository_of(tag) not in self._world.consent.once_private
        has_one_platform = len({one.architecture for one in self._machines}) == 1
        # A newer version whose parts are lost still has the tag.
        is_named = self._upstream.tags.get(tag) in (None, self.newest(tag))
        return self._upstream.current(tag) is not None or (has_one_platform and is_named)

    def _entry(self, tag: str) -> tuple[str | None, int | None]:
        return next(iter(self._machines)).listed[tag]

    def _was_seen(self, image: Version) -> bool:
        """Whether a node has learned in time that an image is public, or who may read it."""
        given = [one for one in self._upstream.answers if one.status == 200]
        if image.repository not in self._world.consent.once_private:
            return any((one.user, one.reference) == (None, image.id) for one in given)
        accepted = {one.reference for one in given if self._world.consent.is_vouched_for(one)}
        return any(parts.keys() <= accepted for parts in image.by_platform.values())

    def _states(self) -> dict[str, list[tuple[str, str | None]]]:
        return {
            one.name: [(goal.state, goal.why) for goal in one.process.node.goals.own().goals] for one in self._machines
        }

    async def promises(self) -> list[tuple[Machine, str]]:
        """The nodes at which a pod must get a tag now: those that call it ready, and for each platform another one."""
        found = [(one, image) for one in self._machines for image in self._ready(one) if image.tag in one.listed]
        for tag in filter(self._agreed, self._upstream.pushed) if self._world.is_settled else ():
            if (goal := await self._world.goal(next(iter(self._machines)), tag)) is not None:
                image = next(one for one in self._upstream.pushed[tag] if one.id == goal["version"])
                others = {one.architecture: one for one in self._machines if (one, image) not in found and one.process}
                found += [(others[one], image) for one in self._platforms(tag, found) if one in others]
        return [(machine, image.tag) for machine, image in found if self._is_promised(machine, image)]

    def _platforms(self, tag: str, ready: list[tuple[Machine, Version]]) -> list[str]:
        """Those for which an entry keeps copies. Each holder keeps only its own."""
        if self._entry(tag)[0] == EACH_POOL:
            return sorted({one.architecture for one in self._machines})
        return sorted({machine.architecture for machine, image in ready if image.tag == tag})

    def _is_promised(self, machine: Machine, image: Version) -> bool:
        """Whether a pod without a secret has the right to ready content, and no stated limit applies."""
        consent, repository = self._world.consent, image.repository
        is_damaged = any(tag == image.tag for _, tag in (*self._rotten, *self._destroyed))
        is_cramped = machine.process.node.cache.quota < 1 << 20 and not machine.has(image)
        have_records = all(consent.has_records(holder.name) for holder in self._copies(image.tag))
        if is_damaged or machine.is_list_empty or is_cramped or not have_records or self._may_be_giving_way(image.tag):
            return False
        if not self._is_list_applied(machine) or (not is_image(image.tag) and self._is_missing(machine, image)):
            return False  # After a 404 for a model or URL, clients are refused.
        if repository not in consent.once_private:
            return self._was_seen(image)
        if not is_image(image.tag):
            return self._is_public_copy_ready(machine, image)
        is_holder = image in self._ready(machine)
        vouching = [one for one in self._with_nodes_grant(machine, image) if image in self._ready(one)]
        if not (self._may_keep(machine, image) and (machine in vouching if is_holder else vouching)):
            return False
        if self._is_refusal_in_flight(image):
            return False
        ends = (200, 404) if is_holder else (200,)
        return not consent.has_failed_login(machine.name, ROBOT, repository, until=ends)

    def _is_refusal_in_flight(self, image: Version) -> bool:
        """Whether upstream has just refused a holder's credential. The holder cannot know that yet."""
        refusals = {(holder.name, ROBOT, 401) for holder in self._copies(image.tag)}
        return any((one.node, one.user, one.status) in refusals for one in self._in_flight(image.repository))

    def _is_public_copy_ready(self, machine: Machine, version: Version) -> bool:
        """Whether a holder without a token calls a file or model ready, and has checked that since an outage began."""
        has_checked = time.monotonic() > self._world.consent.outage_at + 2 * INTERVAL_SECONDS
        is_down = self._upstream.outage in ("refuses connections", "502")
        has_token = machine.has_credential and version.tag == MODEL
        return is_down and has_checked and not has_token and version in self._ready(machine)

    def _is_missing(self, machine: Machine, version: Version) -> bool:
        """Whether upstream answers 404 now, or has done so in its last answer to a node."""
        own = [
            one for one in self._upstream.answers if (one.node, one.repository) == (machine.name, version.repository)
        ]
        return version.tag not in self._upstream.tags or [one.status for one in own[-1:]] == [404]

    def _is_list_applied(self, machine: Machine) -> bool:
        return time.monotonic() > machine.list_written_at + LIST_SECONDS

    def _has_witness(self, machine: Machine, image: Version) -> bool:
        """Whether a holder can tell a node what the registry has."""
        world, consent = self._world, self._world.consent
        if not (world.is_settled and self._agreed(image.tag) and time.monotonic() > consent.outage_at + 30):
            return False
        holders = [one for one in self._copies(image.tag) if one.process is not None]
        return bool(holders) and all(self._may_keep(one, image) and image in self._ready(one) for one in holders)

    def can_tell_deletion(self, machine: Machine, tag: str) -> bool:
        versions = self._upstream.pushed.get(tag, ())
        return len(versions) == 1 and bool(self._upstream.current(tag)) and self._has_witness(machine, versions[0])

    def is_served_after_deletion(self, machine: Machine, image: Version) -> bool:
        is_deleted = not self._upstream.has(image) and self._upstream.outage is None
        is_kept_for_platform = any(one.parts_of(image) == machine.parts_of(image) for one in self._copies(image.tag))
        return is_deleted and is_kept_for_platform and self._has_witness(machine, image)

    async def check_wait(self, machine: Machine, tag: str) -> None:
        """`peerd wait` must not succeed while a node lacks what the newest list asks of it."""
        visit = Visit(self._world, machine, None)
        if not self._world.is_settled or await self._world.goal(machine, tag) is None or not visit.is_undisturbed:
            return
        newest = max(self._machines, key=lambda one: one.list_changed_at.get(tag, 0))
        began = max(newest.process.started_at if newest.process else math.inf, time.monotonic() - 100)
        if newest.list_changed_at.get(tag, 0) <= began + 1 or (machine.process and machine.process.started_at > began):
            return  # A node cannot tell that a list is new if it has started with it.
        if newest.is_list_empty:
            return  # It may have been emptied before the node has read it.
        pool, copies = newest.listed[tag]
        matching = [one for one in self._machines if one.process and pool in (None, EACH_POOL, one.pool)]
        having = [one for one in self._machines if any(image.tag == tag for image in self._ready(one))]
        if len(having) < copies if copies else not set(matching) <= set(having):
            raise Violation(
                4, f"peerd wait succeeds at {machine.name}, but only {[one.name for one in having]} have {tag}"
            )
