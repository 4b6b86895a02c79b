"""Verifying blobs against their digest: a response ends normally only after that."""

import asyncio
import gc
import hashlib
import os
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from app.cache.chunk_cache import TRUST_SECONDS
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.source import Candidate, Content, PeerCandidate, SourceKind
from app.download import digest_verification as proof
from app.errors import DigestMismatch
from tests.content.core import CHUNK, Behaviour, FakeCandidate, FakeSource, good, pattern, read, running_core
from tests.content.faults import consistent_liar, honest
from tests.support.waiting import hold_until, until

DATA = pattern(6 * CHUNK + 100)
DIGEST = Digest.of(DATA)


@pytest.mark.parametrize("digest", [DIGEST, Digest.of(DATA, "sha512")], ids=["sha256", "sha512"])
async def test_verified_blob_is_found_by_its_digest(tmp_path: Path, digest: Digest) -> None:
    async with running_core(tmp_path, [FakeSource(DATA)]) as core:
        content, entry = core.content(DATA, digest=digest)
        assert await core.read(content, entry) == DATA
        assert core.cache.get(ContentKey.of_digest(digest)) is entry
        assert core.cache.get(content.key) is None
        assert entry.verified
        assert entry.is_known


async def test_response_with_a_wrong_digest_is_aborted(tmp_path: Path) -> None:
    async with running_core(tmp_path, [FakeSource(pattern(len(DATA), seed=9))]) as core:
        content, entry = core.content(DATA, digest=DIGEST)
        got = bytearray()
        with core.reader.reading(content, entry) as reading, pytest.raises(DigestMismatch):
            async for part in reading.slices():
                got += part.read()
        assert len(got) <= 6 * CHUNK
        assert core.cache.get(content.key) is None
        await core.assert_nothing_is_left_behind()


async def test_after_a_wrong_digest_only_upstream_is_used(tmp_path: Path) -> None:
    peers = FakeSource(DATA, [Behaviour(consistent_liar)], kind=SourceKind.PEER)
    upstream = FakeSource(DATA)
    async with running_core(tmp_path, [peers, upstream]) as core:
        content, entry = core.content(DATA, digest=DIGEST)
        with pytest.raises(DigestMismatch):
            await core.read(content, entry)
        requests = len(peers.fetched)
        content, entry = core.content(DATA, digest=DIGEST)
        assert await core.read(content, entry) == DATA
        assert len(peers.fetched) == requests


class _VerifiedCandidate(FakeCandidate, PeerCandidate):
    def is_verified(self) -> bool:
        return True

    def was_from_memory(self) -> bool:
        return False


class VerifiedPeers(FakeSource):
    def candidates(self, content: Content, chunk: int) -> Iterator[Candidate]:
        return (_VerifiedCandidate(self, behaviour, content, chunk) for behaviour in list(self.behaviours))


@pytest.mark.parametrize(("behaviour", "failures"), [(honest, 1), (consistent_liar, 2)])
async def test_after_a_wrong_digest_verified_peers_get_one_attempt(
    tmp_path: Path, behaviour: Any, failures: int
) -> None:
    unverified = FakeSource(DATA, [Behaviour(consistent_liar)], kind=SourceKind.PEER)
    verified, upstream = VerifiedPeers(DATA, [Behaviour(behaviour)], kind=SourceKind.PEER), FakeSource(DATA)
    async with running_core(tmp_path, [unverified, verified, upstream]) as core:
        for _ in range(failures):
            with pytest.raises(DigestMismatch):
                await core.read(*core.content(DATA, digest=DIGEST))
        assert await core.read(*core.content(DATA, digest=DIGEST)) == DATA
        assert bool(upstream.fetched) == (behaviour is consistent_liar)


async def test_verified_peer_that_may_be_the_cause_gets_no_other_attempt(tmp_path: Path) -> None:
    verified = VerifiedPeers(DATA, [Behaviour(consistent_liar)], kind=SourceKind.PEER)
    async with running_core(tmp_path, [verified, FakeSource(DATA)]) as core:
        with pytest.raises(DigestMismatch):
            await core.read(*core.content(DATA, digest=DIGEST))
        assert await core.read(*core.content(DATA, digest=DIGEST)) == DATA


