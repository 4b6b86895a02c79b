"""Rules 10 to 12. They know only what clients have got, and what upstream has and has told the nodes."""

import math
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from tests.search.histories.clients import tag_path
from tests.search.histories.machine import Machine
from tests.search.histories.parity.catalog import GROUP, TEAM_HOST
from tests.search.histories.parity.pull import Pull
from tests.search.histories.parity.registries import Registries, Rights
from tests.search.histories.rules.limits import Limit, first_of
from tests.search.histories.rules.violations import Violation, Visit
from tests.search.histories.upstream import ROBOT, Answered
from tests.search.histories.versions import HOST, Version, is_image, repository_of, scope_of

VERDICT_SECONDS, FILE_SECONDS = 30.0, 5.0
"""How long a node may use an answer by default: for a request outside a pull, and for a model or a file."""

REPEAT_SECONDS = 1.0
"""How long a node may repeat a response to the same client."""

REUSE_SECONDS = 5.0
"""How long a node may repeat what it has served in an outage."""

REACH_SECONDS = 2.0
"""Until a denial has reached all nodes."""

TIE_SECONDS = 0.01
"""Answers to different nodes within this time have no order."""

AFTERMATH_SECONDS = 4.0
"""Until a node has listed a new image, has asked the registry about it, and has advertised it."""

PULL_SECONDS = 2.0
"""How long a pull may take on a healthy node. One failed connection takes longer."""


DECLINE_SECONDS = 10.0
"""For at least this long after a failed connection, a node must not keep its peers waiting."""


@dataclass(frozen=True)
class Outcomes:
    """How a pull would end without peerd: with its own secret, and with the node credential. None is a failure."""

    own: Version | None
    of_node: Version | None


@dataclass(frozen=True)
class _Started:
    """The registry was up, and a pod has got an image through peerd."""

    machine: Machine
    user: str | None
    image: Version
    answers: int
    at: float
    left: frozenset[str]

    @property
    def has_proof(self) -> bool:
        """Only labels prove the blobs that a starved node has `left` to containerd, and only for one repository."""
        images = (image for image, _ in self.machine.containerd.stored.values())
        return all(one.scope == self.image.scope or self.left.isdisjoint(one.parts) for one in images)


