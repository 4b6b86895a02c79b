"""Loads the entries that earlier runs left in a cache folder, if they can be trusted.

It completes changes that were interrupted when the process ended. It blocks, so it runs in a thread.
"""

import logging
import shutil
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from app.cache.entry import Entry
from app.cache.layout import Layout
from app.content.key import ContentKey

log = logging.getLogger(__name__)


def load_entries(layout: Layout, *, chunk_size: int, clock: Callable[[], float], is_shared: bool) -> Iterator[Entry]:
    """Load all entries, and delete damaged ones.

    `clock` is that of the cache; `is_shared`: whether a former owner still reads them.
    """
    for folder in list(layout.contents()):
        try:
            entry = _load(layout, folder, chunk_size)
            if entry.present:
                age = time.time() - (entry.folder or folder).joinpath("data").stat().st_mtime
                entry.last_read = clock() - max(0.0, age)  # The system clock may have been set back.
            entry.is_shared = is_shared
            entry.protect_sent()
        except (ValueError, OSError) as error:
            log.warning("dropped %s from the cache: %s", folder.name[:12], error)
            shutil.rmtree(folder, ignore_errors=True)
            continue
        yield entry


def _load(layout: Layout, folder: Path, chunk_size: int) -> Entry:
    entry = Entry.load(folder)
    meta = entry.meta
    if meta.chunk_size != chunk_size:
        raise ValueError(f"its chunks have {meta.chunk_size} bytes, but --chunk-size is {chunk_size}")
    if entry.verified and entry.proof() != meta.proof:
        _demote(layout, entry)
    elif folder != layout.content(meta.key):
        if not entry.verified:
            raise ValueError("its folder belongs to other content")
        _move(entry, layout.content(meta.key))  # `promote` was interrupted.
    return entry


def _demote(layout: Layout, entry: Entry) -> None:
    """Treat an entry as unverified, because some of its checksums are missing or differ from the verified ones.

    After a power loss, the disk may have returned older records, including the checksums of chunks that a peer forged.
    Where a checksum is missing, a peer could send anything.
    """
    digest = entry.meta.digest
    if digest is None:
        raise ValueError("it is marked as verified but has no digest")
    key = ContentKey.of_unverified(digest, entry.meta.source) if entry.meta.key.is_promoted else entry.meta.key
    _move(entry, layout.content(key))
    entry.replace_meta(replace(entry.meta, key=key, verified=False, proof=None))


def _move(entry: Entry, folder: Path) -> None:
    if entry.folder is not None:
        folder.parent.mkdir(parents=True, exist_ok=True)
        entry.folder.rename(folder)
    entry.folder = folder
