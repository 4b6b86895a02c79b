"""A file through `/blobs` is the one that upstream gives to the client's headers, and equal files cost one copy."""

import json
from pathlib import Path

import pytest

from app.api_client import api
from app.content.url_names import public_name
from tests.access.in_process import local_node
from tests.access.pulls import NOW
from tests.access.varying import AS_FILE, BY_TIME, HASH, TOKEN, body, choosing, downloads
from tests.admin.conftest import client
from tests.support import made
from tests.support.nodes import PATIENT, Node, running_nodes, wait_until_agreed
from tests.support.origin import Origin, always, file
from tests.support.waiting import wait_until
from tests.upstream.conversation import response

pytestmark = pytest.mark.system

SIZE = 50_000
DISPOSITION = 'attachment; filename="w\xc3\xa9ights.bin"'
DEFAULTS = (
    {"User-Agent": "curl/8.14.1", "Accept": "*/*"},
    {"User-Agent": "Go-http-client/1.1", "Accept-Encoding": "gzip"},
    {"User-Agent": "Java/17", "Accept": "text/html, image/gif, image/jpeg, *; q=.2, */*; q=.2"},
    {"User-Agent": "node", "Accept-Language": "*", "Sec-Fetch-Mode": "cors"},
    {"User-Agent": "sdk", "X-Attempt-Id": "1"},
    {"User-Agent": "sdk", "X-Attempt-Id": "2"},
)


@pytest.mark.parametrize("vary", ["Origin", "Accept-Encoding, User-Agent"])
@pytest.mark.parametrize("login", [{}, {"Authorization": "Basic bWFkZTp1cA=="}], ids=["public", "password"])
def test_default_headers_cost_one_copy(
    origin: Origin, patient_nodes: list[Node], vary: str, login: dict[str, str]
) -> None:
    path = f"/defaults/{len(vary)}/{len(login)}"
    data = made.content(path, SIZE)
    url = origin.at(path, file(data, ETag=BY_TIME, Vary=vary))
    for number, headers in enumerate(DEFAULTS):
        assert body(patient_nodes[number % len(patient_nodes)], url, headers | login) == data
    assert downloads(origin, path) == 1


@pytest.mark.parametrize(
    ("name", "etags", "vary"),
    [
        pytest.param("Accept", (BY_TIME, BY_TIME), "Accept", id="Vary alone"),
        pytest.param("X-Edition", ('"1"', '"2"'), "Origin", id="ETag alone"),
        pytest.param("User-Agent", ('"1"', '"2"'), "User-Agent", id="User-Agent"),
    ],
)
def test_header_selects_the_file(
    origin: Origin, patient_nodes: list[Node], name: str, etags: tuple[str, str], vary: str
) -> None:
    path = f"/selected/{name}"
    usual, other = made.content(path, SIZE), made.content(f"other {path}", SIZE)
    scripts = file(usual, ETag=etags[0], Vary=vary), file(other, ETag=etags[1], Vary=vary)
    url = origin.at(path, choosing(lambda sent: scripts[sent.get(name.lower()) == "a/b"]))
    for node in patient_nodes:
        assert [body(node, url, headers) for headers in ({}, {name: "a/b"}, {})] == [usual, other, usual]
    assert downloads(origin, path) == 2


@pytest.mark.parametrize("value", ["", "caf\xc3\xa9", "\xff", "a\tb"])
def test_value_of_a_header_arrives_unchanged(origin: Origin, nodes: list[Node], value: str) -> None:
    path = f"/value/{len(value)}"
    assert body(nodes[0], origin.at(path, file(b"data", ETag=HASH)), {"X-Name": value}) == b"data"
    assert origin.asked_for(path)[0].headers["x-name"] == value


def test_header_cannot_replace_the_copy_of_others(origin: Origin, nodes: list[Node]) -> None:
    real, forged = made.content("real", SIZE), made.content("forged", SIZE)
    scripts = file(real, ETag=HASH), file(forged, ETag=HASH)
    url = origin.at(
        "/routed",
        choosing(lambda sent: scripts["x-backend" in sent] if "private-token" in sent else always(response(401))),
    )
    assert body(nodes[0], url, TOKEN | {"X-Backend": "mine"}) == forged
    assert body(nodes[0], url, TOKEN) == real


