"""Downloads a blob or file through a node into a sink, verifies it, and resumes if the response is aborted.

If a peer fails, the node switches to another source within the same response. This module retries only if the response
itself is aborted, or if the node reports a temporary error. Memory use does not depend on the size of the download.
"""

import hashlib
import uuid
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import BinaryIO, Final

import httpx

from app.api_client.byte_counter import ByteCounter
from app.api_client.node import NodeClient, NodeRefused, NodeUnreachable, fault_text
from app.api_client.sinks import WriteFailed
from app.concurrency.backoff import backoff_seconds
from app.content.byte_range import ContentRange
from app.content.digest import Digest
from app.errors import ContentChanged, DigestMismatch, PeerdError, Unobtainable

_BUFFER_BYTES: Final = 256 * 1024
_IDLE_ATTEMPTS_MAX: Final = 5
"""A download fails after this many consecutive requests that brought no new byte."""
_PAUSE_SECONDS_MAX: Final = 10.0
_RESUMABLE: Final = frozenset({429, 502, 503, 504})
CORRELATION_HEADER: Final = "X-MS-Peerd-CorrelationId"


class _Interrupted(Exception):
    """A response did not deliver the rest of the download, so another request is needed."""


@dataclass(frozen=True, slots=True)
class DownloadTarget:
    """An item to download: a request target on the node, and the expected digest and size if known."""

    name: str
    target: str
    digest: Digest | None = None
    size: int | None = None
    accept: str | None = None
    authorization: str | None = field(default=None, repr=False)


@dataclass(frozen=True, slots=True)
class Fetched:
    """A completed download with its size and digest.

    The digest uses the algorithm of the expected digest, or SHA-256 if none was expected.
    """

    item: DownloadTarget
    size: int
    digest: Digest
    headers: httpx.Headers


def fetch(node: NodeClient, item: DownloadTarget, sink: BinaryIO | None, counter: ByteCounter) -> Fetched:
    """Download `item` and write its bytes to `sink` in order. Without a sink, they are only verified.

    Raises:
        NodeUnreachable, NodeRefused: as for `NodeClient.request`, if a retry does not help.
        Unobtainable: the response was aborted several times in a row without any new byte.
        ContentChanged: the size is not the expected one, or the content kept changing during the download.
        DigestMismatch: the download is complete, but its digest is wrong; the sink has the wrong bytes.
        WriteFailed: the sink could not write.
    """
    body = _ResumableDownload(node, item, sink, counter)
    idle_attempts = 0
    while True:
        before = body.offset
        try:
            fetched = body.request_rest()
        except (httpx.TransportError, OSError, _Interrupted) as error:
            failure: PeerdError = Unobtainable(
                f"the download of {item.name} was interrupted after {body.offset} bytes, {_IDLE_ATTEMPTS_MAX} times in a row: {fault_text(error)}"
            )
        except NodeUnreachable as error:
            if body.offset == 0:
                raise
            failure = error
        except NodeRefused as error:
            # /v2 also answers 404 for temporary failures. If some bytes have arrived, the content does exist.
            is_resumable = error.status in _RESUMABLE or (error.status in (404, 416) and body.offset > 0)
            if not is_resumable or (body.offset == 0 and error.retry_after_seconds is None):
                raise
            if error.status == 416:  # There are no more bytes: the content is shorter now.
                body.restart()
            failure = error
        else:
            counter.ended(item.name, fetched.size, is_verified=item.digest is not None)
            return fetched
        idle_attempts = 0 if body.offset > before else idle_attempts + 1
        if idle_attempts == _IDLE_ATTEMPTS_MAX:
            raise failure
        counter.resumed(item.name, body.offset, str(failure))
        retry_after = failure.retry_after_seconds if isinstance(failure, NodeRefused) else None
        pause = backoff_seconds(idle_attempts, first=0.1) if retry_after is None else retry_after
        node.requests.pause(min(pause, _PAUSE_SECONDS_MAX))


