"""Rule 4: who must get what nodes call ready, and at which nodes."""

import math
import time
from dataclasses import dataclass, replace
from typing import Any

from app.content.reference import ALL_FILES, parse_reference
from app.keep.formats import id_of_goal
from tests.search.histories.combinations import LOCAL, POD, WITH_SECRET
from tests.search.histories.machine import EACH_POOL, INTERVAL_SECONDS, Machine
from tests.search.histories.rules.kept import RESPONSE_SECONDS
from tests.search.histories.rules.limits import Limit, first_of
from tests.search.histories.rules.violations import Violation, Visit
from tests.search.histories.upstream import PAGE, ROBOT, is_lasting
from tests.search.histories.versions import Version, is_image, reference_of, repository_of

REPEAT_SECONDS = 2.0
"""How long a node repeats a registry's 401 for an anonymous request, instead of asking again."""

ANONYMOUS_SECONDS = 2.0
"""How long a node with a credential waits for the answer to an anonymous request."""

STRANGER = "carol"
"""A user that no step has."""


@dataclass(frozen=True)
class Promise:
    """One of the `users` must get a version's tag at a node in an outage, unless there is a `limit`.

    The user None has no secret.
    """

    rule: int
    machine: Machine
    users: tuple[str | None, ...]
    version: Version
    limit: Limit | None
    is_at_pod_listener: bool = False
    is_for_removed_entry: bool = False

    @property
    def client(self) -> str:
        return POD if self.is_at_pod_listener else LOCAL if None in self.users else WITH_SECRET

    def limit_in(self, outage: str) -> Limit | None:
        """A page is an outage only for a tag that is kept, and at the pod listener so is a 429."""
        needs_kept_tag = outage == PAGE or (outage == "429" and self.is_at_pod_listener)
        return self.limit or first_of({Limit.DIGEST_REMOVED: needs_kept_tag and self.is_for_removed_entry})

    def __str__(self) -> str:
        return f"{self.version} for {self.client} {self.users} at {self.machine.name}"


def _as_listed(machine: Machine, version: Version) -> tuple[Machine, Version, str | None]:
    return machine, version, machine.pinned.get(version.tag)


def _excludes_pods(reports: list[Any]) -> bool:
    return any("pod listener" in (one.why or "") for one in reports)


