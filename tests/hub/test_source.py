"""What a node takes for a hub's answer about a file."""

import gzip
import json
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from app.content.digest import Digest
from app.errors import SourceLied, UpstreamUnavailable
from app.http1 import Headers
from app.hub.listing import ListedFile
from app.hub.response import HubResponse
from app.hub.source import HubSource, Unlisted
from app.hub.target import parse_target
from app.upstream.hub_api import decoded
from app.upstream.messages import UpstreamResponse
from tests.support.virtual_time import in_virtual_time

COMMIT, FILE = "c" * 40, b"<html>A demo</html>"
GIT_HASH = "72e0e71126017a6bf3cdb65a4d42a68f96e924ba"


async def file_after(
    page: bytes, path: str = "index.html", *, is_known: bool = True, etag: bytes = b""
) -> bytes | None:
    """The bytes of a file that is FILE, if the hub now answers each request with a page."""

    async def ask(method: str, *_: object) -> UpstreamResponse:
        headers = Headers([(b"Content-Type", b"text/html"), (b"Content-Length", b"%d" % len(page)), (b"ETag", etag)])
        return UpstreamResponse(200, headers, page if method == "GET" else b"")

    source = HubSource("https://hub.test", SimpleNamespace(ask=ask))
    known = HubResponse.of_file(COMMIT, "1", len(FILE), Digest.of(FILE)) if is_known else None
    return (await source.file(parse_target(f"org/model/resolve/{COMMIT}/{path}"), None, known))[1]


@in_virtual_time
async def test_maintenance_page_does_not_replace_a_file_of_a_commit() -> None:
    with pytest.raises(SourceLied, match="a page instead of the file"):
        await file_after(b"<html>Maintenance</html>")


@in_virtual_time
async def test_maintenance_page_is_not_taken_for_a_file_that_no_node_knows() -> None:
    with pytest.raises(SourceLied, match="a page instead of the file"):
        await file_after(b"<html>Maintenance</html>", "config.json", is_known=False)


@in_virtual_time
async def test_file_may_be_a_page_itself() -> None:
    assert await file_after(FILE) == FILE


@in_virtual_time
async def test_bytes_decide_if_a_mirror_calls_each_file_html() -> None:
    assert await file_after(b"{}", "config.json", is_known=False, etag=b'"2"') == b"{}"
    with pytest.raises(SourceLied, match="a page instead of the file"):
        await file_after(b"<h1>Maintenance</h1>", "config.json", is_known=False, etag=b'"2"')


@in_virtual_time
async def test_git_hash_tells_a_file_from_a_page_of_its_size() -> None:
    listed = ListedFile("a.jinja", len(FILE), GIT_HASH, None)
    target = parse_target(f"org/model/resolve/{COMMIT}/{listed.path}")
    ask = AsyncMock(side_effect=[UpstreamResponse(200, Headers([]), body) for body in (FILE, b"<html>Closed</html>")])
    source = HubSource("https://hub.test", SimpleNamespace(ask=ask))
    assert (await source.listed_file(target, None, listed))[1] == FILE
    with pytest.raises(SourceLied, match="a page instead of the file"):
        await source.listed_file(target, None, listed)


@in_virtual_time
async def test_file_list_with_masked_hashes_is_not_used() -> None:
    """The hub may send one public file of a gated repository, and still hide the hashes of the other files."""
    tree = parse_target(f"api/models/org/model/tree/{COMMIT}")

    def source_with(sha256: str) -> HubSource:
        public = {"type": "file", "path": "config.json", "size": 2}
        gated = {"type": "file", "path": "w.bin", "size": 1000, "lfs": {"oid": sha256}}
        responses = [UpstreamResponse(200, Headers([]), body) for body in (json.dumps([public, gated]).encode(), b"")]
        return HubSource("https://hub.test", SimpleNamespace(ask=AsyncMock(side_effect=responses)))

    assert (await source_with("a" * 64).listing(tree, None)).files.keys() == {"config.json", "w.bin"}
    with pytest.raises(Unlisted):
        await source_with("*" * 64).listing(tree, None)


async def file_without_a_length(body: bytes, **headers: str) -> tuple[HubResponse, bytes | None]:
    """What a node learns about a file for which the hub states no size, and sends `body`."""
    sent = Headers([(name.replace("_", "-").encode(), value.encode()) for name, value in headers.items()])
    ask = AsyncMock(side_effect=[UpstreamResponse(200, sent, b""), UpstreamResponse(200, sent, body)])
    source = HubSource("https://hub.test", SimpleNamespace(ask=ask))
    return await source.file(parse_target(f"org/model/resolve/{COMMIT}/a.txt"), None, None)


@pytest.mark.parametrize("count", [0, 1, len(FILE) - 1])
async def test_git_hash_shows_whether_a_body_without_a_length_is_complete(count: int) -> None:
    assert (await file_without_a_length(FILE, ETag=f'W/"{GIT_HASH}"'))[1] == FILE
    with pytest.raises(UpstreamUnavailable, match="is incomplete"):
        await file_without_a_length(FILE[:count], ETag=f'W/"{GIT_HASH}"')


@pytest.mark.parametrize(
    ("body", "headers", "is_stored"),
    [
        (FILE, {}, False),
        (FILE, {"ETag": '"1"'}, False),
        (b"", {"Content_Encoding": "gzip"}, False),
        (FILE, {"Content_Encoding": "gzip"}, True),
        (FILE, {"Transfer_Encoding": "chunked"}, True),
    ],
)
async def test_file_is_stored_only_if_its_end_is_marked(body: bytes, headers: dict[str, str], is_stored: bool) -> None:
    response, data = await file_without_a_length(body, **headers)
    assert (response.digest, data) == ((Digest.of(body), body) if is_stored else (None, None))


@pytest.mark.parametrize("encoding", ["gzip", "GZIP", "x-gzip"])
def test_gzip_stream_must_be_complete(encoding: str) -> None:
    packed, headers = gzip.compress(FILE), {"Content-Encoding": encoding}
    assert decoded(packed, headers, len(FILE)) == FILE
    assert decoded(packed + packed, headers, 1000) == FILE + FILE
    assert decoded(packed, headers, len(FILE) - 1) is None
    for count in range(1, len(packed)):
        with pytest.raises(UpstreamUnavailable):
            decoded(packed[:count], headers, len(FILE))


def test_body_in_an_unknown_encoding_is_not_taken_for_the_file() -> None:
    assert decoded(b"compressed", {"Content-Encoding": "br"}, 1000) is None
