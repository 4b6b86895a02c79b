"""Responses of an ASGI application: any sequence of messages sends the right bytes, from memory and from files."""

import asyncio
import gc
import logging
import os
import threading
import weakref

import pytest

from app.cache import linux
from app.server.messages import REASON, BodyBrokenOff
from tests.server.responding import CLOSE, REQUEST, Serve, app_sending, begin, on_all_listeners, respond
from tests.server.serving import send_file
from tests.support.waiting import hold_until, until


@pytest.mark.parametrize("offset", [0, 1 << 20], ids=["whole", "too short: the connection closes"])
@on_all_listeners
async def test_file_larger_than_all_buffers_is_sent(served, file, offset):
    fd, data = file
    response = await served.response_of(app_sending([(fd, offset, len(data))], len(data)))
    head, _, body = response.partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 200")
    assert body == data[offset:]


@on_all_listeners
async def test_pieces_from_files_and_memory_keep_their_order(served, file):
    fd, data = file
    big = os.urandom(3 << 20)
    pieces = [b"--part\r\n", (fd, 100, 5000), big, (fd, 0, 1 << 20), b"", (fd, 7 << 20, 2 << 20), b"--end"]
    expected = b"".join(p if isinstance(p, bytes) else data[p[1] : p[1] + p[2]] for p in pieces)
    response = await served.response_of(app_sending(pieces, len(expected)))
    assert response.partition(b"\r\n\r\n")[2] == expected


async def test_body_without_length_is_chunked(served, file):
    fd, data = file

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": [(b"connection", b"close")]})
        for offset, count in (0, 5000), (5000, 0), (5000, len(data) - 5000):
            await send_file(send, fd, offset, count)
            await send({"type": "http.response.body", "body": b"|", "more_body": True})
        await send({"type": "http.response.body", "body": b""})

    response = await served.response_of(app)
    head, _, rest = response.partition(b"\r\n\r\n")
    assert b"transfer-encoding: chunked" in head.lower()
    body = []
    while rest:
        size, _, rest = rest.partition(b"\r\n")
        body.append(rest[: int(size, 16)])
        assert rest[int(size, 16) :].startswith(b"\r\n")
        rest = rest[int(size, 16) + 2 :]
    assert b"".join(body) == data[:5000] + b"||" + data[5000:] + b"|"


async def test_http_1_0_body_without_length_ends_with_the_connection(served, file):
    fd, data = file

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": [(b"x-of-file", b"yes")]})
        await send({"type": "http.response.body", "body": b"|", "more_body": True})
        for offset, count in (0, 5000), (5000, len(data) - 5000):
            await send_file(send, fd, offset, count)
        await send({"type": "http.response.body", "body": b"|"})

    response = await served.response_of(app, b"GET / HTTP/1.0\r\n\r\n")
    head, _, body = response.partition(b"\r\n\r\n")
    assert b"transfer-encoding" not in head.lower()
    assert b"\r\nx-of-file: yes\r\nconnection: close" in head
    assert body == b"|" + data + b"|"


async def test_aborted_http_1_0_body_without_length_ends_with_a_reset(file):
    fd, data = file

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send_file(send, fd, 0, 5000)
        await received.wait()
        raise BodyBrokenOff("upstream has gone")

    received = asyncio.Event()
    async with Serve().asked(app, b"GET / HTTP/1.0\r\n\r\n") as (reader, _):
        await reader.readuntil(b"\r\n\r\n")
        body = await reader.readexactly(5000)
        received.set()
        (end,) = await asyncio.gather(reader.read(), return_exceptions=True)
    assert body == data[:5000]
    assert isinstance(end, ConnectionResetError)


@on_all_listeners
async def test_response_to_head_has_no_body(served, file):
    fd, _ = file
    response = await served.response_of(app_sending([(fd, 0, 1 << 20)], 1 << 20), CLOSE.replace(b"GET", b"HEAD"))
    assert b"content-length: 1048576" in response
    assert response.endswith(b"\r\n\r\n")


@pytest.mark.parametrize("count", [5000, 9 << 20])
@on_all_listeners
async def test_file_outside_the_page_cache_is_sent(served, file, count):
    fd, data = file
    os.fsync(fd)
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    response = await served.response_of(app_sending([(fd, 0, count)], count))
    assert response.partition(b"\r\n\r\n")[2] == data[:count]