class Ready:
    def __init__(self, world: Any) -> None:
        self._world, self._upstream, self._machines = world, world.upstream, world.machines.values()
        self._kept = world.kept
        self._named: set[tuple[Machine, Version, str | None]] = set()
        """With the digest in the entry, because an edit of that makes it another entry."""
        self._checked_at: dict[tuple[Machine, str], float] = {}
        """When a keeper last had an entry ready while upstream was up. Only then can it recognize a deletion."""
        self._has_nodes_grant: dict[tuple[Machine, Version], bool] = {}
        """Whether a keeper was accepted with the credential of the nodes, or could learn from one that was."""
        self._late_denial_at: float | None = None
        self._timed_out: set[str] = set()
        """The repositories for which a node was waiting when all machines were suspended."""

    def note_suspension(self) -> None:
        """The requests that nodes are sending now will time out."""
        self._timed_out.update(filter(self._kept.in_flight, map(repository_of, self._upstream.pushed)))

    def note_late_denial(self) -> None:
        """A denial has reached a node in a delayed message."""
        self._late_denial_at = time.monotonic()

    def forget(self, machine: Machine) -> None:
        """A new machine has taken its name."""
        self._has_nodes_grant = {key: has for key, has in self._has_nodes_grant.items() if key[0] is not machine}

    def was_ready(self, machine: Machine, version: Version) -> bool:
        return (machine, version) in self._has_nodes_grant

    def check(self) -> None:
        self._named &= {_as_listed(one, version) for one in self._machines for version in one.ready()}
        for machine in self._machines:
            if not self._is_unchecked:
                ready = (one.id for one in machine.reports() if one.state == "ready")
                self._checked_at |= {(machine, one): time.monotonic() for one in ready}
            for version, client_group in machine.ready().items():
                self._check_client_group(machine, version, client_group)
                if self._is_named_now(machine, version):
                    self._named.add(_as_listed(machine, version))
                if not machine.has(version):
                    limit = first_of({Limit.DAMAGED: self._kept.has_unnoticed_rot(machine, version.tag)})
                    self._world.excuse(
                        Violation(4, f"{machine.name} calls {version} ready, but lacks its bytes"), limit
                    )
                if self._was_given_to_node(version, machine) and self._upstream.has(version):
                    self._has_nodes_grant[machine, version] = True
                elif not self.was_ready(machine, version):
                    self._has_nodes_grant[machine, version] = self._can_inherit(machine, version)

    @property
    def _is_unchecked(self) -> bool:
        """Whether upstream is down, or was so recently that keepers may not have asked it since."""
        return bool(self._upstream.outage) or time.monotonic() < self._upstream.outage_at + 2 * INTERVAL_SECONDS

    def _is_named_now(self, machine: Machine, version: Version) -> bool:
        """While the list has an invalid entry, the ready one may be from before a digest was added."""
        has_two_entries = machine.has_typo and version.tag in machine.pinned
        has_remark = any(one.why for one in self._reports(machine, version))
        return self._world.is_settled and not (has_two_entries or has_remark)

    def _check_client_group(self, machine: Machine, version: Version, client_group: str | None) -> None:
        """It must not be too narrow. The `promises` show whether it is too wide."""
        is_public = version.repository not in self._upstream.once_private
        if client_group is None or (is_public and client_group != "everybody"):
            violation = Violation(4, f"{machine.name} calls {version} ready for {client_group}")
            limit = self._limit_of_knowledge(version) or self._limit_of_lost_deletion(machine, version)
            limit = limit or self._limit_of_first_check(machine, version)
            self._world.excuse(violation, limit if client_group else None)

    def _limit_of_lost_deletion(self, machine: Machine, version: Version) -> Limit | None:
        """A node has got a 404, and the keepers that knew it to be a deletion are gone."""
        upstream = self._upstream
        answers = upstream.answers_to(None, version.repository, since=machine.answers_before)
        has_404 = any((one.node, one.reference, one.status) == (machine.name, version.id, 404) for one in answers)
        is_known = any("deleted" in (one.why or "") for one in self._reports(machine, version))
        is_any_gone = any(one.is_cut_off or not one.process or one.has_lost_records for one in self._machines)
        return first_of({Limit.REFUSED_PART: has_404 and not is_known and is_any_gone and self._is_unchecked})

    def _limit_of_first_check(self, machine: Machine, version: Version) -> Limit | None:
        """A node has got a 404, and the outage has begun before a keeper with a copy could show it to be a deletion."""
        answers = self._upstream.answers_to(None, version.repository, since=machine.answers_before)
        own_404s = (one for one in answers if (one.node, one.status) == (machine.name, 404))
        keepers = [machine] if version in machine.ready() else self._machines
        checks = ((keeper, one.id) for one in self._reports(machine, version) for keeper in keepers)
        checked_at = max((self._checked_at.get(one, -math.inf) for one in checks), default=-math.inf)
        is_unjudged = any(one.reference in version.parts and one.at > checked_at for one in own_404s)
        return first_of({Limit.REFUSED_PART: is_unjudged and self._is_unchecked})

    def _limit_of_knowledge(self, version: Version) -> Limit | None:
        """An outage can end between the anonymous request for a part and the next one, which may use a credential."""
        upstream = self._upstream
        given = [one.at for one in upstream.answers_to(None, version.repository) if one.reference in version.parts]
        if not any(0 <= at - end < ANONYMOUS_SECONDS for at in given for end in upstream.outage_ends):
            return None
        return first_of({Limit.NOT_KNOWN_AS_PUBLIC: not upstream.has(version), Limit.NEXT_CHECK: self._is_unchecked})

    def _was_given_to_node(self, version: Version, machine: Machine) -> bool:
        answers = self._upstream.answers_to(ROBOT, version.repository, since=machine.answers_before)
        given = {one.reference for one in answers if (one.node, one.status) == (machine.name, 200)}
        return given >= machine.parts_of(version).keys()

    def _with_nodes_grant(self, machine: Machine, image: Version) -> list[Machine]:
        """The nodes that have it for the parts that a machine needs."""
        alike = (one for one in self._machines if one.parts_of(image) == machine.parts_of(image))
        return [one for one in alike if self._has_nodes_grant.get((one, image))]

    def _can_inherit(self, machine: Machine, image: Version) -> bool:
        reachable = (one for one in self._with_nodes_grant(machine, image) if one.process and not one.is_cut_off)
        return not machine.is_cut_off and any(one.has(image) for one in reachable)

    # Where

    def is_any(self) -> bool:
        """False if there are no `places`. Unlike that, it sends no request."""
        return any(version.tag in one.listed for one in self._machines for version in one.ready())

    async def places(self) -> list[tuple[Machine, Version]]:
        """The nodes that call a version ready, and for each platform the newest other node."""
        found = [(one, version) for one in self._machines for version in one.ready() if version.tag in one.listed]
        running = sorted((one for one in self._machines if one.process), key=lambda one: one.answers_before)
        for tag in filter(self._kept.agreed, self._upstream.pushed) if self._world.is_settled else ():
            if (goal := await self._world.goal(next(iter(self._machines)), tag)) is not None:
                version = next(one for one in self._upstream.pushed[tag] if one.id == goal["version"])
                others = {one.architecture: one for one in running if (one, version) not in found}
                found += [(others[one], version) for one in self._platforms(tag, found) if one in others]
        return found

    def _platforms(self, tag: str, ready: list[tuple[Machine, Version]]) -> list[str]:
        """Those for which an entry keeps copies. Each keeper keeps only its own."""
        if self._kept.agreed(tag)[0] == EACH_POOL:
            return sorted({one.architecture for one in self._machines})
        return sorted({machine.architecture for machine, version in ready if version.tag == tag})

    # For whom

    def promises(self, machine: Machine, version: Version) -> list[Promise]:
        is_removed = self._is_for_removed_entry(machine, version)
        return [replace(one, is_for_removed_entry=is_removed) for one in self._for_each_client(machine, version)]

    def _for_each_client(self, machine: Machine, version: Version) -> list[Promise]:
        limit = self._limit_of_place(machine, version)
        if version.repository not in self._upstream.once_private:
            is_narrow = any(one.ready().get(version) == "nodes" for one in self._machines)
            limit = limit or (self._limit_of_knowledge(version) if is_narrow else None)
            limit = limit or self._limit_of_404(machine, version) or self._limit_of_lost_deletion(machine, version)
            limit = limit or self._limit_of_first_check(machine, version)
            return self._for_all(Promise(4, machine, (None,), version, limit))
        if self._is_said_to_be_for_all(machine, version) or self._must_be_for_all(machine, version):
            return self._for_all(Promise(4, machine, (None,), version, limit or self._limit_of_node(machine, version)))
        promises = [
            Promise(7, machine, (user,), version, limit or self._limit_of_user(machine, user, version))
            for user in self._world.keepers.accepted(machine, version)
            if not is_image(version.tag) or is_lasting(user)
        ]
        from_pods = self._world.keepers.accepted(machine, version, only_pods=True)
        promises += [self._for_pod(one) for one in promises if one.users[0] in from_pods]
        if not promises and not self._needs_provider(machine, version):
            users = self._ever_accepted(version)
            promises.append(
                Promise(4, machine, (None, *users), version, limit or self._limit_of_any(machine, users, version))
            )
        return promises

    def _for_pod(self, promise: Promise) -> Promise:
        """A pod gets only what upstream has given to a pod, but another keeper may have a newer version of the tag."""
        machine, version, accepted = promise.machine, promise.version, self._world.keepers.accepted
        newer = (one for one in self._kept.copies(version.tag).values() if one.number > version.number)
        is_new_to_pod = any(promise.users[0] not in accepted(machine, one, only_pods=True) for one in newer)
        limits = {
            Limit.NEWER_NOT_FOR_PODS: is_image(version.tag) and is_new_to_pod,
            Limit.LOST_RECORD: self._world.keepers.may_have_forgotten_parts(version),
        }
        return replace(promise, is_at_pod_listener=True, limit=promise.limit or first_of(limits))

    def _needs_provider(self, machine: Machine, version: Version) -> bool:
        """Whether it is for nodes with a provider that this one lacks. Unlike a password, no client can bring that."""
        is_for_nodes = any(one.ready_for == "nodes" for one in self._reports(machine, version))
        return self._world.has_provider and is_for_nodes and not machine.has_credential

    def _for_all(self, promise: Promise) -> list[Promise]:
        """Public content is also for pods, and for clients with a needless secret.

        There are no reports if the last keeper has begun to replace the version since `places` asked.
        """
        reports = self._reports(promise.machine, promise.version)
        if {one.ready_for for one in reports} != {"everybody"}:
            return [promise]
        promises = [promise]
        if not is_image(promise.version.tag):  # containerd sends a secret only after a challenge.
            promises.append(replace(promise, users=(STRANGER,)))
        if not (_excludes_pods(reports) and self._may_have_failed_a_pod(promise.version)):
            limit = promise.limit or self._limit_of_newer(promise.version)
            promises.append(replace(promise, is_at_pod_listener=True, limit=limit))
        return promises

    def _limit_of_newer(self, version: Version) -> Limit | None:
        """Another keeper has a newer version of the tag, and says that pods cannot get it."""
        copies = self._kept.copies(version.tag).items()
        newer = (self._reports(keeper, one) for keeper, one in copies if one.number > version.number)
        return first_of({Limit.NEWER_NOT_FOR_PODS: is_image(version.tag) and any(map(_excludes_pods, newer))})

    def _may_have_failed_a_pod(self, version: Version) -> bool:
        """Whether a keeper's request for pods can have failed, as its remark says. `Progress` requires that it ends."""
        upstream = self._upstream
        has_changed = upstream.pushed[version.tag] != [version] or not upstream.has(version)
        has_failed = upstream.outage_at > -math.inf or version.repository in self._timed_out
        return has_changed or has_failed or version.repository in upstream.once_private

    def for_pods(self, tag: str) -> dict[Machine, bool]:
        """For the nodes that call a public tag ready, and have room for two versions: whether also for pods."""
        if repository_of(tag) in self._upstream.once_private:
            return {}
        roomy = (one for one in self._machines if not (one.is_cramped or one.is_short_of_room))
        copies = ((one, version) for one in roomy for version in one.ready() if version.tag == tag)
        return {one: not _excludes_pods(self._reports(one, version)) for one, version in copies}

    def check_still_for_pods(self, tag: str, before: dict[Machine, bool]) -> None:
        """An outage must not leave pods with less than they had."""
        if before and all(before.values()) and any(self.for_pods(tag).get(one) is False for one in before):
            raise Violation(4, f"a version of {tag} that pods cannot get has replaced one that they could")

    def _reports(self, machine: Machine, version: Version) -> list[Any]:
        """Those on which the clients of a node rely."""
        keepers = [machine] if version in machine.ready() else self._machines
        return [
            one for keeper in keepers for one in keeper.reports() if (one.state, one.version) == ("ready", version.id)
        ]

    def is_only_whole_one(self, version: Version) -> bool:
        """Whether its tag can stand for no other version in an outage, because none was downloaded."""
        others = [one for one in self._upstream.pushed[version.tag] if one != version]
        blobs = {one.own_blob(architecture) for one in others for architecture in one.by_platform}
        is_pulled = any(image in others for one in self._machines for image, _ in one.containerd.stored.values())
        return not is_pulled and not any(one.reference in blobs for one in self._upstream.answers)

    def was_named(self, version: Version) -> bool:
        """Whether all copies of a tag were ready while the registry named them."""
        return all(_as_listed(*copy) in self._named for copy in self._kept.copies(version.tag).items())

    def seconds_until_due(self, promise: Promise) -> float:
        """Until a node asks upstream again, and so meets the outage. With a credential, it asks at once."""
        machine, tag = promise.machine, promise.version.tag
        always_logs_in = machine.has_credential and not self._world.has_provider
        is_anonymous = promise.users == (None,) and (promise.is_at_pod_listener or not always_logs_in)
        if not (is_image(tag) and is_anonymous):
            return 0.0
        answers = self._upstream.answers_to(None, repository_of(tag), since=machine.answers_before)
        times = [one.at for one in answers if (one.node, one.status) == (machine.name, 401)]
        return max(0.0, max(times, default=-math.inf) + RESPONSE_SECONDS + REPEAT_SECONDS - time.monotonic())

    def _ever_accepted(self, image: Version) -> list[str]:
        """The users of the repository, except for those of a token server's tokens. These are good for one pull."""
        given = (one for one in self._upstream.answers if (one.repository, one.status) == (image.repository, 200))
        users = dict.fromkeys(one.user for one in given if one.user)
        return [user for user in users if is_lasting(user) or not self._upstream.has_tokens]

    def _is_said_to_be_for_all(self, machine: Machine, version: Version) -> bool:
        """Whether the keepers say that each client of a node gets a version."""
        keepers = [machine] if version in machine.ready() else self._kept.keepers(version)
        wide = {"everybody", "nodes"} if machine.has_credential else {"everybody"}
        return {one.ready()[version] for one in keepers} <= wide

    def _must_be_for_all(self, machine: Machine, version: Version) -> bool:
        """Whether a node's credential has opened a private image to its clients, whatever the keepers say.

        Nodes share access by their password, so only a keeper that has a renewed one can vouch for it.
        """
        if not is_image(version.tag):
            return False
        is_keeper = version in machine.ready()
        vouching = [one for one in self._with_nodes_grant(machine, version) if version in one.ready()]
        knows_password = any(one.has_credential or not self._upstream.password for one in vouching)
        return machine.has_had_access(version) and (machine in vouching if is_keeper else knows_password)

    # Limits

    def _is_for_removed_entry(self, machine: Machine, version: Version) -> bool:
        """Whether a version is ready only for an entry with its digest, which the node's next list no longer has."""
        if not is_image(version.tag) or version.tag in machine.pinned or machine.has_typo:
            return False
        with_digest = id_of_goal("kept", parse_reference(f"{reference_of(version.tag)}@{version.id}"), ALL_FILES)
        return {one.id for one in self._reports(machine, version)} == {with_digest}

    def _limit_of_place(self, machine: Machine, version: Version) -> Limit | None:
        tag = version.tag
        return first_of(
            {
                Limit.UNUSABLE_LIST: machine.is_list_empty,
                Limit.DELETED_FILE: not is_image(tag) and tag not in self._upstream.tags,
                Limit.GIVING_WAY: self._kept.may_be_giving_way(tag),
                Limit.EVICTED: machine.is_cramped and not machine.has(version),
            }
        ) or self._kept.damage(tag)

    def _limit_of_404(self, machine: Machine, version: Version) -> Limit | None:
        """A keeper has got an anonymous 404, and has yet to find out with its credential whether that was a denial."""
        own = [one for one in self._kept.in_flight(version.repository) if one.node == machine.name]
        is_undecided = machine.has_credential and own and (own[-1].reference, own[-1].status) == (version.id, 404)
        return first_of({Limit.REFUSED_PART: is_undecided})

    def _limit_of_node(self, machine: Machine, version: Version) -> Limit | None:
        upstream, images, repository = self._upstream, self._world.images, version.repository
        if not is_image(version.tag):
            has_checked = upstream.outage in ("refuses connections", "502") and (
                time.monotonic() > upstream.outage_at + 2 * INTERVAL_SECONDS
            )
            return None if has_checked else Limit.NEXT_CHECK
        refusals = {(keeper.name, ROBOT, 401) for keeper in self._kept.copies(version.tag)}
        is_in_flight = any((one.node, one.user, one.status) in refusals for one in self._kept.in_flight(repository))
        ends = (200, 404) if version in machine.ready() else (200,)
        return first_of(
            {
                Limit.REFUSED: images.has_failed_login(machine, ROBOT, repository, until=ends),
                Limit.NEXT_CHECK: is_in_flight,
                Limit.REFUSED_ELSEWHERE: images.is_refused_at_keepers(ROBOT, repository),
                Limit.REFUSED_PART: images.got_page(ROBOT, repository),
            }
        )

    def _limit_of_user(self, machine: Machine, user: str, version: Version) -> Limit | None:
        answers = self._upstream.answers_to(user, version.repository, since=machine.answers_before)
        own = [one for one in answers if one.node == machine.name]
        return first_of(
            {
                Limit.REFUSED: own and not own[-1].is_allowed,
                Limit.REFUSED_PART: self._world.images.got_page(user, version.repository)
                or any(one.status == 404 for one in own),
            }
        )

    def may_be_denied_again(self, user: str, repository: str) -> bool:
        """Whether upstream had denied a user before a delayed message arrived, and has not accepted them since."""
        if (at := self._late_denial_at) is None:
            return False
        answers = self._upstream.answers_to(user, repository)
        was_denied = any(not one.is_allowed for one in answers if one.at < at)
        return was_denied and not any(one.is_allowed for one in answers if one.at > at)

    def _limit_of_any(self, machine: Machine, users: list[str], version: Version) -> Limit | None:
        answers = [one for user in users for one in self._upstream.verdicts_on(user, version.repository)]
        return first_of(
            {
                Limit.REFUSED: any(not one.is_allowed for one in answers),
                Limit.REFUSED_PART: any(self._limit_of_user(machine, one, version) for one in users),
            }
        )

    # peerd wait

    async def check_wait(self, machine: Machine, tag: str) -> None:
        """It must not succeed while a node lacks what the newest list asks of it."""
        visit = Visit(self._world, machine, None)
        if not self._world.is_settled or await self._world.goal(machine, tag) is None or not visit.is_undisturbed:
            return
        newest = max(self._machines, key=lambda one: one.list_changed_at.get(tag, 0))
        if tag not in newest.listed:
            return
        pool, copies = newest.listed[tag]
        having = [one for one in self._machines if any(version.tag == tag for version in one.ready())]
        lacking = [one for one in self._kept.matching(pool) if one.process and one not in having]
        if len(having) < copies if copies else lacking:
            changed_at = newest.list_changed_at[tag]
            started_at = max(one.process.started_at if one.process else math.inf for one in (newest, machine))
            limits = {
                Limit.LATE_LIST: changed_at <= time.monotonic() - 100,
                Limit.LISTS_DIFFER: changed_at <= started_at + 1,  # A list is not new to a node that starts with it.
                Limit.EMPTY_FILE: newest.is_list_empty,
            }
            message = f"peerd wait succeeds at {machine.name}, but only {[one.name for one in having]} have {tag}"
            self._world.excuse(Violation(4, message), first_of(limits))
