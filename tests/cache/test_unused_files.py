"""Files that only garbage refers to are closed, also on a node that allocates nothing any more."""

import gc
import weakref
from collections.abc import Callable
from pathlib import Path

import pytest

from app.cache.disk_watch import UNUSED_SECONDS
from app.cache.open_file import DataFile, MemoryFile, OpenFile, nameless
from tests.content.core import running_core
from tests.support.clock import Clock


@pytest.mark.parametrize(
    "opened",
    [lambda folder: DataFile.open(str(folder / "data"), may_create=True), nameless, lambda _: MemoryFile("test")],
    ids=["cached", "unnamed", "in memory"],
)
async def test_a_file_in_a_reference_cycle_is_closed_on_an_idle_node(
    tmp_path: Path, opened: Callable[[Path], OpenFile]
) -> None:
    clock = Clock()
    async with running_core(tmp_path / "cache", [], clock=clock) as core:
        gc.disable()
        try:
            error = LookupError(opened(tmp_path))
            error.__cause__, file = error, weakref.ref(error.args[0])
            del error
            core.cache.watch.close_unused_files()
            assert file() is not None
            clock.now += UNUSED_SECONDS
            core.cache.watch.close_unused_files()
            assert file() is None
        finally:
            gc.enable()
