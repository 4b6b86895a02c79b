"""Sends content, or ranges of it, as an HTTP response.

This module chooses the response's status (200 or 206) and the headers that describe its body, which may be multipart.
It delays the status until the first bytes are available, so that an early failure can still become an error status. If
those bytes arrive too slowly, containerd gets the status first (`HEADERS_SECONDS`).
"""

import asyncio
import itertools
import logging
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, aclosing
from dataclasses import dataclass, replace
from typing import Any, Literal

from starlette.responses import Response

from app.access.checks.content_access import ContentAccess
from app.cache.open_file import Slice
from app.concurrency.response_outcome import ClientLeft
from app.content.byte_range import ByteRange, ContentRange
from app.content.source import SourceKind
from app.download.reader import Reading
from app.download.uncached import UncachedResponse
from app.download.wait_cause import UPSTREAM, WaitCause
from app.errors import PeerdError, Unobtainable, UpstreamDenied, UpstreamRejected
from app.observability.request_log import CORRELATION_ID
from app.observability.transfers import Transfer, Transfers
from app.resolver.blobs import BlobFinder, Found, Readable
from app.routes.responses.clients import Headers, falls_back, is_overlaybd
from app.routes.responses.http_range import ByteRanges, RequestedRange, resolve
from app.routes.responses.mirror_timeout import HEADERS_SECONDS, MirrorTimeout
from app.routes.responses.resumes import Resumes
from app.server.messages import BodyBrokenOff, Send, send_slice

log = logging.getLogger(__name__)

TOGETHER_BYTES_MAX = 2 << 20
"""The largest range, in bytes, that this node fetches completely before it sends overlaybd the response headers.

A failure anywhere in the range can then be reported with an error status, instead of an aborted response. The reads
that overlaybd makes for running containers are smaller than this size.
"""

CACHE_STATUS = {
    SourceKind.CACHE: "peerd; hit",
    SourceKind.CONTAINERD: "peerd; fwd=miss; detail=containerd",
    SourceKind.PEER: "peerd; fwd=miss; detail=peer",
    SourceKind.UPSTREAM: "peerd; fwd=miss; detail=upstream",
}

BodyParts = Iterable[bytes | AsyncGenerator[Slice]]

Observer = Callable[[Callable[[], WaitCause | None], int], AbstractContextManager[Callable[[int], None]]]
"""A function that returns a context manager, which tracks one response as part of containerd's pull.

The first argument is a callback that tells what the response is waiting for. The second is the offset of the response's
first byte. The context manager yields a function to call with each number of bytes sent.
"""


class ContentResponse(Response):
    """A response whose body consists of slices: ranges of open files that are ready to be sent.

    The items of `parts` are sent in order, and each item is taken only when the previous item has been sent. An item is
    either bytes (the boundaries and headers in a multipart body) or the slices of one range. `first` is the first slice
    of the first range, if it is already available. `life` is closed when the response has ended.
    """

    def __init__(
        self,
        status: int,
        headers: Mapping[str, str],
        *,
        first: Slice | None,
        parts: BodyParts,
        transfer: Transfer,
        transfers: Transfers,
        life: AsyncExitStack,
    ) -> None:
        super().__init__(status_code=status, headers=dict(headers))
        if "Content-Length" not in headers:
            del self.headers["content-length"]
        self._first = first
        self._parts = parts
        self._transfer = transfer
        self._transfers = transfers
        self._life = life

    async def __call__(self, _scope: Any, _receive: Any, send: Any) -> None:
        """Send the response. Raises BodyBrokenOff if the rest of the body cannot be obtained."""
        async with self._life:
            try:
                await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
                await self._send_body(send)
            except ClientLeft, BodyBrokenOff:
                raise
            except (PeerdError, OSError) as error:
                log.warning("response %s broken off after %d bytes: %s", self._transfer.id, self._transfer.done, error)
                raise BodyBrokenOff(str(error)) from error

    async def _send_body(self, send: Send) -> None:
        # Send the headers now. Without this empty body, the listener would hold them back until the first bytes.
        if self._first is None:
            await send({"type": "http.response.body", "body": b"", "more_body": True})
        for part in self._parts:
            if isinstance(part, bytes):
                await send({"type": "http.response.body", "body": part, "more_body": True})
            else:
                await self._send_range(part, send)
        await send({"type": "http.response.body", "body": b"", "more_body": False})

    async def _send_range(self, slices: AsyncGenerator[Slice], send: Send) -> None:
        async with aclosing(slices):
            try:
                if self._first is not None:
                    await self._send(self._first, send)
                    self._first = None
                async for slice_ in slices:
                    await self._send(slice_, send)
            except BodyBrokenOff as error:  # The reader then checks the chunks of the slice again.
                await slices.athrow(error)
                raise

    async def _send(self, piece: Slice, send: Send) -> None:
        await send_slice(piece, send, lambda count: self._transfers.sent(self._transfer, piece.kind, count))


