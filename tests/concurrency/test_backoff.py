"""The pause after failures."""

from app.concurrency.backoff import backoff_seconds


def test_pause_doubles_up_to_the_longest() -> None:
    assert [backoff_seconds(failures, first=0.5, longest=3) for failures in range(5)] == [0.5, 1, 2, 3, 3]


def test_pause_stays_the_longest_after_any_number_of_failures() -> None:
    assert backoff_seconds(10**9, first=0.001, longest=3600) == 3600
