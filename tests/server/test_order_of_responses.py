"""Responses arrive in the order of their requests, whatever the client sends and whichever fetches fail."""

import asyncio
import random
import re
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from fastapi import Request
from starlette.responses import Response

from app.content.byte_range import ByteRange
from app.content.source import Sink
from app.download.reader import Reading
from app.errors import PeerdError, SourceUnavailable
from app.observability.metrics import Metrics
from app.observability.request_log import RequestLog
from app.observability.transfers import Transfers
from app.resolver.blobs import Found
from app.routes.responses.fast_path import FastPath
from app.routes.responses.sending import FoundContent
from app.server.listener import Listener
from tests.content.core import CHUNK, Behaviour, FakeSource, RunningCore, pattern, running_core
from tests.server.serving import for_clients
from tests.support.seeds import sized

SIZE = 64 * CHUNK
DATA = pattern(SIZE, seed=3)
SECONDS_MAX = 20


def range_in(header: str) -> ByteRange:
    """The range in a Range or Content-Range header."""
    first, last = re.findall(r"\d+", header)[:2]
    return ByteRange(int(first), int(last) + 1)


@asynccontextmanager
async def opened(core: RunningCore, transfers: Transfers) -> AsyncIterator[Listener]:
    """A listener with the product's shortcut, and an application that reads from the cache or fetches."""
    content, entry = core.content(DATA)

    @asynccontextmanager
    async def reading() -> AsyncIterator[Reading]:
        with core.reader.reading(content, entry) as one:
            yield one

    def failed(request: Request, _error: PeerdError) -> Response:
        return Response("no", 502, {"Content-Range": request.headers["range"]})

    fast_path = FastPath(core.reader, transfers, Metrics("node"))
    blob_finder: Any = SimpleNamespace(reading=lambda *_: reading())
    found = FoundContent(Found(content, entry), {}, "a/b", "file", blob_finder, transfers)

    async def app(scope: Any, receive: Any, send: Any) -> None:
        request = Request(scope, receive)
        await request.body()
        fast_path.remember(request, found)
        headers = {"Content-Range": request.headers["range"]}
        try:
            response = Response(await core.read(content, entry, range_in(headers["Content-Range"])), 206, headers)
        except PeerdError:
            response = Response("no", 502, headers)
        await response(scope, receive, send)

    logged = RequestLog(fast_path.in_front_of(app, failed), node="node")
    async with for_clients(logged) as listener:
        yield listener


def unreliable(rng: random.Random) -> Behaviour:
    """A source that waits, sends in pieces, and sometimes fails."""

    def send(_behaviour: Behaviour, data: bytes, span: ByteRange, sink: Sink) -> None:
        time.sleep(rng.choice((0, 0, 0.002, 0.01)))
        fails_at = span.start + rng.choice((0, 300, 700)) if rng.random() < 0.25 else span.stop
        for start in range(span.start, min(fails_at, span.stop), 300):
            sink.write(data[start : min(start + 300, fails_at, span.stop)])
        if fails_at < span.stop:
            raise SourceUnavailable("the connection broke")

    return Behaviour(send)


class Client:
    """Requests ranges over one connection, sometimes before earlier responses have arrived."""

    def __init__(self, listener: Listener, rng: random.Random) -> None:
        self._address = listener.address
        self._rng = rng
        self._requests: list[tuple[str, ByteRange]] = []
        self._responses = 0
        self._has_read = asyncio.Event()

    async def run(self) -> str:
        """Send all requests. Returns how the connection ended."""
        rng, count = self._rng, self._rng.randrange(20, 60)
        reader, writer = await asyncio.open_connection(self._address.host, self._address.port)
        reading, pipelined_max = asyncio.create_task(self._read_responses(reader, count)), rng.choice((0, 1, 1, 2, 5))
        reading.add_done_callback(lambda _: self._has_read.set())
        while len(self._requests) < count:
            requests = [
                self._next_request() for _ in range(min(rng.choice((1, 1, 1, 1, 2)), count - len(self._requests)))
            ]
            data = b"".join(requests)
            cut = rng.randrange(len(data)) if rng.random() < 0.1 else 0
            for part in (data[:cut], data[cut:]):
                if writer.is_closing():
                    return await reading
                writer.write(part)
                await asyncio.sleep(rng.choice((0, 0.001)))
            while len(self._requests) - self._responses > pipelined_max and not reading.done():
                self._has_read.clear()
                await self._has_read.wait()
            if rng.random() < 0.01:
                writer.transport.abort()
        async with asyncio.timeout(SECONDS_MAX):
            ending = await reading
        writer.transport.abort()
        return ending

    def _next_request(self) -> bytes:
        rng = self._rng
        start = rng.randrange(SIZE - 3000)
        stop = start + rng.choice((1, 100, 500, 1000, 2500))
        if rng.random() < 0.9:
            stop = min(stop, (start // CHUNK + 1) * CHUNK)
        method = rng.choices(("GET", "POST", "HEAD"), (20, 1, 1))[0]
        self._requests.append((method, ByteRange(start, stop)))
        body = "Content-Length: 5\r\n\r\nhello" if method == "POST" else "\r\n"
        return f"{method} /file HTTP/1.1\r\nHost: x\r\nRange: bytes={start}-{stop - 1}\r\n{body}".encode()

    async def _read_responses(self, reader: asyncio.StreamReader, count: int) -> str:
        try:
            while self._responses < count:
                head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
                method, span = self._requests[self._responses]
                [found], [length] = re.findall(r"content-range: (.*)", head), re.findall(r"content-length: (\d+)", head)
                assert range_in(found) == span, f"response {self._responses}"
                if method != "HEAD":
                    body = await reader.readexactly(int(length))
                    assert body == DATA[span.start : span.stop] or " 502 " in head.partition("\r\n")[0]
                self._responses += 1
                self._has_read.set()
        except asyncio.IncompleteReadError, ConnectionError:
            return "closed"
        return "all answered"


@pytest.mark.parametrize("seed", range(sized(8, soak=24)))
async def test_responses_arrive_in_the_order_of_their_requests(tmp_path: Path, seed: int) -> None:
    rng, transfers = random.Random(seed), Transfers(sent=lambda *_: None)
    with ThreadPoolExecutor(8) as executor:
        source = FakeSource(DATA, [unreliable(random.Random(seed))], executor=executor)
        async with running_core(tmp_path, [source], quota=rng.choice((6, 100)) * CHUNK) as core:
            async with opened(core, transfers) as listener:
                endings = [await Client(listener, rng).run() for _ in range(3)]
            assert set(endings) <= {"all answered", "closed"}
            assert not len(transfers)
            await core.assert_nothing_is_left_behind()
