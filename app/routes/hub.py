"""Model hubs: `/hf` and the other names of `--hub`, for `huggingface_hub` and programs that use it."""

import logging
import re
from collections.abc import Awaitable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from functools import partial
from typing import Self, Unpack

from fastapi import HTTPException, Request
from starlette.responses import JSONResponse, Response
from starlette.types import Receive, Scope, Send

from app.concurrency.response_outcome import ClientLeft
from app.errors import BadRequest, PeerdError
from app.hub.hub import Hub
from app.hub.response import HubDenied, HubResponse, Streamed
from app.hub.target import Target, parse_target
from app.observability.request_log import shown_path
from app.resolver.blobs import Found
from app.routes.error_responses import respond_with_error
from app.routes.file_response import Conditions, respond_with_file
from app.routes.node import node_of
from app.server.messages import BodyBrokenOff

log = logging.getLogger(__name__)

_PASSED_ON = (
    *("Accept", "Content-Type", "Range"),
    *("If-Match", "If-Modified-Since", "If-None-Match", "If-Range", "If-Unmodified-Since"),
)
_READS = re.compile(r"api/[^?]+/paths-info(?:[/?].*)?")

_STATED_SIZE_MAX = 50_000_000_000
"""The largest file size, in bytes, that a response to HEAD states. For a larger file, the size is left out.

If huggingface_hub knew that a file is larger, it would refuse to download it by plain HTTP (without its Xet protocol).
"""

_BODY_BYTES_MAX = 1 << 20


async def ask_hub(request: Request, *, authorization: str | None, **conditions: Unpack[Conditions]) -> Response:
    """Respond to a GET or HEAD for a hub: a file, repository metadata, or anything else; see openapi/peerd.yaml."""
    hub, text, target = _asked(request)
    if target is None or target.is_paths_info:
        opening = hub.source.passed_on(request.method, text, authorization, _passed_on(request), None)
        return await _answer(request, _StreamedResponse.of(request, opening))
    if not target.is_file:
        return await _answer(request, _StreamedResponse.of(request, hub.page(target, authorization)))
    return await _answer(
        request, hub.file(target, authorization, partial(_respond_with_file, request, hub, conditions))
    )


async def _answer(request: Request, answering: Awaitable[Response]) -> Response:
    """Wait for a response and return it. If that fails, return an error response in the form that hub clients read."""
    try:
        return await answering
    except HubDenied as denial:
        return Response(denial.response.body, denial.response.status, _headers(request, denial.response))
    except PeerdError as error:
        response = respond_with_error(request, error)
        # huggingface_hub shows its users the header, not the body.
        response.headers["X-Error-Message"] = " ".join(str(error).encode("ascii", "replace").decode().split())
        return response


async def _respond_with_file(
    request: Request, hub: Hub, conditions: Conditions, response: HubResponse, found: Found
) -> Response:
    etag = response.headers["etag"]
    size = found.content.stat.size
    named = {"ETag": etag, "X-Linked-Etag": etag, "X-Repo-Commit": response.headers["x-repo-commit"]}
    is_stated = size is not None and size <= _STATED_SIZE_MAX
    if is_stated:
        named["X-Linked-Size"] = str(size)
    upstream_response = await respond_with_file(request, found, hub.blob_finder, conditions, named)
    if request.method == "HEAD" and not is_stated:
        del upstream_response.headers["Content-Length"]
    return upstream_response


async def post_to_hub(request: Request, *, authorization: str | None) -> Response:
    """Forward a POST request for `paths-info` to the hub; see openapi/peerd.yaml.

    `paths-info` only reads. Any other POST gets a 405, because it might change something at the hub.
    """
    hub, text, target = _asked(request)
    if not _READS.fullmatch(text):
        message = "peerd serves downloads only: to change something, ask the hub itself, without HF_ENDPOINT"
        return JSONResponse({"error": message}, 405, {"Allow": "GET, HEAD", "X-Error-Message": message})
    content = bytearray()
    async for data in request.stream():
        content += data
        if len(content) > _BODY_BYTES_MAX:
            raise BadRequest(f"the request has more than {_BODY_BYTES_MAX} bytes")
    if target is not None and target.is_paths_info:
        opening = hub.paths_info(target, authorization, _passed_on(request), bytes(content))
    else:
        opening = hub.source.passed_on("POST", text, authorization, _passed_on(request), bytes(content))
    return await _answer(request, _StreamedResponse.of(request, opening))


def _passed_on(request: Request) -> dict[str, str]:
    return {name: request.headers[name] for name in _PASSED_ON if name in request.headers}


class _StreamedResponse(Response):
    """A response that streams the body of a hub's response. The source stays open until the body has been sent."""

    def __init__(self, request: Request, streamed: Streamed) -> None:
        super().__init__(status_code=streamed.head.status, headers=_headers(request, streamed.head))
        del self.headers["Content-Length"]
        if streamed.size is not None:
            self.headers["Content-Length"] = str(streamed.size)
        self._pieces = streamed.body
        self._opened = AsyncExitStack()

    @classmethod
    async def of(cls, request: Request, opening: AbstractAsyncContextManager[Streamed]) -> Self:
        """Enter `opening`, and return its response. Errors that occur before the headers are known are raised here."""
        async with AsyncExitStack() as stack:
            response = cls(request, await stack.enter_async_context(opening))
            response._opened = stack.pop_all()
            return response

    async def __call__(self, scope: Scope, _receive: Receive, send: Send) -> None:
        """Send the response. Raises BodyBrokenOff if the rest of the body cannot be obtained."""
        async with self._opened:
            await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
            try:
                while scope["method"] != "HEAD" and (data := await anext(self._pieces, None)) is not None:
                    await send({"type": "http.response.body", "body": data, "more_body": True})
            except ClientLeft, BodyBrokenOff:
                raise
            except (PeerdError, OSError) as error:
                log.warning("the response to %s is broken off: %s", shown_path(scope["raw_path"]), error)
                raise BodyBrokenOff(str(error)) from error
            await send({"type": "http.response.body", "body": b"", "more_body": False})


def _asked(request: Request) -> tuple[Hub, str, Target | None]:
    """Return the requested hub, the rest of the URL (path and query), and that rest parsed as a `Target`.

    The `Target` is None if peerd does not recognize the path. Raises a 404 if no hub has the requested name.
    """
    path = request.scope["raw_path"].decode("latin-1")
    query = request.scope["query_string"].decode("latin-1")
    name, _, text = path.removeprefix("/").partition("/")
    if (hub := node_of(request).hubs.get(name)) is None:
        raise HTTPException(404)
    text = text.lstrip("/") + (f"?{query}" if query else "")
    return hub, text, parse_target(text)


def _headers(request: Request, response: HubResponse) -> dict[str, str]:
    """Return the headers of a hub's response. If there is a next page, add a `Link` to that page at this node."""
    headers = dict(response.headers)
    if response.next_page is not None:
        name = request.scope["path"].split("/")[1]
        headers["link"] = f'<{request.url.scheme}://{request.url.netloc}/{name}/{response.next_page}>; rel="next"'
    return headers
