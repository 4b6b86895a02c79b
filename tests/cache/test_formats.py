"""The cache's files, and its keys in gossip.

A changed literal needs a migration: see docs/development/design.md, Formats.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from app.cache import advertised
from app.cache.chunk_cache import ChunkCache
from app.cache.document_table import NameTable
from app.cache.fragments import AccessTrace
from app.cache.layout import GONE, Layout, Meta, read_records, record
from app.cache.small_content import store
from app.concurrency.threads import Threads
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.names import Name, Resolution
from tests.cache.unopened import unopened_cache
from tests.support.trees import files_in, write_files

DATA = b"hello"
DIGEST = Digest.of(DATA)
KEY = ContentKey.of_digest(DIGEST)
FOLDER = "v2/contents/71/715940ba44f0da94c937bbb4026a0d3ae420acac51b18833da156e9f825ca5b0"
ENTRY = {
    "chunks": bytes.fromhex(
        "01bc2478df41662178217d5b456944ec4e13ea28ec159518d111e72fe466c53b688a6796c0"
        "0194aa73e5d53ded06f0dcc593d9fe8a33664d3695be88d9fba0b872938059f213089c44a9"
    ),
    "data": b"hello",
    "meta.json": (
        b'{\n "key": "sha256:2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824",\n "size": 5,\n'
        b' "chunk_size": 4,\n'
        b' "digest": "sha256:2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824",\n'
        b' "verified": true,\n "proof": "1b4b59e349289f461852b54e896b8b5f54c59e282ab8ce92e02488414d29a6fc",\n'
        b' "media_type": "text/plain",\n "validator": null,\n "last_modified": null,\n "kind": "manifest",\n'
        b' "source": "reg.test"\n}\n"144d01dc"\n'
    ),
}
"""The files in FOLDER, with chunks of four bytes."""


@asynccontextmanager
async def opened(root: Path) -> AsyncIterator[ChunkCache]:
    async with Threads() as threads, ChunkCache(root, quota=1 << 20, chunk_size=4, threads=threads).open() as cache:
        yield cache


async def test_entry_is_written(tmp_path: Path) -> None:
    async with opened(tmp_path) as cache:
        meta = Meta(KEY, len(DATA), 4, DIGEST, media_type="text/plain", kind="manifest", source="reg.test")
        folder = store(cache, meta, DATA).folder
    assert folder is not None
    assert files_in(folder) == ENTRY
    assert str(folder.relative_to(tmp_path)) == FOLDER


async def test_entry_is_read(tmp_path: Path) -> None:
    write_files(tmp_path / FOLDER, ENTRY)
    async with opened(tmp_path) as cache:
        (entry,) = cache
        assert (entry.meta.key, entry.meta.kind, entry.whole, entry.verified) == (KEY, "manifest", True, True)
        assert [await cache.check(entry, index) for index in range(2)] == [True, True]
        assert list(cache.advertised()) == [str(DIGEST), f"{DIGEST}#0"]


def test_kind_of_a_blob() -> None:
    assert '"kind": "blob"' in Meta(KEY, len(DATA), 4).to_json()


def test_record_of_an_evicted_chunk(tmp_path: Path) -> None:
    checksum = b"c" * 32
    stored = bytes.fromhex("0263636363636363636363636363636363636363636363636363636363636363633255cd73")
    assert record(GONE, checksum) == stored
    (tmp_path / "chunks").write_bytes(bytes(37) + stored)
    assert list(read_records(tmp_path / "chunks", 2)) == [(1, GONE, checksum)]


def test_order_of_reads(tmp_path: Path) -> None:
    order = AccessTrace([])
    for position in (32_768_000, 32_767, 32_768):
        order.note(position, position + 1)
    order.save(tmp_path)
    assert files_in(tmp_path) == {"order": b'[1000,0,1]\n"a42a9f01"\n'}
    assert list(AccessTrace.load(tmp_path, 1 << 30).fragments) == [1000, 0, 1]


def test_resolution_of_a_name(tmp_path: Path) -> None:
    NameTable(unopened_cache(tmp_path)).put(Name("abcd"), Resolution(5, headers=(("vary", "accept"), ("x-user", "a"))))
    assert files_in(tmp_path) == {
        "v2/names/ab/abcd.json": (
            b'{"size": 5, "digest": null, "media_type": null, "validator": null, "last_modified": null,'
            b' "ranged": true, "encoding": null, "seen_at": 0.0, "headers": [["vary", "accept"]], "freshness": null}'
            b'\n"8eb320e6"\n'
        )
    }
    assert NameTable(unopened_cache(tmp_path)).get(Name("abcd")) == Resolution(5)


def test_other_paths() -> None:
    paths = {name: str(path) for name, path in vars(Layout(Path("cache"))).items() if not name.startswith("_")}
    assert paths == {
        "root": "cache",
        "lock": "cache/lock",
        "readers": "cache/readers",
        "facts": "cache/v2/facts",
        "labels": "cache/v2/labels.json",
        "totals": "cache/v2/totals.json",
        "pulls": "cache/v2/pulls.json",
        "pull_changes": "cache/v2/pulls.log",
        "kept": "cache/v2/kept.json",
        "trash": "cache/v2/trash",
    }


def test_keys_in_gossip() -> None:
    key = ContentKey("url:1")
    assert advertised.whole(key) == "url:1"
    assert [advertised.partial(key, offset) for offset in (67_108_863, 67_108_864)] == ["url:1#0", "url:1#1"]
    assert advertised.name("abcd") == "name:abcd"
    assert [advertised.kept(text) for text in ("url:1", "name:abcd")] == ["kept:url:1", "kept:name:abcd"]
    assert advertised.kept(f"{DIGEST}@!hub.test") == f"kept:{DIGEST}"
