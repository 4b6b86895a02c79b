"""The fast path for repeated requests gives the same responses as the regular path, which `If-Match: *` selects.

This condition is always true.
"""

import hashlib
import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support import made
from tests.support.nodes import Node, running_alone
from tests.support.origin import Origin, file
from tests.support.wire import Reply
from tests.upstream.conversation import Asked, Wire, response

pytestmark = pytest.mark.system

SIZE = 3_000_000
DATA = made.content("shortcut", SIZE)
MANIFEST = json.dumps({"schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json"}).encode()
MANIFEST_DIGEST = f"sha256:{hashlib.sha256(MANIFEST).hexdigest()}"
VARYING_HEADERS = {"date", "x-ms-peerd-correlationid"}

RANGES = [
    None,
    "bytes=0-0",
    "bytes=0-",
    "bytes=2999999-2999999",
    "bytes=1048575-1048576",
    "bytes=100-99999999999999999",
    "bytes=99999999999999999999-",
    "bytes=3000000-",
    "bytes=5-4",
    "bytes=-1",
    "bytes=-0",
    "bytes=-",
    "bytes=x-y",
    "bytes =0-1",
    "bytes=0-1 ",
    "chunks=0-1",
    "",
]


@pytest.fixture(scope="module")
def node_without_prefetch(new_folder: Callable[[], Path]) -> Iterator[Node]:
    """A node that downloads only requested chunks."""
    with running_alone(new_folder(), "--no-prefetch") as node:
        yield node


@pytest.fixture(scope="module", params=["blob", "file", "file without a date", "manifest", "tag"])
def target(request: pytest.FixtureRequest, origin: Origin, node: Node) -> str:
    digest = made.digest_of(DATA)
    manifest = file(MANIFEST, Content_Type="application/vnd.oci.image.manifest.v1+json")
    origin.at(f"/v2/team/app/blobs/{digest}", file(DATA))
    origin.at(f"/v2/team/app/manifests/{MANIFEST_DIGEST}", manifest)
    origin.at("/v2/team/app/manifests/latest", manifest)
    found = {
        "blob": f"/v2/team/app/blobs/{digest}?ns=origin.test",
        "file": f"/blobs/{origin.at('/one', file(DATA, ETag='one', Last_Modified='Thu, 01 Jan 2026 00:00:00 GMT'))}",
        "file without a date": f"/blobs/{origin.at('/two', file(DATA, ETag='two'))}",
        "manifest": f"/v2/team/app/manifests/{MANIFEST_DIGEST}?ns=origin.test",
        "tag": "/v2/team/app/manifests/latest?ns=origin.test",
    }[request.param]
    assert node.ask(found).correct
    return found


@pytest.mark.parametrize("header", RANGES)
def test_both_paths_give_same_response(node: Node, target: str, header: str | None) -> None:
    range_ = {} if header is None else {"Range": header}
    regular = node.ask(target, headers={**range_, "If-Match": "*"})  # Enables the fast path for one second.
    assert comparable(node.ask(target, headers=range_)) == comparable(regular)


@pytest.mark.parametrize("endpoint", ["/v2", "/blobs"])
def test_both_paths_give_same_error(node: Node, origin: Origin, endpoint: str) -> None:
    data = made.content(f"refused at {endpoint}", SIZE)
    honest = file(data, ETag="one")

    async def only_first_bytes(asked: Asked, wire: Wire) -> None:
        is_beginning = asked.headers.get("range", "").startswith("bytes=0-")
        await (honest(asked, wire) if is_beginning else wire.send(response(403)))

    path = f"/v2/team/app/blobs/{made.digest_of(data)}" if endpoint == "/v2" else "/refused"
    url = origin.at(path, only_first_bytes)
    target = f"{path}?ns=origin.test" if endpoint == "/v2" else f"/blobs/{url}"
    beginning, end = {"Range": "bytes=0-9"}, {"Range": "bytes=2000000-2000009"}
    assert node.ask(target, headers=beginning).status == 206  # Enables the fast path for one second.
    fast = node.ask(target, headers=end)
    assert fast.status == (404 if endpoint == "/v2" else 403)
    assert comparable(node.ask(target, headers={**end, "If-Match": "*"})) == comparable(fast)
    node.wait_until_idle()


