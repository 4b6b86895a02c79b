"""Finds manifests by tag or digest, and makes sure that they are complete and correct.

Manifests are small, and a pull depends on them. So they are fetched as a whole, verified and parsed before the first
byte is sent. After that they are stored under their digest like other content: cached, advertised, and fetched from
peers chunk by chunk.

A client gets a tag's digest only after its manifest was fetched. After a HEAD request for a tag, containerd pulls the
returned digest, from this node or from the registry. If no source had the manifest for that digest, the pull would
fail, although it would work without peerd.
"""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import KW_ONLY, dataclass, replace
from functools import partial
from typing import Protocol

from cachetools import LRUCache

from app.cache.entry import Entry
from app.concurrency.single_flight import SingleFlight
from app.content.digest import Digest
from app.content.freshness import Reuse
from app.content.location import Login, ManifestInRegistry
from app.content.manifest_document import (
    DOCUMENT_SIZE_MAX,
    MANIFEST_TYPES,
    NotAnImage,
    children,
    is_document_type,
    manifest_type,
)
from app.content.names import DELETED_TAG, Name, Resolution
from app.content.requester import Requester
from app.content.source import ManifestStat, SourceKind
from app.download.reader import Reader
from app.errors import ContentUnknown, DigestMismatch, PeerdError, UpstreamDenied, UpstreamUnavailable
from app.resolver.blobs import Sources, at_no_node
from app.resolver.documents import Documents, bytes_of
from app.resolver.resolver import Resolver, Usable
from app.resolver.tag_answers import TagAnswers

log = logging.getLogger(__name__)

SIZES_MAX = 20_000


@dataclass(frozen=True, slots=True)
class FoundManifest:
    """A verified manifest that this node has.

    If it was requested by tag, `seen_at` is when upstream resolved the tag, in seconds since the epoch.
    `is_stale` says that upstream has not confirmed the tag for this request.
    """

    digest: Digest
    media_type: str
    data: bytes
    entry: Entry
    seen_at: float = 0.0
    is_stale: bool = False


class Origins(Protocol):
    """Knows whether the cluster's copy of a manifest may be served for a registry, which can claim any digest."""

    async def vouches(self, location: ManifestInRegistry, digest: Digest) -> bool:  # noqa: ARG002
        """Return whether the copy has come from the registry, or is public. If not, the registry must send it."""
        return True

    def note_sent(self, location: ManifestInRegistry, digest: Digest) -> None:  # noqa: ARG002
        """Record that the registry has sent the manifest."""
        return


class _AnyOrigin(Origins):
    """Lets each copy be served for each registry."""