def test_token_stays_with_its_host_and_node(origin: Origin, nodes: list[Node]) -> None:
    data = made.content("token in a header", 3 << 20)
    with Origin.running() as store:
        to_store = always(response(302, Location=store.at("/stored", file(data, ETag=HASH))))
        to_login = always(response(302, Location=origin.at("/login", file(b"<html>", ETag='"page"'))))
        url = origin.at(
            "/package", choosing(lambda sent: to_store if sent.get("private-token") == "made-up" else to_login)
        )
        assert body(nodes[0], url) == b"<html>"
        assert body(nodes[0], url, TOKEN | AS_FILE | {"X-Forwarded-For": "127.0.0.9"}) == data
        assert body(nodes[0], url, {"PRIVATE-TOKEN": "wrong"} | AS_FILE) == b"<html>"
        at_store = {(one.headers.get("private-token"), one.headers.get("accept")) for one in store.asked_for("/stored")}
    assert at_store == {(None, AS_FILE["Accept"])}
    assert not any("x-forwarded-for" in asked.headers for asked in origin.asked_for("/package"))


def test_name_of_a_file_behind_a_token_is_not_listed(origin: Origin, nodes: list[Node]) -> None:
    script = file(b"listed?", ETag=BY_TIME)
    hidden = origin.at(
        "/hidden-name", choosing(lambda sent: script if "private-token" in sent else always(response(404)))
    )
    shown = origin.at("/shown-name", script)
    assert body(nodes[0], hidden, TOKEN) == body(nodes[0], shown, AS_FILE) == b"listed?"
    listed = nodes[0].ask("/api/v1/items").body
    assert public_name(shown).encode() in listed
    assert public_name(hidden).encode() not in listed


def test_response_headers_arrive_on_all_nodes(origin: Origin, nodes: list[Node]) -> None:
    sent = {"Content_Disposition": DISPOSITION, "X_Amz_Meta_Owner": "team", "Set_Cookie": "session=1"}
    url = origin.at("/named", file(b"weights", ETag=HASH, **sent))
    for node in nodes:
        for method in ("HEAD", "GET", "GET"):
            headers = node.ask(f"/blobs/{url}", method=method).headers
            assert (headers["content-disposition"], headers["x-amz-meta-owner"]) == (DISPOSITION, "team")
            assert "set-cookie" not in headers


@pytest.mark.parametrize(
    ("case", "sent", "headers", "copies"),
    [
        ("no-store", {"ETag": HASH, "Cache_Control": "no-store"}, {}, 2),
        ("any", {"ETag": HASH, "Vary": "*"}, {}, 2),
        ("private", {"ETag": BY_TIME, "Cache_Control": "private"}, {}, 2),
        ("private-hash", {"ETag": HASH, "Cache_Control": "private, max-age=0"}, {}, 1),
        ("private-token", {"ETag": BY_TIME, "Cache_Control": "private"}, TOKEN, 1),
        (f"layer/{made.digest_of(b'stored?')}", {"ETag": BY_TIME, "Cache_Control": "no-store"}, {}, 1),
    ],
)
def test_what_must_not_be_shared_is_passed_on(
    origin: Origin, nodes: list[Node], case: str, sent: dict[str, str], headers: dict[str, str], copies: int
) -> None:
    url = origin.at(f"/stored/{case}", file(b"stored?", **sent))
    if headers:  # The first GET of a new URL would also begin a download without them.
        nodes[0].ask(f"/blobs/{url}", method="HEAD", headers=headers)
    assert [body(nodes[0], url, headers) for _ in range(2)] == [b"stored?"] * 2
    assert downloads(origin, f"/stored/{case}") == copies
    # S3's SDKs send the ETag back with each range.
    reply = nodes[0].ask(f"/blobs/{url}", headers={**headers, "If-Match": sent["ETag"], "Range": "bytes=1-2"})
    assert (reply.status, reply.body, reply.headers["etag"]) == (206, b"to", sent["ETag"])


def test_kept_file_is_stored_whatever_its_headers_say(origin: Origin, tmp_path: Path) -> None:
    cases = {"no-store": {"Cache_Control": "no-store"}, "private": {"Cache_Control": "private"}, "any": {"Vary": "*"}}
    urls = [origin.at(f"/kept/{name}", file(b"kept", ETag=BY_TIME, **sent)) for name, sent in cases.items()]
    (keep := tmp_path / "keep.json").write_text(json.dumps({"keep": [{"url": url} for url in urls]}))
    with local_node(tmp_path, *NOW, "--keep-file", str(keep)) as node:

        def ready() -> int:
            return sum(bool(one["ready_nodes"]) for one in json.loads(node.ask("/api/v1/goals").body)["goals"])

        wait_until(lambda: ready() == len(urls), "keeping")
        assert [body(node, url) for url in urls] == [b"kept"] * 3
        assert [downloads(origin, f"/kept/{name}") for name in cases] == [1] * 3
        for name in cases:
            origin.at(f"/kept/{name}", always(response(500)))
        node.restart()
        assert [body(node, url, headers) for url in urls for headers in ({}, AS_FILE)] == [b"kept"] * 6


