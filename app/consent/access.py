"""Blobs, manifests and files for clients: describes each request to the gate, and finds what the gate admits."""

from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from typing import TypeVar
from urllib.parse import urlsplit

from app.concurrency.single_flight import SingleFlight
from app.consent.gate import Gate, Subject, Version, WrongSize
from app.consent.outages import SILENT_IMAGE_SECONDS, NoAnswer, Outages, Substitute
from app.consent.rule import ANONYMOUS, Identity, Mode
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.keyed_hash import KeyedHash
from app.content.location import BlobInRegistry, FileAtUrl, ListInRegistry, Location, ManifestInRegistry, Requested
from app.content.manifest_document import plain_type
from app.content.names import Name, Resolution
from app.content.signatures import canonical_url, is_signed
from app.content.source import Delegate, ManifestStat, NoDelegate, Stat
from app.content.url_digest import is_at_registry
from app.errors import (
    ContentUnknown,
    PeerdError,
    SourceLied,
    UpstreamDown,
    UpstreamRefused,
    UpstreamUnavailable,
)
from app.reading.library import Found, Library, Readable
from app.reading.manifests import FoundManifest, Manifests, by_digest
from app.upstream import ListPage, UpstreamSource, normal_registry, normal_repository

T = TypeVar("T")
InRegistry = BlobInRegistry | ManifestInRegistry

_ANY_SIGNATURE = "any"
"""With `--consent cluster` all signatures count as one. That must not make the file public for a later `auto`."""


class Staleness(Enum):
    """When a client accepts a tag that is older than `--tag-ttl`."""

    NEVER = auto()
    """It asks the registry itself next, and may come back if that fails."""

    IN_OUTAGE = auto()
    """It does not say. This node must judge whether the registry is down."""

    ALWAYS = auto()
    """It has already failed to get the tag from the registry."""


