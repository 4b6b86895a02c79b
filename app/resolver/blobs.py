"""Finds the blob or file that a client requested, and opens it for reading.

The size and the content key must be known before the first byte is sent. The cheapest source is asked first: this
node's cache, then other nodes and containerd, then upstream. The chosen key decides which clients share the content
(`app.content.key`).
"""

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import Protocol

from app.cache.entry import Entry
from app.cache.layout import CHUNKS_MAX, Meta
from app.cache.open_file import Slice
from app.concurrency.single_flight import SingleFlight
from app.content import freshness
from app.content.byte_range import ByteRange, chunk_count
from app.content.digest import Digest
from app.content.freshness import Reuse
from app.content.key import ContentKey
from app.content.location import BlobInRegistry, FileAtUrl, Location
from app.content.manifest_document import is_document_type
from app.content.names import Name, Resolution
from app.content.opening import Opening
from app.content.requester import Requester
from app.content.source import Content, MetadataSource, NoTurns, PeerTrace, SourceSelector, Stat, Turns, Upstream
from app.download.bandwidth_limit import BandwidthLimits
from app.download.openings import Openings
from app.download.reader import Reader
from app.download.uncached import Uncached
from app.errors import ContentUnknown
from app.resolver.file_keys import FileKeys
from app.resolver.file_versions import FileVersions
from app.resolver.fingerprints import Fingerprints
from app.resolver.resolver import Resolver
from app.resolver.tag_answers import NoTagPeers, TagPeers


@dataclass(frozen=True, slots=True)
class Sources:
    """The interfaces through which this package and `app.download` reach containerd, other nodes and upstream.

    The defaults are for a node without peers.
    """

    upstream: Upstream
    selector: SourceSelector
    metadata_sources: Sequence[MetadataSource]
    limits: BandwidthLimits
    turns: Turns = field(default_factory=NoTurns)
    announce_replaced: Callable[[Name, ContentKey], Awaitable[None]] | None = None
    find_trace: Callable[[Content], Awaitable[PeerTrace | None]] | None = None
    tag_peers: TagPeers = field(default_factory=NoTagPeers)


class Readable(Protocol):
    """Content that a route can send to a client."""

    def progress(self) -> int:
        """Return how many bytes of the content have been received."""

    def activity(self) -> object:
        """Return a value that keeps changing unless the download has stalled. Timeouts compare successive values."""

    def slices(self, wanted: ByteRange | None) -> AsyncGenerator[Slice]:
        """Yield the bytes of `wanted` in order. None means all bytes, as for a file of unknown size."""


@dataclass(frozen=True, slots=True)
class Found:
    """A blob or file that is ready to be opened with `BlobFinder.reading`.

    Attributes:
        content: its key, size and location.
        entry: its cache entry; None if it cannot be cached.
        opening: holds upstream's open response, if the file cannot be cached and that response will be passed on to
            the client.
        seen_at: for a file, when upstream reported this version, in seconds since the epoch.
    """

    content: Content
    entry: Entry | None
    opening: Opening | None = None
    seen_at: float = 0.0

    @property
    def etag(self) -> str | None:
        """The ETag for clients: upstream's ETag if the file has a validator, else the quoted digest, if any."""
        if (validator := self.content.stat.validator) is not None:
            return validator.etag
        return None if self.content.digest is None else f'"{self.content.digest}"'


def at_no_node(digest: Digest, *, pull_through: bool) -> ContentUnknown:
    """Return the error to raise if no node has the content, and the request may not use upstream."""
    cause = "" if pull_through else ", and this node does not fetch from registries (--no-pull-through)"
    return ContentUnknown(f"no node has {digest}{cause}")


