"""When a node asks upstream about a file again."""

import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from app.content.digest import Digest
from tests.access.in_process import LocalNode, local_node
from tests.access.varying import HASH, TOKEN, body, choosing
from tests.support.origin import Origin, always, file
from tests.support.waiting import wait_until
from tests.upstream.conversation import Script, response

FOR_EVER = "public, max-age=31536000, immutable"
NO_CACHE = {"Cache-Control": "no-cache"}
INSTANT = "--tag-ttl", "0.000001"


@pytest.fixture(scope="module")
def origin() -> Iterator[Origin]:
    with Origin.running() as running:
        yield running


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalNode]:
    with local_node(tmp_path_factory.mktemp("patient"), "--tag-ttl", "1h") as running:
        yield running


def version(number: int, cache_control: str = "public") -> Script:
    return file(b"v%d" % number, ETag=f'"{number}"', Cache_Control=cache_control)


def test_redirect_has_its_own_lifetime(origin: Origin, node: LocalNode) -> None:
    for number in (1, 2):
        release = origin.at(f"/release/{number}", version(number, FOR_EVER))
        url = origin.at("/latest", always(response(302, Location=release, Cache_Control="no-cache")))
        reply = node.ask(f"/blobs/{url}")
        assert (reply.body, reply.headers["cache-control"]) == (b"v%d" % number, "public, max-age=0")


@pytest.mark.parametrize("headers", [{}, {"Cache-Store": "no-store"}], ids=["plain", "Maven"])
def test_no_cache_asks_upstream(origin: Origin, node: LocalNode, headers: dict[str, str]) -> None:
    path = f"/snapshot/{len(headers)}"
    url = f"{origin.url}{path}"
    assert body(node, url, headers) == 404
    time.sleep(0.01)  # Within one millisecond, the 404 would count as the newer response.
    origin.at(path, version(1))
    assert body(node, url, headers | NO_CACHE) == b"v1"
    origin.at(path, version(2))
    assert [body(node, url, headers | one) for one in ({}, NO_CACHE, {})] == [b"v1", b"v2", b"v2"]
    origin.at(path, always(response(500)))
    reply = node.ask(f"/blobs/{url}", headers=headers | NO_CACHE)
    assert (reply.body, reply.headers["cache-control"]) == (b"v2", "max-age=0")


def test_immutable_file_needs_no_further_request(origin: Origin, tmp_path: Path) -> None:
    url = origin.at("/package", file(b"package", ETag=HASH, Cache_Control=FOR_EVER))
    with local_node(tmp_path, *INSTANT) as node:
        for headers in ({"Npm-Session": "1"}, {"Npm-Session": "2"}, NO_CACHE, {}):
            assert body(node, url, headers) == b"package"
            assert len(origin.asked_for("/package")) == 2, "with headers, and the bytes without them"


def test_token_still_selects_its_own_immutable_file(origin: Origin, node: LocalNode) -> None:
    url = origin.at("/edition", choosing(lambda sent: version(int(sent.get("private-token") == "made-up"), FOR_EVER)))
    got = [body(node, url, headers) for headers in ({}, TOKEN, {"PRIVATE-TOKEN": "other"}, TOKEN)]
    assert got == [b"v0", b"v1", b"v0", b"v1"]


@pytest.mark.parametrize(
    ("query", "headers"),
    [
        ("", {"Authorization": "Bearer a"}),
        ("", TOKEN),
        ("?key=a", {}),
        ("?Expires=4102444800&KeyName=a&Signature=b", {}),
    ],
)
def test_credential_for_an_immutable_file_is_checked(
    origin: Origin, node: LocalNode, tmp_path: Path, query: str, headers: dict[str, str]
) -> None:
    path, refused = f"/{tmp_path.name}", always(response(403))
    url = origin.at(
        path, choosing(lambda sent: version(1, FOR_EVER) if all(one.lower() in sent for one in headers) else refused)
    )
    assert body(node, url + query, headers) == b"v1"
    origin.at(path, refused)
    assert body(node, url + query, headers | NO_CACHE) == 403
    assert node.ask(f"/blobs/{url}{query}", method="HEAD", headers=headers).status == 403


