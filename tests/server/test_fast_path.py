"""Which requests the shortcut answers after a route has found the same target, and with which headers and metrics."""

import asyncio
import os
import tempfile
import weakref
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest
from fastapi import Request

from app.cache.open_file import Slice, nameless
from app.content.source import SourceKind, Stat
from app.download.reader import Reader
from app.observability.metrics import Metrics
from app.observability.request_log import RequestLog
from app.observability.transfers import Transfers
from app.resolver.blobs import Found
from app.routes.responses import fast_path
from app.routes.responses.fast_path import FastPath
from app.routes.responses.sending import FoundContent
from app.server.messages import SLICE, BodyBrokenOff

SIZE = 1000
TARGET = b"/blobs/x"


class CachedFile:
    """Stands in for the reader, with one file, which may be missing from the cache."""

    def __init__(self) -> None:
        self.is_cached = self.settled = self.current = True
        self.pinned = 0
        self.unreadable: list[Slice] = []
        self.file = nameless(cast("Any", tempfile.gettempdir()))
        os.pwrite(self.file.fileno(), bytes(SIZE), 0)
        meta = SimpleNamespace(size=SIZE, key=SimpleNamespace(text="key"))
        self.entry: Any = SimpleNamespace(meta=meta, file=lambda: self.file)

    def is_settled(self, _entry: object) -> bool:
        return self.settled

    def is_current(self, _entry: object) -> bool:
        return self.current

    def pin_slice(self, _content: object, _entry: object, start: int, stop: int) -> Slice | None:
        if not self.is_cached:
            return None
        self.pinned += 1
        return Slice(self.file, start, stop - start, SourceKind.CACHE)

    def release(self, _entry: object, held: Slice, *, is_unreadable: bool) -> None:
        self.unreadable += [held] if is_unreadable else []
        self.pinned -= 1


class Client:
    """Sends requests for one file. `remember` is what a route does."""

    def __init__(self) -> None:
        self.reader = CachedFile()
        self.metrics = Metrics("node")
        self.transfers = Transfers(sent=lambda *_: None)
        self.fast_path = FastPath(cast("Reader", self.reader), self.transfers, self.metrics)

    def remember(self, *headers: tuple[str, str], target: bytes = TARGET) -> None:
        scope = {"type": "http", "method": "GET", "raw_path": target, "query_string": b"", "headers": raw(headers)}
        request, response_headers, unused = Request(scope), {"ETag": '"1"'}, cast("Any", None)
        content = FoundContent(
            Found(Mock(stat=Stat(None, None)), self.reader.entry),
            response_headers,
            "a/b",
            "file",
            unused,
            self.transfers,
        )
        self.fast_path.remember(request, content)

    async def get(self, *headers: tuple[str, str], target: bytes = TARGET, error: Exception | None = None) -> Any:
        """The shortcut's response; None if it passes the request on. Sending the body raises `error`."""
        response = SimpleNamespace(status=None)

        async def route(*_: object) -> None: ...

        async def send(message: Any) -> None:
            if message["type"] == "http.response.start":
                response.status, response.headers = message["status"], message["headers"]
            elif message["type"] == SLICE:
                assert self.reader.pinned == 1
                if error is not None:
                    raise error
                response.body = message["slice"]
                message["sent"](response.body.count)

        scope = {"type": "http", "method": "GET", "raw_path": target, "query_string": b"", "headers": raw(headers)}
        unused: Any = None
        await RequestLog(self.fast_path.in_front_of(route, unused), node="node")(scope, unused, send)
        return response if response.status else None


def raw(headers: Sequence[tuple[str, str]]) -> list[tuple[bytes, bytes]]:
    return [(name.lower().encode(), value.encode()) for name, value in headers]


@pytest.fixture
async def client() -> Client:
    client = Client()
    client.remember()
    return client


