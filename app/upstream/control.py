"""Requests with short responses: tokens, manifests, sizes of files. They use httpcore on the event loop.

The guard chooses the addresses when a connection is made, below the connection pool. So the pool still keeps connections by host name, and two
names at one address never share a connection whose certificate was checked for only one of them.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Self
from urllib.parse import urlencode

import httpcore

from app.errors import UpstreamDown
from app.http1 import Headers
from app.upstream.exchange import Answer, Hop
from app.upstream.guard import Guard
from app.upstream.pinned import unavailable
from app.upstream.proxies import Proxy, proxy_note
from app.upstream.url import DEFAULT_PORT, Origin

_FAILURES = (
    httpcore.TimeoutException,
    httpcore.NetworkError,
    httpcore.ProtocolError,
    httpcore.ProxyError,
    httpcore.UnsupportedProtocol,
)
_CONNECTIONS_MAX = 256
_IDLE_MAX = 16
_IDLE_SECONDS_MAX = 50.0
_UNNEEDED_BODY_SECONDS_MAX = 1.0


class ControlClient:
    """Sends one request and reads one short response, without redirects or retries.

    The only time-out after connecting is for the whole response, because a registry that is a cache may have to fetch the content first. TCP notices a
    dead server sooner, as it no longer acknowledges data.
    """

    def __init__(
        self,
        guard: Guard,
        tls: ssl.SSLContext,
        *,
        connect_timeout_seconds: float,
        acknowledged_seconds: float,
        answer_timeout_seconds: float,
    ) -> None:
        self._answer_timeout_seconds = answer_timeout_seconds
        self._guard = guard
        self._connect_timeout_seconds = connect_timeout_seconds
        self._socket_options = [(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, round(acknowledged_seconds * 1000))]
        self._tls = tls
        self._pools: dict[tuple[Proxy | None, Origin | None], httpcore.AsyncConnectionPool] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        for pool in self._pools.values():
            await pool.aclose()

    async def send(
        self,
        method: str,
        hop: Hop,
        *,
        headers: Mapping[str, str],
        body_bytes_max: int,
        needs_body: bool = True,
        form: Mapping[str, str] | None = None,
        content: bytes | None = None,
        on_connected: Callable[[], None] | None = None,
    ) -> Answer:
        """Send a request to `hop`. A body of more than `body_bytes_max` bytes is not read, and its connection is closed.

        `needs_body`: whether to wait for the body. If not, it is read for at most a second, to keep the connection.
        `on_connected` is called when there is a connection to the server, through the proxy's tunnel if there is one.

        Raises:
            UpstreamForbidden: the name resolves to a forbidden address.
            UpstreamUnavailable: the connection failed, or there was no complete response in time.
        """
        proxy = self._guard.proxy_for(hop.url)
        all_headers = {"Host": hop.url.netloc, "Accept-Encoding": "identity", "User-Agent": "peerd", **headers}
        if hop.authorization is not None:
            all_headers["Authorization"] = hop.authorization.strip()
        if form is not None:
            content = urlencode(form).encode()
            all_headers["Content-Type"] = "application/x-www-form-urlencoded"
        if content is not None:
            all_headers["Content-Length"] = str(len(content))
        origin = hop.url.origin

        async def trace(event: str, details: Mapping[str, httpcore.Request]) -> None:
            is_sent = event == "http11.send_request_headers.started" and details["request"].method != b"CONNECT"
            if is_sent and on_connected is not None:
                on_connected()

        request = httpcore.Request(
            method,
            httpcore.URL(
                scheme=origin.scheme.encode(),
                host=origin.host.encode(),
                port=None if origin.port == DEFAULT_PORT[origin.scheme] else origin.port,  # As proxies expect.
                target=hop.url.target.encode("ascii"),
            ),
            # As they came from the client.
            headers=[(name.encode("latin-1"), value.encode("latin-1")) for name, value in all_headers.items()],
            content=content,
            extensions={"timeout": {"connect": self._connect_timeout_seconds}, "trace": trace},
        )
        try:
            async with asyncio.timeout(self._answer_timeout_seconds):
                response = await self._pool(proxy, hop.url.referrer).handle_async_request(request)
                try:
                    received = Headers()
                    for name, value in response.headers:
                        received.add(name, value)
                    body = None
                    with suppress(TimeoutError):
                        async with asyncio.timeout(None if needs_body else _UNNEEDED_BODY_SECONDS_MAX):
                            body = await _short_body(method, response, received, body_bytes_max)
                    return Answer(response.status, received, body)
                finally:
                    await response.aclose()
        except TimeoutError as error:
            raise UpstreamDown(
                f"{origin} sent no complete response within {self._answer_timeout_seconds:g} s"
            ) from error
        except _FAILURES as error:
            raise unavailable(f"{origin} cannot be reached{proxy_note(proxy)}", error) from error

    def _pool(self, proxy: Proxy | None, referrer: Origin | None) -> httpcore.AsyncConnectionPool:
        # One pool for each referrer: a client's own URL must not use a connection to a private address that only a registry may refer to.
        key = proxy, referrer
        if key not in self._pools:
            self._pools[key] = _new_pool(self._guard, self._tls, proxy, referrer, self._socket_options)
        return self._pools[key]


async def _short_body(method: str, response: httpcore.Response, headers: Headers, bytes_max: int) -> bytes | None:
    """The body without decoding, or None if it is longer than `bytes_max`."""
    length = headers.get("Content-Length", "0")
    if method != "HEAD" and length.isdigit() and int(length) > bytes_max:
        return None
    body = bytearray()
    async for piece in response.aiter_stream():
        body += piece
        if len(body) > bytes_max:
            return None
    return bytes(body)


def _new_pool(
    guard: Guard,
    tls: ssl.SSLContext,
    proxy: Proxy | None,
    referrer: Origin | None,
    socket_options: Iterable[httpcore.SOCKET_OPTION],
) -> httpcore.AsyncConnectionPool:
    if proxy is None:
        return httpcore.AsyncConnectionPool(
            ssl_context=tls,
            max_connections=_CONNECTIONS_MAX,
            max_keepalive_connections=_IDLE_MAX,
            keepalive_expiry=_IDLE_SECONDS_MAX,
            network_backend=_CheckedBackend(guard, referrer),
            socket_options=socket_options,
        )
    return httpcore.AsyncHTTPProxy(
        proxy_url=str(proxy.origin),
        proxy_headers={"Proxy-Authorization": proxy.authorization} if proxy.authorization else None,
        ssl_context=tls,
        proxy_ssl_context=tls if proxy.origin.scheme == "https" else None,
        max_connections=_CONNECTIONS_MAX,
        max_keepalive_connections=_IDLE_MAX,
        keepalive_expiry=_IDLE_SECONDS_MAX,
        socket_options=socket_options,
    )


class _CheckedBackend(httpcore.AsyncNetworkBackend):
    """Tries the addresses that the guard allows for a name, one after the other."""

    def __init__(self, guard: Guard, referrer: Origin | None) -> None:
        self._guard = guard
        self._referrer = referrer
        self._network = httpcore.AnyIOBackend()

    async def connect_tcp(
        self,
        host: str,
        port: int,
        timeout: float | None = None,  # noqa: ASYNC109 -- the signature is httpcore's
        local_address: str | None = None,
        socket_options: Iterable[httpcore.SOCKET_OPTION] | None = None,
    ) -> httpcore.AsyncNetworkStream:
        addresses = await self._guard.addresses(host, port, self._referrer)
        seconds_per_address = None if timeout is None else max(timeout / len(addresses), min(1.0, timeout))
        failure: Exception | None = None
        for address in addresses:
            try:
                return await self._network.connect_tcp(
                    str(address), port, seconds_per_address, local_address, socket_options
                )
            except (httpcore.ConnectError, httpcore.ConnectTimeout) as error:
                failure = error
        raise failure or httpcore.ConnectError("no address to connect to")

    async def sleep(self, seconds: float) -> None:
        await self._network.sleep(seconds)