class Access:
    """`Library` and `Manifests` behind a gate. `registry_hosts` as in `digest_in_url`."""

    def __init__(
        self,
        gate: Gate,
        outages: Outages,
        library: Library,
        manifests: Manifests,
        upstream: UpstreamSource,
        *,
        registry_hosts: Collection[str],
    ) -> None:
        self.gate = gate
        self.outages = outages
        self._library = library
        self._manifests = manifests
        self._upstream = upstream
        self._registry_hosts = registry_hosts
        self._hash = KeyedHash()
        self._stats: SingleFlight[object, Stat] = SingleFlight()
        self._manifest_stats: SingleFlight[object, ManifestStat] = SingleFlight()

    async def find(self, location: Location) -> Found:
        """Find a blob or file that the client may read. Raises the errors of `Gate.admit`."""
        if isinstance(location, FileAtUrl) and (location.digest is None or self.gate.mode is Mode.UPSTREAM):
            return await self.gate.admit(self._file(replace(location, digest=None)))
        if self.gate.mode is Mode.CLUSTER:
            return await self._library.find(location)
        return await self.gate.admit(self._blob(location))

    async def find_manifest(
        self, location: ManifestInRegistry, staleness: Staleness = Staleness.IN_OUTAGE
    ) -> FoundManifest:
        """Find a manifest that the client may read, by tag or digest. Raises the errors of `Gate.admit`."""
        self._check_registry(location.registry)
        if isinstance(location.reference, Digest):
            if self.gate.mode is Mode.CLUSTER:
                return await self._manifests.find(location)
            return await self.gate.admit(self._manifest(location))
        resolution, failure = await self._resolve(location, staleness)
        if resolution.digest is None:
            raise ContentUnknown(f"{location} was resolved without a digest")
        found = await self.gate.admit(self._manifest(by_digest(location, resolution.digest)))
        if failure is not None:
            self.gate.served_stale("tag", location, self._library.resolver.age_seconds(resolution), failure)
        return found

    async def list_page(self, location: ListInRegistry) -> ListPage:
        """A page of referrers or tags. Lists are not cached, so upstream itself decides about each request.

        This node's credentials count for referrers as they do for manifests: without the referrers API, the same list
        is a manifest. They never count for tags.
        """
        self._check_registry(location.registry)
        client_only = location.subject is None or self.gate.mode is Mode.UPSTREAM
        return await self._upstream.list_page(location, client_only=client_only)

    def reading(self, found: Found, wanted: Sequence[ByteRange]) -> AbstractAsyncContextManager[Readable]:
        """Read ranges of content that `find` has admitted."""
        return self._library.reading(found, wanted)

    async def at_rest(self, found: Found) -> None:
        """As `Library.at_rest`."""
        await self._library.at_rest(found)

    async def public_size(self, location: Requested, delegate: Delegate) -> int | None:
        """Answer `Delegate.public_size` for another node. `delegate` are the nodes that this node may ask in turn."""
        if isinstance(location, ManifestInRegistry):
            return await self.gate.public_size(self._manifest(location), delegate)
        return await self.gate.public_size(self._blob(location), delegate)

    # Tags

    async def _resolve(
        self, location: ManifestInRegistry, staleness: Staleness
    ) -> tuple[Resolution, PeerdError | None]:
        """The resolution of a tag; and if it is an old one, why. The gate still has to admit its manifest."""

        async def ask() -> tuple[Resolution, PeerdError | None]:
            try:
                return await self._manifests.resolve(location), None
            except UpstreamRefused as refusal:
                if location.authorization is None:
                    self.gate.record_refusal(_repository(location), None, refusal)
                raise
            except (UpstreamUnavailable, SourceLied) as error:
                raise NoAnswer(error, is_outage=isinstance(error, UpstreamDown)) from None

        async def last_known() -> Substitute[tuple[Resolution, PeerdError | None]] | None:
            known = None if staleness is Staleness.NEVER else await self._manifests.last_known(location)
            if known is None:
                return None

            async def serve(reason: PeerdError) -> tuple[Resolution, PeerdError | None]:
                return known, reason

            return Substitute(serve, staleness is Staleness.IN_OUTAGE, SILENT_IMAGE_SECONDS, is_reusable=False)

        request = self._hash.of(repr((str(location), location.authorization)))
        return await self.outages.answer(request, location, ask, last_known)

    # Content with a digest

    def _manifest(self, location: ManifestInRegistry) -> Subject[FoundManifest]:
        digest = location.reference
        if not isinstance(digest, Digest):
            raise TypeError(f"{location} names no digest")
        key = ContentKey.of_digest(digest)

        async def find(reported: ManifestStat | None, size: int | None) -> FoundManifest:
            found = await self._manifests.find(location, reported=reported)
            _check_size(location, size, len(found.data))
            return found

        async def ask(identity: Identity) -> Version[FoundManifest]:
            asked = replace(location, authorization=identity.authorization)
            stat = await self._manifest_stats.ask((asked, identity), partial(self._manifest_stat, asked, identity))
            return Version(key, partial(find, stat), stat.size)

        subject = self._by_digest(location, ask, Version(key, partial(find, None)))
        # A registry that is not trusted has sent the manifest itself, which is as good.
        return replace(subject, is_trusted=True, is_open_in_outage=self.gate.mode is Mode.CLUSTER)

    async def _manifest_stat(self, location: ManifestInRegistry, identity: Identity) -> ManifestStat:
        ask = partial(self._upstream.manifest_stat, client_only=not identity.is_node)
        try:
            stat = await ask(location)
        except (ContentUnknown, SourceLied, UpstreamRefused) as error:
            if location.tag is None or (isinstance(error, UpstreamRefused) and error.status == 401):
                raise
            stat = await ask(replace(location, reference=location.tag))  # See `ManifestInRegistry`.
        if stat.digest != location.reference:
            raise SourceLied(f"{location.registry} answers with {stat.digest} for {location}")
        return stat

    def _blob(self, location: Location) -> Subject[Found]:
        if location.digest is None:
            raise TypeError(f"{location} names no digest")
        digest, key = location.digest, ContentKey.of_digest(location.digest)

        async def find(reported: Stat | None, size: int | None) -> Found:
            apart = not subject.is_trusted and await self._is_apart(subject, digest, size)
            found = await self._library.find(location, reported=reported, apart=apart)
            _check_size(location, size, found.content.stat.size)
            return found

        async def ask(identity: Identity) -> Version[Found]:
            asked = replace(location, authorization=identity.authorization)
            request = partial(self._upstream.stat, asked, client_only=not identity.is_node)
            stat = await self._stats.ask((asked, identity), request)
            if _is_page(stat):
                raise SourceLied(f"upstream answers with {plain_type(stat.media_type or '')} for {location}")
            return Version(key, partial(find, stat), stat.size)

        subject: Subject[Found] = self._by_digest(location, ask, Version(key, partial(find, None)))
        return subject

    def _by_digest(
        self, location: Requested, ask: Callable[[Identity], Awaitable[Version[T]]], fixed: Version[T]
    ) -> Subject[T]:
        node = None
        if isinstance(location, FileAtUrl):
            # The digest says which bytes are meant, so any query can only be a signature.
            place, _, query = location.url.partition("?")
            client = Identity(location.authorization, query or None)
            identities = [client] if query else [ANONYMOUS, client]
            scope = Name.of_scope(place)
            is_trusted = is_at_registry(location.url, registry_hosts=self._registry_hosts)
        else:
            self._check_registry(location.registry)
            client = Identity(location.authorization)
            identities = [ANONYMOUS, client]
            node = None if self.gate.mode is Mode.UPSTREAM else partial(self._node_identity, location)
            scope, is_trusted = _repository(location), self._upstream.is_trusted(location.registry)
        return Subject(
            location=replace(location, authorization=None),
            scope=scope,
            client=client,
            identities=list(dict.fromkeys(identities)),
            node=node,
            ask=ask,
            fixed=fixed,
            is_trusted=is_trusted,
        )

    async def _node_identity(self, location: InRegistry) -> Identity | None:
        secret = await self._upstream.node_secret(location)
        return None if secret is None else Identity(secret, is_node=True)

    async def _is_apart(self, subject: Subject[Found], digest: Digest, size: int | None) -> bool:
        """Whether a host that any client may have set up must send the bytes itself: its consent proves nothing."""
        if self._library.cache.get(ContentKey.apart(digest, subject.location.host)) is not None:
            return True
        return not await self.gate.is_shared_with_host(subject, ContentKey.of_digest(digest), size)

    def _check_registry(self, registry: str) -> None:
        if self.gate.mode is Mode.UPSTREAM and not self._upstream.is_trusted(registry):
            raise ContentUnknown(
                f"{registry} is named by neither --hosts nor --registry, so its consent (--consent upstream) does not count"
            )

    # Files without a digest

    def _file(self, location: FileAtUrl) -> Subject[Found]:
        """A URL. Its resolution for a client is upstream's consent, because each client may get another version."""
        library, mode = self._library, self.gate.mode
        signature = _ANY_SIGNATURE if mode is Mode.CLUSTER else urlsplit(location.url).query
        client = Identity(location.authorization, signature if is_signed(location.url) else None)

        async def version_of(asked: FileAtUrl, resolution: Resolution) -> Version[Found]:
            key = await library.key_of(asked, resolution)

            async def find(_size: int | None) -> Found:
                return library.file(asked, resolution, key)

            return Version(key, find, age_seconds=library.resolver.age_seconds(resolution))

        async def ask(identity: Identity) -> Version[Found]:
            asked = replace(location, authorization=identity.authorization)
            if mode is Mode.UPSTREAM:
                seconds = min(library.resolver.ttl_seconds, self.gate.ttl_seconds)
                return await version_of(asked, await library.resolve(asked, NoDelegate(), ttl_seconds=seconds))
            return await version_of(asked, await library.resolve(asked))

        async def last_known(identity: Identity) -> Version[Found] | None:
            known = await library.resolver.last_known(Name.of_url(location.url))
            if known is None:
                return None
            if identity.authorization is not None and known.validator is not None and not known.validator.is_unique:
                # `key_of` would compute this in the queue of accepted credentials, which made-up ones must not delay.
                await library.fingerprints.of(identity.authorization, location.host, is_accepted=False)
            return await version_of(replace(location, authorization=identity.authorization), known)

        return Subject(
            location=replace(location, authorization=None),
            scope=Name.of_scope(canonical_url(location.url)),
            client=client,
            identities=[client],
            ask=ask,
            last_known=last_known,
            stale_kind="file",
        )


def _repository(location: InRegistry) -> Name:
    repository = normal_repository(location.registry, location.repository)
    return Name.of_scope(f"{normal_registry(location.registry)}/{repository}")


def _is_page(stat: Stat) -> bool:
    """Whether a response looks like a page that asks for a login. Others are recognised by their size."""
    media_type = plain_type(stat.media_type or "")
    return media_type == "text/html" or (stat.size is None and media_type not in ("", "application/octet-stream"))


def _check_size(location: Requested, consented: int | None, size: int | None) -> None:
    if consented is not None and consented != size:
        raise WrongSize(
            f"upstream answers with {consented} bytes for {location}, which has {size}: that does not count as consent"
        )
