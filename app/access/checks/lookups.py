"""The lookups for blobs, manifests and files: the requests to upstream within an access check.

`ManifestLookup`, `BlobLookup` and `FileLookup` implement `UpstreamLookup` for the authorizer. `app.hub.access_lookups`
does the same for models.
"""

import time
from abc import abstractmethod
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import override

from app.access.checks.authorizer import Authorizer
from app.access.checks.header_variants import PlainAccess, Variants
from app.access.records.peers import Question
from app.access.repositories import scope_of
from app.access.request import AccessRequest, ContentVersion, Inconclusive, UpstreamLookup
from app.access.rules.decision import ANONYMOUS, Identity
from app.access.rules.facts import PUBLIC
from app.concurrency.single_flight import SingleFlight
from app.content.digest import Digest
from app.content.freshness import Reuse, usable_until
from app.content.key import ContentKey
from app.content.location import Attempt, FileAtUrl, Location, Login, ManifestInRegistry, Requested
from app.content.login_pages import Seen, is_html, is_page, is_page_for
from app.content.manifest_document import plain_type
from app.content.names import Name, Resolution
from app.content.opening import OpenResponse
from app.content.source import ManifestStat, Stat
from app.errors import ContentUnknown, PeerdError, SourceLied, UpstreamDenied, UpstreamDown
from app.resolver.blobs import BlobFinder, Found
from app.resolver.manifests import FoundManifest, Manifests
from app.upstream.auth.token import is_own_secret
from app.upstream.source import UpstreamSource


@dataclass(frozen=True, slots=True)
class LookupContext:
    """The objects that all lookups share.

    `stats` and `manifest_stats` let identical concurrent lookups share one request to upstream.
    """

    authorizer: Authorizer
    blob_finder: BlobFinder
    manifests: Manifests
    upstream: UpstreamSource
    variants: Variants
    stats: SingleFlight[object, Stat] = field(default_factory=SingleFlight)
    manifest_stats: SingleFlight[object, ManifestStat] = field(default_factory=SingleFlight)

    async def node_identity(self, location: Requested) -> Identity | None:
        """Return the identity of the node credential for a location, or None if there is none to use.

        The node credential is only for registries, and only if the policy allows it.
        """
        if isinstance(location, FileAtUrl) or not self.authorizer.policy.uses_node_credential:
            return None
        secret = await self.upstream.registries.node_secret(location)
        return None if secret is None else Identity(secret, is_node=True, is_for_other_hosts=not is_own_secret(secret))


class AtRegistry[At: Requested, T](UpstreamLookup[T]):
    """The base class of the lookups that may log in at a registry."""

    def __init__(self, context: LookupContext, location: At) -> None:
        self._context = context
        self.location = location

    @override
    async def node_identity(self) -> Identity | None:
        return await self._context.node_identity(self.location)

    @override
    async def login_age_seconds(self, identity: Identity, login: Login) -> float:
        asked = self._asked(identity, replace(login, stops_at_challenge=False))
        return 0.0 if isinstance(asked, FileAtUrl) else await self._context.upstream.registries.login_age_seconds(asked)

    @override
    async def rejects_password(self, identity: Identity) -> bool:
        asked = self._asked(identity, Login())
        return not isinstance(asked, FileAtUrl) and await self._context.upstream.registries.rejects_password(asked)

    @override
    async def sample(self) -> tuple[ContentKey, ManifestLookup] | None:
        at = self.location
        if isinstance(at, FileAtUrl) or (digest := await self._context.manifests.sample(scope_of(at))) is None:
            return None
        manifest = ManifestInRegistry(at.registry, at.repository, digest, requester=at.requester)
        lookup = ManifestLookup(self._context, manifest, digest)
        return lookup.key, lookup

    @override
    def use(self, identity: Identity) -> None:
        self.location = self._asked(identity, Login())

    def _asked(self, identity: Identity, login: Login) -> At:
        if isinstance(self.location, FileAtUrl):
            return replace(self.location, authorization=identity.authorization)
        return replace(self.location, authorization=identity.authorization, as_node=identity.is_node, login=login)


