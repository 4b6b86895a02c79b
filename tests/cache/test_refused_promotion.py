"""A blob that is verified while the disk takes no new `meta.json`."""

import errno
import os
from pathlib import Path
from unittest.mock import patch

from app.cache.entry import Entry
from app.content.digest import Digest
from app.content.key import ContentKey
from tests.content.core import CHUNK, FakeSource, RunningCore, pattern, running_core

DATA = pattern(2 * CHUNK)
DIGEST = Digest.of(DATA)


async def verified_on_a_full_disk(core: RunningCore) -> Entry:
    content, entry = core.content(DATA, digest=DIGEST)
    with patch("app.cache.entry.write_whole", side_effect=OSError(errno.ENOSPC, "No space left on device")):
        assert await core.read(content, entry) == DATA
        await core.settled()
    assert core.cache.get(ContentKey.of_digest(DIGEST)) is entry
    return entry


def open_files(folder: Path) -> list[Path]:
    targets = (one.resolve() for one in Path("/proc/self/fd").iterdir())
    return [one for one in targets if one.is_relative_to(folder) and one.name in ("data", "chunks")]


async def test_it_keeps_no_file_open_and_its_folder_is_deleted_with_it(tmp_path: Path) -> None:
    async with running_core(tmp_path, [FakeSource(DATA)]) as core:
        entry = await verified_on_a_full_disk(core)
        core.clock.now += 60
        core.cache.watch.close_unused_files()
        assert open_files(tmp_path) == []
        core.cache.forget(entry)
        assert list(core.cache.layout.contents()) == []


async def test_it_stays_readable_if_a_new_entry_takes_its_folder(tmp_path: Path) -> None:
    async with running_core(tmp_path, [FakeSource(DATA)]) as core:
        entry = await verified_on_a_full_disk(core)
        core.content(DATA, digest=DIGEST)
        file = entry.file()
        assert os.pread(file.fileno(), len(DATA), 0) == DATA
