"""Converts errors to HTTP responses. The status depends on the error, the client and the path.

Under `/v2`, errors are OCI error documents (distribution-spec, Error Codes). Most clients get a 404 for nearly all
errors, and then fall back to the registry. containerd falls back after any error status. If the pull then fails,
containerd may show the user this node's error, and a 404 would wrongly suggest that the image does not exist. So if
containerd may show the error (see `_reports_error`), a denial or a failure gets 401, 403 or 502 instead of 404.
After 408 or 429, containerd repeats the request immediately at the same host. So it gets 408 only if nodes are
overloaded, and never 429. After a 401 with a challenge, containerd retries once with the pod's credential.

On other paths, errors are problem documents (RFC 9457). If upstream has denied the request, the response has upstream's
own status. If this node cannot or may not fetch a file, overlaybd gets a redirect to upstream instead of an error
(`app.routes.responses.overlaybd_redirects`).
"""

import http
import logging
import re
from dataclasses import dataclass

from fastapi import Request
from fastapi.exceptions import RequestValidationError
from starlette.exceptions import HTTPException
from starlette.responses import JSONResponse, Response
from starlette.types import Message, Receive, Scope, Send

from app.content.byte_range import ContentRange
from app.content.location import FileAtUrl
from app.errors import (
    NODE_CREDENTIAL_ADVICE,
    BadRequest,
    ContentChanged,
    ContentUnknown,
    NotForPods,
    Overloaded,
    PeerdError,
    RangeNotSatisfiable,
    UpstreamDenied,
    UpstreamForbidden,
    UpstreamUnavailable,
    UpstreamUntrusted,
)
from app.observability.request_log import CORRELATION_ID, shown_path
from app.routes import file_url
from app.routes.challenges import challenges_for
from app.routes.node import node_of
from app.routes.responses.clients import asks_registry_next, is_containerd, is_overlaybd
from app.routes.responses.overlaybd_redirects import is_bypass
from app.server.messages import REASON

log = logging.getLogger(__name__)

API_VERSION = {"Docker-Distribution-Api-Version": "registry/2.0"}
_ONE_RANGE = re.compile(r"bytes=([0-9]{1,13})-([0-9]{1,13})")


@dataclass(frozen=True, slots=True)
class _ErrorRow:
    """How to respond to one class of errors.

    Attributes:
        mirror: the usual status under `/v2`.
        code: the OCI error code under `/v2`.
        elsewhere: the usual status on all other paths.
        advice: what the user can do about the error, if anything.
    """

    mirror: int
    code: str
    elsewhere: int
    advice: str | None = None


_FALLBACK = "containerd falls back to the registry"
_TABLE: tuple[tuple[type[PeerdError], _ErrorRow], ...] = (
    (BadRequest, _ErrorRow(400, "UNSUPPORTED", 400)),
    (RangeNotSatisfiable, _ErrorRow(416, "SIZE_INVALID", 416, "request a range within the size in Content-Range")),
    (ContentUnknown, _ErrorRow(404, "BLOB_UNKNOWN", 404, _FALLBACK)),
    (
        UpstreamDenied,
        _ErrorRow(404, "DENIED", 403, f"send a credential that upstream accepts, or {NODE_CREDENTIAL_ADVICE}"),
    ),
    (NotForPods, _ErrorRow(403, "DENIED", 403)),
    (UpstreamForbidden, _ErrorRow(404, "DENIED", 403)),  # Its message names the option that helps, if there is one.
    (
        UpstreamUnavailable,
        _ErrorRow(404, "UNAVAILABLE", 502, "try again; if the error persists, check that this node can reach upstream"),
    ),
    (ContentChanged, _ErrorRow(404, "UNAVAILABLE", 503, "try again to get the new version")),
    (Overloaded, _ErrorRow(408, "UNAVAILABLE", 503, "try again")),
    (PeerdError, _ErrorRow(404, "UNAVAILABLE", 502, "try again; the node's log says which sources failed and why")),
)


def is_mirror(request: Request) -> bool:
    """Return whether a request is for the registry mirror: `/v2` or any path below it."""
    path: str = request.scope["path"]
    return path == "/v2" or path.startswith("/v2/")


