"""Tests of `ranking`: the order in which nodes are asked, and how long failures count."""

import random

import pytest

from app.swarm.policy.ranking import (
    DENIAL_SECONDS,
    FAILURE_SECONDS,
    FAILURE_SECONDS_MAX,
    LIE_SECONDS,
    LOAD_SECONDS,
    Conduct,
)
from tests.swarm.members import Clock, member

A, B, FAR = member("a", "here"), member("b", "here"), member("far", "there")


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def conduct(clock: Clock) -> Conduct:
    return Conduct(clock, random.Random(1))


def names(conduct: Conduct, *asked, what="chunk", across=True) -> list[str]:
    return [one.name for one in conduct.order(asked, what, zone="here", across=across)]


def test_nodes_of_the_same_zone_come_first(conduct: Conduct) -> None:
    assert names(conduct, FAR, A) == ["a", "far"]
    assert names(conduct, FAR, A, across=False) == ["a"]


def test_the_node_with_the_fewest_running_requests_comes_first(conduct: Conduct) -> None:
    conduct.begin(A)
    assert names(conduct, A, B) == ["b", "a"]
    conduct.end(A)
    assert {tuple(names(conduct, A, B)) for _ in range(50)} == {("a", "b"), ("b", "a")}, (
        "the order of equal nodes is random"
    )


def test_the_pause_after_a_failure_doubles_until_the_node_serves_again(conduct: Conduct, clock: Clock) -> None:
    pause = FAILURE_SECONDS
    for _ in range(10):
        conduct.failed(A)
        assert names(conduct, A) == []
        assert conduct.failing() == {"a"}
        clock.now += pause - 0.01
        assert names(conduct, A) == []
        clock.now += 0.02
        assert names(conduct, A) == ["a"]
        pause = min(2 * pause, FAILURE_SECONDS_MAX)
    conduct.served(A)
    conduct.failed(A)
    clock.now += FAILURE_SECONDS + 0.01
    assert names(conduct, A) == ["a"], "a successful response resets the pause"


def test_a_node_may_fail_for_days(conduct: Conduct, clock: Clock) -> None:
    """For example, a firewall blocks its peer listener, but not its gossip."""
    for _ in range(2000):
        conduct.failed(A)
        clock.now += FAILURE_SECONDS_MAX
    assert names(conduct, A) == ["a"]


def test_requests_that_fail_together_count_as_one_failure(conduct: Conduct, clock: Clock) -> None:
    """For example, a node restarts while it sends eight chunks."""
    for _ in range(8):
        conduct.failed(A)
    clock.now += FAILURE_SECONDS + 0.01
    assert names(conduct, A) == ["a"]


def test_a_failure_does_not_shorten_the_pause_after_false_data(conduct: Conduct, clock: Clock) -> None:
    conduct.sent_false_data(A)
    conduct.failed(A)
    clock.now += LIE_SECONDS - 1
    assert names(conduct, A) == []


def test_the_pause_after_false_data_is_longer(conduct: Conduct, clock: Clock) -> None:
    conduct.sent_false_data(A)
    clock.now += LIE_SECONDS - 1
    assert names(conduct, A) == []
    clock.now += 2
    assert names(conduct, A) == ["a"]


def test_a_node_without_one_chunk_is_still_asked_for_others(conduct: Conduct, clock: Clock) -> None:
    conduct.denied(A, "chunk")
    assert names(conduct, A) == []
    assert names(conduct, A, what="another") == ["a"]
    clock.now += DENIAL_SECONDS + 0.1
    assert names(conduct, A) == ["a"]


def test_a_slow_node_is_asked_after_the_others(conduct: Conduct) -> None:
    for _ in range(20):
        conduct.sent(B, 1 << 20, 0.01)
    conduct.sent(A, 1 << 20, 1.0)
    conduct.begin(B)
    assert names(conduct, A, B) == ["b", "a"]


def test_small_responses_do_not_count_for_the_usual_duration(conduct: Conduct) -> None:
    """An image's configuration of 2 KB comes first; extrapolated from it, a stalled node would be noticed after minutes."""
    conduct.sent(A, 2_000, 0.02)
    assert conduct.usual_seconds(1 << 20) is None
    conduct.sent(A, 1 << 20, 0.1)
    assert conduct.usual_seconds(1 << 20) == pytest.approx(0.1)


def test_the_node_with_the_least_load_comes_first_while_its_report_is_recent(conduct: Conduct, clock: Clock) -> None:
    for _ in range(20):
        conduct.reported_load(A, 9)
        conduct.reported_load(B, 1)
    assert {tuple(names(conduct, A, B)) for _ in range(20)} == {("b", "a")}
    clock.now += LOAD_SECONDS
    assert {tuple(names(conduct, A, B)) for _ in range(50)} == {("a", "b"), ("b", "a")}


def test_a_node_that_lags_comes_last_even_before_its_request_ends(conduct: Conduct) -> None:
    conduct.sent(A, 1 << 20, 0.01)
    conduct.sent(B, 1 << 20, 0.01)
    assert conduct.usual_seconds(1 << 20) == pytest.approx(0.01)
    conduct.lags(A, 0, 0.3)
    assert names(conduct, A, B) == ["b", "a"]


def test_one_chunk_on_an_idle_link_does_not_set_the_usual_duration() -> None:
    conduct = Conduct(lambda: 0.0, random.Random(1))
    for seconds in (0.01, 1.0, 1.0, 1.0):
        conduct.sent(A, 1 << 20, seconds)
    assert conduct.usual_seconds(1 << 20) == pytest.approx(0.32, abs=0.01)


def test_one_slow_chunk_hardly_changes_the_usual_duration() -> None:
    conduct = Conduct(lambda: 0.0, random.Random(1))
    for seconds in [0.01] * 50 + [8.0]:
        conduct.sent(A, 1 << 20, seconds)
    assert conduct.usual_seconds(1 << 20) == pytest.approx(0.015, abs=0.001)


def test_frequent_freezes_do_not_become_the_usual_duration() -> None:
    conduct = Conduct(lambda: 0.0, random.Random(1))
    for seconds in [0.3, 0.005] * 50:
        conduct.sent(A, 1 << 20, seconds)
    assert conduct.usual_seconds(1 << 20) == pytest.approx(0.04, abs=0.01)
