"""Blobs, manifests and files for clients: describes each request to the gate, and finds what the gate admits."""

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from typing import TypeVar
from urllib.parse import urlsplit

from app.consent.authorities import BlobAuthority, FileAuthority, Lookups, ManifestAuthority, ResolvedFile
from app.consent.formats import ANY_SIGNATURE, Reach, copied_in
from app.consent.gate import Gate
from app.consent.outages import SILENT_IMAGE_SECONDS, Fallback, NoAnswer, Outages
from app.consent.repositories import Repositories, full_name
from app.consent.rule import ANONYMOUS, Identity, Mode, reach_of
from app.consent.subject import Subject, Version
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.keyed_hash import KeyedHash
from app.content.location import BlobInRegistry, FileAtUrl, ListInRegistry, Location, ManifestInRegistry, Requested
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
    UpstreamRejected,
    UpstreamUnavailable,
)
from app.observability.formats import Label
from app.observability.labels import Labels
from app.reading.library import Found, Library
from app.reading.manifests import FoundManifest, Manifests, by_digest
from app.upstream import ListPage, UpstreamSource

T = TypeVar("T")
InRegistry = BlobInRegistry | ManifestInRegistry


class Staleness(Enum):
    """When a client accepts a tag that is older than `--tag-ttl`."""

    NEVER = auto()
    """It asks the registry itself next, and may come back if that fails."""

    IN_OUTAGE = auto()
    """It does not say. This node must judge whether the registry is down."""

    ALWAYS = auto()
    """It has already failed to get the tag from the registry."""