async def test_response_has_the_headers_of_the_route(client: Client) -> None:
    response = await client.get(("Range", "bytes=10-19"), ("X-MS-Peerd-CorrelationId", "mine"))
    body = response.body
    assert (response.status, body.file, body.offset, body.count) == (206, client.reader.file, 10, 10)
    assert dict(response.headers) == {
        b"etag": b'"1"',
        b"content-type": b"a/b",
        b"content-length": b"10",
        b"content-range": b"bytes 10-19/1000",
        b"cache-status": b"peerd; hit",
        b"x-ms-peerd-node": b"node",
        b"x-ms-peerd-correlationid": b"mine",
    }


@pytest.mark.parametrize(
    ("requested", "status", "start", "count"),
    [
        (None, 200, 0, SIZE),
        ("bytes=0-", 206, 0, SIZE),
        ("bytes=990-5000", 206, 990, 10),
        ("bytes=999-999", 206, 999, 1),
    ],
)
async def test_range_selects_status_and_bytes(
    client: Client, requested: str | None, status: int, start: int, count: int
) -> None:
    response = await client.get(*([("Range", requested)] if requested else []))
    assert (response.status, response.body.offset, response.body.count) == (status, start, count)


async def test_response_is_counted_and_shown(client: Client) -> None:
    await client.get(("Range", "bytes=10-19"))
    labels = {"method": "GET", "handler": "files", "code": "206"}
    assert client.metrics.registry.get_sample_value("peerd_request_duration_seconds_count", labels) == 1
    assert [(one.state, one.done) for one in client.transfers] == [("finished", 10)]


async def test_chunks_are_checked_again_if_they_cannot_be_read(client: Client) -> None:
    with pytest.raises(BodyBrokenOff):
        await client.get(error=BodyBrokenOff())
    assert (client.reader.pinned, len(client.reader.unreadable)) == (0, 1)
    assert [one.state for one in client.transfers] == ["broken"]


@pytest.mark.parametrize(
    "header",
    [
        ("If-Match", "*"),
        ("If-None-Match", '"2"'),
        ("If-Range", '"1"'),
        ("Authorization", "Basic eA=="),
        ("OCI-Namespace", "another.test"),
        ("Range", "bytes=0-1,5-6"),
        ("Range", "bytes=-5"),
        ("Range", "bytes=1000-"),
        ("Range", "bytes=5-4"),
        ("Content-Length", "0"),
        ("Transfer-Encoding", "chunked"),
        ("Expect", "100-continue"),
        ("Upgrade", "websocket"),
    ],
)
async def test_route_responds_to_other_headers(client: Client, header: tuple[str, str]) -> None:
    assert await client.get(header) is None


async def test_route_responds_to_repeated_range_headers(client: Client) -> None:
    assert await client.get(("Range", "bytes=0-1"), ("Range", "bytes=5-6")) is None


async def test_route_responds_to_another_target(client: Client) -> None:
    assert await client.get(target=b"/blobs/y") is None
    assert await client.get(target=TARGET + b"?a") is None


async def test_response_is_only_for_clients_with_the_same_credential() -> None:
    client = Client()
    client.remember(("Authorization", "Basic eA=="))
    assert await client.get() is None
    assert await client.get(("Authorization", "Basic eB==")) is None
    assert await client.get(("Authorization", "Basic eA==")) is not None
    assert await client.get(("Authorization", "Basic eA=="), ("Authorization", "Basic eA==")) is None


async def test_route_responds_if_the_file_was_replaced(client: Client) -> None:
    client.reader.current = False
    assert await client.get() is None


async def test_plan_expires_and_closes_its_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fast_path, "PLAN_SECONDS", 0.0)
    client = Client()
    client.remember()
    await asyncio.sleep(0.01)
    file, client.reader.file = weakref.ref(client.reader.file), cast("Any", None)
    assert await client.get() is None
    assert file() is None


async def test_number_of_plans_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fast_path, "PLANS_MAX", 1)
    client = Client()
    client.remember()
    client.remember(target=b"/blobs/y")
    assert await client.get() is not None
    assert await client.get(target=b"/blobs/y") is None