def respond_with_error(request: Request, error: PeerdError) -> Response:
    """Return the response for a request that failed before any of its response was sent.

    Also logs errors that an operator should see, and records containerd's failed requests for the health checks.
    """
    if (redirect := _redirect_for_overlaybd(request, error)) is not None:
        return redirect
    response = _answer(request, error)
    if is_mirror(request):
        is_challenge = "WWW-Authenticate" in response.headers
        if is_challenge:
            node_of(request).health.bypasses.challenged(request.query_params.get("ns", ""))
        elif is_containerd(request.scope["headers"]) and not isinstance(error, Overloaded):
            node_of(request).health.declined(request.query_params.get("ns", ""), error)
        # A missing login is not logged, because nothing is wrong with this node or upstream. Clients that do not log in
        # at a mirror still ask it for private images.
        is_denied = isinstance(error, UpstreamDenied) and error.status == 401
        is_login = is_challenge or (is_denied and "authorization" not in request.headers)
        is_worth_a_line = not is_login and not isinstance(error, ContentUnknown | BadRequest | RangeNotSatisfiable)
    else:
        is_worth_a_line = response.status_code in (429, 500, 502, 503)
    if is_worth_a_line and not isinstance(error, UpstreamUntrusted):  # The circuit breaker logs UpstreamUntrusted.
        # Only `ns` is shown, because other query parameters may contain a signature.
        registry = request.query_params.get("ns") if is_mirror(request) else None
        log.warning(
            "%s %s failed with status %d: %s",
            request.method,
            shown_path(request.scope["raw_path"]) + (f"?ns={registry}" if registry else ""),
            response.status_code,
            error,
            extra={"status": response.status_code, "correlationid": request.scope[CORRELATION_ID]},
        )
    return response


def _redirect_for_overlaybd(request: Request, error: PeerdError) -> Response | None:
    """Return a redirect to upstream if overlaybd should get one instead of `error`; otherwise None."""
    scope = request.scope
    is_lazy_read = scope["path"].startswith(file_url.PREFIX) and is_overlaybd(scope["headers"])
    if not is_lazy_read or isinstance(error, BadRequest):
        return None
    node = node_of(request)
    location = FileAtUrl(
        file_url.upstream_url(scope["raw_path"], scope["query_string"]), requester=node.access.requester
    )
    if is_bypass(error):
        node.health.bypasses.redirected(location.host, error, _requested_bytes(request))
    return node.overlaybd_redirects.redirect(location, error)


def _requested_bytes(request: Request) -> int:
    """Return the length in bytes of the request's `Range`.

    Returns 0 if the header does not have the form `bytes=FIRST-LAST`, which is the form that overlaybd sends.
    """
    found = _ONE_RANGE.fullmatch(request.headers.get("Range", ""))
    return 0 if found is None else max(0, int(found[2]) - int(found[1]) + 1)


def _answer(request: Request, error: PeerdError) -> Response:
    """Return the response that `_TABLE` specifies for `error`, with any challenge or `Retry-After`."""
    row = next(row for kind, row in _TABLE if isinstance(error, kind))
    headers: dict[str, str] = {}
    if isinstance(error, RangeNotSatisfiable):
        headers["Content-Range"] = str(ContentRange(None, error.size))
    if is_mirror(request):
        return _mirror_response(request, error, row, headers)
    status = row.elsewhere
    if isinstance(error, UpstreamDenied):
        status = error.status
        if error.challenge and status == 401:
            headers["WWW-Authenticate"] = error.challenge
    elif isinstance(error, UpstreamUnavailable) and error.retry_after_seconds is not None:
        status = 503
        headers["Retry-After"] = str(max(1, round(error.retry_after_seconds)))
    elif status == 503:
        headers["Retry-After"] = "1"
    # huggingface_hub repeats downloads only after 408 and 429.
    status = 429 if status == 503 and request.scope["path"].split("/")[1] in node_of(request).hubs else status
    return problem(status, str(error), advice=row.advice if status != 404 else None, headers=headers)


