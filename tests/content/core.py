"""The cache, fetching and reading as in a node, with fake sources, and checks after all reads have ended."""

import asyncio
import gc
import os
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from app.cache.advertised import NO_LISTENER, KeyListener
from app.cache.capacity import NO_RESERVE
from app.cache.chunk_cache import ChunkCache
from app.cache.entry import Entry
from app.cache.layout import Meta
from app.concurrency.tasks import Tasks
from app.concurrency.threads import Threads
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import FileAtUrl, Location
from app.content.requester import Requester
from app.content.source import Candidate, Content, PeerTrace, Sink, Source, SourceKind, SourceSelector, Stat
from app.download.bandwidth_limit import BandwidthLimit, BandwidthLimits, OwnSchedule
from app.download.digest_verification import DigestVerifier
from app.download.downloader import Downloader
from app.download.fill import Fill
from app.download.prefetch import Prefetcher
from app.download.prefetch_pause import PrefetchPause
from app.download.random_reads import RandomReads
from app.download.reader import Reader, Reading
from app.download.replaced_files import ReplacedFiles
from app.download.standalone_selector import RangeCandidate, StandaloneSelector
from app.errors import RangesUnsupported, SourceUnavailable
from app.settings.values import Reserve
from tests.support import made
from tests.support.clock import Clock
from tests.support.waiting import until, wait_until

CHUNK = 1024
UPSTREAM = FileAtUrl("http://upstream.test/file", requester=Requester.NODE)
SIGNED = FileAtUrl("http://upstream.test/x?sv=2024-11-04&se=2030-01-01&sp=r&sr=b&sig=abc", requester=Requester.NODE)


def pattern(size: int, seed: int = 0) -> bytes:
    return made.content(f"pattern {seed}", size)


@dataclass
class Counts:
    """Counts received, corrupt and uncached chunks. See `FetchCounter`."""

    received: dict[SourceKind, int] = field(default_factory=lambda: dict.fromkeys(SourceKind, 0))
    corrupt: dict[SourceKind, int] = field(default_factory=lambda: dict.fromkeys(SourceKind, 0))
    not_kept: int = 0
    from_upstream: list[ByteRange] = field(default_factory=list)

    def count_received(self, kind: SourceKind, count: int) -> None:
        self.received[kind] += count

    def came_from_upstream(self, _content: Content, span: ByteRange) -> None:
        self.from_upstream.append(span)

    def source_responded(self, kind: SourceKind, count: int, seconds: float) -> None:
        """These tests do not measure speed."""

    def was_corrupt(self, kind: SourceKind) -> None:
        self.corrupt[kind] += 1

    def was_not_cached(self) -> None:
        self.not_kept += 1


@dataclass
class RunningCore:
    """The parts of the cache, connected as in `app/assembly.py`."""

    cache: ChunkCache
    downloader: Downloader
    verifier: DigestVerifier
    prefetcher: Prefetcher
    reader: Reader
    tasks: Tasks
    threads: Threads
    clock: Clock
    counts: Counts
    chunk_size: int

    def content(
        self,
        data: bytes,
        *,
        digest: Digest | None = None,
        host: str = "upstream.test",
        location: Location | None = UPSTREAM,
        name: str = "test",
    ) -> tuple[Content, Entry]:
        """Return content with these bytes, and a new cache entry without any chunk."""
        key = ContentKey(f"url:{name}") if digest is None else ContentKey.of_unverified(digest, host)
        entry = self.cache.create(Meta(key, len(data), self.chunk_size, digest, source=host))
        return Content(key, digest, len(data), Stat(len(data), None), location), entry

    async def read(self, content: Content, entry: Entry, wanted: ByteRange | None = None) -> bytes:
        with self.reader.reading(content, entry) as reading:
            return await read(reading, wanted)

    async def cached(self, data: bytes, **arguments: Any) -> tuple[Content, Entry]:
        """Like `content`, after a client has received all bytes and the fetches have ended."""
        content, entry = self.content(data, **arguments)
        assert await self.read(content, entry) == data
        await self.settled()
        return content, entry

    async def settled(self) -> None:
        """Wait until all tasks and fetches have ended."""
        await until(
            lambda: (len(self.tasks), len(self.downloader)), "no tasks and flights", holds=lambda n: n == (0, 0)
        )

    async def assert_nothing_is_left_behind(self) -> None:
        await self.settled()
        assert len(self.downloader) == 0
        assert not self.downloader._fetches
        for entry in self.cache:
            assert entry.readers == 0
            assert entry.fragments is None
            assert not entry._pins, entry
        assert self.cache.evictor._reserved_bytes == 0
        assert self.cache.used_bytes == sum(entry.held_bytes for entry in self.cache)
        assert self.cache.used_bytes <= self.cache.quota


