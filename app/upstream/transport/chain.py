"""Sends the chain of requests that leads to a file (challenges, redirects), and leaves the file's body unread."""

import time
from collections.abc import Mapping
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial

from app.content import file_headers, freshness
from app.content.byte_range import ByteRange
from app.content.opening import UnreadBody, Write
from app.content.source import Stat
from app.upstream.messages import Hop, UpstreamResponse
from app.upstream.transport.async_client import ControlClient, StreamedUpstreamResponse
from app.upstream.transport.body import copy_body
from app.upstream.transport.connections import ByteConnections


class Chain:
    """Sends the requests for one file one after the other, and records the redirects among the responses.

    The chain owns the last successful response, with its unread body, until `take_body` or `aclose` is called.
    `needs_alert` is that of `ControlClient.stream`.
    """

    _last: StreamedUpstreamResponse

    def __init__(self, client: ControlClient, connections: ByteConnections, *, needs_alert: bool) -> None:
        self._client = client
        self._connections = connections
        self._needs_alert = needs_alert
        self._asked_at = time.time()
        self._redirects: list[freshness.StatusAndHeaders] = []
        self._open = AsyncExitStack()

    async def get(self, hop: Hop, headers: Mapping[str, str]) -> UpstreamResponse:
        """Close the previous response, send a `GET`, and return its response. Raises as `ControlClient.stream`.

        The body of a 200 or 206 stays unread, for `take_body`.
        """
        await self.aclose()
        request = self._client.stream("GET", hop, headers=headers, needs_alert=self._needs_alert)
        response = await self._open.enter_async_context(request)
        if response.status in (200, 206):
            self._last = response
            return UpstreamResponse(response.status, response.headers)
        if 300 <= response.status < 400:
            self._redirects.append((response.status, response.headers))
        async with self._open:
            return UpstreamResponse(response.status, response.headers, await response.drain())

    def described(self, stat: Stat) -> Stat:
        """Return `stat` with the file's headers and HTTP cache lifetime, which also depend on the redirects."""
        responses = [*self._redirects, (self._last.status, self._last.headers)]
        return replace(
            stat,
            headers=file_headers.of_response(self._last.headers, (headers for _, headers in self._redirects)),
            freshness=freshness.of_chain(responses, asked_at=self._asked_at, now=time.time()),
        )

    def take_body(self, span: ByteRange | None, size: int | None) -> UnreadBody:
        """Return the unread body of the last response, which the caller must close.

        `span` is the body's range, or None if it is the whole file, which has `size` bytes.
        """
        response = self._last
        taken = self._open.pop_all()

        async def copy_to(write: Write, count: int) -> None:
            copy = partial(copy_body, write=write, size=count, from_whole=count != (len(span) if span else size))
            await self._connections.finish(response.begun, copy)

        async def discard() -> None:
            async with taken:
                await response.drain()

        return UnreadBody(span, response.body, copy_to, taken.aclose, discard)

    async def aclose(self) -> None:
        """Close the last response."""
        await self._open.aclose()
