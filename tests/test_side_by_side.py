"""Tests that run at the same time, and report separately."""

import pytest

pytest_plugins = ["pytester"]

TESTS = """
import threading
import pytest
from tests.support.side_by_side import side_by_side

@pytest.fixture(scope="module")
def meeting():
    return threading.Barrier(3, timeout=60)

@pytest.fixture(scope="module")
def missing():
    pytest.skip("a program is missing")

@side_by_side
@pytest.mark.parametrize("outcome", ["passes", "fails", "skips"])
def test_meets(meeting, tmp_path, outcome):
    (tmp_path / "own").touch(exist_ok=False)
    meeting.wait()
    if outcome == "skips":
        pytest.skip("root is missing")
    assert outcome == "passes"

@side_by_side
def test_needs(missing):
    pass

@side_by_side
def test_deselected(meeting):
    meeting.abort()
"""


def test_selected_tests_run_together_and_have_their_own_outcomes(pytester: pytest.Pytester) -> None:
    file = pytester.makepyfile(TESTS)
    run = pytester.inline_run(file, "-k", "not deselected", "--disable-plugin-autoload")
    names = [[report.head_line for report in reports] for reports in run.listoutcomes()]
    assert names == [["test_meets[passes]"], ["test_meets[skips]", "test_needs"], ["test_meets[fails]"]]
