"""Simulates latency with a TCP relay that delays all bytes in both directions."""

import asyncio
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress

Address = tuple[str, int]
OnBytes = Callable[[bytes], None]


@contextmanager
def slow_line(
    host: str, target: Address, one_way_seconds: float, *, port: int = 0, on_bytes: OnBytes = lambda _: None
) -> Iterator[Address]:
    """Run a relay on `host` within this block. Returns its address. `on_bytes` sees all that passes."""
    listener = socket.create_server((host, port))
    address: Address = listener.getsockname()
    loop = asyncio.new_event_loop()
    is_over = asyncio.Event()

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, asyncio.CancelledError):
            back, there = await asyncio.open_connection(*target)
            try:
                await asyncio.gather(
                    _late(reader, there, one_way_seconds, on_bytes), _late(back, writer, one_way_seconds, on_bytes)
                )
            finally:
                there.transport.abort()
        writer.transport.abort()

    async def serve() -> None:
        with closing(await asyncio.start_server(relay, sock=listener)):  # `async with` would wait for idle clients.
            await is_over.wait()

    def run() -> None:
        with asyncio.Runner(loop_factory=lambda: loop) as runner:  # Cancels the relays at the end.
            runner.run(serve())

    thread = threading.Thread(target=run, name="slow line")
    thread.start()
    try:
        yield address
    finally:
        loop.call_soon_threadsafe(is_over.set)
        thread.join()


async def _late(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, seconds: float, on_bytes: OnBytes) -> None:
    """Deliver received bytes, and the end of the connection, `seconds` later."""
    loop = asyncio.get_running_loop()
    while data := await reader.read(65536):
        on_bytes(data)
        loop.call_later(seconds, writer.write, data)
    await asyncio.sleep(seconds)
    writer.close()
