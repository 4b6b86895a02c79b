"""What kept content takes on disk, how often its records are written, and the regular check of its bytes."""

import asyncio
import errno
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from app.cache.capacity import ENTRY_BYTES, overhead_of
from app.cache.chunk_cache import TRUST_SECONDS, UNREADABLE_SECONDS, ChunkCache
from app.cache.layout import Layout, Meta, write_whole
from app.cache.small_content import store
from app.concurrency.tasks import Tasks
from app.content.digest import Digest
from app.content.key import ContentKey
from app.errors import ContentError
from app.keep import kept_copies
from app.keep.formats import KeptCopy
from app.keep.kept_copies import SAVE_SECONDS_PER_COPY, KeptCopies, stored_kept_copies
from app.swarm.advertiser import Advertiser
from peerd_gossip import key_hash
from tests.content.core import CHUNK, running_core
from tests.support.virtual_time import in_virtual_time
from tests.support.waiting import until


def keep_files(cache: ChunkCache, count: int) -> KeptCopies:
    held, parts = KeptCopies(cache, {}), {f"url:{number}": 1 for number in range(count)}
    with held.downloading("goal", parts):
        for key in parts:
            store(cache, Meta(ContentKey(key), 1, CHUNK), b"x")
        held.put("goal", KeptCopy("1", 0.0, parts))
    return held


async def test_kept_copy_includes_the_copies_of_a_digest_from_all_hosts(tmp_path: Path) -> None:
    digest = Digest.of(b"x")
    keys = [ContentKey.apart(digest, "hub.test"), ContentKey.of_digest(digest)]
    async with running_core(tmp_path, []) as core:
        served, _ = (store(core.cache, Meta(key, 1, CHUNK, digest), b"x") for key in keys)
        held = KeptCopies(core.cache, {})
        held.put("goal", KeptCopy("1", 0.0, {str(digest): 1}))
        assert held.whole("goal") is not None
        core.cache.forget(served)
        assert held.whole("goal") is None


async def test_small_files_count_with_their_folders(tmp_path: Path) -> None:
    async with running_core(tmp_path, [], quota=100 * ENTRY_BYTES) as core:
        with pytest.raises(ContentError, match="no room"):
            keep_files(core.cache, 200)
        held = keep_files(core.cache, 100)
        assert held.excess_bytes == 0
        core.cache.evictor.quota = 100
        assert held.excess_bytes == overhead_of(100) > 0


def test_blob_is_marked_as_kept_from_the_start_until_its_last_kept_copy_ends(tmp_path: Path) -> None:
    stored = {
        "first": KeptCopy("1", 0.0, {}, keys=("url:own", "url:shared")),
        "second": KeptCopy("2", 0.0, {}, keys=("url:shared",)),
    }
    advertiser = Advertiser()
    held = KeptCopies(Mock(layout=Layout(tmp_path)), stored, advertiser.store_keys())
    assert advertiser.stores == [{key_hash("kept:url:own"), key_hash("kept:url:shared")}]
    held.give_up({"first"})
    assert advertiser.stores == [{key_hash("kept:url:shared")}]
    held.give_up({"second"})
    assert advertiser.stores == [set()]


async def test_unreadable_chunk_ends_readiness_before_the_next_round(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        core.clock.now += UNREADABLE_SECONDS
        raise OSError(errno.EIO, "Input/output error")

    async with running_core(tmp_path, []) as core, Tasks() as tasks:
        held = keep_files(core.cache, 1)
        core.clock.now += TRUST_SECONDS
        monkeypatch.setattr(os, "preadv", fail)
        monkeypatch.setattr(kept_copies, "UNREADABLE_SECONDS", 0.0)
        with monkeypatch.context() as only_the_first_round:
            only_the_first_round.setattr(kept_copies, "HASH_SECONDS", 0.0)
            tasks.create_task(held.hash_regularly(), name="hashing")
            await asyncio.sleep(0)
        await until(lambda: not held.whole("goal"))
        assert core.cache.kept_bytes == 0


@pytest.fixture
def written(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The size of each `kept.json` that is written. The pauses between them use the event loop's clock."""
    sizes = []

    def counted(path: Path, text: str) -> None:
        sizes.append(len(text))
        write_whole(path, text)

    monkeypatch.setattr(kept_copies, "write_whole", counted)
    monkeypatch.setattr(kept_copies, "time", Mock(monotonic=lambda: asyncio.get_running_loop().time()))
    return sizes


def without_content(folder: Path, stored: dict[str, KeptCopy]) -> KeptCopies:
    return KeptCopies(Mock(layout=Layout(folder), __iter__=lambda _: iter(())), stored)


@in_virtual_time
async def test_bytes_written_grow_no_faster_than_the_list(tmp_path: Path, written: list[int]) -> None:
    async def keep(held: KeptCopies, number: int) -> None:
        await asyncio.sleep(number / 20)
        held.put(goal_id := f"{number:032}", KeptCopy("1", 0.0, {}))
        await held.save()
        assert held.is_saved(goal_id)

    async def bytes_for(count: int) -> int:
        written.clear()
        held = without_content(tmp_path, {})
        await asyncio.gather(*(keep(held, number) for number in range(count)))
        assert len(stored_kept_copies(Layout(tmp_path))) == count
        return sum(written)

    assert await bytes_for(500) <= 12 * await bytes_for(50)


@in_virtual_time
async def test_changes_within_the_pause_are_saved_together_after_it(tmp_path: Path, written: list[int]) -> None:
    held = without_content(tmp_path, {str(number): KeptCopy("1", 0.0, {}) for number in range(100)})
    held.give_up({"0"})
    held.give_up({"1"})
    held.put("new", KeptCopy("1", 0.0, {}))
    assert (len(written), held.is_saved("new")) == (1, False)

    await asyncio.sleep(100 * SAVE_SECONDS_PER_COPY)
    held.save_if_due()
    assert (len(written), held.is_saved("new")) == (2, True)
    assert stored_kept_copies(Layout(tmp_path)).keys() == set(held)

    held.give_up(set(held))
    assert stored_kept_copies(Layout(tmp_path)) == {}, "a node without a list makes no further attempt"
