"""Requests on the event loop, through httpx: tokens, manifests, sizes of files, and responses of model hubs."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping
from contextlib import aclosing, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Self
from urllib.parse import urlencode

import httpcore
import httpx

from app.errors import UpstreamDown, UpstreamUnavailable
from app.http1 import NotHttp
from app.upstream.exchange import Answer, Hop
from app.upstream.httpx_transport import HEADERS, ROUTE, GuardedTransport
from app.upstream.pinned import CONNECTION_ERRORS, Dialler, Route, reason

_UNNEEDED_BODY_SECONDS_MAX = 1.0


@dataclass(frozen=True, slots=True)
class StreamedAnswer:
    """A response whose body is still to be read.

    Attributes:
        status: of the final response, not of an interim one.
        headers: case-insensitive.
        body: its pieces, without decoding. Raises UpstreamUnavailable if it ends too early or stalls.
    """

    status: int
    headers: Mapping[str, str] = field(repr=False)
    body: AsyncIterator[bytes] = field(repr=False)


class ControlClient:
    """Sends one request and reads its response, without redirects or retries.

    The time-out for a response is long, because a registry that is a cache may have to fetch the content first.
    """

    def __init__(self, dialler: Dialler, *, answer_timeout_seconds: float) -> None:
        self._dialler = dialler
        self._answer_timeout_seconds = answer_timeout_seconds
        self._client = httpx.AsyncClient(
            transport=GuardedTransport(dialler, tunnel_seconds=answer_timeout_seconds),
            trust_env=False,
            # Shorter than for the response, so that a full pool is not mistaken for a silent server.
            timeout=httpx.Timeout(None, pool=answer_timeout_seconds / 2),
        )

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self._client.aclose()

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
        """As `stream`, for a short response, which has one time-out for all of it.

        A body of more than `body_bytes_max` bytes is not read, and its connection is closed.
        `needs_body`: whether to wait for the body. If not, it is read for at most a second, to keep the connection.
        """
        if form is not None:
            content = urlencode(form).encode()
            headers = {**headers, "Content-Type": "application/x-www-form-urlencoded"}
        deadline = asyncio.get_running_loop().time() + self._answer_timeout_seconds
        async with self.stream(method, hop, headers=headers, content=content, on_connected=on_connected) as answer:
            body = None
            try:
                async with asyncio.timeout_at(deadline):
                    with suppress(TimeoutError):
                        async with asyncio.timeout(None if needs_body else _UNNEEDED_BODY_SECONDS_MAX):
                            body = await _short_body(method, answer, body_bytes_max)
            except TimeoutError as error:
                raise UpstreamUnavailable(self._too_late(hop)) from error
            return Answer(answer.status, answer.headers, body)

    @asynccontextmanager
    async def stream(
        self,
        method: str,
        hop: Hop,
        *,
        headers: Mapping[str, str],
        content: bytes | None = None,
        on_connected: Callable[[], None] | None = None,
    ) -> AsyncIterator[StreamedAnswer]:
        """Send a request to `hop`. Its body can be read within this block; if it is not, its connection is closed.

        The time-out applies to the head and to each piece of the body, not to the time that the caller takes.
        `on_connected` is called when there is a connection to the server, through the proxy's tunnel if there is one.

        Raises:
            UpstreamForbidden: the name resolves to a forbidden address.
            UpstreamDown: there was no address, no connection, or no response in time.
            UpstreamUnavailable: TLS failed, the proxy refused, or the response is not HTTP.
        """
        route = await self._dialler.route(hop.url)
        request = _request(method, hop, route, headers, content, on_connected)
        try:
            async with asyncio.timeout(self._answer_timeout_seconds):
                with _converting_errors(route.failed):
                    response = await self._client.send(request, stream=True)
        except TimeoutError as error:
            raise UpstreamDown(self._too_late(hop)) from error
        async with aclosing(response), aclosing(self._pieces(response, route)) as body:
            with _converting_errors(route.failed):
                route.check_status(response.status_code)
            yield StreamedAnswer(response.status_code, response.extensions[HEADERS], body)

    async def _pieces(self, response: httpx.Response, route: Route) -> AsyncGenerator[bytes]:
        def broken(error: BaseException) -> UpstreamUnavailable:
            return UpstreamUnavailable(f"{route.origin} did not finish its response: {reason(error)}")

        pieces = response.aiter_raw()
        while True:
            with _converting_errors(broken):
                async with asyncio.timeout(self._answer_timeout_seconds):
                    piece = await anext(pieces, None)
            if piece is None:
                return
            yield piece

    def _too_late(self, hop: Hop) -> str:
        return f"{hop.url.origin} sent no complete response within {self._answer_timeout_seconds:g} s"


def _request(
    method: str,
    hop: Hop,
    route: Route,
    headers: Mapping[str, str],
    content: bytes | None,
    on_connected: Callable[[], None] | None,
) -> httpx.Request:
    all_headers = {"Host": hop.url.netloc, "Accept-Encoding": "identity", "User-Agent": "peerd", **headers}
    all_headers |= route.proxy_headers()
    if hop.authorization is not None:
        all_headers["Authorization"] = hop.authorization.strip()
    if content is not None:
        all_headers["Content-Length"] = str(len(content))

    async def trace(event: str, _details: object) -> None:
        if event == "http11.send_request_headers.started" and on_connected is not None:
            on_connected()

    return httpx.Request(
        method,
        str(route.origin),  # Without the target, which httpx would normalize and log.
        # As they came from the client.
        headers=[(name.encode("latin-1"), value.encode("latin-1")) for name, value in all_headers.items()],
        content=content,
        extensions={"target": route.target(hop.url).encode("ascii"), "trace": trace, ROUTE: route},
    )


@contextmanager
def _converting_errors(convert: Callable[[BaseException], UpstreamUnavailable]) -> Iterator[None]:
    """Convert the errors of the transport. httpcore's are dropped, because their messages quote headers."""
    try:
        yield
    except CONNECTION_ERRORS as error:
        raise convert(error) from error
    except httpcore.RemoteProtocolError:
        raise convert(NotHttp("the response is incomplete, or not HTTP/1.1")) from None
    except httpcore.LocalProtocolError:
        raise convert(NotHttp("a header of the request has an invalid character")) from None
    except httpcore.PoolTimeout:
        raise UpstreamUnavailable("all connections of this node to upstreams are in use") from None


async def _short_body(method: str, answer: StreamedAnswer, bytes_max: int) -> bytes | None:
    """The body without decoding, or None if it is longer than `bytes_max`."""
    length = answer.headers.get("Content-Length", "0")
    if method != "HEAD" and length.isdigit() and int(length) > bytes_max:
        return None
    body = bytearray()
    async for piece in answer.body:
        body += piece
        if len(body) > bytes_max:
            return None
    return bytes(body)