def _mirror_response(request: Request, error: PeerdError, row: _ErrorRow, headers: dict[str, str]) -> Response:
    if isinstance(error, UpstreamDenied) and (offered := challenges_for(request, error)):
        response = oci_error(401, "UNAUTHORIZED", str(error), advice=row.advice, headers=headers)
        for challenge in offered:
            response.headers.append("WWW-Authenticate", challenge)
        return response
    code = error.code if isinstance(error, BadRequest) else row.code
    if code == "BLOB_UNKNOWN" and "/manifests/" in request.scope["path"]:
        code = "MANIFEST_UNKNOWN"
    is_failure = row.mirror == 404 and not isinstance(error, ContentUnknown | UpstreamForbidden)
    if is_failure and _reports_error(request):
        status = error.status if isinstance(error, UpstreamDenied) and error.status in (401, 403) else 502
        return _WithReason(oci_error(status, code, str(error), advice=row.advice), str(error))
    return oci_error(row.mirror, code, str(error), advice=row.advice, headers=headers)


def _reports_error(request: Request) -> bool:
    """Return whether containerd may show this node's error to the user as the cause of a failed pull.

    When all hosts fail, containerd shows the first host's error for a GET (`dockerFetcher.Fetch`). For a HEAD, it shows
    the first error that is not a 404 (`dockerResolver.Resolve`), but containerd 2 prefers even a 404 to a failed
    connection or login.

    The result is False for other clients. It is also False for a HEAD if containerd will try the registry next: this
    node then responds with 404, so that the user sees the registry's own error.
    """
    headers = request.scope["headers"]
    return is_containerd(headers) and not (request.method == "HEAD" and asks_registry_next(headers))


class _WithReason(Response):
    """A response that puts `reason` into its status line for a HEAD request, whose response has no body.

    containerd quotes the status line in its error message.
    """

    def __init__(self, response: Response, reason: str) -> None:
        super().__init__(response.body, response.status_code, response.headers)
        self._reason = reason

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_reason(message: Message) -> None:
            await send({**message, REASON: self._reason})

        await super().__call__(scope, receive, send_with_reason if scope["method"] == "HEAD" else send)


def oci_error(
    status: int, code: str, message: str, *, advice: str | None = None, headers: dict[str, str] | None = None
) -> Response:
    """Return a response with an OCI error document. `advice` tells the user what to do about the error."""
    detail = {"advice": advice} if advice else None
    document = {"errors": [{"code": code, "message": message, "detail": detail}]}
    return JSONResponse(document, status, {**API_VERSION, **(headers or {})})


def problem(status: int, detail: str, *, advice: str | None = None, headers: dict[str, str] | None = None) -> Response:
    """Return a response with a problem document (RFC 9457). `advice` tells the user what to do about the error.

    The title is the standard phrase for the status, as section 4.2.1 recommends for the type `about:blank`.
    """
    document = {"type": "about:blank", "title": http.HTTPStatus(status).phrase, "status": status, "detail": detail}
    if advice:
        document["advice"] = advice
    return JSONResponse(document, status, headers, media_type="application/problem+json")


async def on_peerd_error(request: Request, error: PeerdError) -> Response:
    """Exception handler for all errors that peerd raises on purpose."""
    return respond_with_error(request, error)


async def on_http_error(request: Request, error: HTTPException) -> Response:
    """Exception handler for errors of the router: unknown route, wrong method."""
    headers = dict(error.headers or {})
    detail = str(error.detail)
    if error.status_code == 405:
        detail = f"{request.method} is not supported here, only {headers['Allow']}"
    if is_mirror(request):
        return oci_error(error.status_code, "UNSUPPORTED", detail, headers=headers)
    if error.status_code == 404:
        detail = f"unknown endpoint: {request.method} {request.scope['path']}"
    advice = "GET /docs lists all endpoints" if error.status_code == 404 else None
    return problem(error.status_code, detail, advice=advice, headers=headers)


async def on_invalid(_request: Request, error: RequestValidationError) -> Response:
    """Exception handler for invalid parameters and bodies."""
    faults = "; ".join(f"{'.'.join(str(part) for part in fault['loc'])}: {fault['msg']}" for fault in error.errors())
    return problem(422, faults, advice="GET /docs describes the valid parameters")


async def on_defect(request: Request, _error: Exception) -> Response:
    """Exception handler for bugs in peerd. The server logs them; the client gets no stack trace."""
    if is_mirror(request):
        return oci_error(500, "UNKNOWN", "internal error in peerd; see the node's log")
    return problem(500, "internal error in peerd; see the node's log", advice="please report this error with the log")
