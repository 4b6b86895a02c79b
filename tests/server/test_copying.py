"""Threads copy large slices to clients. Responses have the same bytes, and end in the same way, as without them."""

import asyncio
import os
import socket
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from app.cache.open_file import OpenFile, Slice
from app.concurrency.response_outcome import ClientLeft
from app.content.byte_range import ByteRange
from app.content.source import SourceKind
from app.server import copying, exchange, for_clients
from app.server.messages import send_slice
from tests.content.core import pattern
from tests.server.responding import CLOSE, REQUEST, Serve, app_sending, begin
from tests.server.serving import send_file
from tests.support.waiting import hold_until, until

DATA = pattern(24 << 20)
"""More than the kernel buffers for a connection."""


@pytest.fixture
def large(tmp_path: Path) -> OpenFile:
    (tmp_path / "large").write_bytes(DATA)
    return OpenFile(os.open(tmp_path / "large", os.O_RDWR))


@pytest.fixture
def turns(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of bytes that each turn of a thread has sent."""
    counts: list[int] = []

    async def counted(*arguments: Any) -> int:
        counts.append(await copying.copy_in_thread(*arguments))
        return counts[-1]

    monkeypatch.setattr(exchange, "copy_in_thread", counted)
    return counts


@pytest.fixture
def pair() -> Iterator[tuple[socket.socket, socket.socket]]:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        theirs.settimeout(20)
        yield ours, theirs


async def test_responses_on_one_connection_keep_their_order(large: OpenFile, turns: list[int]) -> None:
    body = b"before" + DATA[7:] + b"after"
    counts: list[int] = []

    async def app(_scope: Any, _receive: Any, send: Any) -> None:
        await begin(send, len(body))
        await send({"type": "http.response.body", "body": b"before", "more_body": True})
        await send_slice(Slice(large, 7, len(DATA) - 7, SourceKind.CACHE), send, counts.append)
        await send({"type": "http.response.body", "body": b"after"})

    async with Serve().asked(app, REQUEST * 2) as (reader, _):
        for _ in range(2):
            assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200 ")
            assert await reader.readexactly(len(body)) == body
    assert sum(counts) == 2 * (len(DATA) - 7)
    assert sum(turns) > 0


async def test_paused_client_needs_no_thread_and_gets_the_rest(large: OpenFile, turns: list[int]) -> None:
    async with Serve().asked(app_sending([(large.fileno(), 0, len(DATA))], len(DATA))) as (reader, _):
        await reader.readuntil(b"\r\n\r\n")
        await until(lambda: 0 in turns and copying._FREE_THREADS._value == copying.THREADS)
        assert await reader.read() == DATA


async def test_response_ends_if_its_client_leaves(large: OpenFile) -> None:
    has_left = asyncio.Event()

    async def app(_scope: Any, _receive: Any, send: Any) -> None:
        await begin(send, len(DATA))
        try:
            await send_file(send, large.fileno(), 0, len(DATA))
        except ClientLeft:
            has_left.set()
            raise

    async with Serve().asked(app) as (reader, writer):
        await reader.readexactly(1 << 20)
        writer.transport.abort()
        await has_left.wait()


async def test_late_thread_is_counted_after_its_client_has_left(
    large: OpenFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    copied: list[int] = []
    counted: list[int] = []
    has_left, has_ended = asyncio.Event(), asyncio.Event()

    async def late(*arguments: Any) -> int:
        count = await copying.copy_in_thread(*arguments)
        if count:
            copied.append(count)
            await has_left.wait()
            await asyncio.sleep(3 * for_clients.LEFT_SECONDS)
        return count

    async def app(_scope: Any, _receive: Any, send: Any) -> None:
        await begin(send, len(DATA))
        try:
            await send_slice(Slice(large, 0, len(DATA), SourceKind.CACHE), send, counted.append)
        finally:
            has_ended.set()

    monkeypatch.setattr(exchange, "copy_in_thread", late)
    async with Serve().asked(app, REQUEST) as (_, writer):
        await until(lambda: copied)
        writer.transport.abort()
        has_left.set()
        await has_ended.wait()
    assert copied[0] in counted


async def test_response_is_aborted_where_the_file_ends(large: OpenFile) -> None:
    os.ftruncate(large.fileno(), 5_000_000)
    response = await Serve().response_of(app_sending([(large.fileno(), 0, len(DATA))], len(DATA)))
    assert response.partition(b"\r\n\r\n")[2] == DATA[:5_000_000]


async def test_head_has_no_body(large: OpenFile) -> None:
    app = app_sending([(large.fileno(), 0, len(DATA))], len(DATA))
    response = await Serve().response_of(app, CLOSE.replace(b"GET", b"HEAD"))
    assert response.partition(b"\r\n\r\n")[2] == b""


async def test_body_without_a_length_is_sent_in_chunks(large: OpenFile, turns: list[int]) -> None:
    async def app(_scope: Any, _receive: Any, send: Any) -> None:
        await send({"type": "http.response.start", "status": 200})
        await send_file(send, large.fileno(), 0, len(DATA))
        await send({"type": "http.response.body"})

    assert (await Serve().response_of(app)).endswith(DATA[-100:] + b"\r\n0\r\n\r\n")
    assert not turns


async def test_event_loop_sends_if_no_thread_is_free(
    large: OpenFile, turns: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copying, "_FREE_THREADS", threading.Semaphore(0))
    response = await Serve().response_of(app_sending([(large.fileno(), 0, len(DATA))], len(DATA)))
    assert response.partition(b"\r\n\r\n")[2] == DATA
    assert set(turns) == {0}


async def test_bytes_that_are_evicted_after_a_cancellation_are_not_sent(
    large: OpenFile, pair: tuple[socket.socket, socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    ours, theirs = pair
    is_reading = threading.Event()
    is_evicted = threading.Event()
    read = os.preadv

    def slow_read(*arguments: Any) -> int:
        is_reading.set()
        hold_until(is_evicted)
        return read(*arguments)

    monkeypatch.setattr(os, "preadv", slow_read)
    turn = asyncio.create_task(copying.copy_in_thread(large, ByteRange(0, len(DATA)), ours.fileno()))
    await until(is_reading.is_set)
    turn.cancel()
    await asyncio.wait([turn])
    ours.close()
    large.write(bytes(4096), 0)
    is_evicted.set()
    assert await asyncio.to_thread(theirs.recv, 1) == b""
