"""The decisions about kept content. `tests/search/histories` checks that nodes follow them."""

import pytest

from app.keeping.rules import SeenVersion, may_give_up, version_to_keep


def test_version_that_was_seen_last_wins_in_any_order() -> None:
    old, new, tied = SeenVersion("b", 1.0), SeenVersion("a", 2.0), SeenVersion("c", 2.0)
    assert version_to_keep([old, new], None) == version_to_keep([new, old], None) == new
    assert version_to_keep([new, tied], None) == version_to_keep([tied, new], None)


def test_version_that_no_node_keeps_counts_only_without_a_holder() -> None:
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
