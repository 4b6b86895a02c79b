"""What peers have under a former key counts only for kept files. test_caches.py covers this node's own files."""

import hashlib
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from app.cache.document_table import NameTable
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import FileAtUrl
from app.content.names import Name, Resolution
from app.content.requester import Requester
from app.content.validator import Validator
from app.hub.metadata_cache import MetadataCache
from app.hub.target import parse_target
from app.migrations.former_keys import is_cached_as_file
from app.resolver.file_keys import FileKeys
from app.resolver.fingerprints import Fingerprints
from app.resolver.resolver import Resolver
from tests.content.core import running_core
from tests.resolver.other_nodes import OtherNodes

DIGEST = Digest.of(b"layer")
HASH = Validator(f'"{"5e" * 16}"', None, None)
VERSION = Resolution(5, validator=HASH)

Node = tuple[FileKeys, Resolver, OtherNodes]


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    others = OtherNodes()
    async with running_core(tmp_path, []) as core:
        resolver = Resolver(NameTable(core.cache), [others], ttl_seconds=1)
        yield FileKeys(core.cache, resolver, Fingerprints()), resolver, others


@pytest.mark.parametrize("is_kept", [False, True])
async def test_file_under_its_whole_query(node: Node, is_kept: bool) -> None:
    keys, _, others = node
    url = f"https://store.example/blobs/{DIGEST}?download=1"
    others.keys.add(ContentKey.of_url(url, HASH))
    key = await keys.key_of(FileAtUrl(url, requester=Requester.NODE, is_kept=is_kept), VERSION)
    assert (key in others.keys) is is_kept


@pytest.mark.parametrize("is_kept", [False, True])
async def test_blob_under_its_url(node: Node, is_kept: bool) -> None:
    keys, resolver, others = node
    url = f"https://registry.example/v2/app/blobs/{DIGEST}"
    location = FileAtUrl(url, DIGEST, requester=Requester.NODE, is_kept=is_kept)
    others.names[Name.of_url(url)] = VERSION
    assert not await is_cached_as_file(keys, resolver, location, DIGEST), "only its name is left"
    others.keys.add(ContentKey.of_url(url, HASH))
    assert await is_cached_as_file(keys, resolver, location, DIGEST) is is_kept


async def test_commit_under_the_clients_spelling() -> None:
    former = Name(hashlib.sha256(b"hub:https://hub.test everybody commit org/name@refs/pr/1").hexdigest())
    resolver = Mock(last_known=AsyncMock(return_value=None), remembered={former: Resolution.of_commit("c" * 40)}.get)
    metadata = MetadataCache(Mock(url="https://hub.test"), Mock(resolver=resolver), Mock(), ttl_seconds=1)
    found = await metadata.last_commit(parse_target("org/name/resolve/refs/pr/1/config.json"), is_private=False)
    assert found.revision == "c" * 40
