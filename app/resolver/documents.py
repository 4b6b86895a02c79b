"""Stores and fetches *documents* by digest: small content, such as a manifest, that is handled as a whole.

Nodes exchange documents chunk by chunk, like all content. This module never asks upstream, because only its callers
know where a document comes from. A document with `is_private` is cached under a key that includes its source, so that a
request for its digest alone does not find it.
"""

import logging
import sys
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Literal

from app.cache.entry import Entry
from app.cache.layout import Meta
from app.cache.small_content import store, store_aside
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.source import Content, MetadataSource, Stat
from app.download.reader import Reader
from app.errors import PeerdError

log = logging.getLogger(__name__)

_BUFFER_BYTES = 16 << 10


@dataclass(eq=False, repr=False)
class Documents:
    """Stores and fetches the documents of one kind.

    Attributes:
        reader: fetches documents from other nodes into its cache.
        metadata_sources: other nodes, and containerd.
        kind: distinguishes these documents from other content in the cache.
        size_max: in bytes; larger content is not read.
        is_type: returns whether a media type belongs to these documents.
    """

    reader: Reader
    metadata_sources: Sequence[MetadataSource]
    kind: Literal["manifest", "file"]
    size_max: int
    is_type: Callable[[str | None], bool]

    def __post_init__(self) -> None:
        self.cache = self.reader.cache

    async def cached_or_fetched(self, digest: Digest, source: str, *, is_private: bool = False) -> Entry | None:
        """Return the document's entry from this node's cache, or else from a peer or containerd; None if that fails."""
        entry = await self.cached(digest)
        if entry is None and is_private:
            entry = await self._complete(ContentKey.of_private(digest, source))
        return entry or await self.fetched(digest, source, is_private=is_private)

    async def cached(self, digest: Digest) -> Entry | None:
        """Return the document's entry if this node has all of it and it is not corrupt; otherwise None."""
        return await self._complete(ContentKey.of_digest(digest))

    async def _complete(self, key: ContentKey) -> Entry | None:
        entry = self.cache.get(key)
        # An entry of another kind is not read, even if its bytes are a document, because it can be large.
        if entry is None or entry.meta.kind != self.kind or not entry.verified or entry.meta.size > self.size_max:
            return None
        is_right = all([await self.cache.check(entry, index) for index in range(entry.meta.chunks)])
        return entry if is_right else None

    async def fetched(self, digest: Digest, source: str, *, is_private: bool = False) -> Entry | None:
        """Fetch the document from another node or containerd, and return its entry; None if that fails.

        `source` is the upstream server that the document originally comes from (`Meta.source`).
        """
        key = _key(digest, source, is_private=is_private)
        stat = await self._known_to_others(list(dict.fromkeys([key, ContentKey.of_digest(digest)])))
        if stat is None or stat.size is None or stat.media_type is None:
            return None
        claimed = key if is_private else ContentKey.of_unverified(digest, source)
        try:
            entry = self.cache.create_or_scratch(self._meta(claimed, digest, stat.size, stat.media_type, source))
            content = _local(entry)
            with self.reader.reading(content, entry):
                await self.reader.verifier.verify(content, entry)
                if (cached := self.cache.get(key)) is not None and cached.whole:
                    return cached
                # The disk has refused the document, so copy it from memory.
                data = b"".join([buffer async for buffer in self.iter_bytes(entry, 0)])
        except (PeerdError, OSError) as error:
            log.warning("could not fetch document %s from other nodes: %s", digest, error)
            return None
        is_right = Digest.of(data, digest.algorithm) == digest
        return self.save(digest, data, stat.media_type, source, is_private=is_private) if is_right else None

    def save(self, digest: Digest, data: bytes, media_type: str, source: str, *, is_private: bool = False) -> Entry:
        """Store a document whose digest the caller has verified, and return its entry.

        If the document cannot be written to disk, it is only held in memory.
        """
        meta = self._meta(_key(digest, source, is_private=is_private), digest, len(data), media_type, source)
        try:
            return store(self.cache, meta, data)
        except OSError as error:
            log.warning("document %s is served but not cached: %s", digest, error)
            return store_aside(self.cache, meta, data)

    async def iter_bytes(self, entry: Entry, start: int) -> AsyncGenerator[bytes]:
        """Yield the bytes of a document from `start` on, in small buffers, because clients may read slowly.

        Raises PeerdError or OSError.
        """
        with self.reader.reading(_local(entry), entry) as reading:
            if start < entry.meta.size:
                async with aclosing(reading.slices(ByteRange(start, entry.meta.size))) as slices:
                    async for cached in slices:
                        stop = cached.offset + cached.count
                        for offset in range(cached.offset, stop, _BUFFER_BYTES):
                            yield cached.file.read(offset, min(_BUFFER_BYTES, stop - offset))

    async def _known_to_others(self, keys: Sequence[ContentKey]) -> Stat | None:
        """Return the size and media type of a document that other nodes or containerd have; otherwise None."""
        for metadata_source in self.metadata_sources:
            stat = await metadata_source.find(keys)
            if stat is not None and self.is_type(stat.media_type) and 0 < (stat.size or 0) <= self.size_max:
                return stat
        return None

    def _meta(self, key: ContentKey, digest: Digest, size: int, media_type: str, source: str) -> Meta:
        return Meta(key, size, self.cache.chunk_size, digest, media_type=media_type, kind=self.kind, source=source)


def bytes_of(entry: Entry, count_max: int = sys.maxsize) -> bytes:
    """Return the bytes of an entry from `Documents`, but at most the first `count_max`. Raises OSError."""
    stop = min(entry.meta.size, count_max)
    chunks = []
    for index, start in enumerate(range(0, stop, entry.meta.chunk_size)):
        chunks.append(entry.file_of(index).read(start, min(entry.meta.chunk_size, stop - start)))
    return b"".join(chunks)


def _key(digest: Digest, source: str, *, is_private: bool) -> ContentKey:
    return ContentKey.of_private(digest, source) if is_private else ContentKey.of_digest(digest)


def _local(entry: Entry) -> Content:
    """Return a `Content` for the entry that has no location, so that it is never fetched from upstream."""
    meta = entry.meta
    return Content(meta.key, meta.digest, meta.size, Stat(meta.size, None, meta.media_type), None)
