"""Tests of `purge` on one node."""

from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import AsyncMock

import pytest

from app.access.records.store import FactStore
from app.admin.purge import Purger
from app.cache.entry import Entry
from app.cache.layout import Meta
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.names import Resolution
from app.content.validator import Validator
from app.peer_rpc.documents import PurgeInstruction, PurgeResult
from app.resolver.resolver import Resolver
from tests.content.core import CHUNK, running_core


class ContainerdEntry(Entry):
    """A blob whose file belongs to containerd."""

    owned = False


async def test_content_of_containerd_stays(tmp_path: Path) -> None:
    digest = Digest.of(b"a layer")
    async with running_core(tmp_path, []) as it:
        entry = ContainerdEntry(Meta(ContentKey.of_digest(digest), 7, CHUNK, digest, verified=True), None)
        entry.commit(0, bytes(32), 0.0)
        it.cache.adopt(entry)
        purger = Purger(
            it.cache,
            cast("Resolver", None),
            FactStore(it.cache, lambda: ((), ())),
            threads=it.threads,
            registry_hosts=(),
        )
        assert await purger.purge(PurgeInstruction(str(digest))) == PurgeResult()
        assert it.cache.get(entry.meta.key) is entry


@pytest.mark.parametrize("encoding", [None, "gzip", "aws-chunked"])
async def test_encoded_file_is_purged(encoding: str | None, tmp_path: Path) -> None:
    """Upstream sends some files compressed, even if a client does not ask for that."""
    url, validator = "https://files.test/a.json", Validator('"1"', None, None)
    known = Resolution(9, None, None, validator, encoding=encoding)
    resolver = SimpleNamespace(remembered=lambda _name: known, forget=AsyncMock(), expire=AsyncMock())
    async with running_core(tmp_path, []) as it:
        key = ContentKey.of_url(url, validator, encoding)
        it.cache.create(Meta(key, 9, CHUNK, None, validator=validator))
        purger = Purger(
            it.cache,
            cast("Resolver", resolver),
            FactStore(it.cache, lambda: ((), ())),
            threads=it.threads,
            registry_hosts=(),
        )
        assert (await purger.purge(PurgeInstruction(url))).contents == 1
        assert it.cache.get(key) is None