class Access:
    """`Library` and `Manifests` behind a gate. Admitted images and files get labels; manifests list the layers."""

    def __init__(
        self,
        gate: Gate,
        outages: Outages,
        library: Library,
        manifests: Manifests,
        upstream: UpstreamSource,
        labels: Labels,
        repositories: Repositories,
    ) -> None:
        self.repositories = repositories
        self._labels = labels
        self.gate = gate
        self.outages = outages
        self._library = library
        self._manifests = manifests
        self._upstream = upstream
        self.registry_hosts = upstream.registry_hosts
        # For content that `find` has admitted.
        self.reading = library.reading
        self.at_rest = library.at_rest
        # They give no consent.
        self.last_seen = manifests.last_seen
        self.dated = library.resolver.dated
        self.digest_names = library.keys.digest_names
        self._hash = KeyedHash()
        self._sources = Lookups(gate, library, manifests, upstream)

    async def find(self, location: Location) -> Found:
        """Find a blob or file that the client may read. Raises the errors of `Gate.admit`."""
        found = await self._find(location)
        if isinstance(location, FileAtUrl) and location.repository is None and found.entry is not None:
            label = Label("file", location.name, found.entry.meta.content_id, found.entry.meta.size)
            self._labels.add(label, is_anonymous=location.is_anonymous)
        return found

    async def _find(self, location: Location) -> Found:
        if isinstance(location, FileAtUrl) and await self._is_file(location):
            location = replace(location, digest=None)
            file = self._file(location)
            version = await self.gate.admit(file, FileAuthority(self._sources, location, file))
            return await self._library.find_version(version.details.location, version.details.resolution, version.key)
        if self.gate.mode is Mode.CLUSTER:
            return await self._library.find(location)
        subject, blob = self._blob(location)
        return await blob.find(await self.gate.admit(subject, blob))

    async def _is_file(self, location: FileAtUrl) -> bool:
        """Whether a URL is resolved to a version, rather than read by the digest that it names."""
        if location.digest is None or self.gate.mode is Mode.UPSTREAM:
            return True
        return await self._library.keys.was_cached_as_file(location, location.digest)

    async def find_manifest(
        self, location: ManifestInRegistry, staleness: Staleness = Staleness.IN_OUTAGE
    ) -> FoundManifest:
        """Find a manifest that the client may read, by tag or digest. Raises the errors of `Gate.admit`."""
        found = await self._find_manifest(location, staleness)
        names = [f"{_repository(location)}@{found.digest}"]  # This label stays if the tag moves.
        if not isinstance(location.reference, Digest):
            names.append(f"{_repository(location)}:{location.reference}")
        for name in names:
            label = Label("image", name, str(found.digest), len(found.data), scope_of(location).identity)
            self._labels.add(label, is_anonymous=location.authorization is None)
        return found

    async def _find_manifest(self, location: ManifestInRegistry, staleness: Staleness) -> FoundManifest:
        self._check_registry(location.registry)
        if isinstance(location.reference, Digest):
            if self.gate.mode is Mode.CLUSTER:
                return await self._manifests.find(location)
            return await self._admitted_manifest(location)
        resolution, failure = await self._resolve(location, staleness)
        if resolution.digest is None:
            raise ContentUnknown(f"{location} was resolved without a digest")
        pinned = by_digest(location, resolution.digest)
        # A tag that upstream has just failed to resolve is not worth another request.
        found = await self._admitted_manifest(pinned if failure is None else replace(pinned, tag=None))
        if failure is not None:
            self.gate.served_stale("tag", location, self._library.resolver.age_seconds(resolution), failure)
        return replace(found, seen_at=resolution.seen_at)

    async def list_page(self, location: ListInRegistry) -> ListPage:
        """A page of referrers or tags. Lists are not cached, so upstream itself decides about each request.

        This node's credentials count for referrers as they do for manifests: without the referrers API, the same list
        is a manifest. They never count for tags.
        """
        self._check_registry(location.registry)
        client_only = location.subject is None or self.gate.mode is Mode.UPSTREAM
        return await self._upstream.list_page(location, client_only=client_only)

    async def public_size(self, location: Requested, delegate: Delegate) -> int | None:
        """Answer `Delegate.public_size` for another node. `delegate` are the nodes that this node may ask in turn."""
        if isinstance(location, ManifestInRegistry):
            return await self.gate.public_size(*self._manifest(location), delegate)
        return await self.gate.public_size(*self._blob(location), delegate)

    async def learn(self, location: ManifestInRegistry) -> None:
        """Find out whether a manifest with a digest is public, as `Gate.learn`."""
        await self.gate.learn(*self._manifest(location))

    # For nodes that keep or unpack an image

    async def find_copy(self, location: BlobInRegistry) -> Found:
        """Find a blob for this node itself. Raises ContentUnknown, and the errors of `find`."""
        is_known = await self._is_known_part(location, location.digest)
        return await (self._library.find if is_known else self.find)(location)

    async def find_manifest_copy(self, location: ManifestInRegistry) -> FoundManifest:
        """As `find_copy`."""
        if await self._is_known_part(location, location.reference):
            return await self._manifests.find(location)
        return await self.find_manifest(location, Staleness.NEVER)

    async def _is_known_part(self, location: InRegistry, digest: Digest | str) -> bool:
        """Whether nodes know a digest as a part of this repository. Raises ContentUnknown if only peers may be asked.

        Then a copy needs no consent, because no client gets it without. But a manifest can list any digest, and so
        could bring another repository's private layer to containerd.
        """
        if isinstance(digest, Digest):
            key = ContentKey.of_digest(digest)
            is_trusted = self._upstream.is_trusted(location.registry)
            if self.gate.mode is Mode.CLUSTER or await self.gate.ledger.admit_copy(
                key, scope_of(location), location.host, is_trusted=is_trusted
            ):
                return True
        if location.peers_only:
            raise ContentUnknown(f"no node has {digest} as a part of this repository")
        return False

    async def may_keep(self, image: ManifestInRegistry, *, is_missing: bool) -> bool:
        """Whether this node has a credential for an image with a digest, or needs none by what nodes know.

        `is_missing`: whether upstream answers 404. Without the right credential, that does not show a deletion.
        """
        if await self._upstream.has_credential(image):
            return True
        if not is_missing and (self.gate.mode is Mode.CLUSTER or await self._sources.node_identity(image)):
            return True
        subject, manifest = self._manifest(image)
        version: Version[ManifestStat | None] = Version(manifest.key, None)
        return await self.gate.was_granted(subject, ANONYMOUS, version)

    def is_readable(self, image: ManifestInRegistry, digests: Iterable[Digest]) -> bool:
        """Whether this node's records would let any client read each part of an image during an outage."""
        records = map(self.gate.ledger.record, map(ContentKey.of_digest, digests))
        return self.gate.mode is Mode.CLUSTER or all(
            one.grants.keys() - {copied_in(scope_of(image))} for one in records
        )

    async def inherit_grants(self, image: ManifestInRegistry, digests: Iterable[Digest]) -> None:
        """Record who may read the parts of an image, by what other nodes know."""
        for key in map(ContentKey.of_digest, digests):
            await self.gate.ledger.copy_grants(key, scope_of(image), image.host)

    async def note_password(self, image: ManifestInRegistry) -> None:
        """See `Ledger.note_password`. Raises PeerdError."""
        if (own := await self._as_node(image)) is not None:
            await self.gate.ledger.note_password(own, own.client)

    async def record_login(self, image: ManifestInRegistry) -> None:
        """See `Ledger.record_login`."""
        if (own := await self._as_node(image)) is not None:
            await self.gate.ledger.record_login(own, own.client)

    async def renew_grants(self, image: ManifestInRegistry, digests: Iterable[Digest], *, inherits: bool) -> None:
        """Pass this node's access to the parts of an image on to its current password, which other nodes have too.

        `inherits`: whether to ask other nodes where it has none. Another holder may have done so for that password.
        """
        if (own := await self._as_node(image)) is None:
            return
        ledger = self.gate.ledger
        for key in map(ContentKey.of_digest, digests):
            if not await ledger.record_use(own, own.client, key) and inherits:
                await ledger.copy_grants(key, own.scope, image.host)
                if not await ledger.record_use(own, own.client, key):
                    return

    async def has_own_credential(self, image: ManifestInRegistry) -> bool:
        """Whether this node has a credential for the registry of an image."""
        return await self._as_node(image) is not None

    def is_node_refused(self, image: ManifestInRegistry, digest: str) -> bool:
        """Whether an image is private, and upstream has refused this node's credential for its repository."""
        return self.gate.mode is not Mode.CLUSTER and self.gate.ledger.is_node_refused(
            ContentKey(digest), scope_of(image)
        )

    def claim_own_download(self, image: ManifestInRegistry, digests: Iterable[Digest]) -> None:
        """See `Ledger.claim_own_download`."""
        self.gate.ledger.claim_own_download(list(map(ContentKey.of_digest, digests)), scope_of(image))

    async def _as_node(self, image: ManifestInRegistry) -> Subject[None] | None:
        """A request with this node's credential, if it has one for this registry."""
        node = await self._sources.node_identity(image)
        return _request(image, node) if node is not None and node.is_lasting else None

    # Tags

    async def _resolve(
        self, location: ManifestInRegistry, staleness: Staleness
    ) -> tuple[Resolution, PeerdError | None]:
        """The resolution of a tag; and if it is an old one, why. The gate still has to admit its manifest."""
        tag = Name.of_tag(location.registry, location.repository, str(location.reference))

        async def ask() -> tuple[Resolution, PeerdError | None]:
            try:
                return await self._ask_for_tag(location), None
            except ContentUnknown as error:
                if staleness is Staleness.NEVER or (kept := await self.gate.kept.resolution(tag)) is None:
                    raise
                return kept, error
            except (UpstreamUnavailable, SourceLied) as error:
                raise NoAnswer(error, is_outage=isinstance(error, UpstreamDown)) from None

        async def last_known() -> Fallback[tuple[Resolution, PeerdError | None]] | None:
            known = None if staleness is Staleness.NEVER else await self._last_known(location, tag)
            if known is None:
                return None

            async def serve(reason: PeerdError) -> tuple[Resolution, PeerdError | None]:
                return known, reason

            return Fallback(serve, staleness is Staleness.IN_OUTAGE, SILENT_IMAGE_SECONDS, is_reusable=False)

        request = self._hash.of(repr((str(location), location.authorization)))
        return await self.outages.answer(request, location, ask, last_known)

    async def _ask_for_tag(self, tag: ManifestInRegistry) -> Resolution:
        """Resolve a tag, and pass an answer that is no consent on to the gate."""
        scope = scope_of(tag)
        # Other nodes would only be refused too, and registries count the 401s of an address.
        is_private = self.gate.ledger.record(scope).is_refused and await self._upstream.node_secret(tag) is None
        watched = replace(tag, on_refusal=partial(self._refuse, tag, Identity(tag.authorization)))
        try:
            return await self._manifests.resolve(watched, NoDelegate() if is_private else None)
        except (UpstreamRefused, UpstreamRejected, ContentUnknown, SourceLied) as answer:
            if tag.authorization is None and isinstance(answer, UpstreamRefused):
                self.gate.ledger.record_closed(scope, answer)
            if self._manifests.pull_through:
                await self._take_back(tag, answer)
            raise

    async def _take_back(self, tag: ManifestInRegistry, answer: PeerdError) -> None:
        """Upstream got the client's credential, and this node's if there was none or it was refused."""
        client = Identity(tag.authorization)
        node = await self._sources.node_identity(tag)
        if reach_of(answer) is Reach.SCOPE:
            for identity in filter(None, {client, node} - {ANONYMOUS}):
                await self._refuse(tag, identity)
        # Perhaps only the tag was deleted. Consent is for the manifest that it stood for, so that decides.
        elif (asked := node if client == ANONYMOUS else client) and (known := await self.last_seen(tag)):
            await self.gate.ask_again(*self._manifest(replace(tag, reference=known.digest or "")), asked)

    async def _refuse(self, tag: ManifestInRegistry, identity: Identity) -> None:
        await self.gate.refuse(_request(tag, identity), identity)

    async def _last_known(self, location: ManifestInRegistry, tag: Name) -> Resolution | None:
        is_here = partial(self._is_here, location)
        seen, kept = await asyncio.gather(self._manifests.last_known(location, is_here), self.gate.kept.resolution(tag))
        if seen and kept and kept.seen_at and seen.digest != kept.digest and not await is_here(seen):
            return kept  # A newer version may be complete only for another platform.
        return max(filter(None, (seen, kept)), key=lambda one: one.seen_at, default=None)

    async def _is_here(self, tag: ManifestInRegistry, found: Resolution) -> bool:
        """Whether containerd has a version of a tag, and the client may read all of it during an outage."""
        if found.digest is None:
            return False
        subject, manifest = self._manifest(by_digest(tag, found.digest))
        if not (parts := self.gate.ledger.parts_in_containerd(found.digest, subject.scope)):
            return False
        if subject.is_open_in_outage:
            return True
        version: Version[ManifestStat | None] = Version(manifest.key, None)
        for identity in filter(None, (*subject.identities, await manifest.node_identity())):
            may_read = await self.gate.may_read_in_outage(subject, identity, version)
            if may_read and not await self.gate.ledger.is_any_refused(subject, identity, parts):
                return True
        return False

    # Subjects

    async def _admitted_manifest(self, location: ManifestInRegistry) -> FoundManifest:
        subject, manifest = self._manifest(location)
        return await manifest.find(await self.gate.admit(subject, manifest))

    def _manifest(self, location: ManifestInRegistry) -> tuple[Subject[ManifestStat | None], ManifestAuthority]:
        if not isinstance(location.reference, Digest):
            raise TypeError(f"{location} names no digest")
        manifest = ManifestAuthority(self._sources, location, location.reference)
        subject: Subject[ManifestStat | None] = self._by_digest(location, Version(manifest.key, None))
        # A registry that is not trusted has sent the manifest itself, which is as good.
        return replace(subject, is_trusted=True, is_open_in_outage=self.gate.mode is Mode.CLUSTER), manifest

    def _blob(self, location: Location) -> tuple[Subject[Stat | None], BlobAuthority]:
        if location.digest is None:
            raise TypeError(f"{location} names no digest")
        subject: Subject[Stat | None] = self._by_digest(location, Version(ContentKey.of_digest(location.digest), None))
        untrusted_scope = None if subject.is_trusted else subject.scope
        return subject, BlobAuthority(self._sources, location, location.digest, untrusted_scope)

    def _by_digest(self, location: Requested, fixed: Version[T]) -> Subject[T]:
        if isinstance(location, FileAtUrl):
            # The digest says which bytes are meant, so any query can only be a signature.
            place, _, query = location.url.partition("?")
            client = Identity(location.authorization, query or None)
            identities = [client] if query else [ANONYMOUS, client]
            scope = Name.of_scope(place)
            is_trusted = is_at_registry(location.url, registry_hosts=self.registry_hosts)
        else:
            self._check_registry(location.registry)
            client = Identity(location.authorization)
            identities = [ANONYMOUS, client]
            scope = scope_of(location)
            is_trusted = self._upstream.is_trusted(location.registry)
        return Subject(
            location=replace(location, authorization=None),
            scope=scope,
            within=self.repositories.of_url(location.url) if isinstance(location, FileAtUrl) else None,
            client=client,
            identities=list(dict.fromkeys(identities)),
            fixed=fixed,
            is_trusted=is_trusted,
        )

    def _file(self, location: FileAtUrl) -> Subject[ResolvedFile]:
        signature = ANY_SIGNATURE if self.gate.mode is Mode.CLUSTER else urlsplit(location.url).query
        client = Identity(location.authorization, signature if is_signed(location.url) else None)
        return Subject(
            location=replace(location, authorization=None),
            scope=Name.of_scope(canonical_url(location.url)),
            within=self.repositories.of_url(location.url),
            client=client,
            identities=[client],
            stale_kind="file",
        )

    def _check_registry(self, registry: str) -> None:
        if self.gate.mode is Mode.UPSTREAM and not self._upstream.is_trusted(registry):
            raise ContentUnknown(
                f"{registry} is named by neither --hosts nor --registry, so its consent (--consent upstream) does not count"
            )


def scope_of(location: InRegistry) -> Name:
    """The repository of a blob or manifest."""
    return Name.of_scope(_repository(location))


def _repository(location: InRegistry) -> str:
    return full_name(location.registry, location.repository)


def _request(image: ManifestInRegistry, identity: Identity) -> Subject[None]:
    return Subject(location=image, scope=scope_of(image), client=identity, identities=[identity])
