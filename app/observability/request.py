"""Correlation ids and the request log.

This is a plain ASGI layer around the application, so that the duration includes the last byte. It logs one line per
request, without query strings and user information, because those contain signatures and passwords. It also removes
them if the URL after `/blobs/` is percent-encoded as a whole.
"""

import logging
import random
import re
import time
from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from typing import Any

from app.ending import Ending

NODE_HEADER = b"x-ms-peerd-node"
CORRELATION_HEADER = b"x-ms-peerd-correlationid"

CORRELATION_ID = "peerd.correlation_id"
"""Key of the correlation id in a request's ASGI scope, once the request has one."""

# An id from a request is sent back in a header and written to the log, so it must be short and printable.
_CORRELATION_ID = re.compile(rb"[\x21-\x7e]{1,128}")

# The question mark before a query, percent-encoded any number of times.
_QUERY = re.compile(rb"\?|%(?:25)*3f", re.IGNORECASE)

# User name and password before a URL's host, also percent-encoded. Such requests are refused, but still logged.
_USERINFO = re.compile(
    rb"(\A/blobs/+https?(?::|%(?:25)*3a)(?:/|%(?:25)*2f)+)(?:(?!/|%(?:25)*2f).)*(?:@|%(?:25)*40)",
    re.IGNORECASE | re.DOTALL,
)

# Paths that probes, metrics scrapers, the status page and `peerd` commands request frequently; logged at level DEBUG.
_OFTEN = (b"/healthz", b"/readyz", b"/metrics/", b"/api/v1/")

log = logging.getLogger("peerd.request")

Message = MutableMapping[str, Any]
App = Callable[[Message, Callable[[], Awaitable[Message]], Callable[[Message], Awaitable[None]]], Awaitable[None]]


class RequestLog:
    """Adds the node's name and a correlation id to every response, and logs the request."""

    def __init__(self, app: App, *, node: str) -> None:
        self._app = app
        self._node = node.encode("latin-1")

    async def __call__(
        self, scope: Message, receive: Callable[[], Awaitable[Message]], send: Callable[[Message], Awaitable[None]]
    ) -> None:
        """Handle one request."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        correlation_id = received_correlation_id(scope["headers"]) or new_correlation_id()
        scope[CORRELATION_ID] = correlation_id.decode()
        began = time.perf_counter()
        status = 0

        def send_with_identity(message: Message) -> Awaitable[None]:
            nonlocal status
            if message["type"] == "http.response.start":
                status = message["status"]
                message["headers"] = [
                    *message.get("headers", ()),
                    (NODE_HEADER, self._node),
                    (CORRELATION_HEADER, correlation_id),
                ]
            return send(message)

        ending = Ending.WHOLE
        try:
            await self._app(scope, receive, send_with_identity)
        except BaseException as error:
            ending = Ending.by(error)
            raise
        finally:
            log_request(scope["method"], scope["raw_path"], status, ending, time.perf_counter() - began, correlation_id)


def received_correlation_id(headers: Iterable[tuple[bytes, bytes]]) -> bytes | None:
    """Return the correlation id of a request, if it has a valid one."""
    return next((valid_correlation_id(value) for name, value in headers if name == CORRELATION_HEADER), None)


def valid_correlation_id(value: bytes) -> bytes | None:
    """Return the correlation id that a client sent, or None if it is invalid."""
    return value if _CORRELATION_ID.fullmatch(value) else None


def new_correlation_id() -> bytes:
    """Create a correlation id for a request without one."""
    return b"%032x" % random.getrandbits(128)


def log_request(
    method: str, raw_path: bytes, status: int, ending: Ending, seconds: float, correlation_id: bytes
) -> None:
    """Log a request. Successful ranged reads are logged at level DEBUG: a container's disk makes hundreds a second."""
    is_routine = (status == 206 and ending is Ending.WHOLE) or raw_path.startswith(_OFTEN)
    level = logging.DEBUG if is_routine else logging.INFO
    if log.isEnabledFor(level):
        log.log(
            level,
            "%s %s %d %s after %.3f s",
            method,
            shown_path(raw_path),
            status,
            ending.value,
            seconds,
            extra={"status": status, "seconds": round(seconds, 4), "correlationid": correlation_id.decode()},
        )


def correlation_id(scope: MutableMapping[str, Any]) -> str:
    """Return the correlation id of the request with this ASGI scope."""
    return str(scope[CORRELATION_ID])


def shown_target(scope: MutableMapping[str, Any]) -> str:
    """Return the path as it was sent, without secrets. It has no line breaks."""
    return shown_path(scope["raw_path"])


def shown_path(raw_path: bytes) -> str:
    """Remove the query and user information from a path."""
    path: bytes = _QUERY.split(raw_path, 1)[0]
    if b"@" in path or b"%" in path:  # Most paths have neither, and the substitution is slow.
        path = _USERINFO.sub(rb"\1***@", path)
    return path.decode("ascii", "backslashreplace")