async def test_pipelined_requests_are_answered_in_order(served, file):
    fd, data = file

    async def app(scope, receive, send):
        await begin(send, 1000)
        await send_file(send, fd, int(scope["path"][1:]), 1000)
        await send({"type": "http.response.body", "body": b""})

    pipelined = b"GET /5 HTTP/1.1\r\nHost: x\r\n\r\nGET /77 HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
    response = await served.response_of(app, pipelined)
    first, second = response.split(b"HTTP/1.1 200 OK")[1:]
    assert first.endswith(data[5:1005])
    assert second.endswith(data[77:1077])


@on_all_listeners
async def test_aborted_body_ends_without_a_reset(served, file):
    fd, data = file

    async def app(scope, receive, send):
        await begin(send, len(data))
        await send_file(send, fd, 0, 1 << 20)
        raise BodyBrokenOff("no source has the rest")

    response = await served.response_of(app, REQUEST)  # A reset would raise an error here.
    assert response.partition(b"\r\n\r\n")[2] == data[: 1 << 20]


async def test_body_longer_than_its_content_length_is_not_sent(served, file):
    fd, data = file

    async def app(scope, receive, send):
        await begin(send, 10)
        await send_file(send, fd, 0, 11)

    assert data[:11] not in await served.response_of(app)


async def test_completed_response_releases_its_objects():
    """The connection stays open, and the garbage collector does not run."""

    class Used:
        pass

    kept = []

    async def app(scope, receive, send):
        used = Used()
        kept.append(weakref.ref(used))
        scope["used"] = used
        await respond(send)

    gc.collect()
    gc.disable()
    try:
        async with Serve().asked(app) as (reader, _):
            await reader.readuntil(b"\r\n\r\n")
            await until(lambda: kept and kept[0]() is None)
    finally:
        gc.enable()


@on_all_listeners
@pytest.mark.parametrize("header", [(b"x", b"a\r\nb: c"), (b"x: y\r\nb", b"c")])
async def test_header_with_a_line_break_is_not_sent(served, header):
    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": [header, (b"content-length", b"0")]})
        await send({"type": "http.response.body", "body": b""})

    assert b"b: c" not in await served.response_of(app)


async def test_slow_disk_does_not_delay_other_requests(served, file, monkeypatch):
    fd, data = file
    is_reading, may_read, pread = threading.Event(), threading.Event(), os.pread

    def only_on_disk(*_):
        raise BlockingIOError

    def slow_pread(*arguments):
        is_reading.set()
        hold_until(may_read)
        return pread(*arguments)

    async def app(scope, receive, send):
        await app_sending([b"b" if is_reading.is_set() else (fd, 0, 1)], 1)(scope, receive, send)

    monkeypatch.setattr(linux, "read_without_waiting", only_on_disk)
    monkeypatch.setattr(os, "pread", slow_pread)
    async with served(app) as address:
        slow = asyncio.create_task(served.exchange(address, CLOSE))
        await until(is_reading.is_set)
        assert (await served.exchange(address, CLOSE)).endswith(b"b")
        may_read.set()
        assert (await slow).endswith(data[:1])


@on_all_listeners
async def test_unreadable_file_breaks_the_body_off(served, tmp_path, caplog):
    errors = []

    async def app(scope, receive, send):
        with (tmp_path / "data").open("wb") as unreadable, pytest.raises(BodyBrokenOff) as raised:
            await app_sending([(unreadable.fileno(), 0, 10)], 10)(scope, receive, send)
        errors.append(raised.value)
        raise raised.value

    assert (await served.response_of(app)).partition(b"\r\n\r\n")[2] == b""
    assert errors
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


async def test_reason_phrase_is_one_line_of_ascii(served):
    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 502, "headers": [], REASON: "no DNS…\r\nX-Added: 1"})
        await send({"type": "http.response.body"})

    response = await served.response_of(app)
    assert response.startswith(b"HTTP/1.1 502 no DNS???X-Added: 1\r\n")


@on_all_listeners
async def test_failed_response_releases_its_objects(served, file):
    """Without the garbage collector, which an idle node never runs. They would keep a deleted file open."""
    fd, data = file
    kept = []

    async def app(scope, receive, send):
        too_long = app_sending([(fd, len(data), 10)], 10)
        kept.append(weakref.ref(too_long))
        await too_long(scope, receive, send)

    gc.disable()
    logging.disable()  # pytest keeps the records, and their errors.
    try:
        async with served(app) as address:
            await served.exchange(address, CLOSE)
            await until(lambda: kept[0]() is None)
    finally:
        logging.disable(logging.NOTSET)
        gc.enable()
