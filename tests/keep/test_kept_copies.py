"""What kept content takes on disk, and the regular check of its bytes."""

import asyncio
import errno
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from app.access.formats import PUBLIC, AccessRecord, record_id
from app.access.records.local import LocalRecords
from app.cache.capacity import ENTRY_BYTES, overhead_of
from app.cache.chunk_cache import TRUST_SECONDS, UNREADABLE_SECONDS, ChunkCache
from app.cache.layout import Layout, Meta
from app.cache.small_content import store
from app.concurrency.tasks import Tasks
from app.content.key import ContentKey
from app.errors import ContentError
from app.keep import kept_copies
from app.keep.formats import KeptCopy
from app.keep.kept_copies import KeptCopies
from app.swarm.advertiser import Advertiser
from peerd_gossip import key_hash
from tests.content.core import CHUNK, running_core
from tests.support.waiting import until


def keep_files(cache: ChunkCache, count: int) -> KeptCopies:
    held, parts = KeptCopies(cache, {}), {f"url:{number}": 1 for number in range(count)}
    with held.downloading("goal", parts):
        for key in parts:
            store(cache, Meta(ContentKey(key), 1, CHUNK), b"x")
        held.put("goal", KeptCopy("1", 0.0, parts))
    return held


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


def test_grants_of_a_kept_copy_that_ends_stay_with_its_cached_bytes(tmp_path: Path) -> None:
    cache = ChunkCache(tmp_path, quota=1 << 20, chunk_size=4096, threads=Mock())
    key, public = ContentKey("url:1"), AccessRecord(grants={PUBLIC: 1})
    kept_copies = KeptCopies(cache, {"goal": KeptCopy("url:1", 0.0, {"url:1": 1}, records={record_id(key): public})})
    records = LocalRecords(cache, dict, Mock(record=kept_copies.record))
    kept_copies.follow_records(records.take_over)
    assert (records.get(key), records.with_kept_copies(key)) == (AccessRecord(), public)
    kept_copies.give_up({"goal"})
    assert (records.get(key), kept_copies.record(record_id(key))) == (public, None)


def test_record_of_a_shared_layer_has_the_grants_of_the_current_copies(tmp_path: Path) -> None:
    def granted(*principals: str) -> AccessRecord:
        return AccessRecord(grants=dict.fromkeys(principals, 1))

    stored = {name: KeptCopy(name, 0.0, {}, records={"layer": granted(name)}) for name in "abc"}
    held = KeptCopies(Mock(layout=Layout(tmp_path)), stored)
    assert held.record("layer") == granted("a", "b", "c")
    held.set_records("a", {"layer": granted("d")})
    assert held.record("layer") == granted("b", "c", "d")
    held.set_records("b", {})
    held.give_up({"c"})
    assert held.record("layer") == granted("d")


def test_grants_outlast_their_kept_copy(tmp_path: Path) -> None:
    cache = ChunkCache(tmp_path, quota=1 << 20, chunk_size=4096, threads=Mock())
    key, granted = ContentKey("url:1"), AccessRecord(grants={"alice": 1})
    kept_copies = KeptCopies(cache, {"goal": KeptCopy("url:1", 0.0, {"url:1": 1})})
    kept_copies.follow_records(LocalRecords(cache, dict, Mock()).take_over)
    kept_copies.set_records("goal", {record_id(key): granted})
    assert not list(cache.layout.access_records()), "they are written once"
    kept_copies.give_up({"goal"})
    assert LocalRecords(cache, dict, Mock()).get(key) == granted
