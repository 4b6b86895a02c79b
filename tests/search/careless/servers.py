"""File servers that store nothing: the path of a request says what it gets.

/file/SIZE/NAME      a file with an ETag, and its ranges
/drip/SIZE/NAME      the same, but each long response stops after its first bytes
/plain/SIZE/NAME     a file without a validator, which cannot be cached
/stream/0/NAME       a response without a length or an end
anything else        no response
"""

import asyncio
import random
import re
import zlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress

from app.concurrency.tasks import Tasks

PIECE_BYTES = 256 << 10

_PERIOD = 1_000_003
"""A prime, so that a misplaced chunk has other bytes."""

_PATTERN = random.Random(0).randbytes(_PERIOD) * 2
_REQUEST = re.compile(r"(GET|HEAD) (/(file|drip|plain|stream)/(\d+)/[^ ?]+)")
_RANGE = re.compile(r"\nrange: bytes=(\d*)-(\d*)\r", re.IGNORECASE)


def bytes_at(path: str, position: int, count: int) -> bytes:
    """Up to PIECE_BYTES of a file."""
    start = (zlib.crc32(path.encode()) + position) % _PERIOD
    return _PATTERN[start : start + count]


class Server:
    """One host. `unfinished` is the number of requests that it is answering, or never will."""

    def __init__(self) -> None:
        self.netloc = ""
        self.unfinished = 0

    @classmethod
    @asynccontextmanager
    async def running(cls) -> AsyncIterator[Server]:
        server = cls()

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            tasks.create_task(server._serve(reader, writer), name="serve")

        async with Tasks() as tasks:
            with closing(await asyncio.start_server(accept, "127.0.0.1", 0, backlog=2048)) as listener:
                server.netloc = f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"
                yield server

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            with suppress(OSError, EOFError):
                while head := await reader.readuntil(b"\r\n\r\n"):
                    self.unfinished += 1
                    try:
                        if not await _respond(head.decode(), writer):
                            await reader.read()
                    finally:
                        self.unfinished -= 1
        finally:
            writer.transport.abort()


async def _respond(head: str, writer: asyncio.StreamWriter) -> bool:
    """Returns whether the response is complete."""
    if (request := _REQUEST.match(head)) is None:
        return False
    method, path, kind, size = request.groups()
    start, stop = 0, int(size)
    lines = ["HTTP/1.1 200 OK"]
    if kind == "stream":
        stop = 1 << 60
        lines.append("Connection: close")
    else:
        if asked := _RANGE.search(head):
            if asked[1]:
                start, stop = int(asked[1]), min(stop, int(asked[2] or stop) + 1)
            else:
                start = stop - int(asked[2])
            lines = ["HTTP/1.1 206 Partial Content", f"Content-Range: bytes {start}-{stop - 1}/{size}"]
        lines.append(f"Content-Length: {stop - start}")
    if kind in ("file", "drip"):
        lines.append(f'ETag: "{zlib.crc32(path.encode()):032x}"')
    writer.write("\r\n".join([*lines, "Content-Type: application/octet-stream", "", ""]).encode())
    for position in range(start, stop, PIECE_BYTES) if method == "GET" else ():
        if kind == "drip" and position > start:
            return False
        writer.write(bytes_at(path, position, min(PIECE_BYTES, stop - position)))
        await asyncio.sleep(0)
        await writer.drain()
    return True
