"""The chunk cache on a disk that loses unsynced writes: after a power failure, it accepts no wrong data."""

import asyncio
import logging
import os
import random
import shutil
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from app.cache.chunk_cache import ChunkCache
from app.cache.document_table import NameTable
from app.cache.entry import Entry
from app.cache.hashing import checksum_of
from app.cache.layout import Meta
from app.cache.open_file import OpenFile
from app.cache.small_content import store
from app.cache.transit import Skippable, layers, states
from app.concurrency.threads import Threads
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.names import Name, Resolution
from tests.content.core import pattern
from tests.search.crash.disk import SECTOR_BYTES, Disk
from tests.support.clock import Clock
from tests.support.seeds import sized
from tests.support.waiting import until

EXAMPLES = sized(8, soak=600)
OUTCOMES = 5
"""Number of possible results that are checked for each power failure. The test continues with the last."""

CHUNK = 2 * SECTOR_BYTES
QUOTA = 24 * CHUNK
SIZES = (0, 77, CHUNK, 3 * CHUNK + 1, 9 * CHUNK, 20 * CHUNK + SECTOR_BYTES)
"""The chunk records of the last one occupy two sectors."""

DATA = {f"content {number}": pattern(size, number) for number, size in enumerate(SIZES)}
TEXTS = st.sampled_from(sorted(DATA))
INDEXES = st.integers(0, 20)
SEEDS = st.integers(0, 1 << 30)
TAG = Name.of_tag("registry.test", "app", "1")


@pytest.fixture(autouse=True)
def quick_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layers, "LOOK_SECONDS", 0.002)


def piece(text: str, index: int) -> bytes:
    """The correct data of a chunk."""
    return DATA[text][index * CHUNK : (index + 1) * CHUNK]