def test_file_with_no_cache_is_checked_each_time(origin: Origin, nodes: list[Node]) -> None:
    for version in "12":
        url = origin.at("/index", file(version.encode(), ETag=f'"{version}"', Cache_Control="no-cache"))
        assert {node.ask(f"/blobs/{url}", method="HEAD").headers["etag"] for node in nodes} == {f'"{version}"'}


@pytest.mark.parametrize(("etag", "copies"), [(HASH, 1), (BY_TIME, 2)])
def test_name_of_the_s3_operation_makes_no_second_file(
    origin: Origin, nodes: list[Node], etag: str, copies: int
) -> None:
    path = f"/bucket/{copies}"
    url = origin.at(path, file(b"object", ETag=etag))
    nodes[0].ask(f"/blobs/{url}", method="HEAD")  # The first GET of a new URL would begin a download in any case.
    assert body(nodes[0], f"{url}?x-id=GetObject") == body(nodes[0], url) == b"object"
    assert downloads(origin, path) == copies


def test_outage_after_a_restart(origin: Origin, tmp_path: Path) -> None:
    """Each client gets what it got before, and none gets a file that was for other headers."""
    asset, tokens = made.content("asset", SIZE), {"made-up", "revoked"}
    to_store = origin.at("/outage/store", file(asset, ETag=HASH))
    negotiated = file(b"{}", ETag='"described"', Vary="Accept"), always(response(302, Location=to_store, Vary="Accept"))
    private = always(response(401)), file(b"private", ETag=HASH)
    urls = {
        "asset": origin.at("/outage/asset", choosing(lambda sent: negotiated["accept" in sent])),
        "public": origin.at("/outage/public", file(b"public", ETag=BY_TIME, Content_Disposition=DISPOSITION)),
        "private": origin.at(
            "/outage/private",
            choosing(lambda sent: private[sent.get("private-token", sent.get("authorization")) in tokens]),
        ),
    }
    revoked = {"PRIVATE-TOKEN": "revoked"}, {"Authorization": "revoked", "Accept-Language": "en"}
    with running_nodes(tmp_path, 2, "--consent-ttl", "0s", *PATIENT) as (first, second):
        before = [
            ("asset", {}, b"{}"),
            ("asset", AS_FILE, asset),
            ("public", AS_FILE, b"public"),
            ("private", TOKEN, b"private"),
        ]
        for name, headers, expected in (*before, *(("private", one, b"private") for one in revoked)):
            assert body(first, urls[name], headers) == expected
        tokens.remove("revoked")
        assert [first.ask(f"/blobs/{urls['private']}", method="HEAD", headers=one).status for one in revoked] == [
            401
        ] * 2
        for name in (*urls, "store"):
            origin.at(f"/outage/{name}", always(response(500)))
        first.program.end()
        first.program.start_again()
        wait_until_agreed([first, second])
        for node in (first, second):
            for name, headers, expected in before:
                assert body(node, urls[name], headers) == expected
            reply = node.ask(f"/blobs/{urls['public']}", headers={"X-Never-Seen": "1"})
            assert (reply.body, reply.headers["content-disposition"]) == (b"public", DISPOSITION)
        assert body(second, urls["asset"], {"Accept": "text/plain"}) == 502
        for headers in ({"PRIVATE-TOKEN": "wrong"}, *revoked):
            assert body(first, urls["private"], headers) == 502
    assert not [path for path in tmp_path.rglob("*") if path.is_file() and b"made-up" in path.read_bytes()]


def test_lifetime_of_a_redirect_holds_on_all_nodes(origin: Origin, nodes: list[Node]) -> None:
    for version in "12":
        release = origin.at(f"/v{version}", file(version.encode(), ETag=f'"{version}"', Cache_Control="max-age=9999"))
        url = origin.at("/latest", always(response(302, Location=release, Cache_Control="no-cache")))
        replies = [node.ask(f"/blobs/{url}") for node in nodes]
        assert {(one.body, one.headers["cache-control"]) for one in replies} == {(version.encode(), "max-age=0")}


def test_purge_ends_the_lifetime_of_an_immutable_file(origin: Origin, nodes: list[Node]) -> None:
    url = origin.at("/immutable", file(b"old", ETag='"1"', Cache_Control="max-age=9999, immutable"))
    assert {body(node, url, AS_FILE) for node in nodes} == {b"old"}
    origin.at("/immutable", file(b"new", ETag='"2"'))
    assert {body(node, url, {"Cache-Control": "no-cache"}) for node in nodes} == {b"old"}
    api.purge(client(nodes[0]), url, all_nodes=True)
    assert {node.ask(f"/blobs/{url}", method="HEAD", headers=AS_FILE).headers["etag"] for node in nodes} == {'"2"'}