async def first_slice(
    slices: AsyncGenerator[Slice],
    activity: Callable[[], object],
    mirror_timeout: MirrorTimeout | None,
    waited_seconds: float = 0.0,
) -> Slice | None:
    """Wait for the first slice (a range of a file that is ready to be sent), and return it.

    Returns None if there are no bytes to send. `waited_seconds` is how long the client has already waited.

    If `mirror_timeout` is given, the wait can end early in two ways:

    - If the result of `activity` does not change within the timeout, Unobtainable is raised.
    - If the client has waited HEADERS_SECONDS in total, `slices` is ended and None is returned, so that the caller can
      send the headers before the body is available. This applies only if `mirror_timeout` is shorter than
      HEADERS_SECONDS.
    """
    if mirror_timeout is None:
        return await anext(slices, None)
    waited_seconds += mirror_timeout.late_seconds()
    headers_seconds = HEADERS_SECONDS - waited_seconds if mirror_timeout.seconds < HEADERS_SECONDS else None
    # End the mirror timeout before the headers are due, so that a client gets an error if there is no activity. That
    # works unless finding the content has used up the difference.
    mirror_timeout = replace(mirror_timeout, extended_max=0.9 * HEADERS_SECONDS)
    try:
        async with asyncio.timeout(headers_seconds) as headers_timeout, mirror_timeout.limit(activity):
            return await anext(slices, None)
    except TimeoutError:
        if not headers_timeout.expired():
            raise
    return None


@dataclass(frozen=True, slots=True)
class _SelectedBytes:
    """The bytes that a response will contain.

    `size` is the size of the whole content, or None if it is unknown. `ranges` is None for the whole content.
    """

    size: int | None
    ranges: Sequence[ByteRange] | None

    @property
    def total(self) -> int | None:
        """The number of selected bytes; None if it is unknown."""
        return self.size if self.ranges is None else sum(map(len, self.ranges))

    @property
    def wanted(self) -> Sequence[ByteRange | None]:
        """The ranges to read. An item that is None means the whole content, whose size is unknown."""
        if self.ranges is not None:
            return self.ranges
        if self.size == 0:
            return []
        return [None if self.size is None else ByteRange(0, self.size)]

    def without_range_of_all(self) -> _SelectedBytes:
        """If the only selected range is the whole content, return a selection without ranges, which gets status 200.

        Otherwise return this selection unchanged.
        """
        everything = _SelectedBytes(self.size, None)
        return everything if self.ranges == everything.wanted else self

    def framed(self, parts: BodyParts, media_type: str) -> tuple[dict[str, str], BodyParts]:
        """Return the headers that describe the body, and the body itself.

        The body is `parts`, with multipart boundaries added if there are several ranges.
        """
        if self.ranges is not None and len(self.ranges) > 1 and self.size is not None:
            multipart = ByteRanges(self.ranges, media_type, self.size)
            headers = {"Content-Type": multipart.content_type, "Content-Length": str(multipart.content_length)}
            return headers, multipart.around(parts)
        headers = {"Content-Type": media_type}
        if self.ranges is not None:
            headers["Content-Range"] = str(ContentRange(self.ranges[0], self.size))
        if (total := self.total) is not None:
            headers["Content-Length"] = str(total)
        return headers, parts


