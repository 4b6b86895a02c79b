"""Checks and sends requests."""

import math
import re
from collections.abc import Mapping

from app.http1.nested_tls import Wire
from app.http1.parsing import NotHttp
from app.http1.response import Response

# RFC 9110, sections 5.1 and 5.5; RFC 9112, section 3.2. Other characters could end the line and inject another one.
_NAME = re.compile(r"[!#$%&'*+\-.^_`|~0-9A-Za-z]+")
_VALUE = re.compile(r"[\t \x21-\x7e\x80-\xff]*")
_TARGET = re.compile(r"[\x21-\x7e]+")


def ask(
    wire: Wire,
    method: str,
    target: str,
    headers: Mapping[str, str],
    body: bytes | None = None,
    *,
    until: float = math.inf,
) -> Response:
    """Send a request and read the head of the response.

    Send the next request on this connection only if the response `is_reusable`.

    Args:
        wire: connected, TLS or not; its time-out is between two bytes.
        method: GET or POST.
        target: the request target, sent unchanged, including escapes such as `%2b`.
        headers: all headers except `Content-Length`, which is added; `Host` is required.
        body: of a POST.
        until: deadline for the response, by `time.monotonic`, so that a server that sends a byte now and then cannot hold the thread.

    Raises:
        OSError: the connection failed or timed out.
        NotHttp: the response is not HTTP/1.1, or the target or a header has an invalid character.
    """
    if body is not None:
        headers = {**headers, "Content-Length": str(len(body))}
    if _TARGET.fullmatch(target) is None:
        raise NotHttp("the request target has an invalid character")
    lines = "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
    # One check for all names and one for all values is enough, because each character is valid or invalid in any position.
    if "" in headers or not (_NAME.fullmatch("".join(headers)) and _VALUE.fullmatch("".join(headers.values()))):
        raise NotHttp(f"the header {_wrong(headers)!r} has an invalid character")
    wire.sendall(f"{method} {target} HTTP/1.1\r\n{lines}\r\n".encode("latin-1") + (body or b""))
    return Response(wire, until)


def _wrong(headers: Mapping[str, str]) -> str:
    """The name of the first invalid header."""
    return next(
        (name for name, value in headers.items() if not (_NAME.fullmatch(name) and _VALUE.fullmatch(value))), ""
    )
