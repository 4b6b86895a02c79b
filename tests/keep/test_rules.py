"""The decisions about kept content. `tests/search/histories` checks that nodes follow them."""

import pytest

from app import keep
from app.errors import UpstreamDenied, UpstreamDown, UpstreamUnavailable
from app.keep.rules import (
    CopyState,
    Deleted,
    Followed,
    LookupFailed,
    Outage,
    Resolved,
    SeenVersion,
    may_give_up,
    next_step,
    refusal_after,
    version_to_keep,
)


@pytest.mark.parametrize("copy", CopyState)
def test_next_step_is_as_in_the_theory_of_operation(copy: CopyState) -> None:
    version = SeenVersion("a", 1.0)
    columns = [[Resolved()], [Outage(), Deleted(version), Followed(version)], [LookupFailed(UpstreamUnavailable("no"))]]
    rows = [line.replace(",", "").split() for line in (keep.__doc__ or "").splitlines()]
    assert ["copy", *(type(answer).__name__ for column in columns for answer in column)] in rows
    steps = [step for column in columns for step in {next_step(copy, answer).name for answer in column}]
    assert [copy.name, *steps] in rows


def test_version_that_was_seen_last_wins_in_any_order() -> None:
    old, new, tied = SeenVersion("b", 1.0), SeenVersion("a", 2.0), SeenVersion("c", 2.0)
    assert version_to_keep([old, new], None) == version_to_keep([new, old], None) == new
    assert version_to_keep([new, tied], None) == version_to_keep([tied, new], None)


def test_version_that_no_node_keeps_counts_only_without_a_keeper() -> None:
    kept, seen = SeenVersion("a", 1.0), SeenVersion("b", 2.0)
    assert (version_to_keep([kept], seen), version_to_keep([], seen), version_to_keep([], None)) == (kept, seen, None)


@pytest.mark.parametrize(
    ("is_spare", "is_short", "is_at_upstream", "alone", "with_successor"),
    [
        pytest.param(False, False, True, False, False, id="wanted here"),
        pytest.param(True, False, None, False, True, id="spare"),
        pytest.param(False, True, True, True, True, id="no room"),
        pytest.param(False, True, None, False, True, id="no room in an outage"),
        pytest.param(False, True, False, False, False, id="no room, and deleted"),
        pytest.param(True, True, False, False, True, id="no room, deleted, and spare"),
    ],
)
def test_giving_up(
    is_spare: bool, is_short: bool, is_at_upstream: bool | None, alone: bool, with_successor: bool
) -> None:
    found = [
        may_give_up(is_spare=is_spare, is_short=is_short, is_at_upstream=is_at_upstream, has_successor=one)
        for one in (False, True)
    ]
    assert found == [alone, with_successor]


def test_denial_and_its_time_outlast_a_later_outage() -> None:
    denial = refusal_after(LookupFailed(UpstreamDenied("401", status=401)), None, now=0.0)
    assert denial is not None
    assert denial.startswith("401, since 1970-01-01")
    for later in (Outage(), LookupFailed(UpstreamDown("503"))):
        assert refusal_after(later, denial, now=3600.0) == denial
    assert refusal_after(Resolved(SeenVersion("v1", 0.0)), denial, now=3600.0) is None
