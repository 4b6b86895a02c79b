"""A layer that containerd reads is hashed only when the proof is needed."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.download.digest_verification import LEFT_SECONDS
from app.errors import DigestMismatch
from tests.content.core import CHUNK, FakeSource, pattern, running_core

DATA = pattern(12 * CHUNK)
WRONG = b"?" + DATA[1:]


@pytest.mark.parametrize("need", ["another client", "a second pull", "a discarded layer", "time"])
async def test_layer_is_hashed_when_needed(tmp_path: Path, need: str) -> None:
    async with running_core(tmp_path, [FakeSource(DATA)]) as it:
        content, entry = it.content(DATA, digest=Digest.of(DATA))
        pulled = replace(content, is_for_containerd=True, is_verified_by_client=True)
        assert await it.read(pulled, entry) == DATA
        assert await it.read(pulled, entry, ByteRange(CHUNK, len(DATA))) == DATA[CHUNK:], "a parallel range"
        await it.settled()
        assert not entry.verified
        if need == "time":
            it.clock.now += LEFT_SECONDS + 1
            await asyncio.sleep(LEFT_SECONDS + 1)
        elif need == "a discarded layer":
            it.verifier.catch_up()
        else:
            assert await it.read(content if need == "another client" else pulled, entry) == DATA
        await it.assert_nothing_is_left_behind()
        assert entry.verified


@pytest.mark.parametrize("is_containerd", [True, False])
@pytest.mark.parametrize("size", [CHUNK + 1, len(DATA)])
async def test_only_the_first_pull_gets_all_of_a_wrong_layer(tmp_path: Path, size: int, is_containerd: bool) -> None:
    async with running_core(tmp_path, [FakeSource(WRONG[:size])]) as it:
        content, entry = it.content(DATA[:size], digest=Digest.of(DATA[:size]))
        assert (
            await it.read(replace(content, is_for_containerd=True, is_verified_by_client=True), entry) == WRONG[:size]
        )
        await it.settled()
        with pytest.raises(DigestMismatch):
            await it.read(replace(content, is_for_containerd=is_containerd), entry)
        assert it.cache.get(content.key) is None


@pytest.mark.parametrize(
    "cause", ["kept", "little room", "suspect", "begun by another client", "one chunk", "only its name"]
)
async def test_layer_is_hashed_at_once(tmp_path: Path, cause: str) -> None:
    async with running_core(tmp_path, [FakeSource(WRONG)], quota=(16 if cause == "little room" else 256) * CHUNK) as it:
        data = DATA[:CHUNK] if cause == "one chunk" else DATA
        content, entry = it.content(data, digest=Digest.of(data))
        if cause == "kept":
            it.cache.keep(frozenset([entry.meta.content_id]))
        elif cause == "suspect":
            it.downloader.suspect(content.key)
        elif cause == "begun by another client":
            await it.read(content, entry, ByteRange(0, CHUNK))
            await it.settled()
        pulled = replace(content, is_for_containerd=True, is_verified_by_client=cause != "only its name")
        with pytest.raises(DigestMismatch):
            await it.read(pulled, entry)


async def test_left_layer_is_hashed_after_a_restart(tmp_path: Path) -> None:
    async with running_core(tmp_path, [FakeSource(DATA)]) as it:
        content, entry = it.content(DATA, digest=Digest.of(DATA))
        await it.read(replace(content, is_for_containerd=True, is_verified_by_client=True), entry)
        await it.settled()
    async with running_core(tmp_path, []) as it:
        it.verifier.catch_up()
        await it.settled()
        assert [entry.verified for entry in it.cache] == [True]
