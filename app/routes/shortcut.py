"""Responds to repeated requests without FastAPI.

Clients that read a layer or a file in ranges request the same target again and again, and FastAPI's routing costs
several times as much as sendfile. So a route that has found content calls `remember`, which stores how to respond: a
*plan*. For one second, the plan covers GET requests for the same target with the same credential. If all requested
bytes are cached, `find` returns the response, and the listener sends it directly. Otherwise `in_front_of` fetches them.

Requests with a condition, with several ranges or an unsatisfiable one, and HEAD always use the route. So does the first
request after that second, and the route then stores a new plan. A response is therefore never based on a decision of
the route that is older than one second, such as which version is current and whether the client may read it.
"""

import asyncio
import re
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from fastapi import Request
from starlette.responses import Response

from app.cache.entry import Entry
from app.cache.open_file import OpenFile
from app.content.source import SourceKind
from app.ending import Ending
from app.errors import PeerdError
from app.observability.metrics import Metrics
from app.observability.request import (
    CORRELATION_HEADER,
    NODE_HEADER,
    log_request,
    new_correlation_id,
    valid_correlation_id,
)
from app.observability.transfers import Transfers
from app.reading.manifests import FoundManifest
from app.reading.reader import Reader
from app.routes.clients import LIBRARY_HEADER
from app.routes.http_range import parse_range
from app.routes.sending import CACHE_STATUS, FoundContent
from app.server.exchange import App
from app.server.parts import FilePart, head_of, ignore

PLAN_SECONDS = 1.0
PLANS_MAX = 1024
"""Maximum number of plans. Requests for more targets use the routes, which is fast enough then."""

_RANGE = re.compile(rb"bytes=(\d{1,18})-(\d{0,18})")
# Headers that no plan covers: they mean a condition, a body or another protocol.
_NOT_COVERED = frozenset(
    (
        b"if-match",
        b"if-none-match",
        b"if-range",
        b"if-modified-since",
        b"if-unmodified-since",
        b"content-length",
        b"transfer-encoding",
        b"expect",
        b"upgrade",
    )
)
# A plan covers only requests in which these headers are the same.
_CLIENT = frozenset((b"authorization", b"oci-namespace", b"user-agent", LIBRARY_HEADER))
_CACHE_STATUS = {kind: text.encode() for kind, text in CACHE_STATUS.items()}

Headers = Sequence[tuple[bytes, bytes]]
"""Of a request, with names in lower case."""


@dataclass(frozen=True, slots=True)
class _Plan:
    """How to respond to requests for a target.

    Attributes:
        content: None for a manifest, which is only sent from the cache.
        file: the content's file, which the plan keeps open, and its descriptor.
        headers: of every response.
        client: those headers of the request on which the response depends.
    """

    content: FoundContent | None
    entry: Entry
    file: OpenFile
    fd: int
    headers: list[tuple[bytes, bytes]]
    kind: Literal["blob", "manifest", "file"]
    client: frozenset[tuple[bytes, bytes]]


class Shortcut:
    """The plans of a node. A target is a path and a query, as they were sent.

    It is also an ASGI application in front of `app`, for requests whose bytes must be fetched.
    """

    def __init__(self, reader: Reader, transfers: Transfers, metrics: Metrics, *, node: str) -> None:
        self.reader = reader
        self.transfers = transfers
        self.metrics = metrics
        self.node = node.encode("latin-1")
        self._plans: dict[bytes, _Plan] = {}

    def remember(self, request: Request, content: FoundContent) -> None:
        """Plan to respond with `content` to requests like this one."""
        self._remember(request, content.found.entry, content.headers, content.media_type, content.kind, content)

    def remember_manifest(self, request: Request, found: FoundManifest, headers: Mapping[str, str]) -> None:
        """Plan to respond with `found` to requests like this one. `headers` are those of every response."""
        if self.reader.is_settled(found.entry):
            self._remember(request, found.entry, headers, found.media_type, "manifest")

    def _remember(
        self,
        request: Request,
        entry: Entry | None,
        headers: Mapping[str, str],
        media_type: str,
        kind: Literal["blob", "manifest", "file"],
        content: FoundContent | None = None,
    ) -> None:
        target = _target(request.scope)
        if entry is None or (len(self._plans) >= PLANS_MAX and target not in self._plans):
            return
        lines = [(name.lower().encode("latin-1"), value.encode("latin-1")) for name, value in headers.items()]
        lines.append((b"content-type", media_type.encode("latin-1")))
        try:
            head_of(200, lines, keeps_alive=True)
            file = entry.file()
        except (OSError, ValueError):  # The route meets the same error, and reports it.
            return
        client = frozenset(pair for pair in request.scope["headers"] if pair[0] in _CLIENT)
        plan = self._plans[target] = _Plan(content, entry, file, file.fileno(), lines, kind, client)
        asyncio.get_running_loop().call_later(PLAN_SECONDS, self._forget, target, plan)

    def _forget(self, target: bytes, plan: _Plan) -> None:
        if self._plans.get(target) is plan:
            del self._plans[target]

    def find(self, target: bytes, headers: Headers) -> "_Response | None":
        """The response to a GET request, if a plan covers it and its bytes are cached."""
        planned = self._find(target, headers)
        if planned is None:
            return None
        plan, asked, first, last = planned
        content = None if plan.content is None else plan.content.found.content
        chunks = self.reader.hold(content, plan.entry, first, last + 1)
        if chunks is None:
            return None
        body = FilePart(b"", plan.fd, first, last + 1 - first)
        return _Response(self, plan, target, chunks, 200 if asked.range is None else 206, body, asked.correlation_id)

    def _find(self, target: bytes, headers: Headers) -> "tuple[_Plan, _Asked, int, int] | None":
        """The plan for a GET request, and the first and last byte to send."""
        plan = self._plans.get(target)
        if plan is None or not self.reader.is_current(plan.entry):
            return None
        asked = _read(headers, has_ranges=plan.kind != "manifest")
        if asked is None or asked.client != plan.client:
            return None
        first, last = 0, plan.entry.meta.size - 1
        if asked.range is not None:
            requested = _RANGE.fullmatch(asked.range)
            if requested is None:
                return None
            first, last = int(requested[1]), min(int(requested[2] or last), last)
        return None if first > last else (plan, asked, first, last)

    def in_front_of(self, app: App, answer_error: Callable[[Request, PeerdError], Response]) -> App:
        """Respond without `app` to requests that a plan covers, also if their bytes must be fetched.

        `answer_error` creates the response if an error occurs before the first byte.
        """

        async def respond(scope: Any, receive: Any, send: Any) -> None:
            is_get = scope["type"] == "http" and scope["method"] == "GET"
            planned = self._find(_target(scope), scope["headers"]) if is_get else None
            content = None if planned is None else planned[0].content
            if planned is None or content is None:
                await app(scope, receive, send)
                return
            plan, asked, _, _ = planned
            began = time.perf_counter()
            try:
                requested = None if asked.range is None else parse_range(asked.range.decode("ascii"))
                response = await content.respond(requested, scope)
            except PeerdError as error:
                self._forget(_target(scope), plan)  # The next request uses the route.
                response = answer_error(Request({**scope, "app": app}), error)
            except OSError:  # A disk error, or too many open files. The route reports it.
                self._forget(_target(scope), plan)
                await app(scope, receive, send)
                return
            await response(scope, receive, send)
            handler: Literal["files", "oci"] = "files" if plan.kind == "file" else "oci"
            self.metrics.request_ended(handler, response.status_code, time.perf_counter() - began)

        return respond


