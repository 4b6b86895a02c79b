"""Requests under `/v2` that only the registry itself can answer."""

from fastapi import Request
from starlette.responses import Response

from app.routes.error_responses import oci_error


async def refuse_unknown(request: Request) -> Response:
    """Respond 404 to all other paths under `/v2`, such as the catalogue."""
    message = f"{request.scope['path']} is not mirrored; this node has only manifests, blobs, referrers and tags"
    return oci_error(404, "UNSUPPORTED", message)


async def refuse_write(_request: Request) -> Response:
    """Refuse all writes."""
    return oci_error(
        405, "UNSUPPORTED", "the mirror is read-only; push to the registry instead", headers={"Allow": "GET, HEAD"}
    )
