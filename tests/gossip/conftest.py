"""Fixtures for the gossip tests."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from tests.gossip.nodes import Authority
from tests.support.tables import Figures

TOLERANCE = 10
"""Tests wait this many times longer than the documented times, because machines may be busy, and print the measured
times."""


@pytest.fixture
def until(figures: Figures) -> Callable[..., Awaitable[None]]:
    """Poll until a condition holds; on time-out, the test fails with the last value.

    `label` adds the duration under this name to the table at the end of the test run.
    """

    async def poll(holds: Callable[[], object], *, within_s: float = 10.0, label: str | None = None) -> None:
        began = time.monotonic()
        while not (value := holds()):
            assert time.monotonic() < began + TOLERANCE * within_s, f"not within {TOLERANCE * within_s} s: {value!r}"
            await asyncio.sleep(0.01)
        if label is not None:
            seconds = time.monotonic() - began
            figures("Seconds until members know", {"what": label, "seconds": f"{seconds:.2f}", "goal": within_s})

    return poll


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "ca")


@pytest.fixture
def other_authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "other")
