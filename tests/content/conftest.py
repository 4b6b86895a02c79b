import errno
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from app.cache import folios
from app.cache.open_file import OpenFile


@pytest.fixture
def executor() -> Iterator[ThreadPoolExecutor]:
    """Threads in which fake sources send."""
    with ThreadPoolExecutor(8) as executor:
        yield executor


@pytest.fixture
def small_folios(monkeypatch: pytest.MonkeyPatch) -> None:
    """For caches of a few KiB: with normal folios, all chunks of a file would be evicted together."""
    monkeypatch.setattr(folios, "FOLIO_BYTES", 1024)


@pytest.fixture
def no_holes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A file system that cannot free or find unused parts of a file, such as vfat (fallocate(2), lseek(2))."""

    def fail(*_: object) -> None:
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")

    def next_data(file: OpenFile, offset: int) -> int | None:
        return offset if offset < os.fstat(file.fileno()).st_size else None

    monkeypatch.setattr(OpenFile, "_fallocate", fail)
    monkeypatch.setattr(OpenFile, "next_data", next_data)


@pytest.fixture
def fast_link(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every run reaches its chunks in time, however busy the machine is."""
    monkeypatch.setattr("app.fetching.runs.NEAR_SECONDS", 1e6)
    monkeypatch.setattr("app.fetching.runs.SOON_SECONDS", 1e6)