@dataclass(eq=False, repr=False)
class Manifests:
    """Finds, verifies and stores manifests and image indexes.

    A tag's resolution is reused for `tag_seconds`. `shares_imports` says that a tag may resolve to an image that was
    imported into some node's containerd. `app.access` sets `origins`, and `download`, which chooses the identity for
    the download of a manifest.
    """

    _reader: Reader
    _resolver: Resolver
    _sources: Sources
    answers: TagAnswers
    _: KW_ONLY
    pull_through: bool
    tag_seconds: float = 0.0
    shares_imports: bool = False

    def __post_init__(self) -> None:
        self.origins: Origins = _AnyOrigin()
        self.download: Callable[[ManifestInRegistry], Awaitable[tuple[bytes, str]]] = self._sources.upstream.manifest
        # By repository, because a manifest can claim a wrong size for a blob that other repositories have too.
        self.blob_sizes: LRUCache[tuple[str, str, Digest], int] = LRUCache(SIZES_MAX)
        others = self._sources.metadata_sources
        self._documents = Documents(
            self._reader, others, kind="manifest", size_max=DOCUMENT_SIZE_MAX, is_type=is_document_type
        )
        self._asking: SingleFlight[tuple[object, ...], FoundManifest] = SingleFlight()

    async def resolve(self, location: ManifestInRegistry) -> Resolution:
        """Return the current resolution of a tag, and have its manifest. Raises the same errors as `find`."""
        if not self.pull_through:
            raise ContentUnknown(
                "only upstream can resolve a tag, and this node does not fetch from registries (--no-pull-through)"
            )
        name = name_of(location)
        credential = location.requester.cache_key(location.authorization, location.as_node)
        is_shared = location.requester is Requester.NODE and location.authorization is None and not location.as_node

        async def ask_upstream() -> Resolution:
            stat = await self._sources.upstream.manifest_stat(location)
            if stat.data is not None:
                self._save(location, stat.digest, stat.data, stat.media_type)
            return Resolution(stat.size, digest=stat.digest, media_type=stat.media_type)

        current = await self._resolver.resolve(
            name,
            (location, location.login.stops_at_challenge),
            ask_upstream,
            credential=None if is_shared else credential,
            reuse=Reuse(self.tag_seconds),
            asks_alone=not self.tag_seconds,  # A request that is in progress may have begun before the tag has moved.
            shows_deletion=False,
        )
        if current.digest is None:
            raise ContentUnknown(f"{location} was resolved without a digest")
        # The tag has this answer even if the manifest cannot be downloaded, as during a rate limit.
        self.answers.announce(name, self._resolver.remembered(name) or current)
        found = await self.find(by_digest(location, current.digest))
        return replace(current, size=len(found.data), media_type=found.media_type)

    async def note_deleted(self, location: ManifestInRegistry, at: float) -> None:
        """Record that the registry no longer had a tag at this time, in seconds since the epoch."""
        await self.answers.take(name_of(location), replace(DELETED_TAG, seen_at=at))

    async def last_known(self, location: ManifestInRegistry, is_here: Usable) -> Resolution | None:
        """Return what a tag resolves to without upstream: the newest answer that any node has heard.

        The result is None if that answer is a deletion, if no node has its manifest, or with `--no-pull-through`.

        A kept tag resolves to the kept version instead, unless the answer is a newer image that is complete, which
        `is_here` tells. An entry `tag@digest` does not follow its tag, so for such an entry
        it is enough that some node's containerd has the image.
        """
        if not self.pull_through:
            return None
        name, usable = name_of(location), partial(self._is_usable, location)
        answer = await self.answers.newest(name)
        kept = await self._resolver.known(Name.of_kept(name), thorough=True)
        in_containerd = self._in_containerd(name, was_named=bool(answer or kept))
        heard = [answer, *[await self._resolver.last_known(one, usable, thorough=True) for one in in_containerd]]
        newest = max(filter(None, heard), key=lambda one: one.seen_at, default=None)
        pinned = [] if kept else await self._resolver.known(Name.of_kept(Name.of_deleted(name)), thorough=True)
        candidates = kept or pinned
        if newest is not None:
            pulled = await self._resolver.known(Name.of_pulled(name), thorough=True) if pinned else []
            is_newer = not kept or newest.seen_at > kept[0].seen_at
            if not candidates or any(map(newest.agrees_with, pulled)) or (is_newer and await is_here(newest)):
                candidates = [newest, *candidates]
        for one in candidates:
            if await usable(one):
                return one
        return None

    async def last_pulled(self, location: ManifestInRegistry) -> Resolution | None:
        """Return the newest answer that any node has heard for a tag, if some node's containerd has that image."""
        name = name_of(location)
        if (answer := await self.answers.newest(name)) is None or answer.digest is None:
            return None
        pulled = await self._resolver.known(Name.of_pulled(name), thorough=True)
        return answer if any(map(answer.agrees_with, pulled)) else None

    def _in_containerd(self, tag: Name, *, was_named: bool) -> list[Name]:
        """Return the names under which containerd's images count for a tag.

        Anyone with access to a node can set such a name, so none counts once the registry has given an answer. But in
        an air gap, imports take the registry's place.
        """
        if self.shares_imports:
            return [Name.of_pulled(tag), Name.of_imported(tag)]
        return [] if was_named else [Name.of_pulled(tag)]

    async def note_sample(self, scope: Name, image: FoundManifest) -> None:
        """Remember the image that was last pulled from a repository, so that access to it can be checked again."""
        sample = Resolution(None, image.digest)
        if self._resolver.remembered(Name.of_sample(scope)) != sample:
            await self._resolver.note(Name.of_sample(scope), sample)

    async def sample(self, scope: Name) -> Digest | None:
        """Return the digest of an image that some node has recently pulled from a repository, or None."""
        return next((one.digest for one in await self._resolver.known(Name.of_sample(scope))), None)

    async def is_imported(self, location: ManifestInRegistry) -> bool:
        """Return whether some node has imported an image with this tag, which is not shared."""
        return not self.shares_imports and bool(await self._resolver.known(Name.of_imported(name_of(location))))

    async def last_seen(self, location: ManifestInRegistry) -> Resolution | None:
        """Return a resolution of the tag, even if upstream has deleted the tag; None if no node has a manifest for it.

        Upstream is not asked. Versions that nodes store for the operator's keep list come first, then those that the
        registry has named, and then those in containerd, imports included. Unlike `last_known`, this stores nothing.
        """
        name = name_of(location)
        given = name, Name.of_deleted(name)
        for names in (map(Name.of_kept, given), given, (Name.of_pulled(name), Name.of_imported(name))):
            for found in await self._resolver.known(*names):
                if await self._is_usable(location, found):
                    return found
        return None

    async def last_seen_unless_replaced(self, location: ManifestInRegistry) -> Resolution | None:
        """Return `last_seen`, unless the registry has since named another image, which no node has.

        Keeping the earlier image would make the tag resolve to it again. One that is kept already stays.
        """
        name = name_of(location)
        if (seen := await self.last_seen(location)) is None or (answer := await self.answers.newest(name)) is None:
            return seen
        if answer.digest in (None, seen.digest) or answer.seen_at <= seen.seen_at:
            return seen
        kept = await self._resolver.known(Name.of_kept(name), Name.of_kept(Name.of_deleted(name)))
        return seen if seen in kept else None

    async def _is_usable(self, location: ManifestInRegistry, resolution: Resolution) -> bool:
        """Return whether some node has a resolution's manifest."""
        return resolution.digest is not None and await self._from_cluster(location, resolution.digest) is not None

    async def find(self, location: ManifestInRegistry, *, reported: ManifestStat | None = None) -> FoundManifest:
        """Return the manifest with the digest in `location`, after fetching and verifying it if necessary.

        `reported` is a response about the manifest that upstream has already given. If that response includes the
        manifest's bytes, nothing is fetched.

        Raises:
            ContentUnknown, UpstreamError: the manifest was not found, or upstream reported this error.
            SourceLied, DigestMismatch: upstream sent something else.
        """
        digest = location.reference
        if not isinstance(digest, Digest):
            raise TypeError(f"{location} names no digest")
        if reported is not None and reported.data is not None:
            return self._save(location, digest, reported.data, reported.media_type)
        try:
            return await self._asking.ask((location, location.authorization), partial(self._find, location, digest))
        except PeerdError:
            if location.tag is not None:  # The tag may refer to another manifest by now.
                await self._resolver.expire(name_of(replace(location, reference=location.tag)))
            raise

    async def stat_or_download(self, location: ManifestInRegistry, *, digest: Digest) -> ManifestStat:
        """Ask the registry about a manifest with the location's identity. If no node has it, download it instead."""
        upstream, pinned = self._sources.upstream, replace(location, reference=digest)
        if self.pull_through and not (location.peers_only or await self.origins.vouches(location, digest)):
            async with self._sources.turns.manifest(pinned) as of_first_node:
                if of_first_node is None:
                    data, media_type = await upstream.manifest(location)
                    if (sent := Digest.of(data, digest.algorithm)) == digest:
                        self._save(location, digest, data, media_type)
                    return ManifestStat(sent, media_type, len(data), data)
        return await upstream.manifest_stat(location)

    async def _find(self, location: ManifestInRegistry, digest: Digest) -> FoundManifest:
        if (found := await self._from_cluster(location, digest)) is not None:
            return found
        if location.peers_only or not self.pull_through:
            raise at_no_node(digest, pull_through=self.pull_through)
        async with self._sources.turns.manifest(location) as of_first_node:
            if of_first_node is not None:
                try:
                    found = self._save(location, digest, *of_first_node)
                except (DigestMismatch, NotAnImage) as error:
                    log.warning("%s: another node sent something else (%s); upstream is asked", location, error)
                else:
                    found.entry.came_from(0, SourceKind.PEER)
            return found or await self._from_upstream(location, digest)

    async def _from_cluster(self, location: ManifestInRegistry, digest: Digest) -> FoundManifest | None:
        """Return a manifest from the cache, containerd or a peer; None if no copy may be served for the registry."""
        if await self.origins.vouches(location, digest):
            for get in (self._documents.cached, partial(self._documents.fetched, source=location.registry)):
                if (entry := await get(digest)) is not None and (found := self._read(location, digest, entry)):
                    return found
        return None

    def _read(self, location: ManifestInRegistry, digest: Digest, entry: Entry) -> FoundManifest | None:
        """Read a manifest from its cache entry; return None if the entry is unreadable or is not a manifest.

        An entry that is not a manifest, such as a login page, is deleted.
        """
        try:
            return self._found(location, digest, bytes_of(entry), entry.meta.media_type or "", entry)
        except OSError as error:
            log.warning("the manifest %s cannot be read: %s; it is fetched again", digest, error)
        except NotAnImage as error:
            log.warning("%s was cached as a manifest but is not one: %s; it is deleted", digest, error)
            self._documents.cache.forget(entry)
        return None

    def _found(
        self, location: ManifestInRegistry, digest: Digest, data: bytes, media_type: str, entry: Entry
    ) -> FoundManifest:
        """Parse a manifest, and remember the sizes of its blobs. Raises NotAnImage."""
        media_type = manifest_type(data, media_type, digest)
        # The client will request these blobs next, and upstream need not be asked for their sizes then.
        for blob in children(data, media_type) if media_type in MANIFEST_TYPES else ():
            self.blob_sizes[location.registry, location.repository, blob.digest] = blob.size
        return FoundManifest(digest, media_type, data, entry)

    async def _from_upstream(self, location: ManifestInRegistry, digest: Digest) -> FoundManifest:
        try:
            return self._save(location, digest, *await self.download(location))
        except PeerdError as error:
            is_busy = isinstance(error, UpstreamUnavailable) and error.retry_after_seconds is not None
            # The tag must not become a way around a block, such as Harbor's for a vulnerable private image.
            is_blocked = isinstance(error, UpstreamDenied) and error.status in (401, 403, 412)
            if location.tag is None or is_busy or (is_blocked and (location.authorization or location.as_node)):
                raise
            log.info("%s; requesting its tag %s instead", error, location.tag)
        return self._save(location, digest, *await self.download(replace(location, reference=location.tag)))

    def _save(self, location: ManifestInRegistry, digest: Digest, data: bytes, media_type: str) -> FoundManifest:
        """Store a manifest that was received whole. Raises DigestMismatch, NotAnImage."""
        got = Digest.of(data, digest.algorithm)
        if got != digest:
            raise DigestMismatch(f"{location.registry} sent {got} for the manifest {digest}")
        media_type = manifest_type(data, media_type, digest)
        entry = self._documents.save(digest, data, media_type, location.registry)
        self.origins.note_sent(location, digest)
        return self._found(location, digest, data, media_type, entry)


def name_of(location: ManifestInRegistry) -> Name:
    """Return the name under which the resolutions of the tag in `location` are stored."""
    return Name.of_tag(location.registry, location.repository, str(location.reference))


def by_digest(location: ManifestInRegistry, digest: Digest) -> ManifestInRegistry:
    """Return the location of the manifest with `digest`, to which the tag in `location` was resolved."""
    return replace(location, reference=digest, tag=str(location.reference), login=Login())
