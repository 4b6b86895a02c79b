"""The transport below httpx: httpcore's pools, filled with connections from the `Dialler`, and so through the guard.

The pools keep connections by host name, so two names at one address never share a connection whose certificate was
checked for only one of them. To httpcore each connection is plain HTTP, because the dialler sets up proxies and TLS.
"""

import time
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass, replace
from typing import Any

import httpcore
import httpx

from app.http1 import Headers, NotHttp, is_quiet
from app.upstream.pinned import Dialler, Route
from app.upstream.sockets import HANG_UPS, Connection
from app.upstream.url import Origin

ROUTE = "peerd.route"
"""The extension of a request with its `Route`."""

HEADERS = "peerd.headers"
"""The extension of a response with its `Headers`. httpx must not see them: it would keep cookies, and it fails on a
`Location` that browsers accept even when it follows no redirects."""

_CONNECTIONS_MAX = 256
_IDLE_MAX = 16
_IDLE_SECONDS_MAX = 50.0


@dataclass(slots=True)
class _Pool:
    connections: httpcore.AsyncConnectionPool
    used_at: float = 0.0


class GuardedTransport(httpx.AsyncBaseTransport):
    """Sends each request along its `ROUTE`. Raises the errors of httpcore and of `Dialler.dial`."""

    def __init__(self, dialler: Dialler, *, tunnel_seconds: float) -> None:
        self._dialler = dialler
        self._tunnel_seconds = tunnel_seconds
        # By routes without host and port, which a pool tells apart itself.
        self._pools: dict[Route, _Pool] = {}

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send `request`, and read the head of its response."""
        route: Route = request.extensions[ROUTE]
        pool = await self._pool(route)
        response = await pool.handle_async_request(
            httpcore.Request(
                request.method,
                httpcore.URL(scheme="http", host=route.origin.host, port=route.origin.port, target="/"),
                headers=request.headers.raw,
                content=request.content,
                extensions=request.extensions,
            )
        )
        headers = Headers()
        for name, value in response.headers:
            headers.add(name, value)
        return httpx.Response(response.status, stream=_Body(response), extensions={HEADERS: headers})

    async def aclose(self) -> None:
        """Close all connections."""
        while self._pools:
            await self._pools.popitem()[1].connections.aclose()

    async def _pool(self, route: Route) -> httpcore.AsyncConnectionPool:
        await self._close_unused_pool()
        key = replace(route, origin=Origin(route.origin.scheme, "", 0))
        if key not in self._pools:
            self._pools[key] = _Pool(
                httpcore.AsyncConnectionPool(
                    max_connections=_CONNECTIONS_MAX,
                    max_keepalive_connections=_IDLE_MAX,
                    keepalive_expiry=_IDLE_SECONDS_MAX,
                    network_backend=_Backend(self._dialler, key, self._tunnel_seconds),
                )
            )
        self._pools[key].used_at = time.monotonic()
        return self._pools[key].connections

    async def _close_unused_pool(self) -> None:
        """Each change of a certificate leaves a pool behind."""
        used_at_min = time.monotonic() - _IDLE_SECONDS_MAX
        for key, pool in self._pools.items():
            if pool.used_at < used_at_min and all(one.is_idle() for one in pool.connections.connections):
                await self._pools.pop(key).connections.aclose()
                return


class _Body(httpx.AsyncByteStream):
    def __init__(self, response: httpcore.Response) -> None:
        self._response = response

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self._response.aiter_stream()

    async def aclose(self) -> None:
        await self._response.aclose()


class _Backend(httpcore.AsyncNetworkBackend):
    """Dials `route` with the host and port that the pool asks for. Time-outs and socket options are the dialler's."""

    def __init__(self, dialler: Dialler, route: Route, tunnel_seconds: float) -> None:
        self._dialler = dialler
        self._route = route
        self._tunnel_seconds = tunnel_seconds

    async def connect_tcp(
        self,
        host: str,
        port: int,
        timeout: float | None = None,  # noqa: ARG002, ASYNC109 -- the signature is httpcore's
        local_address: str | None = None,  # noqa: ARG002
        socket_options: Iterable[httpcore.SOCKET_OPTION] | None = None,  # noqa: ARG002
    ) -> httpcore.AsyncNetworkStream:
        route = replace(self._route, origin=Origin(self._route.origin.scheme, host, port))
        return _Stream(await self._dialler.dial(route, tunnel_seconds=self._tunnel_seconds))


class _Stream(httpcore.AsyncNetworkStream):
    """A connection for httpcore, which has one error for a missing response and for an invalid one. This tells them apart."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._is_answering = False

    async def write(self, buffer: bytes, timeout: float | None = None) -> None:  # noqa: ARG002, ASYNC109
        self._is_answering = False
        try:
            await self._connection.send(buffer)
        except HANG_UPS as error:
            raise httpcore.WriteError from error  # httpcore then reads: the server may have said why.

    async def read(self, max_bytes: int, timeout: float | None = None) -> bytes:  # noqa: ARG002, ASYNC109
        with self._connection.noticing_rejection():
            try:
                data = await self._connection.receive(max_bytes)
            except HANG_UPS as error:
                if self._is_answering:
                    raise NotHttp("the connection broke within the response") from error
                raise
            if not data and not self._is_answering:
                raise ConnectionResetError("closed before a response")
        self._is_answering = True
        return data

    async def aclose(self) -> None:
        self._connection.close()

    def get_extra_info(self, info: str) -> Any:
        return not is_quiet(self._connection.wire) if info == "is_readable" else None
