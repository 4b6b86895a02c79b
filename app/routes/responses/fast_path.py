"""Responds to repeated requests without FastAPI.

Clients that read a layer or a file in ranges request the same target (path and query) again and again, and FastAPI's
routing costs several times as much as sending a cached range. So a route that has found content calls `remember`, which
stores a response plan: all that is needed to respond again. For one second, the plan covers GET requests for the same
target, for any range of the content, if headers such as `Authorization` and `User-Agent` are the same. The ASGI
middleware from `in_front_of` responds to these requests.

HEAD requests always use the route, as do requests with a condition, several ranges or an unsatisfiable range. So does
the first request after that second, and the route then stores a new plan. The route's decisions, such as which version
is current and whether the client may read it, are therefore reused for one second at most.
"""

import asyncio
import re
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from fastapi import Request
from starlette.responses import Response

from app.cache.entry import Entry
from app.cache.open_file import OpenFile
from app.concurrency.response_outcome import ResponseOutcome
from app.content.file_headers import is_for_upstream
from app.download.reader import Reader
from app.errors import ContentChanged, PeerdError
from app.observability.metrics import Metrics
from app.observability.request_log import CORRELATION_ID
from app.observability.transfers import Kind, Transfers
from app.routes.responses.clients import Headers
from app.routes.responses.http_range import parse_range
from app.routes.responses.resumes import Address
from app.routes.responses.sending import CACHE_STATUS, FoundContent
from app.server.messages import App, BodyBrokenOff, Send, send_slice

PLAN_SECONDS = 1.0
PLANS_MAX = 1024
"""The maximum number of stored response plans, each of which takes memory and keeps a file open.

While the limit is reached, requests for further URLs go through FastAPI as usual.
"""

_RANGE = re.compile(rb"bytes=(\d{1,18})-(\d{0,18})")
# A request with one of these headers always uses the route. They mean a condition, Azure's form of a range, a body or
# another protocol.
_NOT_COVERED = frozenset(
    (
        b"if-match",
        b"if-none-match",
        b"if-range",
        b"if-modified-since",
        b"if-unmodified-since",
        b"x-ms-range",
        b"content-length",
        b"transfer-encoding",
        b"expect",
        b"upgrade",
    )
)
_NOT_COVERED_FOR_FILES = _NOT_COVERED | {b"cache-control", b"pragma"}
# A plan covers a request only if these headers are the same as in the plan's request. That also applies to all headers
# that may be forwarded to upstream.
_CLIENT = frozenset((b"authorization", b"user-agent"))
_CACHE_STATUS = {kind: text.encode() for kind, text in CACHE_STATUS.items()}


@dataclass(frozen=True, slots=True)
class _ResponsePlan:
    """How to respond, without FastAPI, to further requests for the same path and query.

    Attributes:
        content: the blob or file, for fetching uncached bytes.
        file: the cache entry's file, which the plan keeps open.
        headers: the headers that every response has.
        client: the request headers on which the response depends, such as `Authorization`.
    """

    content: FoundContent
    entry: Entry
    file: OpenFile
    headers: list[tuple[bytes, bytes]]
    kind: Kind
    client: frozenset[tuple[bytes, bytes]]


