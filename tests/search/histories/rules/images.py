"""Rules 0 to 2 for images."""

import math
import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import zip_longest
from typing import Any

from tests.search.histories.machine import TTL_SECONDS, Machine
from tests.search.histories.rules.keepers import REACH_SECONDS
from tests.search.histories.rules.limits import Limit, first_of
from tests.search.histories.rules.violations import Violation, Visit
from tests.search.histories.upstream import PAGE, ROBOT, Answered, Reply, is_lasting
from tests.search.histories.versions import Version

Read = tuple[Machine, str | None, Version]


@dataclass
class Request:
    """What was known when a request began.

    Attributes:
        answers: how many upstream had given.
        refused: the users that the node had seen refused.
        has_keeper: whether a keeper could tell a 404 from a deletion.
    """

    visit: Visit
    user: str | None
    repository: str
    reference: str
    answers: int
    refused: set[str]
    has_keeper: bool


@dataclass
class _Refusal:
    """Since which answer, and because of which, a node refuses a user; and for which digest, unless for all."""

    since: int
    answer: Answered
    only: str | None = None
    may_be_forgotten: bool = False


class Images:
    def __init__(self, world: Any) -> None:
        self._world, self._upstream = world, world.upstream
        self._refusals: dict[tuple[str, str, str], _Refusal] = {}
        """By node, user and repository."""
        self._served: dict[tuple[str, str], set[str]] = {}
        """By node and user: the digests that the registry has given to both."""
        self._recorded: dict[tuple[str, str], set[str]] = {}
        """Those of them whose records the node must still have."""
        self._served_at: dict[tuple[str, str | None, str], float] = {}
        self._visits: dict[Read, None] = {}
        self._got_page: set[tuple[str | None, str]] = set()
        """The users and repositories for which a page was sent in place of an image that was not kept."""

    # What steps take from a node

    def lose_grants(self, node: str, *, except_for: str | None = None) -> None:
        self._recorded = {key: one for key, one in self._recorded.items() if key[0] != node or key[1] == except_for}

    def lose_refusals_of_strangers(self, node: str) -> None:
        """Many newer refusals have pushed out those of users that a node has no record of having accepted."""
        for key, refusal in self._refusals.items():
            if key[0] == node and not self._is_known(*key):
                refusal.may_be_forgotten = True

    def forget(self, node: str) -> None:
        """A new machine has taken its name."""
        self.lose_grants(node)
        self._served = {key: one for key, one in self._served.items() if key[0] != node}
        self._refusals = {key: one for key, one in self._refusals.items() if key[0] != node}

    def _is_known(self, node: str, user: str, repository: str) -> bool:
        recorded = self._recorded.get((node, user), set())
        return any(recorded & image.parts.keys() for image in self._images(repository))

    # Single responses

    def begin(self, visit: Visit, user: str | None, path: str) -> Request:
        _, _, team, name, _, reference = path.split("/")
        repository, node = f"{team}/{name}", visit.machine.name
        refused = {one for one in (user, ROBOT) if self._is_refused(node, one, repository, reference)}
        has_keeper = bool(user) and self._can_tell_deletion(f"{repository}:{reference}")
        return Request(visit, user, repository, reference, len(self._upstream.answers), refused, has_keeper)

    def check(self, request: Request, reply: Reply) -> None:
        """Judge a node's response, and learn from it."""
        image, digest = self._requested(request, reply)
        machine, user, repository = request.visit.machine, request.user, request.repository
        node = machine.name
        answers = [one for one in self._upstream.answers[request.answers :] if (one.node, one.user) == (node, user)]
        if repository in self._upstream.once_private:
            self._visits[machine, request.visit.user, image] = None
        if self._upstream.outage == PAGE and not self._world.kept.keepers(image):
            self._got_page |= {(user, repository), (ROBOT, repository)}
        if reply.status == 200:
            if reply.body != image.parts[digest]:
                raise Violation(0, f"{request.visit} has got wrong bytes for {request.reference} of {image}")
            self._check_right(request, image, digest)
            if not request.refused:  # A node repeats a response within a second without asking the gate.
                self._served_at[node, user, digest] = time.monotonic()
            if user and any(one.status == 200 and one.reference == digest for one in answers):
                self._note_grant(request, digest)
        elif user and reply.status:
            names = [one.id for one in self._upstream.pushed.get(f"{repository}:{request.reference}", ())]
            names += [""] if names and reply.status == 401 else []  # The token server's answer names no image.
            for one in self._without_renewed_tokens(answers):
                is_about_it = one.repository == repository and one.reference in (request.reference, digest, *names)
                if is_about_it and one.is_check and not one.is_allowed:
                    self._note_refusal(request, one, image, digest)

    def _without_renewed_tokens(self, answers: list[Answered]) -> Iterator[Answered]:
        """After a 401 for a token that a node has fetched, it logs in again. If that works, nobody was refused."""
        for one, following in zip_longest(answers, answers[1:]):
            is_fetched = self._upstream.has_tokens and is_lasting(one.user)
            is_repeated = following is not None and following.reference == one.reference and following.status != 401
            if not (one.status == 401 and is_fetched and is_repeated):
                yield one

    def _requested(self, request: Request, reply: Reply) -> tuple[Version, str]:
        pushed = self._upstream.pushed
        if (versions := pushed.get(f"{request.repository}:{request.reference}")) is not None:
            image = next((one for one in versions if one.parts[one.id] == reply.body), versions[-1])
            return image, image.id
        image = next(one for some in pushed.values() for one in some if request.reference in one.parts)
        return image, request.reference

    def _check_right(self, request: Request, image: Version, digest: str) -> None:
        """The anonymous client is a user like any other, and every client may act as that user."""
        visit, upstream, excuse = request.visit, self._upstream, self._world.excuse
        got = f"{visit} has got {request.reference} of {image}"
        given = [one for one in upstream.answers if one.status == 200 and one.repository == request.repository]
        has_robot = visit.machine.has_credential and not visit.is_at_pod_listener
        users = {None, request.user, ROBOT if has_robot else None} & {one.user for one in given}
        is_refused_now = request.repository in upstream.private and not users & upstream.users
        if not users:
            raise Violation(1, f"{got} without ever being accepted")
        if self._world.kept.stays_public(request.repository, digest):
            return
        if all(self._is_still_refused(request, one, digest) for one in users):
            excuse(Violation(2, f"{got} after that node's refusal"), self._limit_of_refusal(request, users, digest))
        elif all(self._world.keepers.must_refuse(visit, one, image) for one in users):
            raise Violation(7, f"{got}, although a keeper must know of the refusal")
        elif is_refused_now and visit.is_undisturbed:
            if all(self._must_know_denial(one, request.repository) for one in users):
                raise Violation(11, f"{got}, although the registry's newest verdict is a denial")
            excuse(Violation(2, f"{got}, which the registry refuses"), self._limit_of_revocation(request, users))

    def _must_know_denial(self, user: str | None, repository: str) -> bool:
        """Whether the newest verdict is a 401 that has had the time to spread, in a cluster without trouble."""
        newest = [one for one in self._upstream.answers_to(user, repository) if one.is_check][-1:]
        calm_since = max(self._world.unsettled_at, self._world.keepers.troubled_at) + REACH_SECONDS
        is_due = any(one.status == 401 and calm_since < one.at < time.monotonic() - REACH_SECONDS for one in newest)
        return is_due and not any(one.has_lost_records for one in self._world.machines.values())

    def _is_still_refused(self, request: Request, user: str | None, digest: str) -> bool:
        node = request.visit.machine.name
        return user in request.refused and self._is_refused(node, user, request.repository, digest)

    def _limit_of_refusal(self, request: Request, users: set[str | None], digest: str) -> Limit | None:
        node, repository = request.visit.machine.name, request.repository
        refusals = [self._refusals[node, one, repository] for one in users]
        return first_of(
            {
                Limit.CONSENT_TTL: time.monotonic() <= self._served_at.get((node, request.user, digest), 0) + 1,
                Limit.FORGOTTEN_REFUSAL: any(one.may_be_forgotten for one in refusals),
                Limit.REFUSAL_BY_404: any(one.only for one in refusals) and self._world.kept.was_listed(repository),
            }
        )

    def _limit_of_revocation(self, request: Request, users: set[str | None]) -> Limit | None:
        upstream, before = self._upstream, time.monotonic() - TTL_SECONDS - 2
        closed_at = upstream.closed_at.get(request.repository, -math.inf)
        return first_of(
            {
                Limit.UNSEEN_REFUSAL: upstream.outage is not None or before <= upstream.outage_at + 5,
                Limit.CONSENT_TTL: before <= max(closed_at, *(upstream.revoked_at.get(one, 0) for one in users)),
                Limit.REFUSAL_BY_404: upstream.refusal == 404,
            }
        )

    def _images(self, repository: str) -> Iterator[Version]:
        return (one for versions in self._upstream.pushed.values() for one in versions if one.repository == repository)

    def _note_grant(self, request: Request, digest: str) -> None:
        machine = request.visit.machine
        if request.visit.process is machine.process:
            self._served.setdefault((machine.name, request.user), set()).add(digest)
            if machine.has_recorded(request.answers):
                self._recorded.setdefault((machine.name, request.user), set()).add(digest)

    def _note_refusal(self, request: Request, answer: Answered, image: Version, digest: str) -> None:
        """A 404 counts for all only if a keeper can tell it from a deletion, and else for what was granted before."""
        key = answer.node, answer.user, request.repository
        was_granted = digest in self._recorded.get((answer.node, answer.user), set())
        is_known = len(self._upstream.pushed[image.tag]) == 1 or request.reference == digest
        if answer.status == 401 or (request.has_keeper and request.visit.is_undisturbed and is_known and was_granted):
            self._refusals[key] = _Refusal(request.answers, answer)
            self._world.keepers.note_refusal(request.visit, answer.user, request.repository)
        elif was_granted and request.reference == digest and not self._is_refused(*key, None):
            self._refusals[key] = _Refusal(request.answers, answer, only=digest)

    def _is_refused(self, node: str, user: str | None, repository: str, reference: str | None) -> bool:
        refusal = self._refusals.get((node, user, repository))
        if refusal is None or refusal.only not in (None, reference):
            return False
        given = [one for one in self._upstream.answers_to(user, repository, since=refusal.since) if one.status == 200]
        # The newest verdict of the cluster counts.
        elsewhere = (one for one in given if one.number > refusal.answer.number and one.is_check)
        return not any(one.node == node for one in given) and not any(
            refusal.only in (None, one.reference) for one in elsewhere
        )

    # Whole images

    def has_recorded(self, visit: Visit, image: Version) -> bool:
        """Whether a node must know that a user may read all that its platform needs of an image."""
        return visit.machine.parts_of(image).keys() <= self._recorded.get((visit.machine.name, visit.user), set())

    def is_owed(self, visit: Visit, image: Version) -> bool:
        """Whether a user must get a private image by its digests, although the registry does not give it."""
        machine = visit.machine
        was_served = machine.parts_of(image).keys() <= self._served.get((machine.name, visit.user), set())
        if not (was_served and visit.process and machine.has(image)) or visit.user in self._upstream.revoked_at:
            return False
        return self._upstream.is_down or self._is_served_after_deletion(machine, image)

    def limit_of_debt(self, visit: Visit, image: Version) -> Limit | None:
        """For a user who `is_owed` an image."""
        machine, user, upstream = visit.machine, visit.user, self._upstream
        names = {*image.parts, image.tag.partition(":")[2]}
        answers = upstream.answers_to(user, image.repository, since=machine.answers_before)
        was_missing = any((one.node, one.status) == (machine.name, 404) and one.reference in names for one in answers)
        is_paged = self.got_page(user, image.repository) or (
            upstream.outage == PAGE and not self._world.kept.keepers(image)
        )
        return first_of(
            {
                Limit.REFUSED: self.has_failed_login(machine, user, image.repository),
                Limit.SPREAD_DENIAL: self.has_failed_login(None, user, image.repository),
                Limit.REFUSED_PART: is_paged or (was_missing and upstream.is_down),
                Limit.LOST_RECORD: not self.has_recorded(visit, image),
                Limit.EVICTED: machine.disk != "roomy" or machine.is_cramped,
            }
        )

    def got_page(self, user: str | None, repository: str) -> bool:
        """Whether a user may have lost a part to what looked like a login page."""
        return (user, repository) in self._got_page

    def has_failed_login(
        self, machine: Machine | None, user: str | None, repository: str, *, until: tuple[int, ...] = (200,)
    ) -> bool:
        """Whether a node, or any, has got a 401 for a user, and none of these statuses since."""
        own = (one for one in self._upstream.verdicts_on(user, repository) if not machine or one.node == machine.name)
        # Only answers to requests for consent count, which are for a digest.
        counted = (one for one in own if one.status != 200 or (one.is_by_digest and one.is_check))
        return [one.status for one in counted if one.status in (401, *until)][-1:] == [401]

    def is_refused_at_keepers(self, user: str | None, repository: str) -> bool:
        """Whether upstream's newest answer about a kept repository was a 401, at whichever node."""
        return self._world.kept.was_listed(repository) and self.has_failed_login(None, user, repository)

    def is_vouched_for(self, given: Answered) -> bool:
        """Whether the user of an answer has not been refused since.

        The 401 of a node's credential counts on that node, and also ends with a 404. A person's counts on all nodes,
        and only a manifest ends it for the whole repository.
        """
        if given.user == ROBOT:
            machine = self._world.machines[given.node]
            is_refused = self.has_failed_login(machine, ROBOT, given.repository, until=(200, 404))
        else:
            answers = self._upstream.answers_to(given.user, given.repository)
            verdicts = (
                one for one in answers if one.status == 401 or (one.status == 200 and "/manifests/" in one.path)
            )
            is_refused = [one.status for one in verdicts][-1:] == [401]
        return given.user not in self._upstream.revoked_at and not is_refused

    def worth_repeating(self) -> Iterator[Read]:
        """The last clients that asked for private images, and a stranger at one of their nodes."""
        visits = list(self._visits)[-3:]
        yield from visits
        yield from ((machine, None, image) for machine, _, image in visits[-1:])

    # Deletions

    def _has_witness(self, image: Version) -> bool:
        """Whether a keeper can tell a node what the registry has."""
        world, upstream = self._world, self._upstream
        if not (world.is_settled and world.kept.agreed(image.tag) and time.monotonic() > upstream.outage_at + 30):
            return False
        keepers = [one for one in world.kept.copies(image.tag) if one.process is not None]
        return bool(keepers) and all(one.has_had_access(image) and image in one.ready() for one in keepers)

    def _can_tell_deletion(self, tag: str) -> bool:
        versions = self._upstream.pushed.get(tag, ())
        return len(versions) == 1 and bool(self._upstream.current(tag)) and self._has_witness(versions[0])

    def _is_served_after_deletion(self, machine: Machine, image: Version) -> bool:
        is_deleted = not self._upstream.has(image) and self._upstream.outage is None
        keepers = self._world.kept.copies(image.tag)
        is_kept_for_platform = any(one.parts_of(image) == machine.parts_of(image) for one in keepers)
        return is_deleted and is_kept_for_platform and self._has_witness(image)
