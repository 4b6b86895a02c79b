"""Decides when a node reports which Kubernetes event, and when its startup taint is removed. It does no I/O.

    initializing ──> connected <──> disconnected        connected: with other nodes, or alone
          └───────────> left, failed <──────┘           final states

The first five event reasons are the same as in Azure/peerd, so tools that wait for them keep working. Azure/peerd
reports *connected* and *active* before it tries to connect or to transfer. Here, *connected* means that another node's
Bloom filter has arrived or that there is no other node. *Active* means that a client has received bytes from a peer.
"""

import math
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from enum import Enum, StrEnum
from typing import Literal

ALONE_SECONDS = 30.0
"""How long a starting node waits to find another node. After that, an event reports that the node serves alone."""

PEERS_SECONDS = 15.0
"""How long a node waits to connect to its peers. After that, it removes the startup taint anyway."""

MIRROR_SECONDS = 65.0
"""How long a node waits for containerd to use it as a mirror, before it removes the startup taint anyway.

`app/doctor/mirroring_watch.py` checks containerd every 30 seconds, so this allows for two more checks.
"""

NAMES_MAX = 3
"""The maximum number of node names that one message lists."""


class Reason(StrEnum):
    """The reasons of the events: five from Azure/peerd, and two about containerd's mirror configuration.

    They are public names, which users' alerts match.
    """

    INITIALIZING = "P2PInitializing"
    CONNECTED = "P2PConnected"
    ACTIVE = "P2PActive"
    DISCONNECTED = "P2PDisconnected"
    FAILED = "P2PFailed"
    MIRROR = "P2PMirror"
    UNMIRRORED = "P2PUnmirrored"


@dataclass(frozen=True, slots=True)
class Occurrence:
    """Something that happened, and is reported as an event.

    `detail` is appended to the fixed message for the reason.
    """

    reason: Reason
    kind: Literal["Normal", "Warning"]
    detail: str


@dataclass(frozen=True, slots=True)
class NodeState:
    """What a node knows about its peers and containerd at one moment.

    Attributes:
        alive: the names of the other live nodes.
        exchanged: the names of the nodes whose Bloom filter has arrived.
        from_peers: the bytes from peers that were sent to this node's clients since the start.
        mirror_fault: why containerd does not use this node as a mirror, and what to do about it; None if all is well.
        unmirrored: the registries whose pulls bypass this node.
        unmirrored_text: the warning about those registries.
        is_informed: whether this node has the Bloom filters of the other nodes, or has stopped waiting for the missing
            filters.
        is_alone: whether gossip is off, or has found no other node at any of the configured addresses.
    """

    alive: frozenset[str]
    exchanged: frozenset[str]
    from_peers: int
    mirror_fault: str | None = None
    unmirrored: frozenset[str] = frozenset()
    unmirrored_text: str | None = None
    is_informed: bool = False
    is_alone: bool = False


class _LifecycleState(Enum):
    INITIALIZING = "not connected yet"
    ALONE = "connected, without other nodes"
    CONNECTED = "connected to other nodes"
    DISCONNECTED = "disconnected from all other nodes"
    LEFT = "left"
    FAILED = "failed"


class Lifecycle:
    """Tracks the state of one peerd process, and returns the events for its changes. `now` is monotonic, in seconds."""

    def __init__(self) -> None:
        self._state = _LifecycleState.INITIALIZING
        self._alone_since = math.inf
        self._active = False
        self._mirror_fault: str | None = None
        self._unmirrored: frozenset[str] = frozenset()

    def starts(self) -> Occurrence:
        """Return the event for a node that is starting."""
        return Occurrence(Reason.INITIALIZING, "Normal", "")

    def observe(self, facts: NodeState, *, now: float) -> list[Occurrence]:
        """Update the state from an observation of a serving node, and return the events that this causes, in order."""
        if self._state in (_LifecycleState.LEFT, _LifecycleState.FAILED):
            return []
        return [*self._of_cluster(facts, now), *self._of_containerd(facts)]

    def _of_cluster(self, facts: NodeState, now: float) -> Iterator[Occurrence]:
        if self._state is not _LifecycleState.CONNECTED and (connected_nodes := facts.exchanged & facts.alive):
            self._state = _LifecycleState.CONNECTED
            yield Occurrence(Reason.CONNECTED, "Normal", f"filters exchanged with {_joined_names(connected_nodes)}")
        # While there are other nodes, wait for their Bloom filters.
        self._alone_since = math.inf if facts.alive else min(self._alone_since, now)
        if self._state is _LifecycleState.INITIALIZING and now - self._alone_since >= ALONE_SECONDS:
            self._state = _LifecycleState.ALONE
            detail = f"no other node found within {ALONE_SECONDS:.0f} s; serving alone until one joins"
            yield Occurrence(Reason.CONNECTED, "Normal", detail)
        if self._state is _LifecycleState.CONNECTED and not self._active and facts.from_peers > 0:
            self._active = True
            yield Occurrence(Reason.ACTIVE, "Normal", "a client has received bytes from a peer")
        if self._state is _LifecycleState.CONNECTED and not facts.alive:
            self._state = _LifecycleState.DISCONNECTED
            yield Occurrence(Reason.DISCONNECTED, "Warning", "all other nodes are gone; serving alone until one joins")

    def _of_containerd(self, facts: NodeState) -> Iterator[Occurrence]:
        if (fault := facts.mirror_fault) is None and self._mirror_fault is not None:
            yield Occurrence(Reason.MIRROR, "Normal", "containerd is configured to use this node as a mirror again")
        elif fault != self._mirror_fault:
            yield Occurrence(Reason.MIRROR, "Warning", f"containerd does not use this node as a mirror: {fault}")
        if facts.unmirrored_text is not None and facts.unmirrored - self._unmirrored:
            yield Occurrence(Reason.UNMIRRORED, "Warning", facts.unmirrored_text)
        self._mirror_fault = fault
        self._unmirrored = facts.unmirrored

    def leaves(self) -> Occurrence | None:
        """Record a regular shutdown, and return its event, which is not a warning.

        Return None if the node was not connected.
        """
        previous, self._state = self._state, _LifecycleState.LEFT
        if previous in (_LifecycleState.CONNECTED, _LifecycleState.ALONE):
            return Occurrence(Reason.DISCONNECTED, "Normal", "shutting down")
        return None

    def fails(self, why: str) -> Occurrence | None:
        """Record that the node cannot start or stops with an error, and return the event. Later calls return None."""
        previous, self._state = self._state, _LifecycleState.FAILED
        return None if previous is _LifecycleState.FAILED else Occurrence(Reason.FAILED, "Warning", why)


def is_taint_removal_due(facts: NodeState, *, serving_seconds: float) -> bool:
    """Return whether the startup taint should be removed, so that pods can be scheduled on the node.

    If containerd does not use this node as a mirror, the removal is due only after MIRROR_SECONDS. Otherwise it is due
    as soon as one of these conditions holds:

    - This node knows what its peers have cached.
    - This node has no peers.
    - This node has been serving for PEERS_SECONDS.
    """
    if facts.mirror_fault is not None:
        return serving_seconds >= MIRROR_SECONDS
    knows_peers = facts.is_informed and bool(facts.alive & facts.exchanged)
    return knows_peers or facts.is_alone or serving_seconds >= PEERS_SECONDS


def _joined_names(nodes: Collection[str]) -> str:
    names = sorted(nodes)
    hidden_count = len(names) - NAMES_MAX
    return ", ".join(names[:NAMES_MAX]) + (f" and {hidden_count} more" if hidden_count > 0 else "")
