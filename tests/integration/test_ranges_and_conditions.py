"""Conditional requests and ranges (RFC 9110, sections 13 and 14) for `/v2` and `/blobs`."""

import pytest

from tests.support import made
from tests.support.nodes import Node
from tests.support.origin import Origin, file
from tests.support.wire import Reply, byteranges

pytestmark = pytest.mark.system

SIZE = 5_000_000
DATA = made.content("ranges", SIZE)
DIGEST = made.digest_of(DATA)
ETAG_OF_FILE = '"version-1"'
LAST_MODIFIED = "Thu, 01 Jan 2026 00:00:00 GMT"


@pytest.fixture(params=["/v2", "/blobs"])
def target(request: pytest.FixtureRequest, origin: Origin) -> str:
    """The request target of the same content under `/v2` and `/blobs`."""
    if request.param == "/v2":
        origin.at(f"/v2/team/app/blobs/{DIGEST}", file(DATA))
        return f"/v2/team/app/blobs/{DIGEST}?ns=origin.test"
    return f"/blobs/{origin.at('/file', file(DATA, ETag=ETAG_OF_FILE, Last_Modified=LAST_MODIFIED))}"


@pytest.fixture
def etag(target: str) -> str:
    return f'"{DIGEST}"' if target.startswith("/v2") else ETAG_OF_FILE


@pytest.mark.parametrize(
    ("header", "first", "last"),
    [
        pytest.param("bytes=0-0", 0, 0, id="first byte"),
        pytest.param("bytes=4999999-4999999", SIZE - 1, SIZE - 1, id="last byte"),
        pytest.param("bytes=1048575-1048576", 1_048_575, 1_048_576, id="across two chunks"),
        pytest.param("bytes=1000000-3999999", 1_000_000, 3_999_999, id="several chunks"),
        pytest.param("bytes=4999990-", SIZE - 10, SIZE - 1, id="open-ended"),
        pytest.param("bytes=0-", 0, SIZE - 1, id="open-ended from the first byte: still 206"),
        pytest.param("bytes=0-4999999", 0, SIZE - 1, id="all bytes: still 206"),
        pytest.param("bytes=100-99999999999999999", 100, SIZE - 1, id="end after the last byte"),
        pytest.param("bytes=-5", SIZE - 5, SIZE - 1, id="suffix"),
        pytest.param("bytes=-9999999", 0, SIZE - 1, id="suffix longer than the content"),
        pytest.param("Bytes=7-7", 7, 7, id="units are case-insensitive (14.1)"),
        pytest.param("bytes= 7-7 ,", 7, 7, id="spaces and empty elements are allowed (5.6.1.2)"),
        pytest.param("bytes=7-7,5000000-", 7, 7, id="one of two is unsatisfiable"),
    ],
)
def test_satisfiable_range_is_206(node: Node, target: str, header: str, first: int, last: int) -> None:
    reply = node.ask(target, headers={"Range": header})
    assert (reply.status, reply.headers["content-range"]) == (206, f"bytes {first}-{last}/{SIZE}")
    assert reply.headers["content-length"] == str(last - first + 1)
    assert reply.headers["accept-ranges"] == "bytes"
    assert reply.body == DATA[first : last + 1]


@pytest.mark.parametrize(
    ("header", "ranges"),
    [
        pytest.param("bytes=0-9,2000000-2000009", [(0, 9), (2_000_000, 2_000_009)], id="two"),
        pytest.param("bytes=-7, 0-0, 1048570-1048580", [(SIZE - 7, SIZE - 1), (0, 0), (1_048_570, 1_048_580)], id="unordered"),
        pytest.param("bytes=" + ",".join(f"{n}000-{n}999" for n in range(1, 2048, 2)), [(n * 1000, n * 1000 + 999) for n in range(1, 2048, 2)], id="1,024, as Podman"),
        pytest.param("bytes=0-9,9000000-,20-29", [(0, 9), (20, 29)], id="one of three is unsatisfiable"),
    ],
)  # fmt: skip
def test_several_ranges_are_multipart(node: Node, target: str, header: str, ranges: list[tuple[int, int]]) -> None:
    reply = node.ask(target, headers={"Range": header})
    assert reply.status == 206
    assert "content-range" not in reply.headers, "each part has its own Content-Range (15.3.7.2)"
    assert int(reply.headers["content-length"]) == len(reply.body)
    assert byteranges(reply) == [(f"bytes {first}-{last}/{SIZE}", DATA[first : last + 1]) for first, last in ranges]


@pytest.mark.parametrize(
    "header",
    [
        pytest.param("bytes=5000000-", id="start after the last byte"),
        pytest.param("bytes=5000000-6000000", id="start and end after the last byte"),
        pytest.param("bytes=-0", id="empty suffix"),
        pytest.param("bytes=5-4", id="end before the start"),
        pytest.param("bytes=5000000-,-0", id="several, all unsatisfiable"),
    ],
)
def test_unsatisfiable_range_is_416_with_size(node: Node, target: str, header: str) -> None:
    reply = node.ask(target, headers={"Range": header})
    assert (reply.status, reply.headers["content-range"]) == (416, f"bytes */{SIZE}")


MALFORMED = ["bytes", "bytes=", "bytes=-", "bytes=a-b", "bytes=1-2-3", "bytes=0x1-2", "bytes=1 - 2", "bytes 1-2", "lines=1-2", "=0-1", "bytes=--1"]  # fmt: skip
OVERLAPPING = ["bytes=0-100,50-150", "bytes=0-,0-,0-,0-"]
OTHER_VERSIONS = ['"another"', 'W/"version-1"', "Thu, 01 Jan 2015 00:00:00 GMT", "nonsense"]


