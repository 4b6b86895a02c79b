"""Sends requests to model hubs, and returns their complete responses: status, headers and body.

Pods can cause any number of these requests, and a response can have any size. To bound the memory, and to leave
connections for registries, three numbers are limited: concurrent requests, large bodies being read, and streamed
responses. No single hub may use much more than half of a limit.
"""

import asyncio
import gzip
import io
import zlib
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from urllib.parse import urlsplit

from app.concurrency.slots import FairSlots
from app.content.requester import Requester
from app.content.url_names import public_name
from app.errors import UpstreamDown, UpstreamUnavailable
from app.upstream.messages import Hop, UpstreamResponse
from app.upstream.policy.guard import Guard
from app.upstream.redirects import ask
from app.upstream.retry import RetryPolicy
from app.upstream.transport.async_client import ControlClient, StreamedUpstreamResponse
from app.upstream.transport.body import content_encoding

BODY_BYTES_MAX = 32 << 20
"""The maximum size of a response body that is read into memory, so that a hub cannot exhaust the node's memory.

It is large enough for the file list of a repository with 100,000 files.
"""

SHORT_BYTES_MAX = 256 << 10
"""A body with more bytes than this counts as large.

To bound the memory in use, at most LARGE_BODIES_MAX large bodies are read at a time.
"""

REQUESTS_MAX = 128
LARGE_BODIES_MAX = 3
STREAMS_MAX = 128

_SLOT_SECONDS = 10.0
"""How long a request waits while too many others are in progress, before it fails with UpstreamUnavailable.

Without this limit, a request could wait for hours behind responses that slow clients are still reading.
"""

_BODY_SECONDS = 60.0

RESPONSE_SECONDS = 3600.0
"""How long to wait for the headers of a response.

Some mirrors fetch a whole file before they respond. Callers cancel a request earlier if its client has left.
"""


class HubApi:
    """Sends requests to model hubs. It uses only the client's credential, never the node credential."""

    def __init__(self, guard: Guard, client: ControlClient, retries: RetryPolicy) -> None:
        self._guard = guard
        self._client = client
        self._retries = retries
        self._requests = FairSlots(REQUESTS_MAX)
        self._large_bodies = FairSlots(LARGE_BODIES_MAX)
        self._streams = FairSlots(STREAMS_MAX)

    async def ask(
        self, method: str, url: str, authorization: str | None, *, size_max: int = BODY_BYTES_MAX
    ) -> UpstreamResponse:
        """Send a request, follow redirects, and return the last response, even if its status is 4xx.

        The body is None if it has more than `size_max` bytes, or an encoding other than gzip. The caller must store or
        drop the body before it awaits anything else. Otherwise large bodies could pile up in memory, because
        LARGE_BODIES_MAX limits only the bodies that are still being read.

        Raises:
            UpstreamForbidden: this node may not ask the hub, or a host that the hub redirects to.
            UpstreamUnavailable: the hub cannot be reached, or keeps responding with 429 or 5xx; or this node is too
                busy.
        """
        request = self._open(method, url, authorization, {}, None)
        async with _slot(self._requests, url), AsyncExitStack() as large, request as response:
            body, is_whole = await beginning_of(response.body, SHORT_BYTES_MAX)
            if not is_whole and response.stated_size <= size_max:
                await large.enter_async_context(_slot(self._large_bodies, url))
                rest, is_whole = await beginning_of(response.body, size_max - len(body))
                body += rest
        return UpstreamResponse(
            response.status, response.headers, decoded(body, response.headers, size_max) if is_whole else None
        )

    @asynccontextmanager
    async def stream(
        self, method: str, url: str, authorization: str | None, *, headers: Mapping[str, str], content: bytes | None
    ) -> AsyncIterator[StreamedUpstreamResponse]:
        """Send a request as `ask` does, and yield the response. Read its body, of any size, within the block."""
        async with _slot(self._streams, url), self._open(method, url, authorization, headers, content) as response:
            yield response

    @asynccontextmanager
    async def _open(
        self, method: str, url: str, authorization: str | None, headers: Mapping[str, str], content: bytes | None
    ) -> AsyncIterator[StreamedUpstreamResponse]:
        responses: list[StreamedUpstreamResponse] = []

        async def send(hop: Hop) -> UpstreamResponse:
            # The previous response was a redirect or a temporary error. Read it, so that its connection can be reused.
            if responses:
                await beginning_of(responses.pop().body, SHORT_BYTES_MAX)
                await stack.aclose()
            request = self._client.stream(
                method, hop, headers=headers, content=content, headers_seconds=RESPONSE_SECONDS
            )
            response = await stack.enter_async_context(request)
            if method == "HEAD" and ("X-Linked-Etag" in response.headers or "X-Xet-Hash" in response.headers):
                # This response already describes the file. Do not follow its redirect, because the target knows nothing
                # about the repository.
                response = replace(response, status=200)
            responses.append(response)
            return UpstreamResponse(response.status, response.headers)

        async with AsyncExitStack() as stack:
            first = Hop(self._guard.url(url, Requester.NODE), authorization)
            asking = ask(first, send, guard=self._guard, budget=self._retries.begin())
            await self._retries.hosts.watch(first.url.netloc, Requester.NODE, asking)
            if (response := responses.pop()).status >= 500:
                raise UpstreamDown(f"{public_name(url)} answers {response.status}")
            yield response


async def beginning_of(body: AsyncIterator[bytes], size: int) -> tuple[bytes, bool]:
    """Read a body until it ends or more than `size` bytes have arrived.

    Returns the bytes that were read, and whether the body has ended. Raises UpstreamUnavailable if reading takes too
    long.
    """
    buffers = []
    count = 0
    try:
        async with asyncio.timeout(_BODY_SECONDS):
            while count <= size and (data := await anext(body, None)) is not None:
                buffers.append(data)
                count += len(data)
    except TimeoutError as error:
        raise UpstreamUnavailable(f"the hub did not finish its response within {_BODY_SECONDS:g} s") from error
    return b"".join(buffers), count <= size


def decoded(body: bytes, headers: Mapping[str, str], size_max: int) -> bytes | None:
    """Return `body`, decompressed if it is gzip, which some servers send although peerd does not ask for it.

    Returns None if the body has another encoding, or if the decompressed body has more than `size_max` bytes. Raises
    UpstreamUnavailable if the gzip stream is invalid or incomplete.
    """
    if not body or (encoding := content_encoding(headers)) is None:
        return body
    if encoding.lower() not in ("gzip", "x-gzip"):
        return None
    try:
        body = gzip.GzipFile(fileobj=io.BytesIO(body)).read(size_max + 1)
    except (EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise UpstreamUnavailable(f"a response of the hub cannot be decoded: {error}") from error
    return body if len(body) <= size_max else None


def _slot(slots: FairSlots, url: str) -> AbstractAsyncContextManager[None]:
    """Hold a slot for the host of `url` within the block. Raises UpstreamUnavailable if none is free in time."""
    busy = partial(UpstreamUnavailable, "this node has too many requests to hubs in progress", retry_after_seconds=1)
    return slots.slot(urlsplit(url).netloc, seconds=_SLOT_SECONDS, too_late=busy)
