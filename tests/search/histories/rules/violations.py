"""The rules that must hold after any history, by their numbers.

0. No wrong byte, and no exception in a node.
1. Unknown is closed.
2. A refusal belongs to the credential. A deletion or an error costs an accepted user nothing.
3. Listed content that upstream no longer has is never given up.
4. Ready means that a pull works without upstream.
5. The order of listing and deletion does not matter.
6. A version that an edit has replaced is given up when its replacement is ready.
7. The keepers of an entry hold its access too.
8. Ready content needs no table that forgets.
9. An image starts in an outage as the table of docs/outages.md says, whether it is kept or not.
10. While the registry is up, a pull ends as it would without peerd.
11. In an outage, the newest answer that any node has heard counts, about a client and about a tag. No verdict means no,
    and the repository must contain the digest.
12. A pull still gets from peerd what it may have: without a detour while the registry is up, and also in an outage.
13. What a drill calls safe starts in an outage that follows at once. No pull fails because of a drill, unless the
    registry has refused it.

They look at responses, at the disks, at what nodes report, and at the model of upstream. None asks the product whether
something is right. `limits` has their exceptions.
"""

from typing import Any

from tests.search.histories.machine import Machine


class Violation(Exception):
    def __init__(self, rule: int, message: str) -> None:
        super().__init__(rule, message)
        self.rule = rule
        self.message = message

    def __str__(self) -> str:
        return f"rule {self.rule}: {self.message}"


class Visit:
    """The requests of one client to one node. `answers` is how many upstream had given when it began.

    `is_at_pod_listener`: whether it uses `--hub-addr`, where the node's credential does not count.
    """

    def __init__(self, world: Any, machine: Machine, user: str | None, *, is_at_pod_listener: bool = False) -> None:
        self.is_at_pod_listener = is_at_pod_listener
        self.machine, self.user, self.process = machine, user, machine.process
        self.answers = len(world.upstream.answers)
        self._world, self._steps_begun = world, world.steps_begun

    @property
    def is_undisturbed(self) -> bool:
        """Whether no step has begun since. Otherwise the model cannot tell which state a response belongs to."""
        return self.process is not None and self._world.steps_begun == self._steps_begun

    def __str__(self) -> str:
        listener = "the listener for pods of " if self.is_at_pod_listener else ""
        return f"{self.user or 'an anonymous client'} at {listener}{self.machine.name}"