@pytest.mark.parametrize("options", [("--tag-ttl", "0"), (*INSTANT, "--consent", "upstream")])
def test_options_overrule_immutable(origin: Origin, tmp_path: Path, options: tuple[str, ...]) -> None:
    with local_node(tmp_path, *options) as node:
        for number in (1, 2):
            url = origin.at(f"/{tmp_path.name}", version(number, FOR_EVER))
            assert node.ask(f"/blobs/{url}", method="HEAD").headers["etag"] == f'"{number}"'


@pytest.mark.parametrize("name", ["x-api-key", "npm-otp"])
def test_wrong_token_does_not_decide_for_the_right_one(origin: Origin, node: LocalNode, name: str) -> None:
    full, demo = version(1, "private"), version(0, FOR_EVER)
    url = origin.at(f"/{name}", choosing(lambda sent: full if sent.get(name) == "right" else demo))
    assert [body(node, url, {name: value}) for value in ("wrong", "right")] == [b"v0", b"v1"]


@pytest.mark.parametrize("restriction", ["private", "no-store", "must-revalidate"])
def test_path_with_a_digest_keeps_its_restriction(origin: Origin, node: LocalNode, restriction: str) -> None:
    url = origin.at(f"/{restriction}/{Digest.of(b'v1')}", version(1, f"{restriction}, max-age=3600"))
    assert restriction in node.ask(f"/blobs/{url}", headers=TOKEN).headers["cache-control"]


@pytest.mark.parametrize("is_redirect", [False, True], ids=["file", "redirect"])
@pytest.mark.parametrize(
    ("cache_control", "is_served"),
    [
        ("max-age=0", True),
        ('no-cache="set-cookie"', True),
        ("max-age=3600, must-revalidate", True),
        ("s-maxage=3600", True),
        ("must-revalidate", False),
        ("max-age=0, must-revalidate", False),
        ("max-age=0, Proxy-Revalidate", False),
        ("max-age=3600, s-maxage=0", False),
        ("no-cache", False),
        ("no-store", False),
    ],
)
def test_stale_file_is_served_only_if_its_server_allows_that(
    origin: Origin, tmp_path: Path, cache_control: str, is_served: bool, is_redirect: bool
) -> None:
    path = f"/{tmp_path.name}"
    url = origin.at(path, version(1, cache_control))
    if is_redirect:
        origin.at(path, always(response(302, Location=origin.at(f"{path}/1", version(1)), Cache_Control=cache_control)))
    with local_node(tmp_path, *INSTANT) as node:
        assert body(node, url) == b"v1"
        origin.at(path, always(response(500)))
        assert body(node, url, NO_CACHE) == (b"v1" if is_served else 502)
        node.restart()
        assert body(node, url) == (b"v1" if is_served else 502)


def test_kept_file_and_file_with_a_digest_may_be_stale(origin: Origin, tmp_path: Path) -> None:
    paths = ("/kept", f"/layers/{Digest.of(b'v1')}")
    urls = [origin.at(path, version(1, "no-cache, must-revalidate")) for path in paths]
    (keep := tmp_path / "keep.json").write_text(json.dumps({"keep": [{"url": urls[0]}]}))
    with local_node(tmp_path, *INSTANT, "--keep-file", str(keep)) as node:
        wait_until(
            lambda: any(one["ready_nodes"] for one in json.loads(node.ask("/api/v1/goals").body)["goals"]), "keeping"
        )
        assert [body(node, url) for url in urls] == [b"v1"] * 2
        for path in paths:
            origin.at(path, always(response(500)))
        assert [body(node, url, NO_CACHE) for url in urls] == [b"v1"] * 2
