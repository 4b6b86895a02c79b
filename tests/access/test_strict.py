"""One node with `--consent upstream`."""

import asyncio
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.access.in_process import LocalNode, local_node
from tests.access.pulls import gets
from tests.support import made
from tests.support.origin import Origin, file
from tests.support.registry import AUTHORIZATION
from tests.upstream.conversation import Asked, Script, Wire, response


@pytest.fixture
def node(tmp_path: Path, origin: Origin) -> Iterator[LocalNode]:
    with local_node(tmp_path, "--consent", "upstream", "--registry", f"origin.test={origin.url}") as node:
        yield node


def by_client(bodies: dict[str | None, bytes]) -> Script:
    """Serves a separate file to each client, and 401 to others."""

    async def script(asked: Asked, wire: Wire) -> None:
        data = bodies.get(asked.authorization)
        if data is None:
            await wire.send(response(401, WWW_Authenticate="Bearer"))
        else:
            await file(data, ETag=f'"{made.digest_of(data)}"')(asked, wire)

    return script


def test_file_that_differs_by_client(node: LocalNode, origin: Origin) -> None:
    own = {f"Bearer {name}": made.content(f"for {name}", 5_000 + place) for place, name in enumerate(("a", "b"))}
    url = origin.at("/mine", by_client({**own}))
    for _ in range(3):
        for credential, data in own.items():
            assert node.ask(f"/blobs/{url}", headers={"Authorization": credential}).body == data
    assert node.ask(f"/blobs/{url}").status == 401


def test_changed_file_is_served_before_consent_expires(tmp_path: Path, origin: Origin) -> None:
    versions = [made.content(f"version {number}", 4_000) for number in range(2)]
    url = origin.at("/changes", by_client({"Bearer a": versions[0]}))
    with local_node(tmp_path, "--consent", "upstream", "--tag-ttl", "0s") as node:
        assert node.ask(f"/blobs/{url}", headers={"Authorization": "Bearer a"}).body == versions[0]
        origin.at("/changes", by_client({"Bearer a": versions[1]}))
        assert gets(node, f"/blobs/{url}", "Bearer a") == versions[1]
        assert node.ask(f"/blobs/{url}", headers={"Authorization": "Bearer b"}).status == 401


def test_digest_in_url_gives_no_access(node: LocalNode, origin: Origin) -> None:
    """The host consents to all requests, with the right size, but it has other bytes."""
    data = made.content("claimed", 50_000)
    digest = made.digest_of(data)
    origin.at(f"/v2/private/app/blobs/{digest}", by_client({AUTHORIZATION: data}))
    assert (
        node.ask(f"/v2/private/app/blobs/{digest}?ns=origin.test", headers={"Authorization": AUTHORIZATION}).body
        == data
    )
    lie = made.content("a lie", len(data))
    url = origin.at(f"/v2/team/app/blobs/{digest}", file(lie, ETag='"lie"'))
    assert node.ask(f"/blobs/{url}").body == lie


def test_unlisted_registry_cannot_consent(node: LocalNode, origin: Origin) -> None:
    digest = made.digest_of(b"whatever")
    for asked in (f"blobs/{digest}", f"manifests/{digest}", "manifests/latest"):
        reply = node.ask(f"/v2/team/app/{asked}?ns={origin.netloc}")
        assert reply.status == 404
        assert "--registry" in json.loads(reply.body)["errors"][0]["message"]
    assert origin.asked_for(f"/v2/team/app/blobs/{digest}") == []


def test_login_page_is_not_consent(node: LocalNode, origin: Origin) -> None:
    """Some proxies redirect clients without a login to a page with status 200."""
    data = made.content("behind a login", 60_000)
    path = f"/v2/team/app/blobs/{made.digest_of(data)}"
    page = origin.at("/login", file(b"<html>who are you?</html>", Content_Type="text/html"))

    async def script(asked: Asked, wire: Wire) -> None:
        if asked.authorization == AUTHORIZATION:
            await file(data)(asked, wire)
        else:
            await wire.send(response(302, Location=page))

    origin.at(path, script)
    target = f"{path}?ns=origin.test"
    assert node.ask(target, headers={"Authorization": AUTHORIZATION}).body == data
    reply = node.ask(target)
    assert reply.status == 404
    assert origin.asked_for("/login")


def test_concurrent_requests_share_one_check(node: LocalNode, origin: Origin) -> None:
    data = made.content("at the same time", 20_000)
    path = f"/v2/team/app/blobs/{made.digest_of(data)}"
    url = origin.at(path, file(data))
    target = f"{path}?ns=origin.test"
    assert node.ask(target, headers={"Authorization": "Bearer first"}).body == data

    async def slowly(asked: Asked, wire: Wire) -> None:
        await asyncio.sleep(0.5)
        await file(data)(asked, wire)

    origin.at(path, slowly)
    before = len(origin.asked_for(path))

    def ask(_: int) -> bytes:
        return node.ask(target, headers={"Authorization": "Bearer second"}).body

    with ThreadPoolExecutor(20) as clients:
        assert set(clients.map(ask, range(100))) == {data}
    assert len(origin.asked_for(path)) - before == 1, url