@pytest.mark.parametrize(
    "headers",
    [
        *({"Range": value} for value in MALFORMED + OVERLAPPING),
        *({"Range": "bytes=1-2", "If-Range": value} for value in OTHER_VERSIONS),
        {"If-None-Match": '"another"'},
    ],
    ids=str,
)
def test_unusable_range_or_other_version_is_200(node: Node, target: str, headers: dict[str, str]) -> None:
    assert_whole(node.ask(target, headers=headers))


def test_more_than_1024_ranges_are_refused(node: Node, target: str) -> None:
    reply = node.ask(target, headers={"Range": "bytes=" + ",".join(f"{n}00-{n}01" for n in range(1, 1026))})
    assert reply.status == 400
    assert b"a request may have at most 1024 ranges" in reply.body


def test_head_ignores_range(node: Node, target: str, etag: str) -> None:
    reply = node.ask(target, method="HEAD", headers={"Range": "bytes=0-0"})
    assert (reply.status, reply.headers["content-length"]) == (200, str(SIZE))
    assert (reply.headers["etag"], reply.headers["accept-ranges"]) == (etag, "bytes")
    assert "content-range" not in reply.headers


def test_if_range_with_current_etag_is_206(node: Node, target: str, etag: str) -> None:
    reply = node.ask(target, headers={"Range": "bytes=1-2", "If-Range": etag})
    assert (reply.status, reply.body) == (206, DATA[1:3])


def test_if_range_with_last_modified_is_206(node: Node, origin: Origin) -> None:
    url = origin.at("/dated", file(DATA, ETag=ETAG_OF_FILE, Last_Modified=LAST_MODIFIED))
    reply = node.ask(f"/blobs/{url}", headers={"Range": "bytes=1-2", "If-Range": LAST_MODIFIED})
    assert (reply.status, reply.headers["last-modified"], reply.body) == (206, LAST_MODIFIED, DATA[1:3])


@pytest.mark.parametrize("method", ["GET", "HEAD"])
@pytest.mark.parametrize("form", ["{}", "W/{}", '"another", {}', "*"])
def test_if_none_match_with_current_etag_is_304(node: Node, target: str, etag: str, form: str, method: str) -> None:
    reply = node.ask(target, method=method, headers={"If-None-Match": form.format(etag), "Range": "bytes=0-0"})
    assert (reply.status, reply.headers["etag"], reply.body) == (304, etag, b"")


@pytest.mark.parametrize("method", ["GET", "HEAD"])
def test_if_modified_since_is_304_without_change(node: Node, origin: Origin, method: str) -> None:
    target = f"/blobs/{origin.at('/dated', file(DATA, ETag=ETAG_OF_FILE, Last_Modified=LAST_MODIFIED))}"
    reply = node.ask(target, method=method, headers={"If-Modified-Since": LAST_MODIFIED})
    assert (reply.status, reply.headers["last-modified"], reply.body) == (304, LAST_MODIFIED, b"")
    since_then = {"If-Modified-Since": LAST_MODIFIED, "If-None-Match": '"another"'}
    assert node.ask(target, method=method, headers=since_then).status == 200, "If-None-Match takes precedence"


def test_resumed_download_of_a_changed_file_is_412(node: Node, origin: Origin) -> None:
    """Firefox sends no If-Match if the file has no ETag."""
    target = f"/blobs/{origin.at('/changed', file(DATA, Last_Modified=LAST_MODIFIED))}"
    resumed = {"Range": "bytes=5-", "If-Unmodified-Since": "Wed, 31 Dec 2025 00:00:00 GMT"}
    assert node.ask(target, headers=resumed).status == 412
    assert node.ask(target, headers={**resumed, "If-Unmodified-Since": LAST_MODIFIED}).body == DATA[5:]


@pytest.mark.parametrize("method", ["GET", "HEAD"])
@pytest.mark.parametrize("value", ['"another"', 'W/"version-1"', '"another", "a third"'])
def test_if_match_with_other_etag_is_412(node: Node, target: str, value: str, method: str) -> None:
    assert node.ask(target, method=method, headers={"If-Match": value}).status == 412


@pytest.mark.parametrize("form", ["{}", '"another", {}', "*"])
def test_if_match_with_current_etag_is_206(node: Node, target: str, etag: str, form: str) -> None:
    reply = node.ask(target, headers={"If-Match": form.format(etag), "Range": "bytes=0-9"})
    assert (reply.status, reply.body) == (206, DATA[:10])


def test_several_requests_on_one_connection(node: Node, target: str) -> None:
    with node.connect() as wire:
        for header, status in (("bytes=0-9", 206), ("bytes=9-0", 416), ("bytes=-1", 206), ("bytes=0-1,5-6", 206)):
            assert wire.ask(target, headers={"Range": header}).status == status
        assert wire.ask(target, method="HEAD").status == 200
        assert_whole(wire.ask(target))
        assert wire.ask(target, headers={"If-None-Match": "*"}).status == 304
        assert wire.ask(target, headers={"Range": "bytes=3-3"}).body == DATA[3:4]


def assert_whole(reply: Reply) -> None:
    assert (reply.status, reply.headers["content-length"]) == (200, str(SIZE))
    assert reply.body == DATA
