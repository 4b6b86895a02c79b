"""Slow is not dead: time-outs for peers follow the usual delay."""

from types import SimpleNamespace

import pytest

from app.swarm.client import peer_client
from app.swarm.policy.deadline import RESPONSE_SECONDS
from app.swarm.policy.delays import SAMPLE_SECONDS, SECONDS_MAX, STARVED_HALF_LIFE_SECONDS, STARVED_SECONDS_MIN, Delays
from app.swarm.policy.transfer_watch import CHECK_SECONDS, RequestState, TransferWatch
from peerd_gossip import Member
from tests.support.clock import Clock


def given_up_after(delays: list[float], *, age: float = 0.0) -> float:
    clock = Clock()
    recent, watch, now = Delays(clock), TransferWatch(1 << 20, None, 0.0), CHECK_SECONDS
    for delay in delays:
        recent.add(delay)
    clock.now += age
    while watch.check(None, now, recent.timeout()) is not RequestState.STALLED:
        now += CHECK_SECONDS
    return now


@pytest.mark.parametrize(
    ("delays", "seconds"),
    [
        pytest.param([], RESPONSE_SECONDS, id="nothing is known"),
        pytest.param([0.005] * 30, RESPONSE_SECONDS, id="a healthy cluster"),
        pytest.param([0.005] * 28 + [1.9] * 4, RESPONSE_SECONDS, id="one slow node"),
        pytest.param([0.1, 0.8] * 16, 8.0, id="an overloaded cluster"),
        pytest.param([60.0] * 32, SECONDS_MAX, id="no wait is endless"),
    ],
)
def test_silent_node_is_given_up(delays: list[float], seconds: float) -> None:
    assert given_up_after(delays) == pytest.approx(seconds, abs=CHECK_SECONDS)


@pytest.mark.parametrize(
    ("delays", "is_overloaded"),
    [
        pytest.param([5.0], False, id="one late response"),
        pytest.param([0.005] * 28 + [5.0] * 4, False, id="one slow node"),
        pytest.param([0.5] * 32, False, id="distant nodes"),
        pytest.param([0.1, 2.0] * 4, True, id="many late responses"),
    ],
)
def test_overload_is_observed(delays: list[float], is_overloaded: bool) -> None:
    clock = Clock()
    recent = Delays(clock)
    for delay in delays:
        recent.add(delay)
    assert recent.is_overloaded() is is_overloaded
    clock.now += SAMPLE_SECONDS
    assert not recent.is_overloaded()


def test_starvation_is_an_overload_before_any_response() -> None:
    clock = Clock()
    recent = Delays(clock)
    recent.starved(STARVED_SECONDS_MIN)
    assert recent.is_overloaded()
    clock.now += STARVED_HALF_LIFE_SECONDS
    assert not recent.is_overloaded()


@pytest.mark.parametrize(
    ("took", "timeout"),
    [pytest.param(1.1, 0.0, id="a machine without power"), pytest.param(4.0, SECONDS_MAX, id="this node has no CPU")],
)
def test_a_late_timeout_of_a_connection_shows_overload(
    monkeypatch: pytest.MonkeyPatch, took: float, timeout: float
) -> None:
    clock = Clock()

    def time_out(*_: object) -> None:
        clock.now += took
        raise TimeoutError

    monkeypatch.setattr(peer_client, "time", SimpleNamespace(monotonic=clock))
    monkeypatch.setattr(peer_client, "dial", time_out)
    recent = Delays(clock)
    with pytest.raises(TimeoutError):
        peer_client._connect(Member("other", 1, "127.0.0.1:1", "127.0.0.1:2"), None, recent, 1.0)
    assert recent.timeout() == timeout


@pytest.mark.parametrize(("delays", "seconds"), [([], 1.0), ([0.005], 0.3), ([0.06], 0.6), ([0.4], 1.0)])
def test_connections_get_less_time_only_where_they_are_quick(delays: list[float], seconds: float) -> None:
    recent = Delays(Clock())
    for delay in delays:
        recent.connected("near", delay)
        recent.add(2.0)  # A busy node's kernel still accepts at once.
    assert recent.connect_seconds("another") == pytest.approx(seconds)


def test_far_node_gets_the_full_time_among_near_ones() -> None:
    recent = Delays(Clock())
    for _ in range(10):
        recent.connected("near", 0.001)
    recent.connected("far", 0.36)
    assert [recent.connect_seconds(one) for one in ("near", "far")] == [0.3, 1.0]
    recent.connected("far", 0.001)
    assert recent.connect_seconds("far") == 0.3


def test_own_starvation_outweighs_quick_responses_and_fades() -> None:
    clock = Clock()
    recent = Delays(clock)
    for _ in range(32):
        recent.add(0.005)
    recent.starved(0.1)
    assert not recent.is_starved()
    recent.starved(7.9)
    assert (recent.timeout(), recent.is_starved()) == (pytest.approx(8), True)
    clock.now += 4 * STARVED_HALF_LIFE_SECONDS
    assert (recent.timeout(), recent.is_starved()) == (pytest.approx(0.5), False)
    recent.starved(100)
    assert recent.timeout() == SECONDS_MAX


@pytest.mark.parametrize(("starved_seconds", "rests"), [(0.0, [0, 0, 0, 0, 0, 0]), (1000.0, [0, 1, 3, 7, 10, 0])])
def test_only_an_overloaded_node_rests_longer_the_longer_it_waits(starved_seconds: float, rests: list[float]) -> None:
    delays, found = Delays(clock := Clock()), []
    delays.starved(starved_seconds)
    for _ in range(5):
        found.append(delays.rest())
        clock.now += found[-1] + 1
    delays.got_bytes()
    assert [*found, delays.rest()] == pytest.approx(rests)


def test_past_overload_is_forgotten() -> None:
    assert given_up_after([1.0] * 32, age=SAMPLE_SECONDS) == pytest.approx(RESPONSE_SECONDS, abs=CHECK_SECONDS)


@pytest.mark.parametrize(
    ("paces", "seconds"), [({"a": 9.0}, 0.0), ({"a": 9.0, "b": 0.5}, 1.5), ({"a": 4.0, "b": 5.0, "c": 0.1}, 12.0)]
)
def test_time_out_grows_only_while_several_peers_send_slowly(paces: dict[str, float], seconds: float) -> None:
    clock = Clock()
    recent = Delays(clock)
    for member, pace in 3 * list(paces.items()):
        recent.sending(member, pace)
    assert recent.timeout() == seconds
    clock.now += SAMPLE_SECONDS
    assert recent.timeout() == 0
