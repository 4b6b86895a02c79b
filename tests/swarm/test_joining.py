"""Tests of `joining`: the incarnation number of a node."""

import time
from pathlib import Path

import pytest

from app.swarm.joining import next_incarnation


def test_the_incarnation_grows_even_if_the_clock_was_set_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the others would ignore the node as an outdated incarnation."""
    first = next_incarnation(tmp_path / "life")
    now = time.time()
    monkeypatch.setattr(time, "time", lambda: now - 3600)
    second = next_incarnation(tmp_path / "life")
    assert first < second < next_incarnation(tmp_path / "life")


@pytest.mark.parametrize("left", ["", "12x", "\0"])
def test_a_damaged_incarnation_file_is_no_error(tmp_path: Path, left: str) -> None:
    (tmp_path / "life").write_text(left)
    assert next_incarnation(tmp_path / "life") > 1_700_000_000_000
