"""Gives each request a correlation id, logs it, and measures its duration.

The log is a plain ASGI layer around the application, so that the duration includes the last byte. It has one line per
request. Query strings, user information and the folders of a file's URL are removed, because they contain signatures,
passwords and tokens. They are removed even if the URL is percent-encoded as a whole.
"""

import asyncio
import logging
import random
import re
import time
from collections.abc import Awaitable, Iterable

from fastapi import FastAPI
from prometheus_fastapi_instrumentator import Instrumentator
from prometheus_fastapi_instrumentator.metrics import Info
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from app.concurrency.response_outcome import ResponseOutcome
from app.content.url_names import hidden_path
from app.observability.metrics import Metrics

NODE_HEADER = b"x-ms-peerd-node"
CORRELATION_HEADER = b"x-ms-peerd-correlationid"

CORRELATION_ID = "peerd.correlation_id"
"""Key of the correlation id in a request's ASGI scope, once the request has one."""

# An id from a request is sent back in a header and written to the log, so it must be short and printable.
_CORRELATION_ID = re.compile(rb"[\x21-\x7e]{1,128}")

# The question mark before a query, percent-encoded any number of times.
_QUERY = re.compile(rb"\?|%(?:25)*3f", re.IGNORECASE)

# A request for a file's URL, of which any part may be percent-encoded. Invalid requests are refused, but still logged,
# so the scheme may be missing, and a client may have put its token in front of `/blobs`.
_URL = re.compile(
    r"""(?P<front>/.*?)?? (?P<route>\A/blobs/+ | (?:/blobs|\A/api/v1/contents)/+ (?=https?(?::|%(?:25)*3a)))
    (?P<scheme>https?(?::|%(?:25)*3a)(?:/|%(?:25)*2f)+)?
    (?P<user>(?:(?!/|%(?:25)*2f).)*(?:@|%(?:25)*40))?
    (?P<host>(?:(?!/|%(?:25)*2f).)*)
    (?P<path>.*)""",
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)

# Paths that probes, metrics scrapers, the status page and `peerd` commands request frequently; logged at level DEBUG.
_OFTEN = (b"/healthz", b"/readyz", b"/metrics/", b"/api/v1/")
_HANDLERS = (("/v2", "oci"), ("/blobs", "files"))
_QUIET = ("/metrics", "/healthz", "/readyz", "/api/v1/events")

log = logging.getLogger("peerd.request")


class RequestLog:
    """Adds the node's name and a correlation id to every response, and logs the request."""

    def __init__(self, app: ASGIApp, *, node: str) -> None:
        self._app = app
        self._node = node.encode("latin-1")

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass a request to the application, add the two headers to its response, and log it when it has ended."""
        correlation_id = _correlation_id(scope["headers"])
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

        ending = ResponseOutcome.WHOLE
        try:
            await self._app(scope, receive, send_with_identity)
        except BaseException as error:
            ending = ResponseOutcome.by(error)
            raise
        finally:
            log_request(scope["method"], scope["raw_path"], status, ending, time.perf_counter() - began, correlation_id)


def _correlation_id(headers: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Return the correlation id that the request has sent, or a new id if that is missing or invalid."""
    sent = next((value for name, value in headers if name == CORRELATION_HEADER), None)
    return sent if sent and _CORRELATION_ID.fullmatch(sent) else b"%032x" % random.getrandbits(128)


def log_request(
    method: str, raw_path: bytes, status: int, ending: ResponseOutcome, seconds: float, correlation_id: bytes
) -> None:
    """Log one line for a request that has ended.

    Successful range requests are logged at DEBUG, because a lazily loaded container makes hundreds each second. So are
    the frequent requests for probes, metrics and the API.
    """
    is_routine = (status == 206 and ending is ResponseOutcome.WHOLE) or raw_path.startswith(_OFTEN)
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


def shown_path(raw_path: bytes) -> str:
    """Return a raw request path for the log, without its query. A URL in the path loses its other secrets too.

    A raw path cannot contain line breaks, so it cannot forge a log line.
    """
    path: str = _QUERY.split(raw_path, 1)[0].decode("ascii", "backslashreplace")
    if (url := _URL.match(path)) is None:
        return path
    front, user = "/…" if url["front"] else "", "***@" if url["user"] else ""
    return f"{front}{url['route']}{url['scheme'] or ''}{user}{url['host']}{hidden_path(url['path'])}"


def instrument(app: FastAPI, metrics: Metrics, hubs: Iterable[str]) -> None:
    """Record the duration of all requests to `app`, except metrics scrapes, probes and the status page's event stream.

    `hubs` has the names from `--hub`. Requests under these names count as requests for files.
    """
    handlers = (*_HANDLERS, *((f"/{name}/", "files") for name in hubs))

    def observe(info: Info) -> None:
        path = info.request.scope["path"]
        handler = next((name for start, name in handlers if path.startswith(start)), "operations")
        duration = info.modified_duration or 0.0
        status = info.modified_status
        if status == "500" and (task := asyncio.current_task()) is not None and task.cancelling():
            # As in nginx, 499 means that the client left before the response. The library would report a 500.
            status = "499"
        metrics.request_duration.labels(info.method, handler, status).observe(duration)

    instrumentator = Instrumentator(
        should_group_status_codes=False, excluded_handlers=list(_QUIET), registry=metrics.registry
    )
    instrumentator.add(observe).instrument(app)