class PowerLoss(RuleBasedStateMachine):
    """Attributes that the checks use.

    Attributes:
        claimed: every checksum that a source has ever sent for a chunk, by content.
        safe: chunks that were completely synced to disk.
    """

    def __init__(self) -> None:
        super().__init__()
        self.clock = Clock()
        self.folder = Path(tempfile.mkdtemp(prefix="power-loss-"))
        self.generation = 0
        self.runner = asyncio.Runner()
        self.claimed: dict[str, set[tuple[int, bytes]]] = {text: set() for text in DATA}
        self.known_sizes = {0}

    def run(self, work):
        return self.runner.run(work)

    @initialize()
    def create_folder(self) -> None:
        (self.folder / "0").mkdir()
        self._open_disk()

    def _open_disk(self) -> None:
        self.disk = Disk(self.folder / str(self.generation))
        self.stack = AsyncExitStack()
        self.run(self._open())
        self.safe: dict[tuple[Entry, int], Meta] = {}

    async def _open(self) -> None:
        threads = await self.stack.enter_async_context(Threads())
        open_cache = ChunkCache(self.disk.root, quota=QUOTA, chunk_size=CHUNK, threads=threads, clock=self.clock).open()
        self.cache = await self.stack.enter_async_context(open_cache)
        self.names = NameTable(self.cache)

    def _entries(self, text: str) -> list[Entry]:
        return [entry for entry in self.cache if entry.meta.source == text]

    # Actions

    @rule(text=TEXTS, digest=st.booleans())
    def create(self, text: str, digest: bool) -> None:
        name = Digest.of(DATA[text]) if digest else None
        key = ContentKey.of_unverified(name, text) if name else ContentKey(f"url:{text}")
        self.run(self._create(Meta(key, len(DATA[text]), CHUNK, name, source=text)))

    async def _create(self, meta: Meta) -> None:
        self.cache.create(meta)

    @rule(text=TEXTS, index=INDEXES)
    def receive_chunk(self, text: str, index: int) -> None:
        for entry in self._entries(text):
            self._commit(entry, index, piece(text, index))

    @rule(text=TEXTS, index=INDEXES)
    def receive_wrong_chunk(self, text: str, index: int) -> None:
        """Only for unverified content: the cache knows the checksums of verified content, and refuses wrong data."""
        for entry in self._entries(text):
            if not entry.verified:
                self._commit(entry, index, bytes(byte ^ 0x5A for byte in piece(text, index)))

    def _commit(self, entry: Entry, index: int, data: bytes) -> None:
        if index < entry.meta.chunks and not entry.has(index):
            self.run(self._write(entry, index, data))
            self._forget_evicted()

    async def _write(self, entry: Entry, index: int, data: bytes) -> None:
        checksum = checksum_of(data)
        self.claimed[entry.meta.source].add((index, checksum))
        file = entry.file_of(index)
        with entry.pinned(index, index + 1):
            self.cache.reserve(len(data))
            file.write(data, entry.span(index).start)
            self.cache.commit(entry, index, checksum)
            self.cache.release(len(data))

    @rule(text=TEXTS, stored=INDEXES, is_discarded=st.booleans())
    def pull(self, text: str, stored: int, is_discarded: bool) -> None:
        """All chunks arrive, and containerd stores the first ones. If it deletes its file, the cache copies them."""
        self.create(text, digest=True)
        for entry in filter(self.cache.transit.is_useful, self._entries(text)):
            self.run(self._pull(entry, stored, is_discarded))
        self._forget_evicted()

    async def _pull(self, entry: Entry, stored: int, is_discarded: bool) -> None:
        text, transit = entry.meta.source, self.cache.transit
        (ingest := self.folder / f"ingest of {text}").unlink(missing_ok=True)
        ingest.touch()
        transit.begin(entry, OpenFile(os.open(ingest, os.O_RDONLY)))
        for index in filter(entry.is_writable, range(entry.meta.chunks)):
            transit.place(entry, index)
            await self._write(entry, index, piece(text, index))
        ingest.write_bytes(DATA[text][: stored * CHUNK])
        await until(
            lambda: (
                (layer := transit._layers.get(entry)) is None or layer.attempt.stored >= min(stored, entry.meta.chunks)
            )
        )
        if is_discarded:
            ingest.unlink()
            await until(lambda: (layer := transit._layers.get(entry)) is None or layer.file is None)
            self.clock.now += states.CALM_SECONDS  # The copying goes on during the next steps.
            await asyncio.sleep(2 * layers.LOOK_SECONDS)

    @rule(text=TEXTS, passed=INDEXES, is_refetched=st.booleans())
    def load_on_a_slow_disk(self, text: str, passed: int, is_refetched: bool) -> None:
        """Most chunks arrive in the window, and the first ones are skipped. The cache may then fetch them again."""
        self.create(text, digest=True)
        for entry in filter(self.cache.transit.is_useful, self._entries(text)):
            self.run(self._load(entry, passed, is_refetched))
        self._forget_evicted()

    async def _load(self, entry: Entry, passed: int, is_refetched: bool) -> None:
        text, transit = entry.meta.source, self.cache.transit

        async def fetch(chunks: range) -> None:
            for index in filter(entry.is_writable, chunks):
                transit.place(entry, index)
                await self._write(entry, index, piece(text, index))

        entry.readers += 1
        transit.note_progress(entry, Skippable(0, fetch))
        if (behind := transit._layers[entry].behind) is not None:
            behind.has_disk_lagged = True
        await fetch(range(entry.meta.chunks - 1))
        transit.note_progress(entry, Skippable(passed, fetch))
        entry.readers -= 1
        transit.note_progress(entry)
        if is_refetched:
            self.clock.now += states.CALM_SECONDS  # The fetching goes on during the next steps.
            await asyncio.sleep(2 * layers.LOOK_SECONDS)

    @rule(chunks=st.integers(1, 24))
    def evict(self, chunks: int) -> None:
        self.run(self._evict(chunks * CHUNK))
        self._forget_evicted()

    async def _evict(self, count: int) -> None:
        self.cache.make_room(count)

    @rule(text=TEXTS, anew=st.booleans())
    def complete_and_verify(self, text: str, anew: bool) -> None:
        """Does what `DigestVerifier` does: every chunk is hashed, and none changes afterwards.

        `anew`: evicts all chunks first, so that correct data replaces wrong chunks.
        """
        for entry in self._entries(text):
            entry.readers += 1
            if anew:
                self.evict(QUOTA // CHUNK)
            for index in range(entry.meta.chunks):
                self._commit(entry, index, piece(text, index))
            entry.readers -= 1
            if entry.is_known and entry.meta.digest is not None and not entry.verified:
                is_correct = all(
                    entry.checksum(index) == _correct_checksum(text, index) for index in range(entry.meta.chunks)
                )
                self.run(self._finish(entry, is_correct))

    async def _finish(self, entry: Entry, is_correct: bool) -> None:
        if is_correct:
            assert self.cache.promote(entry).verified
        else:
            self.cache.forget(entry)

    @rule(text=st.sampled_from([text for text, data in sorted(DATA.items()) if len(data) <= CHUNK * 4]))
    def store_manifest(self, text: str) -> None:
        for index in range(-(-len(DATA[text]) // CHUNK)):
            self.claimed[text].add((index, _correct_checksum(text, index)))
        digest = Digest.of(DATA[text])
        meta = Meta(ContentKey.of_digest(digest), len(DATA[text]), CHUNK, digest, source=text, kind="manifest")
        self.run(self._store(meta, DATA[text]))

    async def _store(self, meta: Meta, data: bytes) -> None:
        store(self.cache, meta, data)

    @rule(text=TEXTS, seed=SEEDS)
    def receive_everything_twice(self, text: str, seed: int) -> None:
        """Downloads chunks in any order, one of them wrong.

        They are evicted during a read, downloaded again and verified.
        """
        rng = random.Random(seed)
        self.create(text, digest=True)
        count = -(-len(DATA[text]) // CHUNK)
        lie = rng.randrange(count + 1)
        for index in rng.sample(range(count), count):
            (self.receive_wrong_chunk if index == lie else self.receive_chunk)(text, index)
        self.complete_and_verify(text, anew=True)

    @rule()
    def move_tag(self) -> None:
        self.known_sizes.add(len(self.known_sizes))
        self.names.put(TAG, Resolution(len(self.known_sizes) - 1))

    @rule(text=TEXTS)
    def forget(self, text: str) -> None:
        for entry in self._entries(text):
            self.run(self._finish(entry, is_correct=False))

    @rule()
    def restart(self) -> None:
        self.run(self.stack.aclose())
        self.run(self._open())
        self.safe = {}

    @rule()
    def sync(self) -> None:
        self.disk.sync()
        self.safe = {
            (entry, index): entry.meta
            for entry in self.cache
            for index in range(entry.meta.chunks)
            if entry.has(index) and index not in entry.elsewhere
        }

    def _forget_evicted(self) -> None:
        self.safe = {
            (entry, index): meta
            for (entry, index), meta in self.safe.items()
            if entry.has(index)
            and index not in entry.elsewhere
            and entry.meta is meta
            and self.cache.get(meta.key) is entry
        }

    @rule(seed=SEEDS)
    def lose_power(self, seed: int) -> None:
        self._forget_evicted()
        safe = {(meta.key, index) for (_, index), meta in self.safe.items()}
        self.claims = {
            meta.key: ContentKey.of_unverified(meta.digest, meta.source)
            for meta in self.safe.values()
            if meta.digest is not None
        }
        rng = random.Random(seed)
        for _ in range(OUTCOMES):
            self.generation += 1
            self.disk.lose_power(self.folder / str(self.generation), rng)
            self.run(self._check_cache(safe))
        self._close_disk()
        self._open_disk()

    async def _check_cache(self, safe: set[tuple[ContentKey, int]]) -> None:
        async with open_cache(self.folder / str(self.generation)) as cache:
            found = NameTable(cache).get(TAG)
            assert found is None or found.size in self.known_sizes
            await self._check_chunks(cache, safe)

    async def _check_chunks(self, cache: ChunkCache, safe: set[tuple[ContentKey, int]]) -> None:
        for entry in cache:
            text = entry.meta.source
            assert entry.meta.size == len(DATA[text])
            checksums = {index: entry.checksum(index) for index in range(entry.meta.chunks)}
            known = {(index, checksum) for index, checksum in checksums.items() if checksum is not None}
            assert known <= self.claimed[text], "the cache has a checksum that no source has sent"
            if entry.verified:
                assert known == {(index, _correct_checksum(text, index)) for index in checksums}, (
                    f"{entry} counts as verified, but its checksums are wrong"
                )
            for index in checksums:
                if await cache.check(entry, index):
                    span, file = entry.span(index), entry.file()
                    data = os.pread(file.fileno(), len(span), span.start)
                    assert checksum_of(data) == entry.checksum(index)
                else:
                    assert (entry.meta.key, index) not in safe, f"chunk {index} of {entry} was on disk"
        # A torn record makes verified content unverified. Its other chunks must still exist.
        missing = {key for key, _ in safe if cache.get(key) is None and cache.get(self.claims.get(key, key)) is None}
        assert not missing, "these entries were synced and unchanged"

    # Invariants

    @precondition(lambda self: hasattr(self, "cache"))
    @invariant()
    def verified_content_has_all_checksums(self) -> None:
        for entry in self.cache:
            assert not entry.verified or entry.is_known

    def _close_disk(self) -> None:
        self.run(self.stack.aclose())
        self.disk.close()

    def teardown(self) -> None:
        if hasattr(self, "cache"):
            self._close_disk()
        self.runner.close()
        shutil.rmtree(self.folder)


def _correct_checksum(text: str, index: int) -> bytes:
    return checksum_of(piece(text, index))


@asynccontextmanager
async def open_cache(root: Path) -> AsyncIterator[ChunkCache]:
    async with Threads() as threads, ChunkCache(root, quota=QUOTA, chunk_size=CHUNK, threads=threads).open() as cache:
        yield cache


def write_chunk(cache: ChunkCache, entry: Entry, index: int, data: bytes) -> None:
    file = entry.file()
    os.pwrite(file.fileno(), data, entry.span(index).start)
    cache.commit(entry, index, checksum_of(data))


TEXT = "content 3"
DIGEST = Digest.of(DATA[TEXT])
META = Meta(ContentKey.of_unverified(DIGEST, TEXT), len(DATA[TEXT]), CHUNK, DIGEST, source=TEXT)


async def store_and_verify(cache: ChunkCache) -> Path:
    """Store and verify content, of which one chunk was wrong at first.

    Returns a copy of its files from before the correction.
    """
    entry = cache.create(META)
    entry.readers += 1
    for index in range(entry.meta.chunks):
        write_chunk(cache, entry, index, piece(TEXT, index) if index else bytes(CHUNK))
    before = cache.layout.root / "before"
    shutil.copytree(entry.folder, before)
    cache.make_room(QUOTA)
    for index in range(entry.meta.chunks):
        write_chunk(cache, entry, index, piece(TEXT, index))
    entry.readers -= 1
    assert cache.promote(entry).verified
    return before


async def test_old_data_after_verification_is_unverified(tmp_path: Path) -> None:
    async with open_cache(tmp_path) as cache:
        before = await store_and_verify(cache)
        folder = cache.layout.content(ContentKey.of_digest(DIGEST))
    for name in ("chunks", "data"):
        shutil.copy(before / name, folder / name)
    async with open_cache(tmp_path) as cache:
        [entry] = cache
        assert entry.meta.key == META.key
        assert not entry.verified
        assert await cache.check(entry, 0), "the wrong chunk matches the checksum that this host claimed"


async def test_interrupted_verification_is_completed(tmp_path: Path) -> None:
    async with open_cache(tmp_path) as cache:
        await store_and_verify(cache)
        folder = cache.layout.content(ContentKey.of_digest(DIGEST))
        folder.rename(cache.layout.content(META.key))
    async with open_cache(tmp_path) as cache:
        [entry] = cache
        assert entry.meta.key == ContentKey.of_digest(DIGEST)
        assert entry.verified
        assert entry.folder == folder
        assert all([await cache.check(entry, index) for index in range(entry.meta.chunks)])


logging.getLogger("app.content").setLevel(logging.CRITICAL)
PowerLoss.TestCase.settings = settings(max_examples=EXAMPLES, stateful_step_count=40, deadline=None)
TestPowerLoss = pytest.mark.search(pytest.mark.timeout(2400)(PowerLoss.TestCase))
