"""A file that cannot be cached is one response of upstream, even if each response is another version."""

import itertools
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.access.in_process import LocalNode, local_node
from tests.access.varying import TOKEN, body
from tests.support.origin import Origin, always, file
from tests.upstream.conversation import Asked, Script, Wire, response


@pytest.fixture(scope="module")
def origin() -> Iterator[Origin]:
    with Origin.running() as running:
        yield running


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalNode]:
    with local_node(tmp_path_factory.mktemp("passed")) as running:
        yield running


@pytest.fixture
def path(tmp_path: Path) -> str:
    return f"/{tmp_path.name}"


def version(number: int) -> bytes:
    return b"version %d\n" % number * number


def changing(*, ranged: bool, cache_control: str = "no-store") -> Script:
    """The nth response has the nth version. It ignores `If-Range`."""
    numbers = itertools.count(1)

    async def script(asked: Asked, wire: Wire) -> None:
        number = next(numbers)
        headers = {"ETag": f'"{number}"', "Cache_Control": cache_control}
        serve = file(version(number), **headers) if ranged else always(response(200, version(number), **headers))
        await serve(asked, wire)

    return script


@pytest.mark.parametrize("headers", [{}, TOKEN], ids=["plain", "token"])
@pytest.mark.parametrize("ranged", [False, True])
def test_each_download_is_one_request(
    origin: Origin, node: LocalNode, path: str, headers: dict[str, str], ranged: bool
) -> None:
    """With headers, a server with ranges first sends one byte, which shows that the file cannot be cached."""
    first = 2 if headers and ranged else 1
    target = f"/blobs/{origin.at(path, changing(ranged=ranged))}"
    for number in range(first, 5):
        reply = node.ask(target, headers=headers)
        assert (reply.correct, reply.headers["etag"], reply.body) == (True, f'"{number}"', version(number))
    reply = node.ask(target, headers=headers | {"Range": "bytes=-2"})
    assert (reply.headers["content-range"], reply.body) == ("bytes 48-49/50", b"5\n")
    assert len(origin.asked_for(path)) == 5


@pytest.mark.parametrize("ranged", [False, True])
def test_conditions_apply_to_the_version_that_is_sent(origin: Origin, node: LocalNode, path: str, ranged: bool) -> None:
    target = f"/blobs/{origin.at(path, changing(ranged=ranged))}"
    etag = node.ask(target).headers["etag"]
    reply = node.ask(target, headers={"Range": "bytes=5-", "If-Range": etag})
    assert (reply.status, reply.body) == (200, version(len(origin.asked_for(path))))
    assert node.ask(target, headers={"Range": "bytes=5-", "If-Match": reply.headers["etag"]}).status == 412


@pytest.mark.parametrize(
    ("cache_control", "range_"), [("no-store", "bytes=5-"), ("no-store", "bytes=5-9"), ("no-cache", "bytes=5-")]
)
def test_server_without_ranges_is_not_resumed_with_another_version(
    origin: Origin, node: LocalNode, path: str, cache_control: str, range_: str
) -> None:
    old, new = (always(response(200, version(one), ETag=f'"{one}"', Cache_Control=cache_control)) for one in (1, 2))
    assert body(node, url := origin.at(path, old)) == version(1)
    assert body(node, url, {"Range": "bytes=5-9"}) == 206
    origin.at(path, new)
    assert [body(node, url, headers) for headers in ({"Range": range_}, {}, {"Range": range_})] == [version(2)] * 3


def test_random_read_of_a_new_version_gets_its_range(origin: Origin, node: LocalNode, path: str) -> None:
    old, new = (always(response(200, version(one), ETag=f'"{one}"', Cache_Control="no-cache")) for one in (1, 2))
    url = origin.at(path, old)
    assert body(node, url) == version(1)
    assert body(node, origin.at(path, new)) == version(2)
    reply = node.ask(f"/blobs/{url}", headers={"Range": "bytes=5-9"})
    assert (reply.status, reply.body) == (206, version(2)[5:10])


def test_file_that_allows_caching_but_always_changes(origin: Origin, node: LocalNode, path: str) -> None:
    url = origin.at(path, changing(ranged=True, cache_control="public"))
    assert node.ask(f"/blobs/{url}", method="HEAD").status == 200
    assert body(node, url) == version(asked := len(origin.asked_for(path)))
    assert body(node, url) == version(asked + 1)


def test_file_is_cached_as_soon_as_upstream_allows_it(origin: Origin, node: LocalNode, path: str) -> None:
    assert body(node, origin.at(path, changing(ranged=False))) == version(1)
    assert body(node, origin.at(path, file(b"final", ETag='"final"'))) == b"final"
    assert body(node, origin.at(path, always(response(500)))) == b"final"


def test_connection_is_used_again(origin: Origin, node: LocalNode, path: str) -> None:
    wires = []

    async def script(_asked: Asked, wire: Wire) -> None:
        wires.append(wire)
        await wire.send(response(200, b"data"))

    assert [body(node, origin.at(path, script)) for _ in range(10)] == [b"data"] * 10
    assert len(set(map(id, wires))) < 10


def test_file_that_varies_by_user_agent_is_one_request(origin: Origin, node: LocalNode, path: str) -> None:
    url = origin.at(path, always(response(200, b"data", Vary="User-Agent")))
    agents = ["curl/8", "Wget/1", "curl/8"]
    assert [body(node, url, {"User-Agent": agent}) for agent in agents] == [b"data"] * 3
    assert [asked.headers["user-agent"] for asked in origin.asked_for(path)[1:]] == agents
