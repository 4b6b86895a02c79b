"""Requests to a model hub, and the interpretation of its responses."""

import re
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace

from app.content.digest import Digest
from app.content.json_text import parsed
from app.errors import SourceLied, UpstreamUnavailable
from app.hub.response import HubRefused, HubResponse, Streamed
from app.hub.target import Target
from app.upstream.body import content_length
from app.upstream.hub_api import BODY_BYTES_MAX, HubApi, beginning_of, decoded

_SHA256 = re.compile(r"[0-9a-f]{64}")
_OF_BODY = ("Accept-Ranges", "Content-Encoding", "Content-Range", "ETag", "Last-Modified")
_EDITED_BYTES_MAX = 1 << 20


class HubSource:
    """The hub at one URL. Its error responses are raised as HubRefused. `authorization` is the client's own, or None."""

    def __init__(self, url: str, api: HubApi) -> None:
        self.url = url
        self._api = api

    async def commit(self, target: Target, authorization: str | None) -> str:
        """The commit to which the target's revision points.

        For a file, the request is for the file itself, because the description of a gated repository is public, but its files are not.
        """
        if target.is_file:
            response = await self._ask("HEAD", target, authorization)
            if response.status not in (200, 404):
                raise HubRefused(response)
            if commit := response.headers.get("x-repo-commit"):
                return commit
        # The file may not exist, and not all hubs name the commit then.
        match parsed((await self.page(target.description, authorization)).body):
            case {"sha": str(commit)} if commit:
                return commit
        raise SourceLied(f"{self.url} names no commit for {target}, so it does not seem to be a model hub")

    async def page(self, target: Target, authorization: str | None) -> HubResponse:
        """A page of the API. Raises SourceLied if it is not JSON: a login page would be remembered for as long as the commit."""
        response = await self._ask("GET", target, authorization)
        if response.status != 200:
            raise HubRefused(response)
        try:
            parsed(response.body)
        except ValueError as error:
            raise SourceLied(f"{self.url}/{target} is not JSON, so this does not seem to be a model hub") from error
        return response

    async def file(
        self, target: Target, authorization: str | None, known: HubResponse | None
    ) -> tuple[HubResponse, bytes | None]:
        """The hub's response about a file at a commit, and the file's bytes if they are needed to compute its SHA-256.

        A commit never changes, so 404 for a missing file is returned like other responses. Other errors may be temporary, and are raised.
        `known` is an earlier response, whose SHA-256 is still valid if the ETag is the same.
        """
        answer = await self._api.ask("HEAD", f"{self.url}/{target}", authorization)
        response = HubResponse.of(answer.status, answer.headers, b"")
        if response.status != 200:
            if response.status == 404 and response.headers.get("x-error-code") in (None, "EntryNotFound"):
                return response, None
            raise HubRefused(response)
        etag = (answer.headers.get("X-Linked-Etag") or answer.headers.get("ETag", "")).removeprefix("W/").strip('"')
        size, data = _size(answer.headers), None
        digest = Digest("sha256", etag) if _SHA256.fullmatch(etag) else None
        if digest is None and etag and known is not None and known.headers.get("etag") == f'"{etag}"':
            return known, None
        if digest is None:
            answer = await self._api.ask("GET", f"{self.url}/{target}", authorization)
            if answer.status != 200:
                raise HubRefused(HubResponse.of(answer.status, answer.headers, answer.body or b""))
            data = answer.body
        if data is not None:
            if size not in (None, len(data)):
                raise SourceLied(f"{self.url}/{target} has {len(data)} bytes, and the hub said {size}")
            size, digest = len(data), Digest.of(data)
        return HubResponse.of_file(target.revision, etag, size, digest), data

    @asynccontextmanager
    async def passed_on(
        self, method: str, target: str, authorization: str | None, headers: Mapping[str, str], content: bytes | None
    ) -> AsyncIterator[Streamed]:
        """Any other request, whatever the status of its response. Xet is only removed from short pages of the API."""
        url = f"{self.url}/{target}"
        async with self._api.stream(method, url, authorization, headers=headers, content=content) as answer:
            is_json = target.startswith("api/") and "json" in answer.headers.get("Content-Type", "")
            start = b""
            if method == "HEAD" or (is_json and answer.status == 200):
                start, is_whole = await beginning_of(answer.body, _EDITED_BYTES_MAX)
                page = decoded(start, answer.headers, _EDITED_BYTES_MAX) if is_whole and start else None
                if page is not None:
                    response = HubResponse.of(answer.status, answer.headers, page)
                    yield Streamed(
                        replace(response, body=b""), len(response.body), _chained(response.body, answer.body)
                    )
                    return
            response = HubResponse.of(answer.status, answer.headers, b"")
            kept = {name.lower(): answer.headers[name] for name in _OF_BODY if name in answer.headers}
            size = _size(answer.headers) if method == "HEAD" else content_length(answer.headers)
            yield Streamed(replace(response, headers={**response.headers, **kept}), size, _chained(start, answer.body))

    async def _ask(self, method: str, target: Target, authorization: str | None) -> HubResponse:
        """Send a request, and return its response, whatever its status."""
        answer = await self._api.ask(method, f"{self.url}/{target}", authorization)
        if answer.body is None:
            raise UpstreamUnavailable(f"{self.url} answers with more than {BODY_BYTES_MAX} bytes")
        return HubResponse.of(answer.status, answer.headers, answer.body)


async def _chained(start: bytes, rest: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    yield start
    async for piece in rest:
        yield piece


def _size(headers: Mapping[str, str]) -> int | None:
    """The size of a file in bytes; None if the hub does not send it."""
    size = headers.get("X-Linked-Size")
    if size is None and "Location" not in headers and "Content-Encoding" not in headers:
        size = headers.get("Content-Length")
    return int(size) if size and size.isascii() and size.isdigit() and len(size) <= 18 else None