class _ResumableDownload:
    """One download, which may take several requests. `offset` is the number of bytes received so far."""

    def __init__(self, node: NodeClient, item: DownloadTarget, sink: BinaryIO | None, counter: ByteCounter) -> None:
        self.offset = 0
        self._node = node
        self._item = item
        self._sink = sink
        self._counter = counter
        self._size = item.size
        self._validator: str | None = None
        self._restarts = 0
        self._hash = hashlib.new(item.digest.algorithm if item.digest else "sha256")

    def request_rest(self) -> Fetched:
        """Request the bytes from `offset` on, and then verify the whole download.

        Raises httpx.TransportError, OSError or _Interrupted if the download can be resumed with another call.
        """
        correlation_id = uuid.uuid4().hex
        with self._node.request("GET", self._item.target, headers=self._request_headers(correlation_id)) as response:
            self._check_start(response)
            self._counter.began(self._item.name, correlation_id, self._size, source_of(response.headers))
            for data in _iter_bytes(response):
                self._write(data)
                self._counter.received(self._item.name, correlation_id, len(data))
        if self._size is not None and self.offset < self._size:
            raise _Interrupted(f"the response ended {self._size - self.offset} bytes early")
        digest = Digest(self._item.digest.algorithm if self._item.digest else "sha256", self._hash.hexdigest())
        if self._item.digest not in (None, digest):
            raise DigestMismatch(f"wrong digest of {self._item.name}: its {self.offset} bytes have {digest}")
        return Fetched(self._item, self.offset, digest, response.headers)

    def _request_headers(self, correlation_id: str) -> dict[str, str]:
        headers = {CORRELATION_HEADER: correlation_id}
        if self._item.accept:
            headers["Accept"] = self._item.accept
        if self._item.authorization:
            headers["Authorization"] = self._item.authorization
        # Without a validator or digest, the rest could belong to another version, so request everything again.
        if self.offset and (self._validator or self._item.digest):
            headers["Range"] = f"bytes={self.offset}-"
            if self._validator:
                headers["If-Range"] = self._validator
        return headers

    def _check_start(self, response: httpx.Response) -> None:
        """Check that a response continues the download at `offset`, with the same version of the content.

        A 206 that does not raises _Interrupted. Any other response has the whole content, so the bytes received earlier
        are discarded. Raises ContentChanged if that content has an unexpected size, or if the download cannot restart.
        """
        if response.status_code == 206:
            sent = ContentRange.parse(response.headers.get("Content-Range"))
            if (
                sent is None
                or sent.span is None
                or sent.span.start != self.offset
                or (sent.size is not None and self._size not in (None, sent.size))
            ):
                raise _Interrupted(
                    f"requested bytes from {self.offset}, but received {response.headers.get('Content-Range')!r}"
                )
            if self._validator and _validator(response.headers) not in (None, self._validator):
                self.restart()
                raise _Interrupted("the response continues another version")
            return
        if self.offset:
            self.restart()
        length = response.headers.get("Content-Length")
        if length is not None:
            if self._item.size not in (None, int(length)):
                raise ContentChanged(f"{self._item.name} has {length} bytes, not the {self._item.size} expected")
            self._size = int(length)
        self._validator = _validator(response.headers)

    def restart(self) -> None:
        """Discard the received bytes, so that the download starts again at byte 0.

        Raises ContentChanged if the download has already restarted twice, or if the sink is a stream, such as a pipe.
        """
        self._restarts += 1
        if self._restarts > 2:
            raise ContentChanged(
                f"{self._item.name} changes during the download, or has no ETag to show that it does not; it was started {self._restarts} times"
            )
        self.offset = 0
        self._size = self._item.size
        self._hash = hashlib.new(self._hash.name)
        if self._sink:
            self._sink.truncate(0)
            self._sink.seek(0)

    def _write(self, data: memoryview) -> None:
        if self._size is not None and self.offset + len(data) > self._size:
            raise ContentChanged(f"{self._item.name} is longer than the expected {self._size} bytes")
        self._hash.update(data)
        try:
            if self._sink:
                self._sink.write(data)
        except OSError as error:  # not a network error, so a retry would not help
            raise WriteFailed(f"cannot write {self._item.name} after {self.offset} bytes: {error}") from error
        self.offset += len(data)


def _iter_bytes(response: httpx.Response) -> Iterator[memoryview]:
    """Yield the body in buffers, each of which is valid only until the next is requested.

    The caller must check the length, because the body may end early without an error.

    httpx copies each 64 KiB several times, which would double the CPU time of a pull. A body of known length is
    therefore read directly from the socket. The first buffer still comes from httpx, because httpx may have read the
    start of the body together with the headers.
    """
    buffers = (memoryview(data) for data in response.iter_raw())
    if "Content-Length" not in response.headers or "Transfer-Encoding" in response.headers:
        yield from buffers
    elif first := next(buffers, None):
        yield first
        connection = response.extensions["network_stream"].get_extra_info("socket")
        left = int(response.headers["Content-Length"]) - len(first)
        buffer = memoryview(bytearray(_BUFFER_BYTES))
        while left and (count := connection.recv_into(buffer[:left])):
            left -= count
            yield buffer[:count]


def _validator(headers: Mapping[str, str]) -> str | None:
    """Return the value for `If-Range`: a strong `ETag`, or else `Last-Modified`, or None if there is neither."""
    etag = headers.get("ETag", "W/")
    return headers.get("Last-Modified") if etag.startswith("W/") else etag


def source_of(headers: httpx.Headers) -> str:
    """Return where the node got the response's first byte, according to `Cache-Status` (RFC 9211).

    It is `cache`, `containerd`, `peer`, `upstream` or `unknown`.
    """
    for member in headers.get("Cache-Status", "").split(","):
        cache, *parameters = (part.strip() for part in member.split(";"))
        if cache == "peerd":
            if "hit" in parameters:
                return "cache"
            return next((p.partition("=")[2].strip('"') for p in parameters if p.startswith("detail=")), "unknown")
    return "unknown"
