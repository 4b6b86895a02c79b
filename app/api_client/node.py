"""Sends HTTP/1.1 requests to a node, converts its error responses to exceptions, and checks that it is peerd.

Each request uses a new connection: the node is usually local, and a broken connection then affects no other request.
The request target (path and query) is not normalized, because a URL after /blobs may have a signature over its exact
percent-encoding.
"""

import re
import socket
import ssl
import threading
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, urlsplit

import httpx

from app.content.json_text import parsed
from app.content.retry_after import retry_after_seconds
from app.errors import BadRequest, PeerdError

# The timeout for the next byte, not for the whole response.
_SILENCE_SECONDS: Final = 60.0
_ERROR_BYTES_MAX: Final = 65536
# Characters that are not allowed in a request line. All others are sent unchanged.
_UNSENDABLE: Final = re.compile(r"[^\x21-\x7e]+")
_NODE_HEADER: Final = "X-MS-Peerd-Node"
"""The response header by which peerd is recognised.

peerd sends it for `GET /v2/`. Registries and Azure/peerd do not.
"""
_BODY_BYTES_MAX: Final = 4096
_TEXT_LENGTH_MAX: Final = 100


class NodeUnreachable(PeerdError):
    """The node cannot be reached, or its response cannot be used."""


class NotAnHttpServer(NodeUnreachable):
    """The server at this address responds with something other than HTTP."""


class NotPeerd(NodeUnreachable):
    """A program other than peerd responds at this address.

    Attributes:
        found: description of that program, for a message.
    """

    def __init__(self, url: str, found: str) -> None:
        address = urlsplit(url).netloc.rpartition("@")[2]
        super().__init__(
            f"{address} is not peerd: {found}; start a node (`peerd serve`), or set its address with --node or PEERD_NODE"
        )
        self.found = found


class Aborted(PeerdError):
    """The request was aborted because its result is no longer needed."""


class NodeRefused(PeerdError):
    """The node responded with an error.

    Attributes:
        status: HTTP status.
        reason: the message in the response.
        retry_after_seconds: value of `Retry-After`, if any.
    """

    def __init__(
        self, message: str, *, status: int, reason: str = "", retry_after_seconds: float | None = None
    ) -> None:
        super().__init__(message)
        self.status = status
        self.reason = reason or message
        self.retry_after_seconds = retry_after_seconds