class ByDigest[At: Requested, Reported, Opened](AtRegistry[At, Reported | None]):
    """The base class of the lookups for content that is requested by digest.

    A version's `details` are the metadata that upstream has just reported, or None if upstream was not asked.
    """

    def __init__(self, context: LookupContext, location: At, digest: Digest) -> None:
        super().__init__(context, location)
        self.key = ContentKey.of_digest(digest)
        self._digest = digest
        self._found: tuple[ContentVersion[Reported | None], Opened] | None = None

    @override
    async def last_key(self) -> ContentKey:
        return self.key

    async def find(self, version: ContentVersion[Reported | None]) -> Opened:
        """Find the content of a version, reusing the result if `true_size` has just found it."""
        if self._found is None or self._found[0] is not version:
            self._found = version, await self._find(version)
        return self._found[1]

    @abstractmethod
    async def _find(self, version: ContentVersion[Reported | None]) -> Opened: ...


class ManifestLookup(ByDigest[ManifestInRegistry, ManifestStat, FoundManifest]):
    """The lookup for a manifest that is requested by digest."""

    _expects_download = False

    @override
    async def expect_download(self) -> None:
        """The first request of containerd must not wait for a rate limit, as a download does."""
        self._expects_download = not self.location.begins_pull or self.location.attempt is Attempt.ONLY

    async def ask(self, identity: Identity, login: Login) -> ContentVersion[ManifestStat | None]:
        """Request the manifest's metadata from the registry with `identity`. Raises if the request fails."""
        asked = self._asked(identity, login)
        request = partial(self._stat, asked, identity)
        # A pull must not get the response to a request that was sent before it began.
        is_first = asked.begins_pull and login.is_new
        stat = await (request() if is_first else self._context.manifest_stats.ask((asked, identity, login), request))
        return ContentVersion(self.key, stat, stat.size)

    async def true_size(self, version: ContentVersion[ManifestStat | None]) -> int:
        """Return the manifest's real size in bytes."""
        return len((await self.find(version)).data)

    async def _find(self, version: ContentVersion[ManifestStat | None]) -> FoundManifest:
        return await self._context.manifests.find(self.location, reported=version.details)

    async def _stat(self, location: ManifestInRegistry, identity: Identity) -> ManifestStat:
        # Registries count downloads, and limit anonymous ones more. So only the best identity downloads.
        is_best = identity != ANONYMOUS or not (self.location.authorization or await self.node_identity())
        ask = self._context.upstream.manifest_stat
        if self._expects_download and is_best:
            ask = partial(self._context.manifests.stat_or_download, digest=self._digest)
        try:
            stat = await ask(location)
        except (ContentUnknown, SourceLied, UpstreamDown, UpstreamDenied) as error:
            # Retry by tag, unless the denial would apply to the tag too. For example, if Harbor blocks a vulnerable
            # private image by digest, it also blocks the image's tag.
            final = (401,) if identity == ANONYMOUS else (401, 403, 412)
            if location.tag is None or (isinstance(error, UpstreamDenied) and error.status in final):
                raise
            stat = await ask(replace(location, reference=location.tag))  # See `ManifestInRegistry`.
        if stat.digest != location.reference:
            raise SourceLied(f"{location.registry} answers with {stat.digest} for {location}")
        return stat


