"""The access check of a new file is the beginning of its download."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.access.in_process import LocalNode, local_node
from tests.access.varying import TOKEN, body
from tests.support.origin import Origin, file
from tests.upstream.conversation import Asked, Script, Wire, response

MIB = 1 << 20
SMALL, LARGE = b"small " * 30_000, bytes(range(251)) * (20 * MIB // 251)


@pytest.fixture(scope="module")
def origin() -> Iterator[Origin]:
    with Origin.running() as running:
        yield running


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalNode]:
    with local_node(tmp_path_factory.mktemp("opened")) as running:
        yield running


@pytest.fixture
def path(tmp_path: Path) -> str:
    return f"/{tmp_path.name}"


def ranges_asked(origin: Origin, path: str) -> list[str | None]:
    return [one.headers.get("range") for one in origin.asked_for(path)]


def once(script: Script) -> Script:
    """Only the first request gets the file."""
    scripts = [script]

    async def answer(asked: Asked, wire: Wire) -> None:
        await (scripts.pop()(asked, wire) if scripts else wire.send(response(403)))

    return answer


def test_small_file_costs_one_request_and_is_cached(origin: Origin, node: LocalNode, path: str) -> None:
    url = origin.at(path, file(SMALL, ETag='"1"'))
    assert body(node, url) == SMALL
    assert ranges_asked(origin, path) == [f"bytes=0-{8 * MIB - 1}"]
    assert body(node, url) == SMALL
    assert set(ranges_asked(origin, path)[1:]) <= {"bytes=0-0"}


@pytest.mark.parametrize("query", ["", "?download", "?download=true", "?raw=1&version=v1.2.3"])
def test_large_file_continues_after_its_beginning(origin: Origin, node: LocalNode, path: str, query: str) -> None:
    assert body(node, origin.at(path, file(LARGE, ETag='"1"')) + query) == LARGE
    first, *further = ranges_asked(origin, path)
    assert first == f"bytes=0-{8 * MIB - 1}"
    assert min(int(one.removeprefix("bytes=").partition("-")[0]) for one in further) == 8 * MIB


@pytest.mark.parametrize(("method", "headers"), [("HEAD", {}), ("GET", {"Range": "bytes=-100"})])
def test_client_that_does_not_read_all_begins_no_download(
    origin: Origin, node: LocalNode, path: str, method: str, headers: dict[str, str]
) -> None:
    url = origin.at(path, file(LARGE, ETag='"1"'))
    assert node.ask(f"/blobs/{url}", method=method, headers=headers).status in (200, 206)
    assert ranges_asked(origin, path)[0] == "bytes=0-0"


@pytest.mark.parametrize("headers", [{}, TOKEN], ids=["plain", "token"])
@pytest.mark.parametrize(
    ("data", "query"),
    [(SMALL, "?ticket=4711"), (LARGE, "?ticket=4711"), (LARGE, "?download=1&t=abc"), (LARGE, "?xkqzwb")],
    ids=["small", "large", "with a switch", "without a name"],
)
def test_link_that_works_once_is_downloaded_once(
    origin: Origin, node: LocalNode, path: str, data: bytes, query: str, headers: dict[str, str]
) -> None:
    url = origin.at(path, once(file(data, ETag='"1"'))) + query
    assert body(node, url, headers) == data
    assert body(node, url, headers | {"Cache-Control": "no-cache"}) == 403
