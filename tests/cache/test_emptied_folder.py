"""An operator frees disk space with `rm -rf /var/lib/peerd/*` while the node runs."""

import os
import shutil
from pathlib import Path

import pytest

from tests.content.core import FakeSource, pattern, running_core

CHUNK = 4096


@pytest.mark.parametrize("deleted", ["*", "**/data"], ids=["all files", "only data files"])
async def test_deleted_files_are_fetched_and_cached_again(deleted: str, tmp_path: Path) -> None:
    data = pattern(3 * CHUNK + 1)
    async with running_core(tmp_path, [FakeSource(data)], chunk_size=CHUNK) as core:
        for _ in range(2):
            content, entry = await core.cached(data)
        for path in list(core.cache.layout.root.glob(deleted)):
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()
        assert await core.read(content, entry) == data
        await core.settled()
        assert core.cache.used_bytes == 0
        file = entry.file()
        assert "memfd" not in os.readlink(f"/proc/self/fd/{file.fileno()}"), "large files do not fit into memory"
        _, entry = await core.cached(data)
        assert core.cache.used_bytes == len(data)
        folder = entry.folder
        core.cache.forget(entry)
        assert folder is not None
        assert not folder.exists(), "the next start would load it again"