async def ignore(_event: object) -> None:
    """A handler for events that a test does not need."""


class Sources(StandaloneSelector):
    """Asks each source for single chunks, unless it is `InRuns`."""

    def __init__(self, sources: Sequence[Source]) -> None:
        super().__init__(sources, SimpleNamespace(candidates=lambda *_: ()))


@dataclass
class InRuns:
    source: Source

    def candidates(self, content: Content, chunk: int) -> Iterator[Candidate]:
        return map(RangeCandidate, self.source.candidates(content, chunk))


@asynccontextmanager
async def running_core(
    root: Path,
    sources: Sequence[Source] | SourceSelector,
    *,
    quota: int = 1 << 20,
    min_free: Reserve = NO_RESERVE,
    chunk_size: int = CHUNK,
    prefetch: bool = False,
    limits: BandwidthLimits | None = None,
    clock: Clock | None = None,
    listener: KeyListener = NO_LISTENER,
    on_committed: Callable[[Content, Fill], None] | None = None,
    find_trace: Callable[[Content], Awaitable[PeerTrace | None]] | None = None,
) -> AsyncIterator[RunningCore]:
    clock = clock or Clock()
    selector: SourceSelector = Sources(sources) if isinstance(sources, Sequence) else sources
    counts = Counts()
    async with (
        Threads() as threads,
        ChunkCache(
            root, quota=quota, min_free=min_free, chunk_size=chunk_size, threads=threads, clock=clock, listener=listener
        ).open() as cache,
        Tasks() as tasks,
    ):
        downloader = Downloader(
            cache,
            selector,
            tasks=tasks,
            counter=counts,
            on_committed=on_committed or (lambda content, fill: verifier.follow(content, fill.entry)),
            on_changed=ignore,
            from_upstream=counts.came_from_upstream,
            limits=limits or no_limits(tasks),
        )
        verifier = DigestVerifier(cache, downloader, threads=threads, tasks=tasks)
        pause = PrefetchPause()
        random_reads = RandomReads(downloader, find_trace=find_trace, tasks=tasks, pause=pause)
        prefetcher = Prefetcher(
            cache, downloader, selector, tasks=tasks, enabled=prefetch, pause=pause, on_end=random_reads.end
        )
        reader = Reader(cache, downloader, verifier, prefetcher, random_reads, ReplacedFiles(clock, ignore))
        yield RunningCore(cache, downloader, verifier, prefetcher, reader, tasks, threads, clock, counts, chunk_size)
    downloader._in_memory.clear()  # The event loop ends before the timers that would do this.


def no_limits(tasks: Tasks) -> BandwidthLimits:
    return BandwidthLimits(BandwidthLimit(None, OwnSchedule(), tasks), BandwidthLimit(None, OwnSchedule(), tasks))


async def read(reading: Reading, wanted: ByteRange | None = None, *, slowly: bool = False) -> bytes:
    """Return the bytes that a client receives. `slowly`: read each slice after a pause, like a slow socket."""
    got = bytearray()
    async with aclosing(reading.slices(wanted)) as slices:
        async for part in slices:
            if slowly:
                await asyncio.sleep(0.002)
            got += part.read()
    return bytes(got)


