"""Rule 7: what the keepers of an entry must know about access to it, wherever upstream has said that."""

import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from tests.search.histories.machine import INTERVAL_SECONDS, Machine, Process
from tests.search.histories.rules.violations import Visit
from tests.search.histories.upstream import ROBOT
from tests.search.histories.versions import Version, is_image, repository_of

REACH_SECONDS = INTERVAL_SECONDS + 2
"""Until an answer has reached all keepers, if nodes can talk and write: `--keep-interval`, and the time for gossip."""


@dataclass
class _Said:
    """What upstream has said about a user, through one node.

    Attributes:
        witness: the process of that node, while it has its records.
        answers: how many upstream had given then.
        given_to_pod: the parts of an image, if the user has got them at the pod listener.
        keepers: the machines that must know it.
    """

    user: str
    repository: str
    is_grant: bool
    witness: Process | None
    answers: int
    at: float
    given_to_pod: frozenset[str]
    keepers: set[Machine] = field(default_factory=set)


class Keepers:
    def __init__(self, world: Any) -> None:
        self._world, self._upstream, self._machines = world, world.upstream, world.machines.values()
        self._said: list[_Said] = []
        self.troubled_at = 0.0
        self._ready_since: dict[tuple[Machine, str], float] = {}
        self._were_ready: set[tuple[Machine, Version]] = set()
        self._lost: set[Version] = set()

    def note_grant(self, visit: Visit, repository: str, parts: Iterable[str] = ()) -> None:
        """A client has got all of an image or a model."""
        self._note(visit, visit.user, repository, parts, is_grant=True)

    def note_refusal(self, visit: Visit, user: str | None, repository: str) -> None:
        """A client was refused for a whole repository."""
        self._note(visit, user, repository, (), is_grant=False)

    def _note(self, visit: Visit, user: str | None, repository: str, parts: Iterable[str], *, is_grant: bool) -> None:
        answers = self._upstream.answers_to(user, repository, since=visit.answers)
        own = [one.is_allowed for one in answers if one.node == visit.machine.name]
        is_private = repository in self._upstream.private and user not in (None, ROBOT)
        if is_private and visit.is_undisturbed and set(own) == {is_grant}:
            self._said.append(
                _Said(
                    user,
                    repository,
                    is_grant,
                    visit.process,
                    len(self._upstream.answers),
                    time.monotonic(),
                    frozenset(parts if visit.is_at_pod_listener else ()),
                )
            )

    def forget(self, machine: Machine) -> None:
        """A step has taken records from a machine."""
        for said in self._said:
            said.keepers.discard(machine)
            if said.witness is not None and said.witness.machine is machine:
                said.witness = None

    def check(self) -> None:
        """Let all that is old enough reach the keepers. It is called before and after each step."""
        now = time.monotonic()
        if any(one.is_cut_off or one.disk == "full" or one.is_list_empty for one in self._machines):
            self.troubled_at = now
        copies = {(machine, version) for machine in self._machines for version in machine.ready()}
        self._lost |= {version for machine, version in self._were_ready - copies if not machine.has(version)}
        self._were_ready |= copies
        ready = [(machine, version.tag) for machine, version in copies]
        self._ready_since = {key: self._ready_since.get(key, now) for key in ready}
        calm_since = max(self.troubled_at, self._world.unsettled_at)
        for (machine, tag), ready_since in self._ready_since.items():
            for said in self._said:
                is_due = now - max(calm_since, ready_since, said.at) >= REACH_SECONDS
                if is_due and self._is_about(said, tag) and self._can_be_learned(said):
                    said.keepers.add(machine)

    def _is_about(self, said: _Said, tag: str) -> bool:
        return repository_of(tag) == said.repository and bool(self._world.kept.agreed(tag))

    def _can_be_learned(self, said: _Said) -> bool:
        has_witness = said.witness is not None and said.witness.machine.process is said.witness
        return has_witness or any(one.process for one in said.keepers)

    def may_have_forgotten_parts(self, version: Version) -> bool:
        """Whether a keeper was without a version for a while, so that the facts about its parts had to fit a table."""
        return self._world.has_small_tables and version in self._lost

    def accepted(self, machine: Machine, version: Version, *, only_pods: bool = False) -> list[str]:
        """The users that must get a ready version at a node in an outage."""
        return self._users(machine, version, is_grant=True, only_pods=only_pods)

    def refused(self, machine: Machine, version: Version) -> list[str]:
        """The users that must get nothing of a ready version at a node."""
        return self._users(machine, version, is_grant=False)

    def must_refuse(self, visit: Visit, user: str | None, version: Version) -> bool:
        return visit.is_undisturbed and user in self.refused(visit.machine, version)

    def _users(self, machine: Machine, version: Version, *, is_grant: bool, only_pods: bool = False) -> list[str]:
        said = (one for one in self._said if (one.repository, one.is_grant) == (version.repository, is_grant))
        if only_pods and is_image(version.tag):
            said = (one for one in said if one.given_to_pod.issuperset(machine.parts_of(version)))
        return list(dict.fromkeys(one.user for one in said if self._holds(one, machine, version)))

    def _holds(self, said: _Said, machine: Machine, version: Version) -> bool:
        """Whether upstream has not said the opposite since, and a node can ask a keeper that knows it."""
        later = self._upstream.verdicts_on(said.user, said.repository, since=said.answers)
        if any(one.is_allowed != said.is_grant for one in later):
            return False
        can_ask = self._world.is_settled and self._world.kept.agreed(version.tag)
        return any(version in one.ready() for one in said.keepers if can_ask or one is machine)
