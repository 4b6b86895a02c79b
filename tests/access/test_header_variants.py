"""When a client's headers make a variant of a file, and what that client gets from one node in an outage."""

import asyncio
import hashlib
import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from unittest.mock import patch

import pytest

from app.access.checks import header_variants
from app.resolver import fingerprints
from tests.access.in_process import LocalNode, local_node
from tests.access.pulls import NOW
from tests.access.varying import AS_FILE, BY_TIME, HASH, TOKEN, body, choosing, downloads
from tests.support.origin import Origin, always, file
from tests.support.waiting import wait_until
from tests.upstream.conversation import Asked, Script, Wire, response

JAVA, NODE_JS = {"Accept": "text/html, */*; q=.2"}, {"Accept-Language": "*"}
DOWN = always(response(500))


@pytest.fixture(scope="module")
def origin() -> Iterator[Origin]:
    with Origin.running() as running:
        yield running


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalNode]:
    """It asks upstream about each request."""
    with local_node(tmp_path_factory.mktemp("variants"), *NOW) as running:
        yield running


@pytest.fixture(autouse=True)
def _without_plans(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("app.routes.responses.fast_path.PLAN_SECONDS", 0.0)


def version(number: int) -> Script:
    return file(b"v%d" % number, ETag=f'"{number}"')


def with_header(name: str, script: Script, otherwise: Script) -> Script:
    return choosing(lambda sent: script if name in sent else otherwise)


def after(seconds: float, script: Script) -> Script:
    async def late(asked: Asked, wire: Wire) -> None:
        await asyncio.sleep(seconds)
        await script(asked, wire)

    return late


def is_ready(node: LocalNode) -> bool:
    return any(one["ready_nodes"] for one in json.loads(node.ask("/api/v1/goals").body)["goals"])


def test_outage_that_begins_before_the_plain_request(origin: Origin, node: LocalNode) -> None:
    url = origin.at("/begins", version(1))
    assert body(node, url, JAVA) == b"v1"
    origin.at("/begins", with_header("accept-language", version(1), DOWN))
    assert node.ask(f"/blobs/{url}", method="HEAD", headers=NODE_JS).status == 200
    origin.at("/begins", DOWN)
    assert body(node, url, NODE_JS) == b"v1"


def test_needless_login_gets_the_public_file_after_such_an_outage(origin: Origin, node: LocalNode) -> None:
    public, sent = file(b"public", ETag=HASH), NODE_JS | {"Authorization": "Bearer needless"}
    url = origin.at("/needless", public)
    assert body(node, url) == b"public"
    replies = iter([public])
    origin.at("/needless", choosing(lambda _: next(replies, DOWN)))
    assert [body(node, url, sent), body(node, url, sent)] == [b"public", b"public"]


def test_token_works_while_the_plain_request_is_limited(origin: Origin, node: LocalNode) -> None:
    """The stored version is equal, but only another credential may read it."""
    url = origin.at("/limited", version(1))
    assert body(node, url, {"Authorization": "Basic bWFkZTp1cA=="}) == b"v1"
    origin.at("/limited", with_header("private-token", version(1), DOWN))
    assert body(node, url, TOKEN) == b"v1"


def test_change_after_a_remembered_answer_makes_no_variant(origin: Origin, tmp_path: Path) -> None:
    url = origin.at("/changed", version(1))
    with local_node(tmp_path) as node:
        assert body(node, url, JAVA) == b"v1"
        origin.at("/changed", version(2))
        assert body(node, url, NODE_JS) == b"v2"
        # A client has its bytes before they are cached.
        wait_until(lambda: json.loads(node.ask("/api/v1/status").body)["cache"]["used_bytes"] == len(b"v1v2"))
        node.restart()
        assert body(node, url) == b"v2"
    assert downloads(origin, "/changed") == 2


def test_remembered_answer_makes_no_variant_in_an_outage(origin: Origin, tmp_path: Path) -> None:
    """Only the answer to the client's own request is still fresh."""
    url = origin.at(
        "/remembered", with_header("accept", version(2), file(b"v2", ETag='"2"', Cache_Control="max-age=0"))
    )
    with local_node(tmp_path) as node:
        assert body(node, url, JAVA) == b"v2"
        origin.at("/remembered", file(b"v3", ETag='"3"', Cache_Control="max-age=0"))
        assert body(node, url) == b"v3"
        origin.at("/remembered", DOWN)
        assert body(node, url, JAVA) == b"v3"


def test_variant_ends_when_its_headers_stop_mattering(origin: Origin, node: LocalNode) -> None:
    url = origin.at("/ends", with_header("accept", version(2), version(1)))
    assert body(node, url, JAVA) == b"v2"
    for script in (version(9), DOWN):
        origin.at("/ends", script)
        assert body(node, url, JAVA) == b"v9"


def test_slow_upstream_costs_one_copy(origin: Origin, node: LocalNode) -> None:
    url = origin.at("/slow", after(header_variants.PLAIN_SECONDS + 1, version(1)))
    assert [body(node, url, headers) for headers in (JAVA, NODE_JS)] == [b"v1"] * 2
    assert downloads(origin, "/slow") == 1


def test_unanswered_plain_request_is_not_repeated(origin: Origin, node: LocalNode) -> None:
    url = origin.at("/unanswered", with_header("private-token", version(1), lambda _asked, wire: wire.gone()))

    def plain_requests_after_download() -> int:
        assert body(node, url, TOKEN) == b"v1"
        return sum("private-token" not in asked.headers for asked in origin.asked_for("/unanswered"))

    assert plain_requests_after_download() == plain_requests_after_download() > 0


def test_header_in_vary_that_selected_the_same_file(origin: Origin, node: LocalNode) -> None:
    url = origin.at("/alike", file(b"same", ETag=HASH, Vary="Accept"))
    assert body(node, url, JAVA) == b"same"
    origin.at("/alike", DOWN)
    node.restart()
    assert [body(node, url, headers) for headers in (JAVA, JAVA | NODE_JS, AS_FILE)] == [b"same", b"same", 502]


def test_refused_variant_is_not_replaced_by_the_plain_file(origin: Origin, node: LocalNode) -> None:
    url = origin.at("/hidden", with_header("private-token", version(2), version(1)))
    assert [body(node, url, headers) for headers in ({}, TOKEN)] == [b"v1", b"v2"]
    origin.at("/hidden", with_header("private-token", always(response(401)), version(1)))
    assert body(node, url, TOKEN) == 401
    origin.at("/hidden", DOWN)
    assert [body(node, url, headers) for headers in ({}, TOKEN)] == [b"v1", 502]


def test_accept_is_no_credential_for_a_private_file(origin: Origin, node: LocalNode) -> None:
    url = origin.at("/private", file(b"mine", ETag=BY_TIME, Cache_Control="private"))
    assert [body(node, url, JAVA) for _ in range(2)] == [b"mine"] * 2
    assert downloads(origin, "/private") == 2


@pytest.mark.parametrize("sent", [{"Cache_Control": "no-store"}, {"Vary": "*"}, {"Vary": "Accept"}], ids=str)
def test_kept_file_is_shared_with_default_headers(origin: Origin, tmp_path: Path, sent: dict[str, str]) -> None:
    path = f"/kept/{tmp_path.name}"
    personal = file(b"mine", ETag='"mine"', Cache_Control="no-store")
    url = origin.at(path, with_header("private-token", personal, file(b"kept", ETag=BY_TIME, **sent)))
    (keep := tmp_path / "keep.json").write_text(json.dumps({"keep": [{"url": url}]}))
    with local_node(tmp_path, *NOW, "--keep-file", str(keep)) as node:
        wait_until(lambda: is_ready(node), "keeping")
        assert [body(node, url, headers) for headers in (JAVA, {"X-Attempt-Id": "1"})] == [b"kept"] * 2
        assert downloads(origin, path) == 1
        assert [body(node, url, TOKEN) for _ in range(2)] == [b"mine"] * 2
        assert downloads(origin, path) == 3
        origin.at(path, DOWN)
        assert [body(node, url, headers) for headers in (JAVA, {"Accept": "application/xml"})] == [b"kept"] * 2


def test_maintenance_page_for_one_of_both_requests_is_no_variant_of_a_kept_file(origin: Origin, tmp_path: Path) -> None:
    page = file(b"<html>", ETag='"page"', Content_Type="text/html")
    url = origin.at("/flapping", with_header("accept-language", page, version(1)))
    (keep := tmp_path / "keep.json").write_text(json.dumps({"keep": [{"url": url}]}))
    with local_node(tmp_path, *NOW, "--keep-file", str(keep)) as node:
        wait_until(lambda: is_ready(node), "keeping")
        assert body(node, url, NODE_JS) == b"<html>"
        origin.at("/flapping", DOWN)
        assert body(node, url, NODE_JS) == b"v1"


ALICE, BOB = ({"Authorization": f"Bearer {name}"} for name in ("alice", "bob"))


def index_by_login(**headers: str) -> Script:
    def index(sent: Mapping[str, str]) -> Script:
        data = sent.get("authorization", "public").encode()
        return file(data, ETag=f'"{hashlib.sha256(data).hexdigest()}"', **headers)

    return choosing(index)


@pytest.mark.parametrize("vary", ["Authorization", "Origin"])
def test_each_login_keeps_its_own_version(origin: Origin, node: LocalNode, vary: str) -> None:
    for script in (index_by_login(Vary=vary), DOWN):
        url = origin.at(f"/by-login/{vary}", script)
        got = [body(node, url, headers) for headers in (ALICE, BOB | JAVA, {})]
        assert got == [b"Bearer alice", b"Bearer bob", b"public"]


@pytest.mark.parametrize(("vary", "expected"), [("Authorization", 502), ("Origin", b"public")])
def test_new_login_in_an_outage(origin: Origin, node: LocalNode, vary: str, expected: bytes | int) -> None:
    url = origin.at(f"/new-login/{vary}", index_by_login(Vary=vary))
    assert body(node, url) == b"public"
    origin.at(f"/new-login/{vary}", DOWN)
    assert body(node, url, ALICE) == expected


def test_login_does_not_replace_a_kept_file(origin: Origin, tmp_path: Path) -> None:
    url = origin.at("/kept-index", index_by_login(Vary="Authorization"))
    (keep := tmp_path / "keep.json").write_text(json.dumps({"keep": [{"url": url}]}))
    with local_node(tmp_path, *NOW, "--keep-file", str(keep)) as node:
        wait_until(lambda: is_ready(node), "keeping")
        assert body(node, url, ALICE) == b"Bearer alice"
        origin.at("/kept-index", DOWN)
        assert [body(node, url, headers) for headers in ({}, ALICE, BOB)] == [b"public", b"Bearer alice", 502]


def test_headers_that_never_mattered_are_not_hashed_like_passwords(origin: Origin, node: LocalNode) -> None:
    with patch.object(fingerprints, "_stretched", wraps=fingerprints._stretched) as stretched:
        for run, script in enumerate((version(1), DOWN)):
            assert body(node, origin.at("/package", script), {"Npm-Session": str(run)}) == b"v1"
    stretched.assert_not_called()


@pytest.mark.parametrize("vary", ["Authorization, Private-Token", "Origin"])
@pytest.mark.parametrize("secret", [ALICE, TOKEN], ids=["login", "token"])
def test_uncacheable_variant_is_not_replaced_by_the_plain_file(
    origin: Origin, node: LocalNode, tmp_path: Path, secret: dict[str, str], vary: str
) -> None:
    full, demo = file(b"full", Cache_Control="no-store", Vary=vary), file(b"demo", ETag=HASH)
    by_secret = with_header(next(iter(secret)).lower(), full, demo)
    for script, expected in ((by_secret, b"full"), (DOWN, 502), (demo, b"demo"), (DOWN, b"demo")):
        url = origin.at(f"/{tmp_path.name}", script)
        assert [body(node, url, headers) for headers in (secret, {}, JAVA)] == [expected, b"demo", b"demo"]


@pytest.mark.parametrize("vary", ["Authorization", "Origin"])
def test_deleted_file_does_not_return_for_a_login(origin: Origin, node: LocalNode, vary: str) -> None:
    path = f"/deleted/{vary}"
    url = origin.at(path, file(b"old", ETag=HASH, Vary=vary))
    assert [body(node, url, headers) for headers in (ALICE, {})] == [b"old"] * 2
    assert body(node, origin.at(path, always(response(404)))) == 404
    assert body(node, origin.at(path, DOWN), ALICE) == 502
