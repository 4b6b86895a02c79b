"""Responds with one version of a file, for `/blobs` and `/hf`: evaluates conditions, and sends headers and ranges."""

from collections.abc import Mapping
from contextlib import AsyncExitStack, aclosing
from typing import NotRequired, TypedDict

from fastapi import Request
from starlette.responses import Response

from app.access.checks.content_access import ContentAccess
from app.content.location import FileAtUrl
from app.content.opening import Opening
from app.resolver.blobs import BlobFinder, Found
from app.routes.error_responses import problem
from app.routes.node import node_of
from app.routes.responses import conditions
from app.routes.responses.http_range import RequestedRange, as_one, parse_range, resolve
from app.routes.responses.sending import FoundContent

_DEFAULT_TYPE = "application/octet-stream"


class Conditions(TypedDict):
    """The request headers with which a client selects ranges or a version of a file."""

    range_: str | None
    if_range: str | None
    if_none_match: str | None
    if_match: str | None
    if_modified_since: NotRequired[str | None]


async def respond_with_file(
    request: Request,
    found: Found,
    blob_finder: ContentAccess | BlobFinder,
    asked: Conditions,
    named: Mapping[str, str] | None = None,
    opening: Opening | None = None,
) -> Response:
    """Respond with a file that was found: the whole file, the requested ranges, or only its headers.

    `named`, if given, has response headers that replace upstream's headers, including the `ETag` if `named` has one.

    If the file cannot be cached, upstream's response is passed through to the client. `opening` may hold such a
    response that is already open. If the response lacks the requested ranges, the whole file is requested instead.
    """
    location = found.content.location
    async with AsyncExitStack() as stack:
        if found.entry is None and request.method == "GET" and isinstance(location, FileAtUrl):
            opening = opening or opening_for(asked)
            stack.push_async_callback(opening.aclose)
            found = await blob_finder.pass_through(location, opening)
            if not _has_requested(opening, _requested(found, _headers(found, named), asked)):
                await opening.aclose()
                found = await blob_finder.pass_through(location, await stack.enter_async_context(aclosing(Opening({}))))
        return await _respond_with_version(request, found, blob_finder, asked, _headers(found, named))


def opening_for(asked: Conditions) -> Opening:
    """Return a new `Opening`, which will hold upstream's response for a `GET` with these headers.

    If the file cannot be cached, upstream is asked for one range that covers all of the client's ranges. If the client
    has sent no ranges, or they cannot be combined, upstream is asked for the whole file.
    """
    selection = {}
    if (requested := parse_range(asked["range_"])) is not None and (range_ := as_one(requested)) is not None:
        selection["Range"] = range_
        if asked["if_range"] is not None:
            selection["If-Range"] = asked["if_range"].strip()
    is_conditional = asked["if_none_match"] or asked["if_match"] or asked.get("if_modified_since")
    return Opening(selection, reads_all=requested in (None, (RequestedRange(0, None),)) and not is_conditional)


def _requested(found: Found, headers: Mapping[str, str], asked: Conditions) -> tuple[RequestedRange, ...] | None:
    """Return the ranges that the client wants of this version of the file, or None for the whole file."""
    is_same = conditions.if_range_holds(asked["if_range"], headers.get("ETag"), found.content.stat.last_modified)
    return parse_range(asked["range_"]) if is_same else None


def _has_requested(opening: Opening, requested: tuple[RequestedRange, ...] | None) -> bool:
    """Return whether upstream's response in `opening` contains the `requested` ranges.

    Returns True if `opening` holds no response. The check is needed because some servers ignore `If-Range`, or send
    a shorter range than was requested.
    """
    if opening.held is None or (span := opening.held.body.span) is None:
        return True
    if (size := opening.held.version.size) is None:
        return False
    ranges = resolve(requested, size)
    return span.covers(size) if ranges is None else span.start <= min(ranges).start and max(ranges).stop <= span.stop


