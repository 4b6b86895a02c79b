"""containerd deletes a blob before this node has hashed it for its first client, which may take seconds."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import cast

import pytest

from app.cache.document_table import NameTable
from app.containerd.store.inventory import Inventory
from app.content.digest import Digest
from app.content.location import BlobInRegistry
from app.content.requester import Requester
from app.content.source import Content, SourceKind, Stat, Upstream
from app.errors import Unobtainable
from app.resolver.blobs import BlobFinder
from app.resolver.blobs import Sources as CoreSources
from app.resolver.resolver import Resolver
from tests.containerd.sharing import shared
from tests.content.core import CHUNK, UPSTREAM, Behaviour, FakeSource, Sources, no_limits, pattern
from tests.content.faults import consistent_liar
from tests.support.waiting import WITHIN_SECONDS


async def test_blob_deleted_while_hashed_is_replaced_by_upstream(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = pattern(5 * CHUNK)
    async with shared(tmp_path, data, verified=False) as (core, store, entry, file):
        hash_blob = store.checksums

        async def delete_after_hashing(digest: Digest, chunk_size: int) -> tuple[bytes, ...]:
            checksums = await hash_blob(digest, chunk_size)
            file.unlink()
            return checksums

        monkeypatch.setattr(store, "checksums", delete_after_hashing)
        content = Content(entry.meta.key, Digest.of(data), len(data), Stat(len(data), None), UPSTREAM)
        assert await core.read(content, entry) == data
        await core.assert_nothing_is_left_behind()


async def test_open_blob_that_cannot_be_hashed_any_more_is_replaced_by_upstream(tmp_path: Path) -> None:
    data = pattern(5 * CHUNK)
    async with shared(tmp_path, data, verified=False) as (core, store, entry, _):
        content = Content(entry.meta.key, Digest.of(data), len(data), Stat(len(data), None), UPSTREAM)
        held = entry.file()
        store._set_shared(Inventory())
        async with asyncio.timeout(WITHIN_SECONDS):
            assert await core.read(content, entry) == data
        del held
        await core.assert_nothing_is_left_behind()


async def test_deleted_blob_is_not_replaced_by_unverified_chunks_of_peers(tmp_path: Path) -> None:
    data = pattern(5 * CHUNK)
    async with shared(tmp_path, data, verified=False) as (core, _, entry, file):
        liar = FakeSource(data, [Behaviour(consistent_liar)], kind=SourceKind.PEER)
        core.downloader.context = replace(core.downloader.context, selector=Sources([liar]))
        content = Content(entry.meta.key, Digest.of(data), len(data), Stat(len(data), None), UPSTREAM)
        file.unlink()
        with pytest.raises(Unobtainable):
            await core.read(content, entry)
        core.downloader.context = replace(core.downloader.context, selector=Sources([liar, FakeSource(data)]))
        assert await core.read(content, entry) == data


async def test_deleted_blob_is_looked_up_anew(tmp_path: Path) -> None:
    """Chunks of the deleted blob could only come from upstream, which may require a credential."""
    data = pattern(5 * CHUNK)
    async with shared(tmp_path, data, verified=False) as (core, _, entry, file):
        location = BlobInRegistry("registry.test", "app", Digest.of(data), requester=Requester.NODE)
        sizes = {(location.registry, location.repository, location.digest): len(data)}
        sources = CoreSources(cast("Upstream", None), Sources([]), [], no_limits(core.tasks))
        blob_finder = BlobFinder(
            core.reader, Resolver(NameTable(core.cache), [], ttl_seconds=0), sources, sizes, pull_through=True
        )
        assert (await blob_finder.find(location)).entry is entry
        file.unlink()
        found = (await blob_finder.find(location)).entry
        assert found is not None
        assert not found.meta.verified
