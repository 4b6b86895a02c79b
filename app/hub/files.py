"""Finds and reads the bytes of a hub's files, and waits for mirrors that must fetch a file before they send it."""

import asyncio
import copy
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from typing import Self

from cachetools import LRUCache

from app.access.checks.content_access import ContentAccess
from app.cache.hashing import read_buffers
from app.cache.open_file import Slice
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import FileAtUrl
from app.content.login_pages import START_BYTES, Seen
from app.content.names import Resolution
from app.content.requester import Requester
from app.content.validator import Validator
from app.errors import PeerdError, Unobtainable, UpstreamUnavailable
from app.hub.formats import repository_scope
from app.hub.listing import ListedFile
from app.hub.metadata_cache import FILES_REMEMBERED
from app.hub.response import HubResponse
from app.hub.source import HubSource
from app.hub.target import Target
from app.observability.content_labels import Labels
from app.observability.formats import Label
from app.resolver.blobs import BlobFinder, Found


@dataclass(frozen=True, slots=True)
class HubFile:
    """A file of a repository that a client may read.

    Attributes:
        target: the file, at a commit.
        response: the hub's response about the file, with its ETag, size and digest as far as they are known.
        credential: the `Authorization` header to download the file with, or None.
        is_private: whether the hub gives the file only to clients with a token.
        may_be_gated: whether the model's other files may need an approved token, although this file may be public. An
            example is the README of a gated model.
    """

    target: Target
    response: HubResponse
    credential: str | None = field(repr=False)
    is_private: bool
    may_be_gated: bool = False


class HubFiles:
    """Finds the content of a hub's files, after the client has been authorized.

    If the hub has reported neither the digest nor the size of a file, the file is looked up by its URL through
    `access`, like any file that is requested at `/blobs`.
    """

    def __init__(
        self, name: str, source: HubSource, blob_finder: BlobFinder, access: ContentAccess, labels: Labels
    ) -> None:
        self._name = name
        self._labels = labels
        self._source = source
        self._blob_finder = blob_finder
        self.access = access
        self._compared: LRUCache[tuple[Digest, str], Seen] = LRUCache(FILES_REMEMBERED)

    def with_access(self, access: ContentAccess) -> Self:
        """Return a copy of this object that uses another `ContentAccess` for its access checks."""
        files = copy.copy(self)
        files.access = access
        return files

    def location(self, file: HubFile) -> FileAtUrl:
        """Return the URL of a file at the hub, with the credential and all else that is needed to download it."""
        return FileAtUrl(
            f"{self._source.url}/{file.target}",
            file.response.digest,
            file.credential,
            size=file.response.size,
            repository=file.target.repository,
            is_private=file.is_private,
            requester=Requester.NODE,
        )

    async def find(self, file: HubFile) -> Found:
        """Find a file, and label its cache entry with the model's name for `peerd ls`.

        A file gets no label if its model is private or may be gated (restricted to approved tokens), whatever the value
        of `--consent`.
        """
        found = await self._find(file)
        if found.entry is not None and not (file.is_private or file.may_be_gated):
            model = f"{self._name}://{file.target.repository}@{file.target.revision}"
            meta = found.entry.meta
            self._labels.add(Label("model", model, meta.content_id, meta.size), is_anonymous=True)
        return found

    async def _find(self, file: HubFile) -> Found:
        """Find a file by its digest, or else by its URL.

        The URL contains a commit, so it refers to the same file for all tokens.
        """
        location = self.location(file)
        if location.digest is not None:
            scope = repository_scope(self._source.url, file.target)
            return await self.access.find_in_model(location, location.digest, scope)
        if location.size is None:
            return await self.access.find(location)
        key = ContentKey.of_url(location.url, Validator(file.response.headers["etag"], None, None))
        return self._blob_finder.file(location, Resolution(location.size), key)

    async def read[T](self, file: HubFile, read: Callable[[Found], Awaitable[T]], token: str | None = None) -> T:
        """Find a file, call `read` with it, and return the result.

        If the file cannot be downloaded, wait until the hub responds to a request for the file's first byte, and call
        `read` once more. The wait is for mirrors that fetch a whole file before they respond, which can exceed the
        timeout of a chunk request.

        `token` is the client's `Authorization` header. A public file is normally downloaded anonymously. If the hub
        rate-limits that download, the second attempt uses `token`.
        """
        try:
            return await read(await self.find(file))
        except (Unobtainable, UpstreamUnavailable) as error:
            if isinstance(error, UpstreamUnavailable) and error.retry_after_seconds is not None:
                file = replace(file, credential=file.credential or token)
            await self._source.wait_for(file.target, file.credential)
        return await read(await self.find(file))

    async def compare(self, file: HubFile, listed: ListedFile) -> Seen:
        """Compare the cluster's copy of a small file with the size and Git hash in the hub's file list.

        The bytes are read from this node or its peers, not from the hub. If a hash is unknown or the bytes cannot be
        read, all attributes of the result are None.
        """
        if listed.contradicts(file.response):
            return Seen(is_expected=False)
        if (digest := file.response.digest) is None or listed.etag is None:
            return Seen()
        if (seen := self._compared.get((digest, listed.etag))) is None:
            try:
                seen = self._compared[digest, listed.etag] = await self._hashed(await self._find(file), listed)
            except PeerdError, OSError, EOFError:
                return Seen()
        return seen

    async def _hashed(self, found: Found, listed: ListedFile) -> Seen:
        """Read a file from this node or its peers, and compare its Git hash with the hash in the listing."""
        start = bytearray()
        hashed = listed.git_hash()
        at_nodes = replace(found, content=replace(found.content, location=None))

        def add(part: Slice) -> None:
            for data in read_buffers(part.file, ByteRange(part.offset, part.offset + part.count)):
                hashed.update(data)
                start.extend(data[: START_BYTES - len(start)])

        async with self._blob_finder.reading(at_nodes, []) as readable, aclosing(readable.slices(None)) as slices:
            async for part in slices:
                await asyncio.to_thread(add, part)
        return listed.seen(hashed.hexdigest(), bytes(start))