class BlobLookup(ByDigest[Location, Stat, Found]):
    """The lookup for a blob, or for a file whose digest is in its URL or comes from its hub.

    `is_listed` says whether an option lists the host. Any other host may be a server that the client itself runs.
    """

    def __init__(
        self, context: LookupContext, location: Location, digest: Digest, scope: Name, *, is_listed: bool
    ) -> None:
        super().__init__(context, location, digest)
        self._question = Question(scope, self.key, location.host)
        self._is_listed = is_listed

    @override
    async def expect_download(self) -> None:
        """The first node also tells the others whether the repository contains the blob."""
        at, finder, facts = self.location, self._context.blob_finder, self._context.authorizer.facts
        if not finder.openings.unjoined(at) or self._is_here or await facts.is_known_anywhere(self._question):
            return
        scope = self._question.scope
        turn = finder.turns.file(at.host, scope) if isinstance(at, FileAtUrl) else facts.peers.first_check(at)
        theirs = await finder.openings.join(at, self._question, turn, finder.known_size(at, self._digest))
        if theirs and self._context.authorizer.policy.shares_results:
            facts.add_dated(scope, theirs)

    @property
    def _is_here(self) -> bool:
        return self._context.blob_finder.keys.has_blob(self._digest, self.location.host)

    async def _stat(self, asked: Location) -> Stat:
        """Ask about the blob. Only the first response for a new blob also begins its download."""
        opening, upstream = asked.opening, self._context.upstream
        if opening is None or opening.first_range is None or opening.held is not None or self._is_here:
            return await upstream.stat(asked)
        stat, body = await upstream.respond(asked, opening.first_range)
        await opening.hold(OpenResponse(None, Resolution(stat.size, self._digest, encoding=stat.encoding), body))
        return stat

    async def ask(self, identity: Identity, login: Login) -> ContentVersion[Stat | None]:
        """Request the blob's metadata from upstream with `identity`.

        Raises upstream's errors, or SourceLied if the response looks like a login page.
        """
        asked = self._asked(identity, login)
        stat = await self._context.stats.ask((asked, identity, login), partial(self._stat, asked))
        if is_page(_seen_for_blob(stat)):
            raise SourceLied(f"upstream answers with {plain_type(stat.media_type or '')} for {asked}")
        return ContentVersion(self.key, stat, stat.size)

    async def true_size(self, version: ContentVersion[Stat | None]) -> int | None:
        """Return the blob's real size in bytes, or None if it is unknown."""
        return (await self.find(version)).content.stat.size

    async def _find(self, version: ContentVersion[Stat | None]) -> Found:
        finder, host = self._context.blob_finder, self.location.host
        await finder.openings.follow(self.location, self._question)
        find = partial(finder.find, self.location, reported=version.details)
        if (apart := finder.cache.get(ContentKey.apart(self._digest, host))) is not None and apart.is_begun:
            return _unproven(await find(apart=host))
        facts = self._context.authorizer.facts
        origin = await facts.origin(self._question)
        if not origin.is_vouched and (origin.has_copy or not self._is_listed):
            return _unproven(await find(apart=host))
        found = await find()
        is_here = found.entry is not None and found.entry.whole
        facts.local.note_use(self._question, is_here=is_here, is_vouched=origin.is_vouched)
        is_proven = origin.is_vouched or (found.entry is not None and found.entry.verified)
        return found if is_proven else _unproven(found)


def _unproven(found: Found) -> Found:
    return replace(found, content=replace(found.content, is_unproven=True))


@dataclass(frozen=True, slots=True)
class ResolvedFile:
    """A version of a file, with the location and the credential for downloading it."""

    location: FileAtUrl
    resolution: Resolution


