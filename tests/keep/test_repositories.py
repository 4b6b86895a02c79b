"""What consent learns about the keepers of a scope."""

from unittest.mock import Mock

import pytest

from app.content.names import Name
from app.keep.formats import AdvertisementKind
from app.keep.repositories import KeptRepositories


@pytest.mark.parametrize(
    ("keepers", "failing", "expected"),
    [
        pytest.param({"a", "b"}, set(), True, id="no failure"),
        pytest.param({"a", "b"}, {"a"}, False, id="only one keeper has seen the 404"),
        pytest.param({"a"}, {"c"}, True, id="a node without a copy fails"),
        pytest.param(set(), set(), False, id="no keeper"),
    ],
)
def test_scope_is_ready_until_any_keeper_fails(keepers: set[str], failing: set[str], expected: bool) -> None:
    advertisements = Mock(nodes={AdvertisementKind.FAILS.about("goal"): failing}.get)
    listed = Mock(
        goals_in=lambda _scope: [Mock(id="goal")], keepers=lambda _goal: keepers, advertisements=advertisements
    )
    assert KeptRepositories(Mock(list=listed), Mock()).is_ready(Name("scope")) is expected
