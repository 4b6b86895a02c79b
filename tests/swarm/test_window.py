"""Tests of `window`: how many chunks a node requests from upstream in parallel."""

from hypothesis import given
from hypothesis import strategies as st

from app.swarm.policy.window import AT_ONCE_FIRST, AT_ONCE_MAX, IDLE_SECONDS, TOGETHER, Window


def room(window: Window, others: int = 0) -> int:
    """Return how many more chunks may be requested now."""
    begun = 0
    while window.has_room(others):
        window.begin(0.0)
        begun += 1
    for _ in range(begun):
        window.end(0.0, received=False)
    return begun


def grown() -> Window:
    window = Window()
    for _ in range(AT_ONCE_MAX):
        window.begin(0.0)
        window.end(0.0, received=True)
    return window


def test_the_limit_starts_at_two_and_grows_with_each_received_chunk() -> None:
    window = Window()
    rooms = [room(window)]
    for _ in range(10):
        window.begin(0.0)
        window.end(0.0, received=True)
        rooms.append(room(window))
    assert rooms == [2, 3, 4, 5, 6, 7, 8, 8, 8, 8, 8]


def test_failed_requests_do_not_raise_the_limit() -> None:
    window = Window()
    window.begin(0.0)
    window.end(0.0, received=False)
    assert room(window) == 2


def test_the_limit_is_shared_with_known_other_nodes() -> None:
    assert [room(grown(), others) for others in (0, 1, 2, 3, 7, 999)] == [8, 4, 2, 2, 1, 1]


def test_the_limit_starts_again_after_an_idle_period() -> None:
    window = grown()
    window.begin(IDLE_SECONDS)
    assert room(window) == AT_ONCE_MAX - 1
    window.end(IDLE_SECONDS, received=False)
    window.begin(2.1 * IDLE_SECONDS)
    assert room(window) == AT_ONCE_FIRST - 1


@given(st.lists(st.tuples(st.booleans(), st.integers(0, 20)), max_size=60))
def test_each_node_may_always_request_one_chunk_but_not_more_than_its_share(steps: list[tuple[bool, int]]) -> None:
    window, in_flight = Window(), 0
    for begins, others in steps:
        if begins and window.has_room(others):
            assert in_flight < max(1, TOGETHER // (1 + others))
            window.begin(0.0)
            in_flight += 1
        elif in_flight:
            window.end(0.0, received=True)
            in_flight -= 1
        assert in_flight or window.has_room(others)
