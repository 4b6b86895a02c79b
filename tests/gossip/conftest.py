"""Fixtures for the gossip tests."""

from pathlib import Path

import pytest

from tests.gossip.nodes import Authority


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "ca")


@pytest.fixture
def other_authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "other")
