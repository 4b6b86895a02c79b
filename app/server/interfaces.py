"""What a connection needs from its listener, and from a response whose bytes are in the cache."""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Protocol

from app.ending import Ending
from app.server.exchange import App
from app.server.memory import RequestMemory
from app.server.open_files import OpenConnection
from app.server.parts import FilePart


class CachedResponse(Protocol):
    """A response whose body is a part of a file on this node.

    Attributes:
        status: the HTTP status.
        headers: all headers, including Content-Length.
        body: the part of the file, without a head.
    """

    @property
    def status(self) -> int: ...  # noqa: D102 -- see the class
    @property
    def headers(self) -> Sequence[tuple[bytes, bytes]]: ...  # noqa: D102
    @property
    def body(self) -> FilePart: ...  # noqa: D102

    def ended(self, ending: Ending) -> None:
        """The response has ended, complete or not. Called once."""


Shortcut = Callable[[bytes, Sequence[tuple[bytes, bytes]]], CachedResponse | None]
"""Takes the target and headers of a GET request, and returns the response if its bytes are in the cache."""


class ConnectionListener(Protocol):
    """The part of a listener that a connection needs."""

    app: App
    shortcut: Shortcut | None
    is_closing: bool
    memory: RequestMemory

    def opened(self, connection: OpenConnection) -> bool:
        """A connection was opened. Returns whether it may stay."""

    def closed(self, connection: OpenConnection) -> None:
        """A connection was closed."""

    def run(self, response: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task. If it is still running after the drain time, the listener cancels it."""
