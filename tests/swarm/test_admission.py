"""Tests of `admission`: the limit of parallel uploads, and the alternates of a busy node."""

import pytest

from app.swarm.policy.admission import ALTERNATES_MAX, Admission
from tests.support.clock import Clock


def of_other_chunks(admission: Admission) -> int:
    """Return how many uploads are admitted of chunks that other nodes have already received from here."""
    for chunk in range(100):
        admission.add_receiver("others", chunk, "a")
    return sum(admission.admit("others", chunk, 1) for chunk in range(100))


def test_uploads_are_admitted_up_to_the_limit() -> None:
    admission = Admission(uploads_max=6, rate_max=None, clock=Clock())
    assert [admission.admit("c", chunk, 1) for chunk in range(7)] == [True] * 6 + [False]
    admission.ended("c", 0)
    assert admission.admit("c", 6, 1)


@pytest.mark.parametrize(
    ("uploads_max", "of_any", "more_of_new_ones"),
    [(2, 2, 0), (10, 8, 2), (16, 8, 4), (64, 32, 16)],
)
def test_new_chunks_may_use_additional_places(uploads_max: int, of_any: int, more_of_new_ones: int) -> None:
    admission = Admission(uploads_max=uploads_max, rate_max=None, clock=Clock())
    assert of_other_chunks(admission) == of_any
    assert sum(admission.admit("c", chunk, 1) for chunk in range(100)) == more_of_new_ones


def test_a_chunk_counts_as_new_until_it_has_a_receiver() -> None:
    admission = Admission(uploads_max=16, rate_max=None, clock=Clock())
    of_other_chunks(admission)
    assert [admission.admit("c", 0, 1), admission.admit("c", 0, 1)] == [True, False], "it is being sent"
    admission.ended("c", 0)
    assert admission.admit("c", 0, 1), "the upload did not begin"
    admission.ended("c", 0)
    admission.add_receiver("c", 0, "b")
    assert not admission.admit("c", 0, 1)


def test_the_rate_limit_holds_over_time() -> None:
    clock = Clock()
    admission = Admission(uploads_max=100, rate_max=1000, clock=clock)
    sent = 0
    for _ in range(1000):
        clock.now += 0.01
        if admission.admit("c", 0, 100):
            sent += 100
            admission.ended("c", 0)
    assert 9_500 <= sent <= 11_500, "10 s at 1,000 bytes per second, plus a burst of one second"


def test_a_busy_node_names_recent_receivers_of_the_chunk() -> None:
    admission = Admission(uploads_max=1, rate_max=None, clock=Clock())
    for name in "abcdefgh":
        admission.add_receiver("c", 3, name)
    admission.add_receiver("c", 3, "b")
    assert admission.alternates("c", 3, "x") == ["b", "h", "g", "f"][:ALTERNATES_MAX]
    assert "h" not in admission.alternates("c", 3, "h"), "no node is referred to itself"
    assert admission.alternates("c", 4, "x") == []


@pytest.mark.parametrize(("link_share", "uploads"), [(1.0, 8), (0.8, 5), (0.01, 3)])
def test_slow_links_have_fewer_uploads_at_once(link_share: float, uploads: int) -> None:
    admission = Admission(uploads_max=16, rate_max=None, clock=Clock(), link_share=lambda: link_share)
    assert of_other_chunks(admission) == uploads


def test_waiting_clients_leave_places_for_chunks_that_no_other_node_has() -> None:
    admission = Admission(uploads_max=16, rate_max=None, clock=Clock())
    of_other_chunks(admission)
    assert sum(admission.admit("others", chunk, 1 << 20, is_awaited=True) for chunk in range(50, 100)) == 1
    assert admission.admit("new", 0, 1 << 20)


@pytest.mark.parametrize(("size", "admitted"), [(1 << 20, 3), (128 << 10, 16)])
def test_a_chunk_that_all_wait_for_goes_to_few_at_once_unless_it_is_small(size: int, admitted: int) -> None:
    admission = Admission(uploads_max=16, rate_max=None, clock=Clock())
    assert sum(admission.admit("c", 0, size, is_awaited=True) for _ in range(100)) == admitted