def _open_files() -> set[tuple[str, str]]:
    """The descriptors of this process, each with its file. The one that lists them is closed again by then."""
    found = set()
    for fd in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            found.add((fd, os.readlink(f"/proc/self/fd/{fd}").removesuffix(" (deleted)")))
    return found


@contextmanager
def no_file_left_open() -> Iterator[Callable[[], bool]]:
    """Check that all files opened in this block are closed at its end, without help from the garbage collector.

    That check blocks. A test whose event loop may still have to release a file awaits the yielded condition first.
    """
    gc.collect()
    gc.disable()
    try:
        before = _open_files()
        yield lambda: _open_files() <= before
        # A thread releases its last references shortly after it has reported its result.
        wait_until(lambda: _open_files() - before, "no file left open", holds=lambda left: not left)
    finally:
        gc.enable()


# Sources


@dataclass
class Behaviour:
    """How one offer behaves: `then` sends bytes or fails. Most faults occur after `right` correct bytes."""

    then: Callable[[Behaviour, bytes, ByteRange, Sink], None]
    right: int = 1 << 30
    name: str = ""

    def __repr__(self) -> str:
        return f"{self.name or self.then.__name__}({self.right})"


def good(behaviour: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
    """Sends all requested bytes, in pieces."""
    for start in range(span.start, span.stop, 300):
        sink.write(data[start : min(start + 300, span.stop)])


@dataclass
class FakeCandidate:
    source: FakeSource
    behaviour: Behaviour
    content: Content
    chunk: int

    @property
    def kind(self) -> SourceKind:
        return self.source.kind

    @property
    def name(self) -> str:
        return repr(self.behaviour)

    @property
    def trusted(self) -> bool:
        return self.source.kind is not SourceKind.PEER

    async def fetch(self, span: ByteRange, sink: Sink) -> None:
        self.source.fetched.append((self.chunk, span))
        if self.source.gate is not None:
            await self.source.gate.wait()
        await asyncio.get_running_loop().run_in_executor(
            self.source.executor, self.behaviour.then, self.behaviour, self.source.data, span, sink
        )


class FakeSource:
    """Upstream or peers, with one offer for each of `behaviours`. `fetched` lists the requested chunks and ranges."""

    def __init__(
        self,
        data: bytes,
        behaviours: Sequence[Behaviour] = (Behaviour(good),),
        *,
        kind: SourceKind = SourceKind.UPSTREAM,
        gate: asyncio.Event | None = None,
        executor: ThreadPoolExecutor | None = None,
    ) -> None:
        self.data = data
        self.behaviours = list(behaviours)
        self.kind = kind
        self.gate = gate
        self.executor = executor
        self.fetched: list[tuple[int, ByteRange]] = []

    def candidates(self, content: Content, chunk: int) -> Iterator[Candidate]:
        for behaviour in list(self.behaviours):
            yield FakeCandidate(self, behaviour, content, chunk)


def ignores_ranges(behaviour: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
    """Ignores ranges: it can only be read from the beginning."""
    if not span.covers(len(data)):
        raise RangesUnsupported("responds with the whole file")
    good(behaviour, data, span, sink)


def dies(behaviour: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
    """The connection breaks after `right` bytes."""
    if span.start + behaviour.right < span.stop:
        if behaviour.right:
            good(behaviour, data, ByteRange(span.start, span.start + behaviour.right), sink)
        raise SourceUnavailable("connection reset")
    good(behaviour, data, span, sink)
    raise SourceUnavailable("connection reset at the very end")


async def in_pieces(data: bytes, size: int) -> AsyncGenerator[bytes]:
    """A body as it arrives."""
    for start in range(0, len(data), size):
        yield data[start : start + size]