def _target(scope: Mapping[str, Any]) -> bytes:
    path: bytes = scope["raw_path"]
    query: bytes = scope["query_string"]
    return path + b"?" + query if query else path


class _Asked(NamedTuple):
    """The relevant headers of a request. `client` are those that must be the same as in the plan."""

    client: frozenset[tuple[bytes, bytes]]
    range: bytes | None
    correlation_id: bytes | None


def _read(headers: Headers, *, has_ranges: bool) -> _Asked | None:
    """Return None if no plan can cover the request."""
    range_ = correlation_id = None
    client = []
    for pair in headers:
        name = pair[0]
        if name in _NOT_COVERED or (name == b"range" and range_ is not None):
            return None
        if name == b"range":
            range_ = pair[1] if has_ranges else None
        elif name == CORRELATION_HEADER:
            correlation_id = valid_correlation_id(pair[1])
        elif name in _CLIENT:
            client.append(pair)
    distinct = frozenset(client)
    if len(distinct) != len(client):  # The route refuses repeated headers.
        return None
    return _Asked(distinct, range_, correlation_id)


class _Response:
    """One response, with the log line and the metrics of all responses. See `app.server.connection.CachedResponse`."""

    __slots__ = (
        "_began", "_chunks", "_correlation_id", "_kind", "_plan", "_shortcut", "_target", "_transfer", "body", "headers", "status",
    )  # fmt: skip

    def __init__(
        self,
        shortcut: Shortcut,
        plan: _Plan,
        target: bytes,
        chunks: range,
        status: int,
        body: FilePart,
        correlation_id: bytes | None,
    ) -> None:
        self._began = time.perf_counter()
        self._shortcut = shortcut
        self._plan = plan
        self._target = target
        self._chunks = chunks
        self._correlation_id = correlation_id = correlation_id or new_correlation_id()
        self._kind = plan.entry.sources.get(chunks.start, SourceKind.CACHE)
        self.status = status
        self.body = body
        body.sent = self._sent
        self.headers = [
            *plan.headers,
            (b"content-length", b"%d" % body.count),
            (b"cache-status", _CACHE_STATUS[self._kind]),
            (NODE_HEADER, shortcut.node),
            (CORRELATION_HEADER, correlation_id),
        ]
        meta = plan.entry.meta
        if status == 206:
            last = body.offset + body.count - 1
            self.headers.append((b"content-range", b"bytes %d-%d/%d" % (body.offset, last, meta.size)))
        self._transfer = shortcut.transfers.begin(
            meta.key.text,
            kind=plan.kind,
            door="files" if plan.kind == "file" else "mirror",
            total=body.count,
            correlation_id=correlation_id.decode(),
        )

    def _sent(self, count: int) -> None:
        self._shortcut.transfers.sent(self._transfer, self._kind, count)

    def ended(self, ending: Ending) -> None:
        """See `CachedResponse`."""
        self.body.sent = ignore  # Break the reference cycle, which would keep the file open.
        if ending is Ending.BROKEN:  # The disk may be unable to read the chunks.
            self._plan.entry.distrust(self._chunks.start, self._chunks.stop)
        self._shortcut.reader.release(self._plan.entry, self._chunks)
        self._shortcut.transfers.end(self._transfer, ending)
        seconds = time.perf_counter() - self._began
        if ending is Ending.WHOLE:
            self._shortcut.metrics.request_ended("files" if self._plan.kind == "file" else "oci", self.status, seconds)
        log_request("GET", self._target, self.status, ending, seconds, self._correlation_id)
