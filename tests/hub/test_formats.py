"""How nodes store and exchange what a hub has said.

A changed literal needs a migration: see docs/development/design.md, Formats.
"""

from unittest.mock import AsyncMock, Mock

import pytest

from app.content.digest import Digest
from app.content.json_text import parsed
from app.hub import formats
from app.hub.listing import FileListing, ListedFile
from app.hub.metadata_cache import MetadataCache
from app.hub.response import HubResponse
from app.hub.target import Target

HUB = "https://hub.test"
DIGEST = Digest("sha256", "a" * 64)
FILE = Target("org/model", "/resolve/", "refs/pr/1", "/a%20b.txt")


def test_media_types() -> None:
    assert formats.RESPONSE_TYPE == "application/vnd.peerd.hub-response"
    assert formats.LISTING_TYPE == "application/vnd.peerd.hub-listing"


async def test_names_that_a_node_looks_up() -> None:
    last_known = AsyncMock(return_value=None)
    resolver = Mock(last_known=last_known, remembered=Mock(return_value=None))
    memory = MetadataCache(Mock(url=HUB), Mock(resolver=resolver), Mock(), ttl_seconds=1)
    await memory.last_commit(FILE, is_private=False)
    await memory.last_listing(FILE.at("c" * 40), is_private=False)
    await memory.last_response(FILE.at("c" * 40), is_private=True)
    steps = ("commit", "branches", "listing", "response")
    assert dict(zip(steps, (call.args[0].identity for call in last_known.call_args_list), strict=True)) == {
        "commit": "893a38893708ae242a7287e6fc0227d4a52482881fc2c5eb59a999075d6bc731",
        "branches": "fb52fefa135c41b4051be23a2350350229321421bae1158a909c71ebc8ca6f92",
        "listing": "c1073f5ef17ef660fe24c19d313a913706446384bbb6f3671dc8fe0874a98dad",
        "response": "4356e4ff1a82cab22d040eea066b624c385402bc7d2e2141fa2b65f22772915f",
    }


def test_scopes() -> None:
    of_repository = formats.repository_scope(HUB, FILE).identity
    assert of_repository == "a6b2f84a9df1f1acd0ad6dac53912c09405783df29a4e95f3c95ab74a2dda9ac"
    of_request = formats.request_scope(HUB, FILE).identity
    assert of_request == "35faed5652b8852b23e126cf543fba4cb094969cf922c1aa5b9404e7b40940a6"


def test_etag_of_a_file_without_one() -> None:
    assert formats.own_etag(FILE) == "7d8226a1ab4e64409351d81f49301664521de64c"


@pytest.mark.parametrize(
    ("response", "data"),
    [
        pytest.param(
            HubResponse.of_file("commit", "etag", 5, DIGEST),
            (
                b'{"headers": {"docker-content-digest": "sha256:aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa",'
                b' "etag": "\\"etag\\"", "x-linked-size": "5", "x-repo-commit": "commit"}, "next_page": null,'
                b' "status": 200}\n'
            ),
            id="file",
        ),
        pytest.param(
            HubResponse(200, {"x-total-count": "2"}, b"[\n]", "api/next", is_masked=True),
            b'{"headers": {"x-total-count": "2"}, "is_masked": true, "next_page": "api/next", "status": 200}\n[\n]',
            id="page",
        ),
    ],
)
def test_response(response: HubResponse, data: bytes) -> None:
    assert response.to_bytes() == data
    assert HubResponse.from_bytes(data) == response


def test_listing() -> None:
    entries = [{"type": "directory", "path": "é"}, {"type": "file", "size": 5, "path": "é/a", "lfs": {"oid": "a" * 64}}]
    data = (
        b'[{"path":"\\u00e9","type":"directory"},'
        b'{"lfs":{"oid":"aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"},'
        b'"path":"\\u00e9/a","size":5,"type":"file"}]'
    )
    assert FileListing(entries).to_bytes() == data
    assert FileListing(parsed(data)).files == {"é/a": ListedFile("é/a", 5, "a" * 64, DIGEST)}