class FileLookup(UpstreamLookup[ResolvedFile]):
    """The lookup for a file at a URL.

    Each client may get another version of the file, so resolving the URL with the client's identity is also the access
    check.
    """

    def __init__(self, context: LookupContext, location: FileAtUrl, request: AccessRequest[ResolvedFile]) -> None:
        self._request = request
        self._authorizer = context.authorizer
        self._blob_finder = context.blob_finder
        self._variants = context.variants
        self._location = location

    async def ask(self, identity: Identity, login: Login) -> ContentVersion[ResolvedFile]:
        """Resolve the URL with an identity, and return the version; see `UpstreamLookup`.

        Raises Inconclusive if the identity's headers do not change the file. The caller must then repeat the access
        check without those headers.
        """
        asked = self._asked_by(identity)
        reuse = Reuse(0.0) if login.is_new else self._reuse(asked)
        if asked.headers:
            access = PlainAccess(
                stored=partial(self._readable, identity.plain),
                note_refusal=partial(self._authorizer.refusals.heed, self._request, self, identity.plain),
                is_page=partial(self._is_page, asked),
            )
            resolution = await self._variants.version_of(asked, reuse, access)
            if resolution is not None and await self._is_page_for_all(asked, resolution, reuse):
                resolution = None
        else:
            resolution = await self._blob_finder.resolve(asked, reuse=reuse)
            if await self._is_page(asked, resolution):
                raise SourceLied(f"upstream answers with a page for {asked}, which is kept as another type")
            await self._variants.store(asked, resolution)
        if resolution is None:
            raise Inconclusive(f"the plain request decides about {asked}")
        return self._version(asked, resolution, await self._blob_finder.key_of(asked, resolution))

    async def last_known(self, identity: Identity) -> ContentVersion[ResolvedFile] | None:
        """Return the last known version of the file that may be served for `identity` in an outage, or None."""
        asked = self._asked_by(identity)
        known = await self._variants.last_known(asked, is_here=partial(self._is_here, identity))
        if known is None or not await self._variants.may_stand_in(asked, known, self._asked_by(self._request.client)):
            return None
        return await self._version_in_outage(identity, known)

    async def _is_page(self, asked: FileAtUrl, found: Resolution) -> bool:
        if not (asked.is_kept and is_html(found.media_type)):
            return False
        kept = await self._blob_finder.resolver.known(Name.of_kept(Name.of_url(asked.url)), thorough=True)
        return is_page_for(kept, found.media_type, found.validator)

    async def _is_page_for_all(self, asked: FileAtUrl, variant: Resolution, reuse: Reuse) -> bool:
        """Return whether upstream sends an HTML page in place of a kept file, even without extra headers.

        `variant` is the response to the request with the client's headers. Those headers may have asked for HTML, so
        the result is True only if a request without them gets HTML too.
        """
        if await self._is_page(asked, variant):
            plain = replace(asked.plain, opening=None)
            with suppress(PeerdError):
                return is_html((await self._blob_finder.resolve(plain, reuse=reuse, is_trial=True)).media_type)
        return False

    def _reuse(self, asked: FileAtUrl) -> Reuse:
        """Return how old a cached response may be when this URL is resolved without the client's headers.

        A file on the keep list is checked again even if it is immutable, so that the node notices when upstream deletes
        it. No response is reused for an expired signature.
        """
        if self._request.client.expires_at <= time.time():
            return Reuse(0.0)
        policy = self._authorizer.policy
        seconds = self._blob_finder.resolver.ttl_seconds
        is_public = asked.plain.is_anonymous and not self._authorizer.facts.of(self._request.scope).denies(PUBLIC)
        return Reuse(
            seconds if policy.shares_results else min(seconds, self._authorizer.ttl_seconds),
            asked.not_before,
            trusts_immutable=policy.trusts_immutable and is_public and not asked.is_kept,
        )

    async def _readable(self, identity: Identity) -> Resolution | None:
        """Return the version that an identity would get in an outage, which may be the public one, or None."""
        for one in dict.fromkeys((identity, ANONYMOUS)):
            version = await self.last_known(one)
            is_usable = version is not None and version.usable_until > time.time()
            if version and is_usable and await self._authorizer.fallbacks.may_read(self._request, one, version):
                return version.details.resolution
        return None

    def _asked_by(self, identity: Identity) -> FileAtUrl:
        is_kept = self._request.scope in self._authorizer.kept.scopes()
        return replace(self._location, authorization=identity.authorization, headers=identity.headers, is_kept=is_kept)

    async def _is_here(self, identity: Identity, known: Resolution) -> bool:
        if not self._blob_finder.keys.has_whole(self._location.url, known):
            return False
        version = await self._version_in_outage(identity, known)
        return await self._authorizer.fallbacks.may_read(self._request, identity, version)

    async def _version_in_outage(self, identity: Identity, known: Resolution) -> ContentVersion[ResolvedFile]:
        asked = self._asked_by(identity)
        if asked.credential is not None and known.validator is not None and not known.validator.is_unique:
            # Compute the fingerprint now, in the queue for unaccepted credentials. `key_in_outage` would use the queue
            # for accepted ones, which made-up credentials must not delay.
            await self._blob_finder.fingerprints.of(asked.credential, asked.host, asked.requester, is_accepted=False)
        version = self._version(asked, known, await self._blob_finder.keys.key_in_outage(asked, known))
        if asked.is_kept:  # The operator has decided that the file must outlast an outage.
            return version
        return replace(version, usable_until=usable_until(known.allowed, seen_at=known.seen_at))

    def _version(
        self, asked: FileAtUrl, resolution: Resolution, key: ContentKey | None
    ) -> ContentVersion[ResolvedFile]:
        return ContentVersion(key, ResolvedFile(asked, resolution), seen_at=resolution.seen_at)


def _seen_for_blob(stat: Stat) -> Seen:
    """Describe the response for a blob, so that `is_page` can tell whether it is a login page.

    A response with a size is checked later, by `check_size`. A response without a size is suspect if it has a media
    type other than `application/octet-stream`.
    """
    is_unlike = stat.size is None and plain_type(stat.media_type or "") not in ("", "application/octet-stream")
    return Seen(stat.media_type, is_expected=False if is_unlike else None)
