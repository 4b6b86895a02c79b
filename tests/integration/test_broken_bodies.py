"""If a node cannot complete a body, it closes the connection in an orderly way.

All sent bytes are correct, and the body never looks complete.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support import made
from tests.support.nodes import Node, running_alone
from tests.support.origin import Origin, file, then_close
from tests.support.side_by_side import side_by_side
from tests.support.wire import End
from tests.upstream.conversation import Asked, Script, Wire, part, response

pytestmark = pytest.mark.system

MIB = 1 << 20
SIZE = 8 * MIB + 1234
"""So large that the node requests it in ranges."""

BREAK = 2 * MIB + 500
"""The position after which upstream sends no more bytes."""


def span_of(asked: Asked) -> tuple[int, int]:
    """The start and stop of the requested range. The stop is exclusive."""
    first, _, last = asked.headers.get("range", f"bytes=0-{SIZE - 1}").removeprefix("bytes=").partition("-")
    return int(first), int(last) + 1


def breaking(data: bytes, how: str) -> Script:
    """An upstream whose responses always end at `BREAK`."""

    async def script(asked: Asked, wire: Wire) -> None:
        start, stop = span_of(asked)
        answer = part(data, asked, ETag='"1"')
        if stop <= BREAK:
            await wire.send(answer)
            return
        if start >= BREAK and how == "is refused":
            await wire.send(response(404))
            return
        await wire.send(answer[: len(answer) - (stop - max(start, BREAK))])
        if how == "ends by a reset":
            wire.reset()
        else:
            wire.close()

    return script


def contradicting(data: bytes, how: str) -> Script:
    """An upstream whose responses contradict their headers, from the third chunk on."""

    async def script(asked: Asked, wire: Wire) -> None:
        start, stop = span_of(asked)
        if start < 2 * MIB:
            first = replace(asked, headers={"range": f"bytes={start}-{min(stop, 2 * MIB) - 1}"})
            await wire.send(part(data, first, ETag='"1"'))
            return
        wanted, headers = data[start:stop], {"ETag": '"1"', "Content_Range": f"bytes {start}-{stop - 1}/{SIZE}"}
        if how == "sends a wrong position":
            headers["Content_Range"] = f"bytes {start + 1}-{stop}/{SIZE}"
        elif how == "sends a wrong size":
            headers["Content_Range"] = f"bytes {start}-{stop - 1}/{SIZE + 1}"
        elif how == "sends an encoded body":
            headers["Content_Encoding"] = "gzip"
        elif how == "sends another version":
            headers["ETag"] = '"2"'
        elif how == "sends fewer bytes than announced":
            wanted = wanted[:-1]
        await wire.send(response(206, wanted, **headers))

    return script


@contextmanager
def failing_origin(folder: Path) -> Iterator[tuple[Origin, Node]]:
    """An origin and a node for one test, because a node treats a host differently while other transfers use it."""
    with Origin.running() as origin, running_alone(folder, "--registry", f"origin.test={origin.url}") as node:
        yield origin, node


FAULTS = [
    (breaking, "ends early"),
    (breaking, "ends by a reset"),
    (breaking, "is refused"),
    (contradicting, "sends a wrong position"),
    (contradicting, "sends a wrong size"),
    (contradicting, "sends fewer bytes than announced"),
]


@side_by_side
@pytest.mark.parametrize(
    ("endpoint", "fault", "how"),
    [
        pytest.param(endpoint, fault, how, id=f"{endpoint}, upstream {how}")
        for endpoint, faults in (
            ("/v2", FAULTS),
            ("/blobs", [*FAULTS, (contradicting, "sends an encoded body"), (contradicting, "sends another version")]),
        )
        for fault, how in faults
    ],
)
def test_incomplete_body_ends_with_orderly_close(
    tmp_path: Path, endpoint: str, fault: Callable[[bytes, str], Script], how: str
) -> None:
    data = made.content(f"{endpoint} {how}", SIZE)
    path = f"/v2/team/app/blobs/{made.digest_of(data)}" if endpoint == "/v2" else f"/{how.replace(' ', '-')}"
    with failing_origin(tmp_path) as (origin, node):
        url = origin.at(path, fault(data, how))
        target = f"{path}?ns=origin.test" if endpoint == "/v2" else f"/blobs/{url}"

        reply = node.ask(target)
        assert (reply.status, reply.headers["content-length"]) == (200, str(SIZE))
        assert reply.end is End.EARLY
        assert 2 * MIB <= len(reply.body) <= (BREAK if fault is breaking else SIZE)
        assert data.startswith(reply.body)

        good = node.ask(target, headers={"Range": "bytes=100-200000"})
        assert (good.status, good.body) == (206, data[100:200_001]), "available ranges are served"
        bad = node.ask(target, headers={"Range": f"bytes={3 * MIB}-{3 * MIB + 99}"})
        assert bad.status in ({404} if endpoint == "/v2" else {404, 502, 503})


@pytest.mark.parametrize("how", ["sends another version", "sends an encoded body"])
def test_blob_with_correct_digest_is_served_despite_wrong_headers(node: Node, origin: Origin, how: str) -> None:
    data = made.content(f"a digest, upstream {how}", SIZE)
    path = origin.blob(data, contradicting(data, how))
    reply = node.ask(f"{path}?ns=origin.test")
    assert (reply.correct, reply.body) == (True, data)


@side_by_side
def test_containerd_can_resume_incomplete_body(tmp_path: Path) -> None:
    """After an orderly close, containerd requests the remaining bytes with Range.

    They are available once upstream is.
    """
    data = made.content("goes on", SIZE)
    with failing_origin(tmp_path) as (origin, node):
        path = origin.blob(data, breaking(data, "ends early"))
        first = node.ask(f"{path}?ns=origin.test")
        assert first.end is End.EARLY
        origin.at(path, file(data))
        rest = node.ask(f"{path}?ns=origin.test", headers={"Range": f"bytes={len(first.body)}-"})
        assert rest.status == 206
        assert first.body + rest.body == data


def test_incomplete_chunked_body_has_no_last_chunk(node: Node, origin: Origin) -> None:
    data = made.content("chunked", 300_000)
    answer = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n%x\r\n" % (len(data), data, 1000)
    reply = node.ask(f"/blobs/{origin.at('/chunked', then_close(answer))}")
    assert reply.end is not End.RESET
    assert not reply.correct
    assert data.startswith(reply.body)


def test_client_that_disconnects_does_not_affect_others(node: Node, origin: Origin) -> None:
    data = made.content("leaves", SIZE)
    url = origin.at("/leaves", file(data, ETag='"1"'))
    for count in (0, 1, 100_000):
        with node.connect() as client:
            client.begin(f"/blobs/{url}")
            assert client.read(count)[0] == data[:count]
    reply = node.ask(f"/blobs/{url}")
    assert (reply.correct, reply.body) == (True, data)