class Parity:
    def __init__(self, world: Any) -> None:
        self._world, self._upstream = world, world.upstream
        self._past: list[tuple[float, Registries]] = []
        """The earlier states of upstream, each with its end."""
        self._started: list[_Started] = []
        self._local_names: dict[tuple[Machine, str], set[Version]] = {}
        self._leaks: dict[tuple[str, str], int] = {}
        """By scope and digest: how many answers upstream had given when a node found the leak in its cache."""
        self._heard: set[Answered] = set()
        """The answers about a tag that pods have got: its image, or a 404 for a secret that had it."""
        self._kept_for_all: dict[Version, Machine] = {}
        """The images that were ready for all clients when their repository was closed, each with a keeper."""
        self._returned_at = -math.inf

    # Steps

    def note_state(self) -> None:
        """Upstream may be about to change."""
        self._past.append((time.monotonic(), self._upstream.snapshot()))

    def note_local_name(self, machine: Machine, tag: str, image: Version) -> None:
        """A user has imported or tagged an image."""
        self._local_names.setdefault((machine, tag), set()).add(image)

    def note_leak(self, forged: Version) -> None:
        self._leaks |= {(forged.scope, digest): len(self._upstream.answers) for digest in forged.foreign}

    def note_closing(self, repository: str) -> None:
        for machine in self._world.machines.values():
            ready = (image for image, group in machine.ready().items() if group == "everybody" and is_image(image.tag))
            self._kept_for_all |= {image: machine for image in ready if image.repository == repository}

    def note_return(self) -> None:
        """A node has started."""
        self._returned_at = time.monotonic()

    def note_outage(self) -> None:
        """Pulls whose aftermath it interrupts may not count, says docs/outages.md."""
        self._started = [one for one in self._started if time.monotonic() >= one.at + AFTERMATH_SECONDS]

    def forget(self, machine: Machine) -> None:
        """A node has lost its disk, or has ended before the aftermath of its pulls."""
        self._started = [one for one in self._started if one.machine is not machine]
        self._kept_for_all = {image: one for image, one in self._kept_for_all.items() if one is not machine}

    # Pulls

    def check_pull(self, visit: Visit, pull: Pull, got: Version | None, without: Outcomes, began: float) -> None:
        wanted, counts = pull.wanted, self._world.counts
        scope, what = scope_of(wanted.host, wanted.repository), f"{visit} has pulled {wanted}, and has got {got}"
        what += f" ({', '.join(pull.statuses)})"
        if self._has_stepped_aside(pull):
            counts["a starved node has stepped aside"] += 1
        if without.own is None and self._is_kept_and_closed(visit, pull, got, what):
            counts["a kept image has stayed public"] += 1
            return
        if self._has_no_verdict(visit) or self._is_kept_and_deleted(pull):
            self._check_without_registry(visit, pull, got, began, what)
            counts[f"a pull {'has started' if got else 'was refused'} without the registry"] += 1
            return
        if got not in (without.own, without.of_node or without.own) and not self._has_only_public_layers(got, began):
            violation = Violation(10, f"{what}, but without peerd {without.own}")
            self._world.excuse(violation, self._limit_of_hidden(visit, pull, got))
        elif got is not None:
            self._check_service(visit, pull, began, what)
            left = frozenset(pull.from_registry if self._has_stepped_aside(pull) else ())
            self._started.append(_Started(visit.machine, visit.user, got, visit.answers, time.monotonic(), left))
            own = (one for one in self._upstream.answers[visit.answers :] if one.node == visit.machine.name)
            self._heard |= {one for one in own if (one.status, one.reference) == (200, got.id)}
        else:
            for digest in pull.from_node[1:]:
                self.check_part(visit, scope, digest, began)
            self._note_deletion(visit, wanted.tag)
        counts[f"a pull {'has started' if got else 'was refused'} as without peerd"] += 1

    def _has_no_verdict(self, visit: Visit) -> bool:
        """Whether the registry gives a client none. The 429 of a locked account is an outage too."""
        return bool(self._upstream.outage_for(visit.machine.name)) or self._upstream.is_locked(visit.user)

    def _note_deletion(self, visit: Visit, tag: str | None) -> None:
        """Remember the 404s of a failed pull, if the registry has last named an image that the same secret has got."""
        named = {one.reference for one in self._namings(tag)[-1:]} if tag else set()
        had = (one for one in self._started if one.user == visit.user and one.image.id in named)
        if any(one.at + AFTERMATH_SECONDS < time.monotonic() and self._is_accepted(one) for one in had):
            own = (one for one in self._upstream.answers[visit.answers :] if one.user == visit.user and one.is_allowed)
            self._heard |= {one for one in own if (one.path, one.status) == (tag_path(tag), 404)}

    def _is_kept_and_closed(self, visit: Visit, pull: Pull, got: Version | None, what: str) -> bool:
        """Whether a pull has got an image that stays public. Raises if an anonymous one has not."""
        wanted, upstream = pull.wanted, self._upstream
        is_due = visit.user is None and visit.is_undisturbed and self._world.is_settled and got is None
        for image, keeper in self._kept_for_all.items() if is_due else ():
            is_kept = keeper.process and self._world.kept.copies(image.tag) == {keeper: image}
            is_wanted = wanted.host == HOST and (wanted.tag == image.tag or wanted.reference == image.id)
            if is_kept and is_wanted and image.id not in upstream.blocked and image.scope in upstream.private:
                raise Violation(3, f"{what}, although {image} was public when it was kept")
        return got is not None and self._world.kept.stays_public(got.scope, got.id)

    def _is_kept_and_deleted(self, pull: Pull) -> bool:
        """A digest counts too, if it is that of a version of such a tag."""
        deleted = pull.machine.listed.keys() - self._upstream.tags_for(pull.machine.name).keys()
        versions = (one for tag in deleted for one in self._upstream.pushed.get(tag, ()))
        return any(pull.wanted.tag == one.tag or pull.wanted.reference == one.id for one in versions)

    def _limit_of_hidden(self, visit: Visit, pull: Pull, got: Version | None) -> Limit | None:
        """Keepers that get a 404 themselves cannot tell a denial from a deletion."""
        if got is None or got.tag not in visit.machine.listed or self._upstream.refusal != 404:
            return None
        logins = (ROBOT if one.has_credential else None for one in self._world.machines.values())
        is_hidden = not all(self._upstream.gives(got.scope, got.id, one) for one in logins)
        return first_of({Limit.REFUSAL_BY_404: is_hidden})

    def _has_only_public_layers(self, image: Version | None, began: float) -> bool:
        """Whether an image of TEAM_HOST lacks only layers that anybody may have."""
        return bool(image) and image.host == TEAM_HOST and all(self._is_public(one, began) for one in image.foreign)

    def _check_service(self, visit: Visit, pull: Pull, began: float, what: str) -> None:
        """containerd's fallback to the registry hides each failure of peerd from rule 10."""
        upstream = self._upstream
        is_recovering = began < upstream.outage_at + VERDICT_SECONDS or not self._world.is_settled
        have_noticed = all(self._has_noticed(self._world.machines[one], began) for one in upstream.without_egress)
        if is_recovering or not (have_noticed and visit.is_undisturbed):
            return
        if pull.from_registry and not (self._has_stepped_aside(pull) or self._was_refused_lately(pull, began)):
            raise Violation(12, f"{what}, but not all of it from peerd")
        if upstream.without_egress and pull.wanted.host != HOST:
            return  # That node has only found out that it cannot reach HOST.
        if (seconds := time.monotonic() - began) > PULL_SECONDS:
            raise Violation(12, f"{what}, but only after {seconds:.1f} s")

    def _has_stepped_aside(self, pull: Pull) -> bool:
        """Whether a starved node has left blobs to the registry, and nothing else."""
        may_leave = pull.machine.starved_since is not None and not self._world.is_air_gapped
        if not (may_leave and pull.from_node and pull.from_registry):
            return False
        return self._world.image_with(pull.from_node[0]).media_types.keys().isdisjoint(pull.from_registry)

    def _has_noticed(self, machine: Machine, before: float) -> bool:
        """Whether the node that runs on a machine without egress has lately failed to connect."""
        since = max(before - DECLINE_SECONDS, machine.process.started_at if machine.process else -math.inf)
        return any(since < at < before for at in self._upstream.failed_connections.get(machine.name, ()))

    def _was_refused_lately(self, pull: Pull, began: float) -> bool:
        """Whether a node may still remember that it did not get something in this repository."""
        answers = (one for one in self._upstream.answers if one.at > began - VERDICT_SECONDS and one.at < began)
        return any(one.repository == pull.wanted.repository and one.is_allowed and one.status != 200 for one in answers)

    def _check_without_registry(self, visit: Visit, pull: Pull, got: Version | None, began: float, what: str) -> None:
        wanted = pull.wanted
        if wanted.tag and pull.from_node:
            self._check_name(visit, wanted.tag, self._world.image_with(pull.from_node[0]), began, what)
        for digest in pull.from_node:
            self.check_part(visit, scope_of(wanted.host, wanted.repository), digest, began, is_in_outage=True)
        if owed := self._owed(visit, pull, began):
            if got is None:
                violation = Violation(12, f"{what}, although the same secret has got {owed[0]} through peerd")
                self._world.excuse(violation, self._limit_of_source(owed[0]) or self._limit_of_import(visit, pull))
            self._world.counts["a pull was promised without the registry"] += 1

    def _check_name(self, visit: Visit, tag: str, image: Version, began: float, what: str) -> None:
        """The registry must have given this tag to that image, to such a client, and last.

        The operator can make exceptions from the last of these: the keep list, and an air gap.
        """
        if image in self._shared_names(visit.machine, tag):
            return
        upstream = self._upstream
        if self._looks_pulled(tag, image):
            return
        if image not in (*upstream.pushed.get(tag, ()), upstream.for_strangers.get(tag)):
            raise Violation(11, f"{what}, to which the registry has never given that name")
        seen = {one.reference for one in self._namings(tag) if one.user == visit.user}
        is_member = upstream.rights_of(visit.user, image.repository).is_member
        if image is upstream.for_strangers.get(tag) and is_member and seen and image.id not in seen:
            members = {one.user for one in self._namings(tag) if one.user and one.reference != image.id}
            has_lost_rights = any(one.user in members and one.reference == image.id for one in self._namings(tag))
            violation = Violation(11, f"{what}, which is the image for anonymous clients, and not this secret's")
            self._world.excuse(violation, first_of({Limit.FORMER_MEMBER: has_lost_rights}))
        newest = self._newest_answers(tag, began)
        is_newest = any((one.status, one.reference) == (200, image.id) for one in newest)
        if newest and not (is_newest or tag in visit.machine.listed or self._world.is_air_gapped):
            raise Violation(11, f"{what}, although {newest[0].node} has since heard {newest[0].status} for that tag")

    def _newest_answers(self, tag: str, began: float) -> list[Answered]:
        """The newest answer about a tag that all nodes must know, and those after it. Empty if there is none."""
        machines, upstream = self._world.machines, self._upstream
        heard = [one for one in upstream.answers if one.path == tag_path(tag) and one.status in (200, 404)]
        spread = [
            upstream.sent_at[one]
            for one in heard
            if one in self._heard and machines[one.node].process and one.number >= machines[one.node].answers_before
        ]
        newest_at = max((at for at in spread if at < began - REACH_SECONDS), default=math.inf)
        return [one for one in heard if self._world.is_settled and upstream.sent_at[one] > newest_at - TIE_SECONDS]

    def _limit_of_source(self, image: Version) -> Limit | None:
        """A layer was skipped because of an import, and no running node has got it from the registry."""
        running = [one.containerd for one in self._world.machines.values() if one.process]
        held = [digest for digest in image.layers if any(one.has(digest) for one in running)]
        is_imported = (not any(one.has_from(digest, image.host) for one in running) for digest in held)
        return first_of({Limit.OTHER_SOURCE: image in self._upstream.versions and any(is_imported)})

    def _limit_of_import(self, visit: Visit, pull: Pull) -> Limit | None:
        """In an air gap, an import has replaced the registry's image, and is served only in a real outage."""
        is_replaced = self._world.is_air_gapped and self._shared_names(visit.machine, pull.wanted.tag)
        return first_of({Limit.ONLY_RATE_LIMITED: is_replaced and self._upstream.outage == "429"})

    def _looks_pulled(self, tag: str, image: Version) -> bool:
        """Nothing tells `ctr images tag` from a pull past peerd, unless a node has heard the registry's own word."""
        is_tagged = any(image in images for (_, name), images in self._local_names.items() if name == tag)
        in_registry = (*self._upstream.pushed.get(image.tag, ()), self._upstream.for_strangers.get(image.tag))
        return is_tagged and image in in_registry and not self._namings(tag)

    def _namings(self, tag: str) -> list[Answered]:
        """The registry's resolutions of a tag, except for those that have gone with a replaced node."""
        machines, path = self._world.machines, tag_path(tag)
        given = (one for one in self._upstream.answers if (one.path, one.status) == (path, 200))
        return [one for one in given if one.number >= machines[one.node].answers_before]

    def _shared_names(self, machine: Machine, tag: str) -> set[Version]:
        """The images that a user has given this name in containerd, as far as a node may serve them."""
        is_shared = self._world.is_air_gapped or tag in machine.listed
        sources = self._world.machines.values() if is_shared else [machine]
        return {image for one in sources for image in self._local_names.get((one, tag), ())}

    def _owed(self, visit: Visit, pull: Pull, began: float) -> list[Version]:
        """The images because of which a pull must start."""
        wanted, upstream = pull.wanted, self._upstream
        if not (upstream.outage and self._world.is_settled and wanted.host == HOST):
            return []
        if self._world.is_air_gapped and wanted.tag not in upstream.pushed and upstream.outage != "429":
            running = (one.containerd.stored.get(wanted.tag) for one in self._world.machines.values() if one.process)
            imports = [image for image, _ in filter(None, running) if image.tag == wanted.tag]
            return imports if wanted.repository not in upstream.private else []
        return [
            one.image
            for one in self._started
            if one.user == visit.user and self._is_still_there(one) and self._is_named_by(one.image, pull, began)
            if one.has_proof
        ]

    def _is_named_by(self, image: Version, pull: Pull, began: float) -> bool:
        wanted = pull.wanted
        if wanted.tag is None:
            return image.id == wanted.reference
        return {(one.status, one.reference) for one in self._newest_answers(wanted.tag, began)} == {(200, image.id)}

    def _is_still_there(self, started: _Started) -> bool:
        """Whether its node still has the image, and the registry has since refused that secret nothing there."""
        machine, image = started.machine, started.image
        is_stored = any(one is image for one, _ in machine.containerd.stored.values()) and machine.process is not None
        is_whole = all(map(machine.containerd.has, image.parts)) and not image.foreign
        return self._is_accepted(started) and is_stored and is_whole and image in self._upstream.versions

    def _is_accepted(self, started: _Started) -> bool:
        """Whether the registry has since refused that secret nothing there, apart from a missing tag."""
        machine, image = started.machine, started.image
        answers = self._upstream.answers_to(started.user, image.scope, since=started.answers)
        anonymous = self._upstream.answers_to(None, image.scope, since=started.answers)
        by_secret = [one for one in answers if one.node == machine.name]
        # If the registry has shown the image to neither, the pull was the node credential's.
        is_public = any(one.reference == image.id for one in anonymous)
        verdicts = answers if by_secret else anonymous if is_public else []
        is_rejected = any(one.status == 401 for one in self._upstream.answers_to(started.user, ""))
        are_good = all(one.status == 200 or (one.is_allowed and not one.is_by_digest) for one in verdicts)
        return any((one.status, one.reference) == (200, image.id) for one in verdicts) and are_good and not is_rejected

    # Single requests

    def check_part(self, visit: Visit, scope: str, digest: str, began: float, *, is_in_outage: bool = False) -> None:
        """A node has sent a manifest or a blob."""
        upstream, node = self._upstream, visit.machine.name
        has_robot = visit.machine.has_credential and not visit.is_at_pod_listener
        users = {visit.user, None, *([ROBOT] if has_robot else [])}
        got = f"{visit} has got {digest[:15]} in {scope}"
        if (scope.startswith(TEAM_HOST) and self._is_public(digest, began)) or self._world.kept.stays_public(
            scope, digest
        ):
            return
        if not (is_in_outage or upstream.outage_for(node) or self._is_kept_part(visit, scope, digest)):
            # A locked account gets no verdict, but the registry is still up for the node's other identities.
            judged = users - {visit.user} if upstream.is_locked(visit.user) else users
            undenied = [one for one in judged if not self._has_seen_denied(node, one, scope, began - REPEAT_SECONDS)]
            states = self._states_since(began - VERDICT_SECONDS - REPEAT_SECONDS)
            fresh = [(state, state.rights_of(one, scope)) for state in states for one in undenied]
            # A fresh verdict, like the registry's own token, also covers what was pushed since.
            if any(one.gives_with(rights, digest) for state, rights in fresh for one in (state, upstream)):
                return
            if judged == users:
                limit = self._limit_of_reuse(node, began) or self._limit_of_deletion(digest, [one for _, one in fresh])
                self._world.excuse(Violation(10, f"{got}, which the registry refuses"), limit)
        if not self._is_imported(visit, scope, digest):
            self._check_by_verdicts(visit, users, scope, digest, began, got)

    def _limit_of_reuse(self, node: str, began: float) -> Limit | None:
        """An outage has just ended, so its rules apply."""
        was_down = any(state.outage_for(node) for state in self._states_since(began - REUSE_SECONDS))
        return first_of({Limit.REPEATED_IN_OUTAGE: was_down})

    def _limit_of_deletion(self, digest: str, fresh: list[Rights]) -> Limit | None:
        """A layer is in no image any more, but a client with one of these rights could get it before."""
        pushed = (one for versions in self._upstream.pushed.values() for one in versions)
        is_layer = not any(digest in one.media_types for one in pushed)
        was_given = any(state.gives_with(one, digest) for _, state in self._past for one in fresh)
        return first_of({Limit.DELETED_LAYER: is_layer and was_given})

    def _check_by_verdicts(
        self, visit: Visit, users: set[str | None], scope: str, digest: str, began: float, got: str
    ) -> None:
        states = list(self._states_since(-math.inf))
        seeing = [one for one in users if any(state.contains(scope, digest, one) for state in states)]
        if not seeing and not self._may_count_leak(scope, digest):
            raise Violation(11, f"{got}, which that repository does not contain for such a client")
        newest = [self._newest_verdict(visit.machine.name, one, scope, began) for one in seeing or users]
        if not any(newest):
            raise Violation(11, f"{got}, but the registry has never allowed such a client")
        if not any(one.is_allowed for one in newest if one):
            is_hidden = any(one.status == 404 for one in newest if one)
            violation = Violation(11, f"{got}, although the registry's newest verdict is a denial")
            self._world.excuse(violation, first_of({Limit.REFUSAL_BY_404: is_hidden}))

    def _is_kept_part(self, visit: Visit, scope: str, digest: str) -> bool:
        """Whether it belongs to a kept image that the registry has deleted, or seems to have."""
        upstream = self._upstream
        is_hiding = upstream.refusal == 404 and scope in upstream.private
        gone = (tag for tag in visit.machine.listed if tag not in upstream.tags_for(visit.machine.name) or is_hiding)
        return any(one.scope == scope and digest in one.parts for tag in gone for one in upstream.pushed.get(tag, ()))

    def _is_imported(self, visit: Visit, scope: str, digest: str) -> bool:
        tags = {tag for _, tag in self._local_names if repository_of(tag) == scope}
        images = {one for tag in tags for one in self._shared_names(visit.machine, tag)}
        imported = images - {one for versions in self._upstream.pushed.values() for one in versions}
        return not visit.is_at_pod_listener and any(digest in one.parts for one in imported)

    def _may_count_leak(self, scope: str, digest: str) -> bool:
        """A stored confirmation counts until the registry was asked again."""
        since = self._leaks.get((scope, digest))
        asked = ((one.repository, one.reference) for one in self._upstream.answers[since:])
        return since is not None and (scope, digest) not in asked

    def _is_public(self, digest: str, began: float) -> bool:
        """Whether a repository of HOST contains it that is public, or of which the nodes have last heard that."""
        images = (one for versions in self._upstream.pushed.values() for one in versions if one.host == HOST)
        for scope in {one.scope for one in images if digest in one.parts and digest not in one.foreign}:
            verdict = self._newest_verdict("", None, scope, began)
            is_open = scope not in self._upstream.private or (verdict and (verdict.is_allowed or verdict.status == 404))
            if is_open and scope != GROUP:
                return True
        return False

    def _states_since(self, at: float) -> Iterator[Registries]:
        yield self._upstream
        yield from (state for until, state in self._past if until >= at)

    def _newest_verdict(self, node: str, user: str | None, scope: str, began: float) -> Answered | None:
        """Denials that may not have reached a node yet are left out."""
        reached = began - REACH_SECONDS if began > self._returned_at + REACH_SECONDS else -math.inf
        due = (
            one
            for one in (*self._upstream.answers_to(user, scope), *self._rejection(user))
            if one.is_allowed or one.at < (began - REPEAT_SECONDS if one.node == node else reached)
        )
        return max(due, key=lambda one: one.at, default=None)

    def _rejection(self, user: str | None) -> list[Answered]:
        """The 401 for a password that was accepted before. It applies to all repositories of the registry."""
        if (rejected := self._upstream.rejected.get(user)) is None:
            return []
        machines = self._world.machines
        accepted = (one for one in self._upstream.answers_to(user, rejected.repository) if one.status == 200)
        is_known = any(
            one.at < rejected.at - AFTERMATH_SECONDS
            and machines[one.node].process
            and one.number >= machines[one.node].answers_before
            for one in accepted
        )
        return [rejected] if is_known else []

    def _has_seen_denied(self, node: str, user: str | None, scope: str, before: float) -> bool:
        since = self._world.machines[node].answers_before
        own = [one for one in self._upstream.answers_to(user, scope, since=since) if one.node == node]
        newest = max((one for one in own if one.is_allowed or one.at < before), key=lambda one: one.at, default=None)
        is_denied = newest is not None and not newest.is_allowed and newest.status != 404
        return is_denied and not self._upstream.rights_of(user, scope).is_allowed

    def check_tag(self, visit: Visit, tag: str, image: Version, began: float) -> None:
        """A node has sent the manifest of a tag to another client than containerd. Its pull begins with that."""
        upstream, node, what = self._upstream, visit.machine.name, f"{visit} has got {image} for {tag}"
        scope = repository_of(tag)
        is_kept = self._is_kept_part(visit, scope, image.id) or self._world.kept.stays_public(scope, image.id)
        if self._has_no_verdict(visit) or is_kept:
            self._check_name(visit, tag, image, began, what)
            self.check_part(visit, scope, image.id, began)
            return
        has_robot = visit.machine.has_credential and not visit.is_at_pod_listener
        # Like containerd, a node sends its password only after a challenge, which a public tag does not get.
        of_node = [ROBOT] if upstream.has_tokens else [ROBOT, None]
        rights = [upstream.rights_of(one, scope) for one in (visit.user, *(of_node if has_robot else []))]
        named = [upstream.tagged(tag, one, node) for one in rights if one.is_allowed]
        if image not in named or image.id in upstream.blocked:
            raise Violation(10, f"{what}, but without peerd {named[:1]}")

    def check_download(self, visit: Visit, tag: str, got: Version | None, began: float) -> None:
        """A client has requested the file or the model."""
        scope, what = repository_of(tag), f"{visit} has got {got} for {tag}"
        node, users = visit.machine.name, (visit.user, None)
        if not self._upstream.outage_for(node):
            states = list(self._states_since(began - FILE_SECONDS - REPEAT_SECONDS))
            outcomes = {
                state.tags.get(tag) if state.rights_of(one, scope).is_allowed and not state.is_down else None
                for state in states
                for one in (users if got else users[:1])
            }
            if got in outcomes or (got is None and self._upstream.without_egress):
                self._world.counts["a download has ended as without peerd"] += 1
                return
            violation = Violation(10, f"{what}, but without peerd {outcomes}")
            self._world.excuse(violation, got and self._limit_of_reuse(node, began))
        if got is not None:
            newest = [self._newest_verdict(node, one, scope, began) for one in users]
            if not any(one.is_allowed for one in newest if one):
                raise Violation(11, f"{what}, although upstream's newest verdict does not allow that")
