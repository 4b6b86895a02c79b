"""The states of a layer in transit, and rules that hold for the next step in every situation."""

from dataclasses import fields
from itertools import product

import pytest

from app.cache.transit.states import (
    CALM_SECONDS,
    LISTING_SECONDS_MAX,
    READING_STALL_SECONDS,
    REFETCH_SECONDS,
    STALL_SECONDS,
    LayerState,
    Situation,
    StoreAttempt,
    TransitStep,
    WriteBehind,
    next_step,
)

FLAGS = [field.name for field in fields(Situation) if field.type is bool]
COPIES = {TransitStep.COPY_WINDOW, TransitStep.COPY_SLOWLY, TransitStep.COPY_KEPT, TransitStep.REFETCH}


@pytest.mark.parametrize(
    ("stored", "has_readers", "now", "state"),
    [
        (1, False, STALL_SECONDS - 1, LayerState.PULLING),
        (1, False, STALL_SECONDS, LayerState.RESTING),
        (1, True, STALL_SECONDS, LayerState.PULLING),
        (1, True, READING_STALL_SECONDS, LayerState.RESTING),
        (2, True, 0, LayerState.RESTING),
        (2, False, LISTING_SECONDS_MAX, LayerState.ABANDONED),
    ],
)
def test_state_of_an_existing_file(stored: int, has_readers: bool, now: float, state: LayerState) -> None:
    attempt = StoreAttempt(chunks=2, stored=stored, grew_at=0)
    assert attempt.state(now, any_pulled_at=0, has_readers=has_readers) is state


@pytest.mark.parametrize(
    ("any_pulled_at", "now", "state"),
    [
        (0, CALM_SECONDS, LayerState.DELETED),
        (0, CALM_SECONDS + 1, LayerState.ABANDONED),
        (2, CALM_SECONDS + 1, LayerState.DELETED),
        (LISTING_SECONDS_MAX, LISTING_SECONDS_MAX, LayerState.ABANDONED),
    ],
)
def test_state_of_a_deleted_file(any_pulled_at: float, now: float, state: LayerState) -> None:
    attempt = StoreAttempt(chunks=2, stored=1, grew_at=0, deleted_at=1)
    assert attempt.state(now, any_pulled_at=any_pulled_at, has_readers=True) is state


@pytest.mark.parametrize(
    ("known", "has_readers", "any_pulled_at", "now", "state"),
    [
        ({"may_skip": True}, True, 0, 0, LayerState.WRITING),
        ({"may_skip": True, "has_disk_lagged": True}, True, 0, 0, LayerState.PULLING),
        ({"may_skip": True, "has_disk_lagged": True}, True, 0, READING_STALL_SECONDS, LayerState.RESTING),
        ({"has_disk_lagged": True}, True, 0, 0, LayerState.RESTING),
        ({}, True, 0, LISTING_SECONDS_MAX, LayerState.RESTING),
        ({}, False, 1, CALM_SECONDS, LayerState.RESTING),
        ({}, False, 0, CALM_SECONDS, LayerState.ABANDONED),
        ({}, False, LISTING_SECONDS_MAX, LISTING_SECONDS_MAX, LayerState.ABANDONED),
        ({"failed_at": 1}, False, 0, REFETCH_SECONDS, LayerState.RESTING),
    ],
)
def test_state_of_a_file_that_is_written_behind(
    known: dict[str, float], has_readers: bool, any_pulled_at: float, now: float, state: LayerState
) -> None:
    behind = WriteBehind(read_at=0, **known)
    assert behind.state(now, any_pulled_at=any_pulled_at, has_readers=has_readers) is state


def steps_if(*states: LayerState, **known: bool) -> set[TransitStep]:
    """The next steps of all situations with these values, in these states or else in any."""
    unknown = [name for name in FLAGS if name not in known]
    return {
        next_step(Situation(state=state, **known, **dict(zip(unknown, values, strict=True))))
        for state in states or LayerState
        for values in product((False, True), repeat=len(unknown))
    }


def test_only_kept_content_is_written_during_its_pull() -> None:
    assert steps_if(LayerState.PULLING, is_kept=False, is_removed=False) == {TransitStep.WAIT}


def test_removed_entry_is_never_written() -> None:
    assert not steps_if(is_removed=True) & COPIES


def test_transit_does_not_end_while_its_bytes_are_needed() -> None:
    assert TransitStep.END not in steps_if(holds_bytes=True, is_removed=False) | steps_if(
        holds_bytes=True, is_in_use=True
    )


def test_skipped_chunks_are_not_forgotten_and_wait_for_their_turn() -> None:
    assert TransitStep.END not in steps_if(has_skipped=True, is_kept=False, is_removed=False)
    assert TransitStep.REFETCH not in steps_if(has_turn=False) | steps_if(has_skipped=False)


def test_kept_content_waits_only_after_a_refusal() -> None:
    assert steps_if(is_kept=True, is_removed=False, holds_bytes=True, was_refused=False) == {TransitStep.COPY_KEPT}
