"""The file proxy: `/blobs/<URL>`, for overlaybd and all other HTTP clients."""

import re
import time
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import replace
from typing import Unpack

from fastapi import Request
from starlette.responses import Response

from app.content import file_headers, freshness
from app.content.location import FileAtUrl
from app.content.url_digest import digest_in_url
from app.download.replaced_files import RESTLESS_CHANGES
from app.errors import ContentChanged, RangeNotSatisfiable
from app.resolver.blobs import Found
from app.routes.file_response import Conditions, opening_for, respond_with_file
from app.routes.file_url import upstream_url
from app.routes.node import NodeServices, node_of
from app.routes.responses.clients import is_overlaybd

_AZURE_VERSION = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")


async def get_file(request: Request, *, authorization: str | None, **asked: Unpack[Conditions]) -> Response:
    """Respond with the file at the URL that follows `/blobs/`; see openapi/peerd.yaml."""
    node = node_of(request)
    url = upstream_url(request.scope["raw_path"], request.scope["query_string"])
    version = request.headers.get("x-ms-version", "")
    cache_control = ", ".join(request.headers.getlist("Cache-Control"))
    location = FileAtUrl(
        url,
        digest_in_url(url, registry_hosts=node.access.registry_hosts),
        authorization,
        headers=file_headers.of_request(request.scope["headers"]),
        azure_version=version if _AZURE_VERSION.fullmatch(version) else None,
        user_agent=request.headers.get("User-Agent"),
        not_before=freshness.of_request(cache_control, request.headers.get("Pragma", ""), now=time.time()),
        requester=node.access.requester,
    )
    asked["range_"] = request.headers.get("x-ms-range", asked["range_"])
    # Try again if upstream replaces the file before its first byte is sent. If that keeps happening, the file is no
    # longer cached, and the last attempt passes upstream's response through.
    for _ in range(RESTLESS_CHANGES):
        with suppress(ContentChanged):
            return await _respond_with_current(request, location, asked)
    return await _respond_with_current(request, location, asked)


async def _respond_with_current(request: Request, location: FileAtUrl, asked: Conditions) -> Response:
    node = node_of(request)
    async with AsyncExitStack() as stack:
        if request.method == "GET":
            location = replace(location, opening=await stack.enter_async_context(aclosing(opening_for(asked))))
        if is_overlaybd(request.scope["headers"]):
            found = await _find_for_overlaybd(node, location)
        else:
            found = await node.access.find(location)
        node.pulls.read(found.content.stat.size)
        if found.content.stat.size == 0 and request.method == "GET" and "x-ms-range" in request.headers:
            raise RangeNotSatisfiable(0)  # Azure's SDKs recognise an empty blob by this.
        return await respond_with_file(request, found, node.access, asked, opening=location.opening)


async def _find_for_overlaybd(node: NodeServices, location: FileAtUrl) -> Found:
    """Find a file for overlaybd. If upstream has denied this credential during prefetching, raise that denial.

    overlaybd renews its credential only after an error status. Without the error, overlaybd could keep reading cached
    bytes with the old credential, and this node could not prefetch the rest of the layer. An incomplete layer cannot be
    verified against its digest, so damaged bytes would stay in the cache.
    """
    found = await node.overlaybd_redirects.unless_failed(location, node.access.find)
    if found.entry is not None and (denial := node.prefetcher.take_denial(found.content, found.entry)) is not None:
        raise denial
    return found
