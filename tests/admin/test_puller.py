"""Tests of `puller`: when a pull counts as finished."""

import asyncio
import threading
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import cast
from unittest.mock import AsyncMock

import pytest

from app import puller as puller_module
from app.access.checks.content_access import ContentAccess
from app.cache.layout import Meta
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import FileAtUrl, Location
from app.content.requester import Requester
from app.content.source import Content, Sink, Stat
from app.errors import UpstreamUnavailable
from app.peer_rpc.documents import PullInstruction
from app.puller import Puller, PullJob
from app.resolver.blobs import Found, Readable
from tests.content.core import CHUNK, Behaviour, FakeSource, RunningCore, good, pattern, read, running_core
from tests.support.waiting import hold_until

DATA = pattern(5 * CHUNK + 1)


class OneFile:
    """A library with only this file."""

    def __init__(self, it: RunningCore, data: bytes = DATA) -> None:
        self._heart = it
        self.found = Found(*it.content(data))
        self.was_background = False

    async def find(self, _location: Location) -> Found:
        return self.found

    @asynccontextmanager
    async def reading(self, found: Found, _wanted: Sequence[ByteRange]) -> AsyncIterator[Readable]:
        assert found.entry is not None
        self.was_background = found.content.is_background
        with self._heart.reader.reading(found.content, found.entry) as reading:
            yield reading

    async def at_rest(self, found: Found) -> None:
        assert found.entry is not None
        await self._heart.downloader.at_rest(found.entry)


def puller_of(it: RunningCore, blob_finder: object) -> Puller:
    return Puller(
        it.cache,
        cast("ContentAccess", blob_finder),
        {},
        registry_hosts=(),
        is_announced=lambda _: False,
        renew_login=AsyncMock(),
    )


async def test_a_pull_ends_when_the_chunks_are_stored(tmp_path: Path) -> None:
    may_finish = threading.Event()
    chunk = DATA[:CHUNK]  # A reader continues with a second chunk only when the first is stored.

    def finishes_late(behaviour: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
        good(behaviour, data, span, sink)
        hold_until(may_finish)

    async with running_core(tmp_path, [FakeSource(chunk, [Behaviour(finishes_late)])]) as it:
        blob_finder = OneFile(it, chunk)
        job = PullJob(PullInstruction("1", ("http://upstream.test/file",)))
        pull = asyncio.create_task(puller_of(it, blob_finder).pull(job))
        assert blob_finder.found.entry is not None
        with it.reader.reading(blob_finder.found.content, blob_finder.found.entry) as another:
            assert await read(another) == chunk  # The reader gets every byte
        assert not blob_finder.found.entry.present  # before the chunk is stored.
        await asyncio.sleep(0.05)
        assert not pull.done()
        may_finish.set()
        await pull
        assert blob_finder.was_background
        assert job.progress.state == "finished", job.progress.error
        await it.assert_nothing_is_left_behind()


class TwoFiles(OneFile):
    """A library with two files."""

    def __init__(self, it: RunningCore) -> None:
        super().__init__(it)
        key, stat = ContentKey("url:second"), Stat(len(DATA), None)
        entry = it.cache.create(Meta(key, len(DATA), CHUNK, None))
        self._second = Found(
            Content(key, None, len(DATA), stat, FileAtUrl("http://upstream.test/second", requester=Requester.NODE)),
            entry,
        )

    async def find(self, location: Location) -> Found:
        return self._second if location == self._second.content.location else self.found


async def test_pull_fails_if_later_file_displaces_earlier(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(puller_module, "PARALLEL_DOWNLOADS", 1)
    async with running_core(tmp_path, [FakeSource(DATA)], quota=8 * CHUNK) as it:
        job = PullJob(PullInstruction("1", ("http://upstream.test/file", "http://upstream.test/second")))
        await puller_of(it, TwoFiles(it)).pull(job)
        assert job.progress.state == "failed"
        assert "raise --cache-size" in (job.progress.error or "")
        assert len(job.progress.completed) <= 1


async def test_a_bug_fails_the_pull_but_not_its_preheat(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with running_core(tmp_path, []) as it:
        blob_finder = cast("ContentAccess", None)  # Calling its methods raises AttributeError.
        job = PullJob(PullInstruction("1", ("http://upstream.test/file",)))
        await puller_of(it, blob_finder).pull(job)
        assert "internal error" in (job.progress.error or "")
        assert "AttributeError" in caplog.text


class OnlyOnNodes(OneFile):
    """Upstream cannot be reached from here, and another node announces the file a moment later."""

    is_announced = False

    async def find(self, location: Location) -> Found:
        if not self.is_announced:
            raise UpstreamUnavailable("http://upstream.test cannot be reached: Connection refused")
        return await super().find(location)


async def test_pull_from_nodes_waits_for_the_announcement(tmp_path: Path) -> None:
    async with running_core(tmp_path, [FakeSource(DATA, [Behaviour(good)])]) as it:
        blob_finder = OnlyOnNodes(it)
        puller = Puller(
            it.cache,
            cast("ContentAccess", blob_finder),
            {},
            registry_hosts=("http://upstream.test",),
            is_announced=lambda _: blob_finder.is_announced,
            renew_login=AsyncMock(),
        )
        url = f"http://upstream.test/v2/app/blobs/{Digest.of(DATA)}"
        pull = asyncio.create_task(puller.pull(job := PullJob(PullInstruction("1", (url,), from_members=True))))
        await asyncio.sleep(0.05)
        blob_finder.is_announced = True
        await pull
        assert job.progress.state == "finished", job.progress.error