def test_chunk_in_progress_gives_same_response(node_without_prefetch: Node, origin: Origin) -> None:
    """For consecutive ranges on one connection, the fast path serves chunks in progress from the third on."""
    node = node_without_prefetch
    target = f"/blobs/{origin.at('/followed', file(DATA, ETag='followed'))}"
    with node.connect() as wire:
        for first in (0, 1 << 20, 2 << 20):
            header = {"Range": f"bytes={first}-{first + 99_999}"}
            followed = wire.ask(target, headers=header)
            assert followed.headers["cache-status"] == "peerd; fwd=miss; detail=upstream"
            again = node.ask(target, headers={**header, "If-Match": "*"})
            assert comparable(followed, "cache-status") == comparable(again, "cache-status")


def test_late_refusal_of_upstream_gives_same_error(node_without_prefetch: Node, origin: Origin) -> None:
    node = node_without_prefetch
    honest = file(DATA, ETag="lost")
    is_lost = False

    async def lost_later(asked: Asked, wire: Wire) -> None:
        await (wire.send(response(403)) if is_lost else honest(asked, wire))

    target = f"/blobs/{origin.at('/lost', lost_later)}"
    with node.connect() as wire:
        for _ in range(2):
            assert wire.ask(target, headers={"Range": "bytes=0-9"}).status == 206
        is_lost = True
        refused = wire.ask(target, headers={"Range": "bytes=2000000-2000009"})
        assert refused.status == 403
        assert comparable(refused) == comparable(
            node.ask(target, headers={"Range": "bytes=2000000-2000009", "If-Match": "*"})
        )


def test_client_that_closes_after_last_byte_has_finished(node_without_prefetch: Node, origin: Origin) -> None:
    target = f"/blobs/{origin.at('/hung-up', file(DATA, ETag='hung up'))}"
    for first in range(0, SIZE, 1 << 20):
        assert node_without_prefetch.ask(target, headers={"Range": f"bytes={first}-{first + 99_999}"}).status == 206
    node_without_prefetch.wait_until_idle()
    assert [transfer["state"] for transfer in node_without_prefetch.transfers()[:3]] == 3 * ["finished"]


@pytest.mark.parametrize("path", [{}, {"If-Match": "*"}], ids=["fast", "regular"])
def test_unreadable_chunk_fails_only_one_request(tmp_path: Path, origin: Origin, path: dict[str, str]) -> None:
    """Containers with lazily loaded images get an I/O error after four attempts within milliseconds."""
    target = f"/blobs/{origin.at('/unreadable', file(DATA, ETag='unreadable'))}"
    with running_alone(tmp_path) as node:
        assert node.ask(target).correct
        node.wait_for_metric("peerd_cache_bytes", SIZE)
        [data] = tmp_path.rglob("data")
        assert node.ask(target, headers={"Range": "bytes=0-9"}).correct  # Enables the fast path for one second.
        os.truncate(data, 1 << 20)
        replies = [node.ask(target, headers={"Range": "bytes=2000000-2000009", **path}) for _ in range(3)]
    assert [reply.correct for reply in replies] == [False, True, True]


def test_namespace_header_is_respected(node: Node, origin: Origin) -> None:
    own = origin.blob(DATA)
    assert node.ask(own, headers={"OCI-Namespace": "origin.test"}).headers["oci-namespace"] == "origin.test"
    assert node.ask(own, headers={"OCI-Namespace": "127.0.0.1:9"}).status == 404


def comparable(reply: Reply, *but: str) -> tuple[object, ...]:
    headers = {name: value for name, value in reply.headers.items() if name not in {*VARYING_HEADERS, *but}}
    return reply.status, headers, reply.body, reply.end