class FastPath:
    """Stores response plans by target (the path and query as they were sent), and responds to requests from them."""

    def __init__(self, reader: Reader, transfers: Transfers, metrics: Metrics) -> None:
        self._reader = reader
        self._transfers = transfers
        self._metrics = metrics
        self._plans: dict[bytes, _ResponsePlan] = {}

    def remember(self, request: Request, content: FoundContent) -> None:
        """Remember for PLAN_SECONDS that `content` is the response to `request`, so that repeats can skip FastAPI."""
        entry, kind = content.found.entry, content.kind
        target = _target(request.scope)
        if entry is None or (len(self._plans) >= PLANS_MAX and target not in self._plans):
            return
        lines = [(name.lower().encode("latin-1"), value.encode("latin-1")) for name, value in content.headers.items()]
        lines.append((b"content-type", content.media_type.encode("latin-1")))
        try:
            file = entry.file()
        except OSError:  # The route meets the same error, and reports it.
            return
        client = frozenset(pair for pair in request.scope["headers"] if _is_about_client(pair[0]))
        plan = self._plans[target] = _ResponsePlan(content, entry, file, lines, kind, client)
        asyncio.get_running_loop().call_later(PLAN_SECONDS, self._forget, target, plan)

    def _forget(self, target: bytes, plan: _ResponsePlan) -> None:
        if self._plans.get(target) is plan:
            del self._plans[target]

    def _find(
        self, target: bytes, headers: Headers, address: Address
    ) -> tuple[_ResponsePlan, bytes | None, int, int] | None:
        """Return the stored plan for a GET request, the request's `Range`, and the first and last byte to send.

        Returns None if no plan applies, so that the request must go through FastAPI.
        """
        plan = self._plans.get(target)
        if plan is None or not self._reader.is_current(plan.entry):
            return None
        range_ = None
        client = []
        not_covered = _NOT_COVERED_FOR_FILES if plan.kind == "file" else _NOT_COVERED
        for pair in headers:
            name = pair[0]
            if name in not_covered or (name == b"range" and range_ is not None):
                return None
            if name == b"range":
                range_ = pair[1]
            elif _is_about_client(name):
                client.append(pair)
        if frozenset(client) != plan.client or len(client) != len(plan.client):  # The route refuses repeated headers.
            return None
        first, last = 0, plan.entry.meta.size - 1
        if plan.kind == "file" and _needs_route(plan, range_, address):
            return None
        if range_ is not None:
            requested = _RANGE.fullmatch(range_)
            if requested is None:
                return None
            first, last = int(requested[1]), min(int(requested[2] or last), last)
        return None if first > last else (plan, range_, first, last)

    def in_front_of(self, app: App, respond_with_error: Callable[[Request, PeerdError], Response]) -> App:
        """Return an ASGI application that responds to repeated requests itself, and passes all others to `app`.

        A repeated request is one for which `remember` has stored a response plan. `respond_with_error` creates the
        response if an error occurs before the first byte.
        """

        async def respond(scope: Any, receive: Any, send: Any) -> None:
            is_get = scope["method"] == "GET"
            planned = self._find(_target(scope), scope["headers"], scope.get("client")) if is_get else None
            if planned is None:
                await app(scope, receive, send)
                return
            plan, range_, first, last = planned
            began = time.perf_counter()
            status = await self._send_cached(plan, first, last, 200 if range_ is None else 206, scope, send)
            if status is None:
                response = await fetched(plan, range_, scope)
                if response is None:
                    await app(scope, receive, send)
                    return
                await response(scope, receive, send)
                status = response.status_code
            self._metrics.request_ended("files" if plan.kind == "file" else "oci", status, time.perf_counter() - began)

        async def fetched(plan: _ResponsePlan, range_: bytes | None, scope: Any) -> Response | None:
            """Return a response that fetches the bytes missing from the cache; None if FastAPI must respond instead."""
            try:
                requested = None if range_ is None else parse_range(range_.decode("ascii"))
                return await plan.content.respond(requested, scope)
            except ContentChanged, OSError:  # The route finds the new version, or reports the disk's error.
                self._forget(_target(scope), plan)
                return None
            except PeerdError as error:
                self._forget(_target(scope), plan)  # The next request uses the route.
                return respond_with_error(Request({**scope, "app": app}), error)

        return respond

    async def _send_cached(
        self, plan: _ResponsePlan, first: int, last: int, status: int, scope: Any, send: Send
    ) -> int | None:
        """Send the bytes from `first` to `last` (inclusive) from the cache, and return `status`.

        Returns None without sending anything if the bytes are not ready to be sent, for example because they must first
        be fetched or verified. Raises ClientLeft or BodyBrokenOff if sending fails.
        """
        entry = plan.entry
        count = last + 1 - first
        cached = self._reader.pin_slice(plan.content.found.content, entry, first, last + 1)
        if cached is None:
            return None
        kind = cached.kind
        is_unreadable = False
        headers = [*plan.headers, (b"content-length", b"%d" % count), (b"cache-status", _CACHE_STATUS[kind])]
        if status == 206:
            headers.append((b"content-range", b"bytes %d-%d/%d" % (first, last, entry.meta.size)))
        # A `with` block would make this path about 5% more expensive.
        transfer = self._transfers.begin(entry.meta.key.text, plan.kind, count, scope[CORRELATION_ID])
        outcome = ResponseOutcome.WHOLE
        try:
            await send({"type": "http.response.start", "status": status, "headers": headers})
            await send_slice(cached, send, partial(self._transfers.sent, transfer, kind))
            await send({"type": "http.response.body"})
        except BaseException as error:
            outcome = ResponseOutcome.by(error)
            is_unreadable = isinstance(error, BodyBrokenOff)
            if status == 200:
                plan.content.note_end(None, scope, error, transfer.done)
            raise
        finally:
            self._reader.release(entry, cached, is_unreadable=is_unreadable)
            self._transfers.end(transfer, outcome)
        return status


def _needs_route(plan: _ResponsePlan, range_: bytes | None, address: Address) -> bool:
    """Return whether a request for a file must go through FastAPI, although a response plan is stored for its URL.

    A file that is identified by its digest never needs FastAPI. Any other file needs it in these cases:

    - The request is for the whole file, and upstream requires revalidation before each use.
    - Upstream does not support ranges, or the request may resume a download. `Resumes` must see such requests, so that
      the client does not join two versions of the file.
    """
    content, resumes = plan.content.found.content, plan.content.resumes
    stat = content.stat
    if stat.validator is None:  # The file is identified by its digest, so it has only one version.
        return False
    if not stat.ranged:
        return True
    if range_ is None:
        return stat.freshness is not None and stat.freshness.shared_seconds == 0
    return range_.endswith(b"-") or (resumes is not None and resumes.must_refuse(address, content))


def _is_about_client(name: bytes) -> bool:
    return name in _CLIENT or is_for_upstream(name)


def _target(scope: Mapping[str, Any]) -> bytes:
    path: bytes = scope["raw_path"]
    query: bytes = scope["query_string"]
    return path + b"?" + query if query else path
