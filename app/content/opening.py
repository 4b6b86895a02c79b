"""Holds upstream's response to an access check, so that the same response can bring the content.

The check of a client that reads all of a blob or file that no node has requests its beginning, and not only its first
byte. The download then continues with that response (`app.download.openings`).

A file that cannot be cached is passed on from the response too. Only the response shows that the file cannot be cached,
and a second request might get another version.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass, field

from app.content.byte_range import ByteRange
from app.content.names import Resolution

FIRST_BYTE = {"Range": "bytes=0-0"}
"""The headers for a request that is sent only to learn a file's size and version."""


Write = Callable[[memoryview], None]
"""Takes the next bytes of a body, as `Sink.write` does."""


@dataclass(frozen=True, slots=True)
class UnreadBody:
    """The unread body of a response. The code that takes it must call `close` or `discard`.

    Attributes:
        span: the range of the file that the body has, or None for the whole file.
        stream: yields the bytes, and raises UpstreamUnavailable if the body ends too early or stalls.
        copy_to: instead of `stream`, passes this many bytes to a function in a thread. Raises as `Candidate.fetch`.
        discard: is like `close`, but first reads a short body, so that the connection can be used again.
    """

    span: ByteRange | None
    stream: AsyncIterator[bytes]
    copy_to: Callable[[Write, int], Awaitable[None]]
    close: Callable[[], Awaitable[None]]
    discard: Callable[[], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class OpenResponse:
    """A response from upstream whose body is still unread, with the credential that was sent in the request."""

    credential: str | None = field(repr=False)
    version: Resolution
    body: UnreadBody


class Opening:
    """Holds at most one open response from upstream for one client's `GET`.

    Attributes:
        selection: the client's `Range` and `If-Range`, for a file that cannot be cached.
        reads_all: whether the client reads the whole content, whatever its version.
        has_turn: whether the request has found out if it is the first for this content.
        first_range: if it is the first, the `Range` with which its access check begins the download. Otherwise None.
    """

    def __init__(self, selection: Mapping[str, str], *, reads_all: bool = False) -> None:
        self.selection = selection
        self.reads_all = reads_all
        self.has_turn = False
        self.first_range: Mapping[str, str] | None = None
        self.held: OpenResponse | None = None
        self._turn = AsyncExitStack()
        self._is_open = True

    async def hold(self, response: OpenResponse) -> None:
        """Hold `response` for the client, and close the previous response, if any."""
        previous = self.take()
        self.held = response
        if previous is not None:
            await previous.close()
        if not self._is_open:  # The access check may still be running after its client has left.
            await self.aclose()

    async def hold_turn(self, turn: AsyncExitStack, first_range: Mapping[str, str]) -> None:
        """Make this the first request for its content. The others wait until `turn` is closed with this object."""
        self._turn, self.first_range = turn, first_range
        if not self._is_open:
            await self.aclose()

    def take(self) -> UnreadBody | None:
        """Remove and return the body of the held response, or None if there is none. The caller must close it."""
        held = self.held
        self.held = None
        return None if held is None else held.body

    async def aclose(self) -> None:
        """End the turn, close the held response unless it was taken, and make `hold` close any later one at once."""
        self._is_open, self.first_range = False, None
        await self._turn.aclose()
        if (body := self.take()) is not None:
            await body.close()
