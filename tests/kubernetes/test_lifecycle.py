"""When a node reports which event: typical sequences, and properties of random ones."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.kubernetes.lifecycle import ALONE_SECONDS, Lifecycle, NodeState, Occurrence, Reason

NAMES = ("a", "b", "c", "d", "e")


def facts(alive: str = "", exchanged: str = "", from_peers: int = 0) -> NodeState:
    return NodeState(frozenset(alive), frozenset(exchanged), from_peers)


def reported(
    lifecycle: Lifecycle, *observations: NodeState, interval_seconds: float = 1.0, start: float = 100.0
) -> list[str]:
    """The events for these observations, `interval_seconds` apart."""
    return [
        f"{one.reason}: {one.detail}" if one.detail else str(one.reason)
        for number, observed in enumerate(observations)
        for one in lifecycle.observe(observed, now=start + number * interval_seconds)
    ]


def test_node_in_cluster() -> None:
    lifecycle = Lifecycle()
    assert lifecycle.starts() == Occurrence(Reason.INITIALIZING, "Normal", "")
    assert reported(lifecycle, facts(), facts(alive="b"), facts(alive="bc", exchanged="b")) == [
        "P2PConnected: filters exchanged with b"
    ]
    assert reported(lifecycle, facts("bc", "bc"), facts("bc", "bc", from_peers=1), facts("bc", "bc", from_peers=9)) == [
        "P2PActive: a client has received bytes from a peer"
    ]
    assert lifecycle.leaves() == Occurrence(Reason.DISCONNECTED, "Normal", "shutting down")
    assert reported(lifecycle, facts("bc", "bc", 9), facts()) == []


def test_reconnected_node() -> None:
    lifecycle = Lifecycle()
    assert reported(
        lifecycle, facts("b", "b"), facts(), facts(), facts("b"), facts("b", "b"), facts("c", "c"), facts()
    ) == [
        "P2PConnected: filters exchanged with b",
        "P2PDisconnected: all other nodes are gone; serving alone until one joins",
        "P2PConnected: filters exchanged with b",
        "P2PDisconnected: all other nodes are gone; serving alone until one joins",
    ]


def test_node_without_peers() -> None:
    lifecycle = Lifecycle()
    assert reported(lifecycle, facts(), facts(), start=0.0, interval_seconds=ALONE_SECONDS - 0.1) == []
    assert reported(lifecycle, facts(), facts(), start=ALONE_SECONDS) == [
        "P2PConnected: no other node found within 30 s; serving alone until one joins"
    ]
    assert reported(lifecycle, facts("bcde", "bcde"), facts()) == [
        "P2PConnected: filters exchanged with b, c, d and 1 more",
        "P2PDisconnected: all other nodes are gone; serving alone until one joins",
    ]


def test_no_event_without_filter_of_peer() -> None:
    assert reported(Lifecycle(), *[facts(alive="b")] * 5, interval_seconds=ALONE_SECONDS) == []


def test_shutdown_before_connection() -> None:
    lifecycle = Lifecycle()
    assert reported(lifecycle, facts()) == []
    assert lifecycle.leaves() is None


def test_mirror_fault() -> None:
    lifecycle, fault = Lifecycle(), replace(facts(), mirror_fault="config_path: not set")
    assert lifecycle.observe(fault, now=0.0) == [
        Occurrence(Reason.MIRROR, "Warning", "containerd does not use this node as a mirror: config_path: not set")
    ]
    assert lifecycle.observe(fault, now=1.0) == []
    assert lifecycle.observe(facts(), now=2.0) == [
        Occurrence(Reason.MIRROR, "Normal", "containerd is configured to use this node as a mirror again")
    ]


def test_unmirrored_registry_is_reported_once() -> None:
    lifecycle = Lifecycle()
    states = [("a", "one image"), ("a", "two images"), ("ab", "two registries"), ("b", "one is gone"), ("", None)]
    assert [
        event
        for names, text in states
        for event in lifecycle.observe(replace(facts(), unmirrored=frozenset(names), unmirrored_text=text), now=0.0)
    ] == [Occurrence(Reason.UNMIRRORED, "Warning", text) for text in ("one image", "two registries")]


def test_failure_is_reported_once() -> None:
    lifecycle = Lifecycle()
    assert lifecycle.fails("address in use") == Occurrence(Reason.FAILED, "Warning", "address in use")
    assert lifecycle.fails("and again") is None
    assert reported(lifecycle, facts("b", "b", 1)) == []


@st.composite
def observations(draw: st.DrawFn) -> tuple[float, NodeState]:
    """Seconds since the last observation, and the state. There may be a filter of a node that has just failed."""
    members = st.frozensets(st.sampled_from(NAMES), max_size=3)
    alive = draw(st.one_of(st.just(frozenset()), members))
    return draw(st.floats(0.0, 40.0)), NodeState(alive, draw(members), draw(st.sampled_from([0, 0, 1])))


class Model:
    """Which events are allowed after the previous observations and events."""

    def __init__(self) -> None:
        self.connected = self.has_peers = False
        self.active = 0
        self.alone_since: float | None = None

    def check(self, one: Occurrence, observed: NodeState, now: float) -> None:
        """Check an event that was reported for this observation."""
        match one.reason:
            case Reason.CONNECTED if observed.exchanged & observed.alive:
                assert not self.has_peers
                self.connected = self.has_peers = True
            case Reason.CONNECTED:
                assert not self.connected
                assert not observed.alive
                assert self.alone_since is not None
                assert now - self.alone_since >= ALONE_SECONDS
                self.connected = True
            case Reason.ACTIVE:
                assert self.has_peers
                assert observed.from_peers > 0
                self.active += 1
            case Reason.DISCONNECTED:
                assert self.has_peers
                assert not observed.alive
                assert one.kind == "Warning"
                self.has_peers = False
            case _:
                pytest.fail(f"unexpected event of a serving node: {one.reason}")

    def check_nothing_is_missing(self, observed: NodeState, now: float) -> None:
        """Check that all events that are due after this observation were reported."""
        assert self.has_peers >= bool(observed.exchanged & observed.alive)
        assert not (self.has_peers and not observed.alive)
        assert self.active == 1 or not (self.has_peers and observed.from_peers)
        if observed.alive:
            self.alone_since = None
        elif self.alone_since is None:
            self.alone_since = now
        elif now - self.alone_since >= ALONE_SECONDS:
            assert self.connected


@given(history=st.lists(observations(), max_size=40))
def test_events_match_model(history: list[tuple[float, NodeState]]) -> None:
    lifecycle, model, now = Lifecycle(), Model(), 0.0
    for seconds, observed in history:
        now += seconds
        for one in lifecycle.observe(observed, now=now):
            model.check(one, observed, now)
        model.check_nothing_is_missing(observed, now)
    assert model.active <= 1
    assert (lifecycle.leaves() is not None) <= model.connected
    assert lifecycle.leaves() is None


@given(history=st.lists(observations(), max_size=20), is_shutdown=st.booleans())
def test_no_events_after_end(history: list[tuple[float, NodeState]], is_shutdown: bool) -> None:
    lifecycle = Lifecycle()
    for number, (_, observed) in enumerate(history):
        lifecycle.observe(observed, now=float(number))
    if is_shutdown:
        lifecycle.leaves()
    else:
        assert lifecycle.fails("why") is not None
    assert [lifecycle.observe(observed, now=1000.0 + seconds) for seconds, observed in history] == [[]] * len(history)