def _names_a_version(request: Request, asked: Conditions) -> bool:
    """Return whether the request has a condition that ties it to one version of the file."""
    return bool(asked["if_range"] or asked["if_match"] or "If-Unmodified-Since" in request.headers)


def _is_rest_of_another_response(found: Found, requested: RequestedRange) -> bool:
    """Return whether `requested` resumes a download (`bytes=N-`) of an uncacheable file whose server ignores ranges.

    Upstream would send the whole file again, possibly in another version. The end of that version must not be appended
    to the beginning that the client already has.
    """
    stat = found.content.stat
    is_rest = requested.last is None and (stat.size is None or requested.resolve(stat.size) is not None)
    return is_rest and found.entry is None and not stat.ranged


def _headers(found: Found, named: Mapping[str, str] | None) -> dict[str, str]:
    """Return the response headers that identify and describe this version of the file. A 304 has them too."""
    stat = found.content.stat
    if named is None:
        named = {"ETag" if name == "etag" else name: value for name, value in stat.headers}
    headers = {"Accept-Ranges": "bytes", **named}
    if "ETag" not in headers and found.etag is not None:
        headers["ETag"] = found.etag
    if found.content.digest is not None:
        headers["Docker-Content-Digest"] = str(found.content.digest)
    if stat.last_modified is not None:
        headers["Last-Modified"] = stat.last_modified
    return headers


async def _respond_with_version(
    request: Request, found: Found, blob_finder: ContentAccess | BlobFinder, asked: Conditions, headers: dict[str, str]
) -> Response:
    node, stat = node_of(request), found.content.stat
    if (unmet := _unmet_condition(request, asked, headers, stat.last_modified)) is not None:
        return unmet
    if stat.encoding is not None:
        headers["Content-Encoding"] = stat.encoding
    media_type = stat.media_type or _DEFAULT_TYPE
    if request.method == "HEAD":
        response = Response(headers={**headers, "Content-Type": media_type})
        if stat.size is None:
            # Starlette has set it to 0 for this empty body, but the file's size is unknown.
            del response.headers["Content-Length"]
        else:
            response.headers["Content-Length"] = str(stat.size)
        return response
    requested = _requested(found, headers, asked)
    is_unconditional = not _names_a_version(request, asked)
    if requested and is_unconditional and node.resumes.is_guarded(request.client, found.content, requested[0]):
        if node.resumes.must_refuse(request.client, found.content):
            return problem(412, "the file has changed since this download began; download it again from the start")
        has_other = node.resumes.must_send_all(request.client, found.content)
        if has_other or _is_rest_of_another_response(found, requested[0]):
            requested = None
    if requested is None or requested[0].first == 0:
        node.resumes.begin(request.client, found.content)
    content = FoundContent(found, headers, media_type, "file", blob_finder, node.transfers, resumes=node.resumes)
    node.fast_path.remember(request, content)
    return await content.respond(requested, request.scope)


def _unmet_condition(
    request: Request, asked: Conditions, headers: dict[str, str], last_modified: str | None
) -> Response | None:
    """Return a 412 or 304 with the file's `headers` if a condition of the request does not hold; otherwise None."""
    etag = headers.get("ETag")
    if_match = asked["if_match"]
    # Firefox resumes a download with both If-Match and If-Unmodified-Since, or with only the latter if the file has no
    # ETag.
    unmodified_since = request.headers.get("If-Unmodified-Since") if if_match is None else None
    if not (
        conditions.if_match_holds(if_match, etag)
        and conditions.if_unmodified_since_holds(unmodified_since, last_modified)
    ):
        name = "If-Match" if if_match is not None else "If-Unmodified-Since"
        return problem(412, f"{name} does not match the file's current version", headers=headers)
    if_none_match = asked["if_none_match"]
    if not conditions.if_none_match_holds(if_none_match, etag) or (
        if_none_match is None and not conditions.if_modified_since_holds(asked.get("if_modified_since"), last_modified)
    ):
        return Response(status_code=304, headers=headers)
    return None