async def test_peers_are_used_again_a_minute_after_a_wrong_digest(tmp_path: Path) -> None:
    peers = FakeSource(DATA, [Behaviour(consistent_liar)], kind=SourceKind.PEER)
    async with running_core(tmp_path, [peers]) as core:
        content, entry = core.content(DATA, digest=DIGEST)
        with pytest.raises(DigestMismatch):
            await core.read(content, entry)
        core.clock.now += 61
        peers.behaviours = [Behaviour(honest)]
        content, entry = core.content(DATA, digest=DIGEST)
        assert await core.read(content, entry) == DATA


async def test_concurrent_readers_share_one_failed_verification(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    peers = FakeSource(DATA, [Behaviour(consistent_liar)], kind=SourceKind.PEER)
    async with running_core(tmp_path, [peers]) as core:
        suspected, suspect = [], core.reader.downloader.suspect
        monkeypatch.setattr(core.reader.downloader, "suspect", lambda key: (suspected.append(key), suspect(key)))
        content, entry = core.content(DATA, digest=DIGEST)
        errors = await asyncio.gather(*(core.read(content, entry) for _ in range(3)), return_exceptions=True)
        assert [type(end) for end in errors] == 3 * [DigestMismatch]
        await core.settled()
        assert suspected == [content.key]


async def test_single_chunk_is_sent_only_after_verification(tmp_path: Path) -> None:
    async with running_core(tmp_path, [FakeSource(b"wrong")]) as core:
        content, entry = core.content(b"right", digest=Digest.of(b"right"))
        with core.reader.reading(content, entry) as reading, pytest.raises(DigestMismatch):
            await anext(reading.slices())


async def test_reading_a_footer_fetches_only_its_chunk(tmp_path: Path) -> None:
    upstream = FakeSource(DATA)
    async with running_core(tmp_path, [upstream]) as core:
        content, entry = core.content(DATA, digest=DIGEST)
        await core.reader.downloader.wait_for_chunk(content, entry, 6)
        wanted = ByteRange(len(DATA) - 10, len(DATA))
        assert await core.read(content, entry, wanted) == DATA[-10:]
        await core.settled()
        assert {chunk for chunk, _ in upstream.fetched} == {6}, "the other chunks are not fetched either"


async def test_reading_to_the_end_also_fetches_the_beginning(tmp_path: Path) -> None:
    upstream = FakeSource(DATA)
    async with running_core(tmp_path, [upstream]) as core:
        content, entry = core.content(DATA, digest=DIGEST)
        assert await core.read(content, entry, ByteRange(CHUNK, len(DATA))) == DATA[CHUNK:]
        assert {chunk for chunk, _ in upstream.fetched} == set(range(7))


async def test_cancelled_reader_does_not_break_verification(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    begun, may_continue = threading.Event(), threading.Event()
    update = proof.updated

    def slow_update(running, part):
        begun.set()
        hold_until(may_continue)
        return update(running, part)

    async with running_core(tmp_path, [FakeSource(DATA)]) as core:
        content, entry = core.content(DATA, digest=DIGEST)
        for index in range(entry.meta.chunks):
            await core.downloader.wait_for_chunk(content, entry, index)
        await core.settled()
        assert entry.verified
    # A new cache, in which no chunk is hashed yet.
    async with running_core(tmp_path / "again", [FakeSource(DATA)]) as core:
        monkeypatch.setattr(proof, "updated", slow_update)
        content, entry = core.content(DATA, digest=DIGEST)
        leaving = asyncio.create_task(core.verifier.verify(content, entry))
        await until(begun.is_set)
        leaving.cancel()
        with pytest.raises(asyncio.CancelledError):
            await leaving
        may_continue.set()
        await core.verifier.verify(content, entry)
        assert entry.verified


async def test_refetched_chunk_is_hashed_again(tmp_path: Path) -> None:
    """A chunk is hashed, evicted, and fetched again with wrong bytes, which the verification must notice."""
    upstream, peers = FakeSource(DATA), FakeSource(DATA, [], kind=SourceKind.PEER)
    async with running_core(tmp_path, [peers, upstream]) as core:
        content, entry = core.content(DATA, digest=DIGEST)
        for index in range(3):
            await core.downloader.wait_for_chunk(content, entry, index)
        await core.settled()
        core.cache.drop(entry, range(1, 2))
        peers.behaviours = [Behaviour(consistent_liar)]
        await core.downloader.wait_for_chunk(content, entry, 1)
        peers.behaviours = []
        with pytest.raises(DigestMismatch):
            await core.verifier.verify(content, entry)
        assert not entry.verified


async def test_client_that_received_wrong_bytes_is_aborted(tmp_path: Path) -> None:
    """The cached blob is correct in the end, but this client has already received wrong bytes."""
    peers, upstream = FakeSource(DATA, [], kind=SourceKind.PEER), FakeSource(DATA)
    async with running_core(tmp_path, [peers, upstream]) as core:
        content, entry = core.content(DATA, digest=DIGEST)
        peers.behaviours = [Behaviour(consistent_liar)]
        with core.reader.reading(content, entry) as reading:
            slices = reading.slices()
            await anext(slices)
            await core.settled()
            peers.behaviours = []
            for index in range(entry.meta.chunks):
                if entry.has(index):
                    core.cache.drop(entry, range(index, index + 1))
            with pytest.raises(DigestMismatch):
                async for _ in slices:
                    pass


async def test_only_the_corrupt_chunk_is_fetched_again(tmp_path: Path) -> None:
    upstream = FakeSource(DATA)
    async with running_core(tmp_path, [upstream]) as core:
        content, entry = core.content(DATA, digest=DIGEST)
        await core.read(content, entry, ByteRange(CHUNK, len(DATA) - 1))
        await core.settled()
        file = entry.file()
        os.pwrite(file.fileno(), b"rot", 3 * CHUNK)
        core.clock.now += TRUST_SECONDS + 1
        upstream.fetched.clear()
        assert await core.read(content, entry) == DATA
        assert sorted({chunk for chunk, _ in upstream.fetched}) == [0, 3]
        assert entry.verified


async def test_file_larger_than_the_cache_is_verified_while_streaming(tmp_path: Path) -> None:
    data = pattern(60 * CHUNK)
    upstream = FakeSource(data)
    async with running_core(tmp_path, [upstream], quota=8 * CHUNK) as core:
        content, entry = core.content(data, digest=Digest.of(data))
        with core.reader.reading(content, entry) as reading:
            assert await read(reading) == data
        assert entry.verified
        await core.assert_nothing_is_left_behind()


async def test_verification_succeeds_despite_eviction(tmp_path: Path) -> None:
    data = pattern(12 * CHUNK)
    async with running_core(tmp_path, [FakeSource(data)], quota=2 * CHUNK) as core:
        content, entry = core.content(data, digest=Digest.of(data))
        await core.read(content, entry, ByteRange(6 * CHUNK, 7 * CHUNK))
        await core.verifier.verify(content, entry)
        assert entry.verified


async def test_wrong_blob_of_one_host_does_not_affect_another(tmp_path: Path) -> None:
    """A host that sends wrong bytes for a digest must not affect clients that request the digest from another host."""
    wrong_upstream = FakeSource(pattern(len(DATA), seed=5))
    async with running_core(tmp_path, [wrong_upstream]) as core:
        content, entry = core.content(DATA, digest=DIGEST, host="lying.test")
        await core.read(content, entry, ByteRange(0, 2 * CHUNK))
        honest_content, honest_entry = core.content(DATA, digest=DIGEST, host="honest.test")
        assert honest_entry is not entry
        assert not honest_entry.present
        wrong_upstream.data = DATA
        assert await core.read(honest_content, honest_entry) == DATA
        assert honest_entry.verified
        assert hashlib.sha256(await core.read(honest_content, honest_entry)).hexdigest() == DIGEST.hex


async def test_purged_entry_leaves_no_running_verification(tmp_path: Path) -> None:
    async with running_core(tmp_path, [FakeSource(DATA, [Behaviour(good)])]) as core:
        content, entry = core.content(DATA, digest=DIGEST)
        await core.read(content, entry, ByteRange(0, 10))
        await core.settled()
        assert len(core.verifier._running) == 1
        core.cache.forget(entry)
        del content, entry

        def running() -> int:
            gc.collect()
            return len(core.verifier._running)

        await until(lambda: running() == 0)  # A thread releases its last references shortly after its result.


async def test_eight_files_are_hashed_at_the_same_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = pattern(CHUNK)
    together = threading.Barrier(8, timeout=20)
    updated = proof.updated

    def updated_together(*arguments: Any) -> Any:
        together.wait()
        return updated(*arguments)

    monkeypatch.setattr(proof, "updated", updated_together)
    async with running_core(tmp_path, [FakeSource(data)]) as core:
        files = [core.content(data, digest=Digest.of(data), host=f"host-{number}") for number in range(8)]
        assert await asyncio.gather(*(core.read(*one) for one in files)) == [data] * 8
