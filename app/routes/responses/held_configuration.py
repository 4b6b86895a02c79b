"""Holds an image's configuration back from containerd while its pull is pipelined (`app.prepare.pipelining`).

Meanwhile, the layers are requested from the blob route, as a part of containerd's request for the configuration. So
they get the same access check, sources, timeouts and statistics as if containerd had requested them.
"""

import asyncio
from collections.abc import Awaitable
from functools import partial
from typing import Protocol

from fastapi import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from app.containerd.store.api import ContainerdUnavailable
from app.containerd.store.snapshots import Write
from app.content.digest import Digest
from app.content.location import BlobInRegistry
from app.errors import Unobtainable
from app.prepare.image_copy import iter_buffers
from app.prepare.layers import Unsuitable
from app.prepare.pipelining import Pipelining, ServedManifest
from app.response_outcome import ClientLeft
from app.routes.responses.clients import is_containerd
from app.server.messages import SLICE, BodyBrokenOff, Message

BYTE_SECONDS = 2.0
"""containerd gets one byte of the configuration at this interval, or it would cancel the pull for lack of progress.

Pipelining ends when only one byte is left. A configuration of 1,800 bytes lasts for an hour, and most are longer.
"""

_IS_HELD = "peerd.is_held"
"""The key in the ASGI scope of a request whose response is held. Its layers are not, even if one is a configuration."""


class GetBlob(Protocol):
    """The blob route, with all arguments of containerd's request except the digest."""

    def __call__(self, *, digest: str) -> Awaitable[Response]:
        """Return the response with the whole blob."""


def held_if_pipelined(
    pipelining: Pipelining | None, request: Request, location: BlobInRegistry, response: Response, get_blob: GetBlob
) -> Response:
    """Return the `response` for a blob, held back if it is the configuration of a pull that may be pipelined."""
    if pipelining is None or _IS_HELD in request.scope or (manifest := pipelining.manifest_of(location)) is None:
        return response
    is_whole = response.headers.get("Content-Length") == str(manifest.configuration.size)
    if not (is_whole and is_containerd(request.scope["headers"])):
        return response
    request.scope[_IS_HELD] = True
    return _HeldConfiguration(response, pipelining, manifest, get_blob)


class _HeldConfiguration(Response):
    def __init__(self, response: Response, pipelining: Pipelining, manifest: ServedManifest, get_blob: GetBlob) -> None:
        super().__init__(status_code=response.status_code, headers=response.headers)
        self._response = response
        self._pipelining = pipelining
        self._manifest = manifest
        self._get_blob = get_blob

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the headers at once, and the end of the body when pipelining has ended."""
        body = bytearray()

        async def keep(data: bytes) -> None:
            body.extend(data)

        async def send_body(data: bytearray, *, is_last: bool = False) -> None:
            await send({"type": "http.response.body", "body": bytes(data), "more_body": not is_last})

        await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
        await send_body(body)  # Without this empty body, the listener would hold the headers back.
        await self._response(scope, receive, partial(_pass_body, keep))
        work = self._pipelining.begin(self._manifest, bytes(body), partial(self._download, scope, receive))
        try:
            await asyncio.wait([work], timeout=BYTE_SECONDS)
            while not work.done() and len(body) > 1:
                await send_body(body[:1])
                del body[:1]
                await asyncio.wait([work], timeout=BYTE_SECONDS)
        finally:
            work.cancel()
        await asyncio.wait([work])
        await send_body(body, is_last=True)

    async def _download(self, scope: Scope, receive: Receive, layer: Digest, write: Write) -> None:
        try:
            response = await self._get_blob(digest=str(layer))
            await response(scope, receive, partial(_pass_body, write))
        except (BodyBrokenOff, ClientLeft) as error:
            raise Unobtainable(str(error)) from error


async def _pass_body(write: Write, message: Message) -> None:
    """Take an ASGI message of a blob's response in the place of the listener, and pass its bytes to `write`."""
    if message["type"] != SLICE:
        return
    async for buffer in iter_buffers(message["slice"]):
        try:
            await write(buffer)
        except (ContainerdUnavailable, Unsuitable) as error:
            raise ClientLeft(str(error)) from error
        message["sent"](len(buffer))