class RequestGroup:
    """Tracks requests that run in several threads, so that one call of `abort` ends them all.

    `abort` shuts down the sockets of the requests, because a thread that is blocked in a read would not notice a flag.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._sockets: set[socket.socket] = set()
        self._aborted = threading.Event()

    @contextmanager
    def tracking(self, connection: socket.socket) -> Iterator[None]:
        """Let `abort` shut down the socket `connection` during this block.

        Raises Aborted at the start or the end of the block if `abort` has been called.
        """
        with self._lock:
            self._check()
            self._sockets.add(connection)
        try:
            yield
        finally:
            with self._lock:
                self._sockets.remove(connection)
            self._check()

    def pause(self, seconds: float) -> None:
        """Sleep, but return early if the requests are aborted."""
        self._aborted.wait(seconds)

    def abort(self) -> None:
        """Abort all running requests and refuse new ones."""
        with self._lock:
            self._aborted.set()
            for connection in self._sockets:
                with suppress(OSError):  # The node has closed it.
                    connection.shutdown(socket.SHUT_RDWR)

    def _check(self) -> None:
        if self._aborted.is_set():
            raise Aborted("the request was aborted")


@dataclass(frozen=True, slots=True)
class NodeClient:
    """A client for the node at `url`, such as `http://127.0.0.1:5000`.

    `silence_seconds` is the timeout for each read or write. `requests` tracks the running requests, so that they can be
    aborted. `ca` is the file of the only CA to trust at an `https` URL, or None for the system's CAs.
    """

    url: str
    silence_seconds: float = _SILENCE_SECONDS
    requests: RequestGroup = field(default_factory=RequestGroup, compare=False, repr=False)
    ca: Path | None = None

    def __post_init__(self) -> None:
        """Check that the URL consists of scheme, host and optional port only."""
        with suppress(ValueError, httpx.InvalidURL):
            parts = urlsplit(self.url)
            parts.port  # noqa: B018 - raises ValueError here instead of at the connection if it is not a number
            httpx.URL(self.url)
            if parts.scheme in {"http", "https"} and parts.hostname and not (parts.path.strip("/") or parts.query):
                return
        raise BadRequest(f"invalid node URL {self.url!r}; expected, for example, http://127.0.0.1:5000")

    @contextmanager
    def request(
        self,
        method: str,
        target: str,
        *,
        headers: Mapping[str, str] | None = None,
        body: bytes | None = None,
        any_status: bool = False,
    ) -> Iterator[httpx.Response]:
        """Send a request and return the response, with its body unread.

        Raises:
            NodeRefused: the status is 400 or above, unless `any_status` is set.
            NodeUnreachable: nothing listens there, or the server does not respond with HTTP.
            BadRequest: a header has an invalid character.
            Aborted: the group `requests` was aborted.
            httpx.TransportError: the connection failed while the caller read the body.
        """
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if self.ca is not None:
            tls.load_verify_locations(self.ca)
        elif urlsplit(self.url).scheme == "https":  # Loading the CAs takes longer than most requests.
            tls.load_default_certs()
        # Use neither a proxy from the environment nor a login from the URL.
        client = httpx.Client(verify=tls, timeout=self.silence_seconds, trust_env=False, auth=httpx.Auth())
        with client, ExitStack() as stack:

            def trace(event: str, details: Mapping[str, Any]) -> None:
                if event == "connection.connect_tcp.complete":
                    # Duplicate the socket, because TLS takes the file descriptor away from the original.
                    connected = stack.enter_context(details["return_value"].get_extra_info("socket").dup())
                    stack.callback(details["return_value"].close)
                    stack.enter_context(self.requests.tracking(connected))

            sent = _UNSENDABLE.sub(lambda match: quote(match[0]), target)
            fields = {"User-Agent": "peerd-cli", "Accept-Encoding": "identity", **(headers or {})}
            try:
                request = client.build_request(
                    method,
                    self.url,  # Without the target, which httpx would normalize.
                    headers=httpx.Headers(fields, encoding="latin-1"),
                    content=body,
                    extensions={"target": sent.encode(), "trace": trace},
                )
                response = stack.enter_context(closing(client.send(request, stream=True)))
            except httpx.LocalProtocolError, UnicodeEncodeError:  # Their messages may quote a credential.
                raise BadRequest("a header of the request has an invalid character") from None
            except httpx.TransportError as error:
                raise self._unreachable(method, error) from error
            response.headers.encoding = "latin-1"
            if response.status_code >= 400 and not any_status:
                raise _refusal(response, f"{method} {target.partition('?')[0]}")
            yield response

    def _unreachable(self, method: str, error: httpx.TransportError) -> NodeUnreachable:
        if isinstance(system_error(error), ConnectionRefusedError):
            return NodeUnreachable(
                f"nothing listens at {self.url}: start a node (`peerd serve`), or set another one with --node or PEERD_NODE"
            )
        # httpx raises the same error for an invalid response as for a missing one, but a stopping node may send none.
        is_invalid = isinstance(error, httpx.RemoteProtocolError) and "Server disconnected" not in str(error)
        return (NotAnHttpServer if is_invalid else NodeUnreachable)(
            f"{self.url} does not respond to {method}: {fault_text(error).removesuffix('.')}; "
            "set --node or PEERD_NODE to http:// and the node's --http-addr"
        )


def fault_text(error: BaseException) -> str:
    """Return the text of an error for users, such as `Connection refused`, without the error number."""
    return getattr(system_error(error), "strerror", None) or str(error) or type(error).__name__


def _beginning(answer: httpx.Response, size_max: int) -> bytes:
    """Return the first `size_max` bytes of the body, or as many as arrive before the connection fails."""
    body = b""
    with suppress(httpx.TransportError):
        for data in answer.iter_raw():
            body += data
            if len(body) >= size_max:
                break
    return body[:size_max]


def system_error(error: BaseException | None) -> OSError | None:
    """Return the OSError that httpx has wrapped in `error`, or None if there is none."""
    while error is not None and not isinstance(error, OSError):
        error = error.__context__
    return error


def _refusal(answer: httpx.Response, what: str) -> NodeRefused:
    """Create the exception for an error response.

    The reason is read from an OCI error document (distribution-spec, Error Codes) or a problem document (RFC 9457), or
    else from the headers.
    """
    try:
        document = parsed(_beginning(answer, _ERROR_BYTES_MAX))
    except ValueError:
        document = None
    reason = answer.headers.get("X-Error-Message", answer.reason_phrase)  # Model hubs send this header.
    match document:
        case {"errors": [dict(first), *_]}:
            reason = f"{first.get('code', reason)}: {first.get('message', '')}"
        case {"detail": _} | {"title": _}:
            texts = [str(document[name]) for name in ("detail", "advice") if document.get(name)]
            reason = "; ".join(texts) or str(document["title"])
    return NodeRefused(
        f"{what} failed with {answer.status_code}: {reason}",
        status=answer.status_code,
        reason=reason,
        retry_after_seconds=retry_after_seconds(answer.headers),
    )


def recognise(node: NodeClient) -> None:
    """Check that the server at the node's URL is peerd, by sending it one harmless GET request.

    Commands call this first, because other programs use the same ports, such as registries, macOS' AirPlay and k3s.

    Raises NodeUnreachable if nothing responds, or its subclass NotPeerd if another program does.
    """
    try:
        with node.request("GET", "/v2/", any_status=True) as response:
            if _NODE_HEADER not in response.headers:
                raise NotPeerd(node.url, _describe(response))
    except NotAnHttpServer as error:
        raise NotPeerd(node.url, "it does not speak HTTP") from error


def _describe(response: httpx.Response) -> str:
    """Describe the program that answered `GET /v2/`, for a message."""
    body = _beginning(response, _BODY_BYTES_MAX).strip()
    if _is_registry(response, body):
        return "it answers like a registry"
    server = response.headers.get("Server", "")
    is_text = response.headers.get("Content-Type", "text/plain").lower().startswith("text/plain")
    text = body.partition(b"\n")[0].decode(errors="replace") if is_text else ""
    status = f"it answers {response.status_code} {_printable(response.reason_phrase)}".rstrip()
    description = ": ".join(part for part in (status, _printable(text)) if part)
    return f"{description} (Server: {_printable(server)})" if server else description


def _is_registry(response: httpx.Response, body: bytes) -> bool:
    """Return whether a response to `GET /v2/` looks like a registry's, even if it is an error.

    This request is the version check of the distribution-spec (end-1).
    """
    if any(name.endswith("distribution-api-version") for name in response.headers):
        return True
    if response.status_code == 200:
        return body in (b"", b"{}")
    with suppress(ValueError):
        document = parsed(body)
        return isinstance(document, dict) and isinstance(document.get("errors"), list)
    return False


def _printable(text: str) -> str:
    """Make text from an unknown server safe for a terminal."""
    return re.sub(r"[^\x20-\x7e]", "?", text)[:_TEXT_LENGTH_MAX].strip()
