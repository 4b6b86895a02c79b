"""Names, facts about access and read orders count for the quota."""

from pathlib import Path

import pytest

from app.access.records.store import FactStore
from app.access.rules.facts import PUBLIC, Outcome, Verdict
from app.cache.capacity import DISK_BLOCK_BYTES, blocks_of, content_quota, overhead_of
from app.cache.document_table import NameTable
from app.cache.layout import Meta
from app.cache.small_content import store
from app.concurrency.tasks import Tasks
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.names import Name, Resolution
from tests.cache.unopened import unopened_cache
from tests.content.core import CHUNK, running_core
from tests.support.oci import MANIFEST
from tests.support.waiting import until

MIB = 1 << 20
QUOTA = 200 * DISK_BLOCK_BYTES
"""Each kind of document may take ten blocks of it."""

URLS = [f"https://files.test/{number}" for number in range(30)]
PRIVATE = [Verdict(PUBLIC, Outcome.DENIED, 1)]
LARGE = Resolution(1, media_type="x" * DISK_BLOCK_BYTES)


@pytest.fixture
def small_scale(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("app.cache.capacity.CONTENT_BYTES_MIN", 0)
    monkeypatch.setattr("app.cache.capacity.HEADROOM_BYTES", 0)


@pytest.mark.parametrize(("quota_mib", "left_mib"), [(1, 1), (64, 64), (80, 64), (256, 236)])
def test_content_gets_what_documents_leave(quota_mib: int, left_mib: int) -> None:
    assert content_quota(quota_mib * MIB, 1024) == left_mib * MIB


def test_kept_files_count_for_no_more_than_in_earlier_releases() -> None:
    """Otherwise, a list that fitted would be refused after an upgrade."""
    assert overhead_of(1064) <= 1000 * (16 << 10)


@pytest.mark.usefixtures("small_scale")
async def test_documents_displace_old_content_but_no_kept_content_or_tag(tmp_path: Path) -> None:
    async with running_core(tmp_path, [], quota=QUOTA) as core:
        cache = core.cache
        cache.keep(frozenset({"url:0"}))
        size = QUOTA // 4
        entries = []
        for number in range(4):
            core.clock.now += 1
            entries.append(store(cache, Meta(ContentKey(f"url:{number}"), size, CHUNK), bytes(size)))
        assert cache.used_bytes == QUOTA
        names = NameTable(cache)
        facts = FactStore(cache, lambda: ((), ()))
        names.put(tag := Name.of_tag("reg.test", "app", "1"), Resolution(2, Digest.of(b"{}"), MANIFEST))
        for url in URLS:
            names.put(Name.of_url(url), LARGE)
            facts.add(Name.of_scope(url), PRIVATE)
        await cache.watch.restore_reserve()
        assert [entry.whole for entry in entries] == [True, False, True, True]
        assert names.get(tag) is not None
        assert len(list(cache.layout.names())) == 1 + 5
        (file,) = cache.layout.facts.iterdir()
        assert cache.usage.document_blocks == 11 + blocks_of(file.stat().st_size) <= 21
        assert cache.limit == QUOTA, "a lower limit tells operators that the disk is short of space"


async def test_blocks_are_counted_across_a_restart_until_they_are_deleted(tmp_path: Path) -> None:
    name = Name.of_url(URLS[0])
    async with running_core(tmp_path, []) as core:
        entry = store(core.cache, Meta(ContentKey("url:0"), 1, CHUNK), b"x")
        names = NameTable(core.cache)
        for resolution in (Resolution(1), LARGE):
            core.cache.save_trace(entry)
            names.put(name, resolution)
        assert core.cache.usage.document_blocks == 3
    async with running_core(tmp_path, []) as core:
        names = NameTable(core.cache)
        assert core.cache.usage.document_blocks == 3
        core.cache.forget(*core.cache)
        names.forget(name)
        assert core.cache.usage.document_blocks == 0


@pytest.mark.usefixtures("small_scale")
async def test_facts_that_a_larger_quota_left_are_trimmed(tmp_path: Path) -> None:
    facts = FactStore(unopened_cache(tmp_path), lambda: ((), ()))
    for number in range(1000):
        facts.add(Name.of_scope(f"https://files.test/{number}"), PRIVATE)
    facts = FactStore(cache := unopened_cache(tmp_path, QUOTA), lambda: ((), ()))
    assert cache.usage.document_blocks > 10
    async with Tasks() as tasks:
        tasks.create_task(facts.run(), name="tidying")
        facts.add(Name.of_scope("https://files.test/new"), PRIVATE)
        await until(lambda: cache.usage.document_blocks <= 10)
    assert sum(blocks_of(file.stat().st_size) for file in cache.layout.facts.iterdir()) <= 10