@dataclass(eq=False, repr=False)
class BlobFinder:
    """Finds and opens blobs and files. It does not check access: `app.access` does that first.

    Attributes:
        known_sizes: the blob sizes from recent manifests, by registry, repository and digest.
        checks_signatures: whether upstream is asked again when a signed URL comes with a different signature. If False,
            upstream's response for one signature is reused for all signatures.
        serves_blobs_as_files: whether a URL may be served from a cached blob that is known to have the same bytes, for
            example because a registry redirects to that URL.
        on_file: called by `find_version` for each file that is cached under its URL, and not served from a blob.
    """

    _reader: Reader
    resolver: Resolver
    _sources: Sources
    known_sizes: Mapping[tuple[str, str, Digest], int]
    _: KW_ONLY
    pull_through: bool
    checks_signatures: bool = True
    serves_blobs_as_files: bool = True
    on_file: Callable[[Content, Entry], None] = lambda _content, _entry: None

    def __post_init__(self) -> None:
        reader, upstream = self._reader, self._sources.upstream
        self.cache = reader.cache
        self.fingerprints = Fingerprints()
        self.keys = FileKeys(self.cache, self.resolver, self.fingerprints)
        self.key_of = self.keys.key_of
        self.turns = self._sources.turns
        self.openings = Openings(self._sources.limits, self.turns, self.cache.chunk_size)
        self._uncached = Uncached(self.cache, upstream, reader.downloader)
        self._versions = FileVersions(upstream, reader.replaced, self.resolver, self.keys, self.openings, self.turns)
        self._asking: SingleFlight[tuple[object, ...], Stat] = SingleFlight()

    # Blobs and files

    async def find(self, location: Location, *, reported: Stat | None = None, apart: str | None = None) -> Found:
        """Find the size and version of the blob or file at `location`.

        Args:
            location: where upstream has the content, with the client's credential.
            reported: what upstream has just reported about a location with a digest, so that it is not asked again.
            apart: if set, only content that came from this host or URL is used, and not other cached content with the
                same digest (`ContentKey.apart`).

        Raises:
            ContentUnknown, UpstreamError: the content was not found, or upstream reported this error.
        """
        if location.digest is not None:
            return await self._find_by_digest(location, location.digest, reported, apart=apart)
        if isinstance(location, FileAtUrl):
            return await self._find_by_url(location)
        raise TypeError(f"{location} names neither a digest nor a URL")

    async def _find_by_digest(
        self, location: Location, digest: Digest, reported: Stat | None, *, apart: str | None
    ) -> Found:
        is_private = isinstance(location, FileAtUrl) and location.is_private
        claimed = (ContentKey.of_private if is_private else ContentKey.of_unverified)(digest, location.host)
        keys = [ContentKey.of_digest(digest), claimed]
        if apart:  # A private key is already the host's own, and must stay out of reach of the host's other URLs.
            keys = [claimed if is_private else ContentKey.apart(digest, apart)]
        for key in keys:
            entry = self.cache.get(key)
            if entry is not None and entry.is_deleted():
                self.cache.forget(entry)
            elif entry is not None and key == keys[-1] and not entry.is_begun:
                # No bytes confirm this entry's size, which may come from a wrong manifest in another repository.
                continue
            elif entry is not None and not (entry.meta.kind == "manifest" and isinstance(location, BlobInRegistry)):
                return Found(self._content(entry, location), entry)
        # Only requests with the same credential share a lookup, because a denial applies to that credential alone.
        access = (keys[-1], location, location.authorization)
        stat = await self._asking.ask(access, lambda: self._look_up_digest(location, digest, keys, reported))
        if stat.encoding is None:
            return self._create_entry(keys[-1], digest, stat, location)
        # Nothing tells whether the digest is that of the encoded or of the decoded bytes.
        if isinstance(location, FileAtUrl):
            return await self._find_by_url(replace(location, digest=None))
        raise ContentUnknown(f"{location.registry} sends {digest} with Content-Encoding {stat.encoding[:32]!r}")

    async def _look_up_digest(
        self, location: Location, digest: Digest, keys: Sequence[ContentKey], reported: Stat | None
    ) -> Stat:
        size = self.known_size(location, digest)
        stat = None if size is None else Stat(size, None)
        if stat is None and not self._reader.downloader.is_suspect(keys[-1]):
            stat = await self.resolver.stat_at_others(*keys)
            # Registries store manifests and blobs separately, even if their bytes are equal. So only upstream knows
            # whether it also has this manifest as a blob.
            if stat is not None and isinstance(location, BlobInRegistry) and is_document_type(stat.media_type):
                stat = None
        if stat is None and self._may_ask(location):
            stat = reported or await self._sources.upstream.stat(location)
        if stat is None:
            raise at_no_node(digest, pull_through=self.pull_through)
        # The digest identifies the content better than the host's validator, which can change with each redirect of a
        # registry.
        return Stat(stat.size, None, stat.media_type, stat.ranged, encoding=stat.encoding)

    def known_size(self, location: Location, digest: Digest) -> int | None:
        """Return the blob's size if it is known from a recently read manifest or from a model hub; otherwise None."""
        if isinstance(location, FileAtUrl):
            return location.size
        return self.known_sizes.get((location.registry, location.repository, digest))

    async def resolve(self, location: FileAtUrl, *, reuse: Reuse | None = None, is_trial: bool = False) -> Resolution:
        """Return the current version of a URL, as upstream reports it to this client.

        `reuse` overrides `--tag-ttl`.

        `is_trial` marks a request that only tests whether request headers change upstream's response. Its result may
        not be valid for other clients, so the result is not stored on disk. The same applies if `location` has headers
        from the client.
        """
        is_trial = is_trial or bool(location.headers)
        name = Name.of_url(location.url)
        replaced = self._reader.replaced

        async def ask_upstream() -> Resolution:
            found = await self._versions.ask(location)
            # With headers, computing the key would need a slow fingerprint of headers that may not matter.
            if not location.headers and (key := await self.key_of(location, found)) is not None:
                replaced.discard(key)
            return found

        return await self.resolver.resolve(
            name,
            location,
            ask_upstream,
            credential=self._request_key(location),
            reuse=reuse,
            is_trial=is_trial,
            asks_alone=location.not_before is not None or self._versions.is_uncacheable(location),
            shows_deletion=location.credential is None and not location.is_signed,
        )

    async def fresh(self, location: FileAtUrl, reuse: Reuse) -> Resolution | None:
        """Return the cached resolution of the URL for this client; None if there is none that is still fresh."""
        return await self.resolver.fresh(Name.of_url(location.url), self._request_key(location), reuse)

    def _request_key(self, location: FileAtUrl) -> str | None:
        """Return a cache key for the request. Requests for this URL share a resolution only if their keys are equal.

        Returns None for the node's own requests without a credential or signature.
        """
        signature = (location.url if self.checks_signatures else "any") if location.is_signed else None
        if location.credential is None and signature is None and location.requester is Requester.NODE:
            return None
        return location.requester.cache_key(location.credential, signature)

    async def find_version(self, location: FileAtUrl, version: Resolution, key: ContentKey | None) -> Found:
        """Return the content and the cache entry for one version of a URL. `key` is the version's key from `key_of`.

        If the file is known to have the same bytes as a blob that some node has, that blob is returned instead.
        """
        if key is not None and (blob := await self._as_blob(location, version, key)) is not None:
            return replace(blob, seen_at=version.seen_at)
        found = self.file(location, version, key)
        if found.entry is not None:
            self.on_file(found.content, found.entry)
        return replace(found, seen_at=version.seen_at)

    async def _as_blob(self, location: FileAtUrl, version: Resolution, key: ContentKey) -> Found | None:
        if not self.serves_blobs_as_files or self.keys.is_here(key):
            return None
        digest = await self.keys.blob_of(location, key)
        if digest is None or version.size is None:
            return None
        # The size must be the blob's real size. With a smaller size, peers would send the beginning of any blob.
        is_held = self.keys.has_blob(digest, location.host)
        if not is_held and await self.keys.size_at_others(ContentKey.of_digest(digest)) != version.size:
            return None
        named = replace(location, digest=digest, size=version.size)
        blob = await self._find_by_digest(named, digest, None, apart=None)
        if blob.content.size != version.size:
            return None
        # Clients get the headers of the URL, which must not depend on where its bytes come from.
        return replace(blob, content=replace(blob.content, stat=self._stat_of(version)))

    def file(self, location: FileAtUrl, version: Resolution, key: ContentKey | None) -> Found:
        """Return the `Found` for one version of a URL. It has a cache entry under `key`, unless `key` is None.

        Unlike `find_version`, this does not look for a cached blob that has the same bytes.
        """
        stat = self._stat_of(version)
        if key is None:
            return Found(Content(ContentKey("passing"), None, stat.size or 0, stat, location), None)
        return self._create_entry(key, None, stat, location)

    async def pass_through(self, location: FileAtUrl, opening: Opening) -> Found:
        """Return a `Found` for a file that cannot be cached. `reading` will pass upstream's response on to the client.

        If `opening` does not hold an open response yet, upstream is asked for one. Raises the errors of `find`.
        """
        response = await self._versions.response_in(opening, location)
        return replace(self.file(location, response.version, None), opening=opening)

    def _stat_of(self, version: Resolution) -> Stat:
        """Return a version's size and headers for a response to a client, with caching headers for its current age."""
        allowed = version.allowed
        return Stat(
            version.size,
            version.validator,
            version.media_type,
            version.ranged,
            version.last_modified,
            version.encoding,
            freshness.for_client(version.headers, allowed, self.resolver.age_seconds(version)),
            allowed,
        )

    async def _find_by_url(self, location: FileAtUrl) -> Found:
        version = await self.resolve(location)
        return await self.find_version(location, version, await self.key_of(location, version))

    def _may_ask(self, location: Location) -> bool:
        return isinstance(location, FileAtUrl) or (self.pull_through and not location.peers_only)

    def _create_entry(self, key: ContentKey, digest: Digest | None, stat: Stat, location: Location) -> Found:
        """Create the cache entry for a blob or file, and return the content together with its entry.

        There are three special cases:

        - The size is unknown, or a file is too large: the result has no entry.
        - A blob is too large: ContentUnknown is raised, because the blob could not be verified.
        - The disk fails: the result has a temporary entry.
        """
        if stat.size is None or chunk_count(stat.size, self.cache.chunk_size) > CHUNKS_MAX:
            if stat.size is not None and digest is not None:
                raise ContentUnknown(f"{key} reportedly has {stat.size} bytes, more than this node can verify")
            return Found(Content(key, None, stat.size or 0, stat, location), None)
        meta = Meta(
            key,
            stat.size,
            self.cache.chunk_size,
            digest,
            media_type=stat.media_type,
            validator=stat.validator,
            last_modified=stat.last_modified,
            kind="blob" if isinstance(location, BlobInRegistry) else "file",
            source=location.host,
        )
        entry = self.cache.create_or_scratch(meta)
        return Found(self._content(entry, location, stat), entry)

    def _content(self, entry: Entry, location: Location | None, stat: Stat | None = None) -> Content:
        meta = entry.meta
        if stat is None:
            stat = Stat(meta.size, meta.validator, meta.media_type, last_modified=meta.last_modified)
        asked = location if location is not None and self._may_ask(location) else None
        return Content(meta.key, meta.digest, meta.size, stat, asked)

    @asynccontextmanager
    async def reading(self, found: Found, wanted: Sequence[ByteRange]) -> AsyncIterator[Readable]:
        """Open the blob or file for one client, within an `async with` block.

        `wanted` has the ranges that will be read. It is empty if the client reads a whole file whose size is unknown.
        """
        if found.entry is not None:
            with self._reader.reading(found.content, found.entry) as reading:
                if not found.content.size:
                    # An empty file has no chunks whose fetch would verify it.
                    await self._reader.verifier.verify(found.content, found.entry)
                yield reading
            return
        body = None if found.opening is None else found.opening.take()
        async with self._uncached.reading(found.content, wanted, body) as passing:
            yield passing

    async def at_rest(self, found: Found) -> None:
        """Wait until the chunks that are being fetched are cached or have failed.

        For content on the operator's keep list, also wait until any chunks that are only in containerd's file have been
        copied to the cache. Raises NotCached if those chunks cannot be written to disk.
        """
        if found.entry is not None:
            await self._reader.downloader.at_rest(found.entry)
            await self.cache.transit.wait_if_kept(found.entry)
