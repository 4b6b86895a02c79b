"""Opens listeners of all kinds for a test's application."""

import os
from contextlib import AbstractAsyncContextManager
from typing import Any

from app.cache.open_file import OpenFile, Slice
from app.content.source import SourceKind
from app.server.certificates import Certificates
from app.server.for_clients import serve_clients
from app.server.for_peers import serve_peers
from app.server.listener import Listener
from app.server.messages import Send, send_slice
from app.server.sockets import Endpoint, bind
from app.settings import Address


def for_clients(app: Any, *, drain_seconds: float = 1) -> AbstractAsyncContextManager[Listener]:
    return serve_clients(
        "--test-addr", bind(Endpoint("test", Address("127.0.0.1", 0))), app, drain_seconds=drain_seconds
    )


def for_peers(
    app: Any, tls: Certificates | None = None, *, drain_seconds: float = 1
) -> AbstractAsyncContextManager[Listener]:
    return serve_peers(
        "--test-addr", bind(Endpoint("test", Address("127.0.0.1", 0))), app, tls=tls, drain_seconds=drain_seconds
    )


async def send_file(send: Send, fd: int, offset: int, count: int) -> None:
    await send_slice(Slice(OpenFile(os.dup(fd)), offset, count, SourceKind.CACHE), send)
