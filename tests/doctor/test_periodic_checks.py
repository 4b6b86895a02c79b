"""A running node has the faults of its disk and of overlaybd in its list."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from app.cache.capacity import DiskCapacity, DiskSpace
from app.doctor import periodic_checks
from app.doctor.periodic_checks import REFUSAL_SECONDS, PeriodicChecks
from app.settings import load_settings
from tests.support.virtual_time import in_virtual_time

GIB = 1 << 30


async def at_once(function: Callable[[], Any]) -> Any:
    return function()


def node(free: int = 50 * GIB, spare: int = 40 * GIB, refused: int = 0, quota: int = 10 * GIB) -> PeriodicChecks:
    cache: Any = SimpleNamespace(capacity=DiskCapacity(DiskSpace(100 * GIB, free), free - spare, spare), quota=quota)
    return PeriodicChecks(load_settings({"cache_dir": "/cache"}, {}), cache, lambda: refused, at_once)


async def watch(loop: Callable[[], Awaitable[None]], seconds: float = 1.0) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(loop(), seconds)


@pytest.mark.parametrize(
    ("facts", "seconds", "expected"),
    [
        ({}, 1, []),
        ({"spare": GIB}, 1, []),
        ({"quota": 90 * GIB}, 1, []),
        ({"quota": 91 * GIB}, 1, ["warning the disk is too small for a cache of 91.0 GiB"]),
        ({"spare": -GIB}, 1, ["warning other programs leave no room for the cache"]),
        ({"free": GIB // 2, "spare": -GIB, "refused": 1}, 1, ["failed the cache disk is full"]),
        (
            {"spare": -GIB, "refused": 1},
            1,
            ["failed writes to the cache disk fail, so peers get no new chunks from this node"],
        ),
        ({"refused": 1}, REFUSAL_SECONDS + 1, []),
    ],
    ids=[
        "good",
        "a smaller cache",
        "fits on the empty disk",
        "never fits",
        "no room",
        "full",
        "write errors",
        "write errors long ago",
    ],
)
@in_virtual_time
async def test_gravest_fault_of_the_disk(facts: dict[str, int], seconds: float, expected: list[str]) -> None:
    watched = node(**facts)
    await watch(watched.watch_disk, seconds)
    assert [f"{one.verdict} {one.seen}" for one in watched.disk] == expected


@in_virtual_time
async def test_read_only_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=os.ST_RDONLY))
    watched = node(refused=1)
    await watch(watched.watch_disk)
    assert [one.seen for one in watched.disk] == ["/cache is on a read-only disk"]


@pytest.mark.parametrize(("config", "count"), [("{", 1), ("{}", 0)], ids=["invalid", "without a proxy"])
@in_virtual_time
async def test_overlaybd(config: str, count: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "overlaybd.json").write_text(config)
    monkeypatch.setattr(periodic_checks, "USUAL_CONFIG", tmp_path / "overlaybd.json")
    watched = node()
    await watch(watched.watch_files)
    assert len(watched.overlaybd) == count
