"""A server on loopback that sends exactly the bytes that a test chooses, and records the requests."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

_TLS_HANDSHAKE = b"\x16"


@dataclass(frozen=True)
class Asked:
    """One request, as received."""

    method: str
    target: str
    headers: dict[str, str]
    body: bytes = b""

    @property
    def authorization(self) -> str | None:
        return self.headers.get("authorization")


@dataclass
class Wire:
    """The server's side of a connection, for scripts."""

    writer: asyncio.StreamWriter
    reader: asyncio.StreamReader

    async def send(self, data: bytes) -> None:
        self.writer.write(data)
        await self.writer.drain()

    def close(self) -> None:
        """Close the connection normally (FIN)."""
        self.writer.close()

    def reset(self) -> None:
        """Reset the connection (RST)."""
        import socket
        import struct

        sock = self.writer.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.writer.transport.abort()

    async def gone(self) -> None:
        """Wait until the client has closed the connection."""
        while await self.reader.read(65536):
            pass


Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
Script = Callable[[Asked, Wire], Awaitable[None]]


@dataclass
class Upstream:
    """The running server."""

    port: int
    address: str = "127.0.0.1"
    asked: list[Asked] = field(default_factory=list)
    connections: int = 0

    @property
    def netloc(self) -> str:
        return f"{self.address}:{self.port}"

    @property
    def url(self) -> str:
        return f"http://{self.netloc}"


def response(
    status: int = 200, body: bytes = b"", *, length: int | None = None, framed: bool = True, **headers: str
) -> bytes:
    """A response.

    Underscores in header names stand for dashes. `length` replaces the true Content-Length; `framed=False` omits it.
    """
    lines = [f"HTTP/1.1 {status} Whatever"]
    if framed:
        lines.append(f"Content-Length: {len(body) if length is None else length}")
    lines += [f"{name.replace('_', '-')}: {value}" for name, value in headers.items()]
    return "\r\n".join(lines).encode("latin-1") + b"\r\n\r\n" + body


def part(data: bytes, asked: Asked, **headers: str) -> bytes:
    """The correct response to a request for `data` or one range of it."""
    if "range" not in asked.headers:
        return response(200, data, **headers)
    first, _, last = asked.headers["range"].removeprefix("bytes=").partition("-")
    start = int(first) if first else max(0, len(data) - int(last))
    stop = min(int(last) + 1, len(data)) if first and last else len(data)
    return response(206, data[start:stop], Content_Range=f"bytes {start}-{stop - 1}/{len(data)}", **headers)


def serving(data: bytes, **headers: str) -> Script:
    """A script that sends `data`, or the requested range of it."""
    return lambda asked, wire: wire.send(part(data, asked, **headers))


def in_turn(*scripts: Script) -> Script:
    """Each request goes to the next script. The last one answers the rest."""
    remaining = iter(scripts)

    async def script(asked: Asked, wire: Wire) -> None:
        await next(remaining, scripts[-1])(asked, wire)

    return script


async def reset(_asked: Asked, wire: Wire) -> None:
    wire.reset()


async def silent(_asked: Asked, wire: Wire) -> None:
    """Accept the request, but send no response until the client closes the connection."""
    await wire.gone()


@asynccontextmanager
async def listening(serve: Serve, *, ssl=None, address: str = "127.0.0.1", port: int = 0) -> AsyncIterator[int]:
    """Run a server; yields its port. At the end, aborts its connections and waits for their handlers."""
    writers: dict[asyncio.Task, asyncio.StreamWriter] = {}

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers[asyncio.current_task()] = writer
        await serve(reader, writer)
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()
        del writers[asyncio.current_task()]

    server = await asyncio.start_server(handle, address, port, ssl=ssl)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
        # Repeat this: a connection that was just accepted gets its handler only in the next turn of the event loop.
        while writers:
            for writer in writers.values():
                writer.transport.abort()
            await asyncio.wait(writers, timeout=0.1)


@asynccontextmanager
async def upstream(
    script: Script, *, ssl=None, address: str = "127.0.0.1", port: int = 0, refuses_tls: bool = False
) -> AsyncIterator[Upstream]:
    """Run a server that calls `script` for each request. Connections stay open unless the script closes them.

    A server without TLS is silent after a TLS handshake has begun, unless it `refuses_tls`.
    """
    running = Upstream(0, address)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        running.connections += 1
        wire = Wire(writer, reader)
        try:
            while first := await reader.read(1):
                if refuses_tls and first == _TLS_HANDSHAKE:
                    # The response of Go's servers, by which containerd 2 recognises a server without TLS.
                    await wire.send(b"HTTP/1.0 400 Bad Request\r\n\r\n")
                    await wire.gone()
                    break
                head = first + await reader.readuntil(b"\r\n\r\n")
                request_line, *lines = head.decode("latin-1").split("\r\n")
                method, target, _ = request_line.split(" ")
                headers = {
                    name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines if line)
                }
                body = await reader.readexactly(int(headers.get("content-length", "0")))
                asked = Asked(method, target, headers, body)
                running.asked.append(asked)
                await script(asked, wire)
        except asyncio.IncompleteReadError, OSError:
            pass

    async with listening(serve, ssl=ssl, address=address, port=port) as running.port:
        yield running