@dataclass(frozen=True, slots=True)
class FoundContent:
    """A blob or file that a route has found, and how to respond with it.

    Attributes:
        headers: the headers that every response has.
        mirror_timeout: the timeout for clients that can fall back to the registry; None for files.
        observer: records the response in the statistics of containerd's pull. Multipart responses are not recorded.
        around: returns a context manager that lasts as long as the transfer. It records a pull by `peerd pull`.
        resumes: remembers interrupted downloads of files, to check them when they are resumed; None for blobs.
    """

    found: Found
    headers: Mapping[str, str]
    media_type: str
    kind: Literal["blob", "file"]
    blob_finder: ContentAccess | BlobFinder
    transfers: Transfers
    mirror_timeout: MirrorTimeout | None = None
    observer: Observer | None = None
    resumes: Resumes | None = None
    around: Callable[[Transfer], AbstractContextManager[None]] | None = None

    async def respond(
        self, requested: Sequence[RequestedRange] | None, scope: Mapping[str, Any], waited_seconds: float = 0.0
    ) -> Response:
        """Return the response to the request in the ASGI `scope`: the `requested` ranges, or else the whole content.

        `waited_seconds` is how long the client has already waited while the content was found.

        Raises:
            PeerdError: the first byte cannot be obtained, or no range can be satisfied. Nothing has been sent.
        """
        async with AsyncExitStack() as stack:
            readable, selection = await self._open(requested, stack)
            key = self.found.content.key.text
            recording = self.transfers.transfer(key, self.kind, selection.total, scope[CORRELATION_ID])
            transfer = stack.enter_context(recording)
            if self.around is not None:
                stack.enter_context(self.around(transfer))
            if self.observer is not None and len(selection.wanted) == 1:
                waits_for = readable.waits_for if isinstance(readable, Reading) else lambda: UPSTREAM
                start = selection.ranges[0].start if selection.ranges else 0
                transfer.on_sent = stack.enter_context(self.observer(waits_for, start))
            first, parts = await self._begin_body(readable, selection.wanted, scope["headers"], waited_seconds, stack)

            stack.push(lambda _kind, error, _trace: self.note_end(requested, scope, error, transfer.done))
            headers = dict(self.headers)
            if isinstance(readable, Reading) and readable.is_streamed:
                # Upstream ignores ranges, so respond as it does. After a 206, containerd would request later ranges in
                # parallel, and give up waiting for them.
                headers.pop("Accept-Ranges", None)
                selection = selection.without_range_of_all()
            if first is not None:
                headers["Cache-Status"] = CACHE_STATUS[first.kind]
            framing, parts = selection.framed(parts, self.media_type)
            return ContentResponse(
                200 if selection.ranges is None else 206,
                headers | framing,
                first=first,
                parts=parts,
                transfer=transfer,
                transfers=self.transfers,
                life=stack.pop_all(),
            )

    def note_end(
        self,
        requested: Sequence[RequestedRange] | None,
        scope: Mapping[str, Any],
        error: BaseException | None,
        sent_bytes: int,
    ) -> None:
        """If `error` has interrupted a download after `sent_bytes`, remember that the client may resume it.

        A download of the whole file is remembered after any error. A range request is remembered only if the range has
        no end (`bytes=N-`) and this node has aborted the response. A client that disconnects during a range may only be
        seeking to another position.
        """
        if self.resumes is None or error is None:
            return
        if requested is None or (requested[0].last is None and isinstance(error, BodyBrokenOff)):
            start = 0 if requested is None else requested[0].first or 0
            self.resumes.interrupt(scope["client"], self.found.content, start + sent_bytes)

    async def _open(
        self, requested: Sequence[RequestedRange] | None, stack: AsyncExitStack
    ) -> tuple[Readable, _SelectedBytes]:
        """Open the content, and return it together with the selection of bytes to send. `stack` closes the content."""
        size = self.found.content.stat.size
        ranges = None if requested is None or size is None else resolve(requested, size)
        readable = await stack.enter_async_context(self.blob_finder.reading(self.found, ranges or []))
        # A range needs the size, which here only the end of upstream's response shows. If the size stays unknown, the
        # client gets the whole file (RFC 9110, section 14.2). Do not wait for the size after `bytes=0-`, with which
        # media players request an endless stream.
        is_range = requested is not None and list(requested) != [RequestedRange(0, None)]
        if is_range and isinstance(readable, UncachedResponse) and size is None:
            size = await readable.measured()
            ranges = None if size is None else resolve(requested, size)
        return readable, _SelectedBytes(size, ranges)

    async def _begin_body(
        self,
        readable: Readable,
        wanted: Sequence[ByteRange | None],
        headers: Headers,
        waited_seconds: float,
        stack: AsyncExitStack,
    ) -> tuple[Slice | None, BodyParts]:
        """Wait for the first bytes. Return the first slice, and the remaining slices of each range.

        The first slice is None if there are no bytes, or if the headers must be sent before any bytes have arrived.
        Raises Unobtainable if the download has stalled and the client can fall back.
        """
        if not wanted:
            return None, ()
        mirror_timeout = self.mirror_timeout if falls_back(headers) else None
        slices = await self._first_slices(readable, wanted[0], headers)
        await stack.enter_async_context(aclosing(slices))
        first = await first_slice(slices, readable.activity, mirror_timeout, waited_seconds)
        if first is not None:
            return first, itertools.chain([slices], map(readable.slices, wanted[1:]))
        if mirror_timeout is not None and _is_stalled(readable, mirror_timeout):
            raise mirror_timeout.error(f"no source has sent the first bytes within {HEADERS_SECONDS:.0f} s")
        return None, map(readable.slices, wanted)  # `slices` has ended, so the first range begins again.

    async def _first_slices(
        self, readable: Readable, wanted: ByteRange | None, headers: Headers
    ) -> AsyncGenerator[Slice]:
        """Return the slices (ranges of open files that are ready to be sent) for `wanted`, the response's first range.

        If upstream has recently denied a request for this file, the first missing chunk is fetched now, so that another
        denial is raised before the headers are sent. The client then gets an error status, and renews its expired token
        or signature. After an aborted response, the client would instead repeat the same request forever.
        """
        if self.kind != "file" or wanted is None or not isinstance(readable, Reading):
            return readable.slices(wanted)
        failure = readable.expected_failure(wanted)
        if is_overlaybd(headers):
            # Fail early and redirect overlaybd, instead of waiting for upstream's retries.
            if isinstance(failure, Unobtainable):
                readable = readable.without_upstream()
            if len(wanted) <= TOGETHER_BYTES_MAX:
                return readable.slices_together(wanted)
        if isinstance(failure, UpstreamDenied | UpstreamRejected):
            await readable.fetch_first_missing(wanted)
        return readable.slices(wanted)


def _is_stalled(readable: Readable, mirror_timeout: MirrorTimeout) -> bool:
    return isinstance(readable, Reading) and readable.is_stalled(mirror_timeout.extended_seconds())
