"""Observes whether nodes can reach each other's peer listener, which gossip does not use. Pure.

Each node regularly asks the two nodes next to it in the order of names, so the cost does not grow with the cluster.
A response proves one direction, and says whether the neighbour fails in the other.
"""

import ssl
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from app.calls.documents import ReachFault
from app.doctor.finding import Finding, failed
from app.errors import SourceError
from app.http1 import TlsHangUp
from app.swarm.client.peer_client import Unreachable

FAILURES_MIN = 3
"""In a row. Gossip notices a dead node sooner, and a restart or a busy moment is over by then."""

_WHY: Mapping[ReachFault, str] = {
    "connection": "connections to its peer port fail",
    "certificate": "the certificates of the two nodes are not accepted",
    "silence": "its peer port does not respond",
}
_ADVICE: Mapping[ReachFault, str] = {
    "connection": "open the port of --peer-addr between nodes, and check the address that `peerd status` shows for it",
    "certificate": "run `peerd doctor` on both, and give all nodes certificates from the same CA",
    "silence": "check its load, and that no firewall drops packets for the port of --peer-addr",
}


def neighbours_of(me: str, others: Iterable[str]) -> set[str]:
    """The nodes before and after this one, in a ring."""
    ring = sorted({me, *others})
    place = ring.index(me)
    return {ring[place - 1], ring[(place + 1) % len(ring)]} - {me}


def fault_of(error: SourceError) -> ReachFault:
    """The kind of a failed request to a node."""
    if isinstance(error.__cause__, ssl.SSLError | TlsHangUp):
        return "certificate"
    return "connection" if isinstance(error, Unreachable) else "silence"


def why_unreachable(error: SourceError) -> str:
    """A clause about the node that did not answer."""
    return _WHY[fault_of(error)]


@dataclass(frozen=True, slots=True)
class _Failures:
    in_a_row: int
    fault: ReachFault


class Neighbours:
    """What this node and its neighbours have seen of each other."""

    def __init__(self, me: str) -> None:
        self._me = me
        self._failures: dict[str, _Failures] = {}
        self._complaints: set[ReachFault] = set()

    def record(self, answers: Mapping[str, Mapping[str, ReachFault]], faults: Mapping[str, ReachFault]) -> None:
        """Take one round: the `unreachable` of each neighbour that has answered, and why the others have not."""
        earlier = {name: one.in_a_row for name, one in self._failures.items()}
        self._failures = {name: _Failures(earlier.get(name, 0) + 1, fault) for name, fault in faults.items()}
        self._complaints = {unreachable[self._me] for unreachable in answers.values() if self._me in unreachable}

    @property
    def unreachable(self) -> dict[str, ReachFault]:
        """The neighbours that this node cannot reach."""
        return {name: one.fault for name, one in self._failures.items() if one.in_a_row >= FAILURES_MIN}

    def findings(self) -> list[Finding]:
        """Both sides use the same words, so that the cluster's list has one finding for a node."""
        faults = [*((self._me, fault) for fault in sorted(self._complaints)), *sorted(self.unreachable.items())]
        return [
            failed(f"node {name}", f"peers cannot reach it: {_WHY[fault]}", _ADVICE[fault]) for name, fault in faults
        ]
