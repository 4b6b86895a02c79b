"""The entry point for clients' requests for blobs, manifests and files.

`find` and `find_manifest` have the authorizer check the client's access, and then find the content through the
resolver.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace

from cachetools import LRUCache

from app.access.checks.authorizer import Authorizer
from app.access.checks.header_variants import Variants
from app.access.checks.lookups import BlobLookup, LookupContext, ResolvedFile
from app.access.checks.requests import Requests
from app.access.checks.tags import ResolvedTag, Staleness, Tags
from app.access.node_requests import send_for_node
from app.access.records.store import now_ms
from app.access.repositories import Repositories, full_name, scope_of
from app.access.request import ContentVersion, Inconclusive
from app.access.rules.facts import PUBLIC, SENDER, Contains, content_id
from app.content.digest import Digest
from app.content.file_headers import varies_by
from app.content.location import (
    Attempt,
    BlobInRegistry,
    FileAtUrl,
    ListInRegistry,
    Location,
    ManifestInRegistry,
    Requested,
)
from app.content.names import Name
from app.content.requester import Requester
from app.content.url_digest import digest_in_url, is_at_registry
from app.content.url_names import exact_name
from app.errors import ContentUnknown, PeerdError, SourceLied, UpstreamDenied, UpstreamError, UpstreamRejected
from app.migrations import former_keys
from app.observability.content_labels import Labels
from app.observability.formats import Label
from app.resolver.blobs import BlobFinder, Found
from app.resolver.file_versions import UNCACHEABLE_MAX
from app.resolver.manifests import FoundManifest, Manifests, by_digest
from app.upstream.registry import ListPage
from app.upstream.source import UpstreamSource


@dataclass(eq=False, repr=False)
class ContentAccess:
    """Finds blobs, files and manifests for clients, after checking that the client may read them.

    Callers must create their locations with this object's `requester`.

    The names of authorized manifests and files are passed to `_labels`, for `peerd ls`. That stores only the names
    that every client may see. `on_manifest` is called with the location, by digest, of each authorized manifest.
    """

    authorizer: Authorizer
    _blob_finder: BlobFinder
    _manifests: Manifests
    _upstream: UpstreamSource
    _labels: Labels
    repositories: Repositories

    def __post_init__(self) -> None:
        authorizer, blob_finder, manifests = self.authorizer, self._blob_finder, self._manifests
        self.requester = authorizer.policy.requester
        self.outages = authorizer.outages
        context = LookupContext(authorizer, blob_finder, manifests, self._upstream, Variants(blob_finder))
        self.requests = Requests(authorizer.policy, context, self.repositories)
        self.registry_hosts = self._upstream.registry_hosts
        # These check no access, so they are only for content that `find` has returned.
        self.reading = blob_finder.reading
        self.pass_through = blob_finder.pass_through
        self.at_rest = blob_finder.at_rest
        # These authorize nothing either.
        self.last_seen_unless_replaced = manifests.last_seen_unless_replaced
        self.digest_names = blob_finder.keys.digest_names
        self._policy = authorizer.policy
        self._tags = Tags(self.requests)
        self._uncacheable_by_agent: LRUCache[Name, None] = LRUCache(UNCACHEABLE_MAX)
        self.on_manifest: Callable[[ManifestInRegistry], None] = lambda _manifest: None

    async def find(self, location: Location) -> Found:
        """Check that the client may read a blob or file, and find that content.

        Raises the errors of `Authorizer.authorize`.
        """
        found = await self._find(location)
        if isinstance(location, FileAtUrl) and location.repository is None and found.entry is not None:
            meta = found.entry.meta
            label = Label("file", location.name, meta.content_id, meta.size, exact_name=exact_name(location.url))
            authorized = found.content.location  # This lacks the client's headers if they do not matter.
            self._labels.add(label, is_anonymous=isinstance(authorized, FileAtUrl) and authorized.is_anonymous)
        return found

    async def find_in_model(self, location: FileAtUrl, digest: Digest, scope: Name) -> Found:
        """Find a file by the digest that its hub has reported. The caller must have authorized the client.

        A hub can report any digest, so a cached copy is used only if it may be served for the hub's host.
        """
        if not self._policy.guards_digests:
            return await self._blob_finder.find(location)
        lookup = BlobLookup(self.requests.context, location, digest, scope, is_listed=True)
        return await lookup.find(ContentVersion(lookup.key, None))

    def activity(self, location: BlobInRegistry | ManifestInRegistry) -> object:
        """Return a value that keeps changing while this client's request waits for upstream, with a fallback at hand.

        The caller can extend its own timeout while the value keeps changing. For a blob, the value also changes while a
        live peer asks upstream about it first. Otherwise all clients that wait for that peer would download the
        blob from the registry. A manifest is too small to be worth that wait.
        """
        of_peer = self.authorizer.facts.peers.activity(location) if isinstance(location, BlobInRegistry) else None
        return self.outages.activity(self.authorizer.client_of(location)), of_peer

    def check_host(self, registry: str) -> None:
        """Raise NotForPods if this object serves pods, and pods may not use this registry."""
        self._upstream.registries.check_requester(registry, self.requester)

    async def _find(self, location: Location) -> Found:
        if not isinstance(location, FileAtUrl):
            return await self._find_blob(location)
        if self._has_unproven_digest(location):
            return await self._blob_finder.find(location, apart=location.url)
        if not await self._is_file(location):
            try:
                return await self._find_blob(location.plain)  # No header can select other bytes for a digest.
            except UpstreamError, ContentUnknown, SourceLied:
                if not location.headers:
                    raise
        return await self._find_file(replace(location, digest=None))

    def _has_unproven_digest(self, location: Requested) -> bool:
        """Return whether a URL is requested with a digest that the URL itself does not contain.

        A manifest can list such a URL for a foreign layer (a layer that is hosted outside the registry). The manifest
        may pair any digest with the URL, so a 200 for the URL does not authorize the cached blob with that digest. The
        bytes must be downloaded from the URL and verified before access is recorded.
        """
        if not (isinstance(location, FileAtUrl) and self._policy.guards_digests):
            return False
        return location.digest not in (None, digest_in_url(location.url, registry_hosts=self.registry_hosts))

    def share_foreign_layer(self, layer: BlobInRegistry, location: FileAtUrl, found: Found) -> None:
        """Make a verified foreign layer a part of its image's repository, if a registry's host has served it publicly.

        A foreign layer is a layer that a manifest lists with its own URL, which is `location`.
        """
        is_public = "?" not in location.url and is_at_registry(location.url, registry_hosts=self.registry_hosts)
        if is_public and self._policy.accepts_any_host and found.entry is not None and found.entry.verified:
            self._blob_finder.cache.share(found.entry)
            request, lookup = self.requests.blob(layer)
            shown = (Contains(content_id(lookup.key), one, now_ms(), found.content.size) for one in (PUBLIC, SENDER))
            self.authorizer.facts.add_claims(request, shown)

    async def _find_file(self, location: FileAtUrl) -> Found:
        """Check access to a file at a URL, and find the version that the client gets.

        The first request to upstream lacks the client's `User-Agent`. If the response has `Vary: User-Agent`, the
        request is repeated with that header. If that second response cannot be cached, later lookups of the URL send
        `User-Agent` in their first request.
        """
        name = Name.of_url(location.url)
        with_agent = location
        if location.user_agent:
            headers = tuple(sorted((*location.headers, ("user-agent", location.user_agent))))
            with_agent = replace(location, headers=headers)
        asked = with_agent if name in self._uncacheable_by_agent else location
        version = await self._authorize_file(asked)
        varies = "user-agent" in varies_by(version.details.resolution.headers)
        if varies and asked is not with_agent:
            version = await self._authorize_file(with_agent)
        if varies and version.key is None:
            self._uncacheable_by_agent[name] = None
        else:
            self._uncacheable_by_agent.pop(name, None)
        return await self._blob_finder.find_version(version.details.location, version.details.resolution, version.key)

    async def _authorize_file(self, location: FileAtUrl) -> ContentVersion[ResolvedFile]:
        """Authorize a file request with the client's headers if they matter, and otherwise without them.

        The headers matter if they change which file upstream sends; see `header_variants`.
        """
        try:
            return await self.authorizer.authorize(*self.requests.file(location))
        except Inconclusive:
            return await self.authorizer.authorize(*self.requests.file(location.plain))
        except (UpstreamDenied, UpstreamRejected, ContentUnknown) as error:
            if location.headers:
                await self._check_plain(location.plain, is_denied=isinstance(error, UpstreamDenied))
            raise

    async def _check_plain(self, location: FileAtUrl, *, is_denied: bool) -> None:
        """After upstream has denied a request with the client's headers, check the same request without them.

        The client may have an older grant for the request without headers, which would still work in an outage. If
        upstream denies that request too, this check revokes the grant.

        The check runs whenever nodes know a version of the file, and after each denial of an `Authorization`, whose
        grant may be too new for gossip. It also runs for a pod, because local clients with the same credential could
        use the grant.
        """
        request, file = self.requests.file(location)
        if (is_denied and location.authorization) or await file.last_known(request.client) is not None:
            await self._blob_finder.resolver.expire(Name.of_url(location.url))
            with suppress(PeerdError):
                await self.authorizer.authorize(request, file)

    async def _find_blob(self, location: Location) -> Found:
        if not self._policy.guards_digests:
            return await self._find_unchecked(location)
        request, blob = self.requests.blob(location)
        return await blob.find(await self.authorizer.authorize(request, blob))

    async def _find_unchecked(self, location: Location) -> Found:
        """Find a blob without an access check. The facts choose the identity for its download."""
        request, blob = self.requests.blob(location)
        blob.use(await self.authorizer.most_promising(request, blob))
        if not self._policy.guards_digests:
            return await self._blob_finder.find(blob.location)
        return await blob.find(ContentVersion(blob.key, None))

    async def _is_file(self, location: FileAtUrl) -> bool:
        """Return whether to treat a URL as a file whose version upstream must report, and not as a fixed blob."""
        if location.digest is None or not self._policy.accepts_any_host:
            return True
        request, _ = self.requests.blob(location)
        asked = replace(location, is_kept=request.scope in self.authorizer.kept.scopes())
        finder = self._blob_finder
        return await former_keys.is_cached_as_file(finder.keys, finder.resolver, asked, location.digest)

    async def find_manifest(
        self, location: ManifestInRegistry, staleness: Staleness = Staleness.IN_OUTAGE
    ) -> FoundManifest:
        """Check that the client may read a manifest, given by tag or by digest, and find that manifest.

        `staleness` says when the client accepts a stale tag. Raises the errors of `Authorizer.authorize`.
        """
        found = await self._find_manifest(location, staleness)
        if location.begins_pull or not isinstance(location.reference, Digest):
            await self._manifests.note_sample(scope_of(location), found)
        repository = full_name(location.registry, location.repository)
        names = [f"{repository}@{found.digest}"]  # This label stays if the tag moves.
        if not isinstance(location.reference, Digest):
            names.append(f"{repository}:{location.reference}")
        for name in names:
            label = Label("image", name, str(found.digest), len(found.data), scope_of(location).identity)
            self._labels.add(label, is_anonymous=location.authorization is None)
        return found

    async def _find_manifest(self, location: ManifestInRegistry, staleness: Staleness) -> FoundManifest:
        self.requests.check_registry(location.registry)
        if not isinstance(location.reference, Digest):
            return await self._find_by_tag(location, staleness)
        if not self._policy.guards_digests:
            return await self._manifests.find(location)
        return await self._authorized_manifest(location)

    async def _find_by_tag(self, location: ManifestInRegistry, staleness: Staleness) -> FoundManifest:
        """Find a tag's manifest, and tell the outage detector when containerd leaves for the registry, and returns."""
        if staleness is Staleness.ALWAYS:
            self.outages.note_containerd_returned(location)
        try:
            return await self._manifest_of(location, await self._tags.resolve(location, staleness))
        except PeerdError, asyncio.CancelledError:  # `--mirror-timeout` cancels the request.
            if staleness is Staleness.IF_KEPT:
                self.outages.note_containerd_left(location)
            raise

    async def _manifest_of(self, location: ManifestInRegistry, tag: ResolvedTag) -> FoundManifest:
        if tag.resolution.digest is None:
            raise ContentUnknown(f"{location} was resolved without a digest")
        pinned = by_digest(location, tag.resolution.digest)
        if tag.failure is None:
            found = await self._manifests.find(pinned)
            self.on_manifest(pinned)
        else:
            try:
                # Drop the tag, so that the lookup does not request a tag that has just failed.
                stale = replace(pinned, tag=None, begins_pull=True, attempt=Attempt.REPEATED)
                found = await self._authorized_manifest(stale)
            except PeerdError:
                if self.requester is Requester.POD:  # This error would reveal the digest of a possibly private image.
                    raise tag.failure from None
                raise
            self.authorizer.fallbacks.served_stale("tag", location, tag.resolution.seen_at, tag.failure)
        return replace(found, seen_at=tag.resolution.seen_at, is_stale=tag.failure is not None)

    async def _authorized_manifest(self, location: ManifestInRegistry) -> FoundManifest:
        request, manifest = self.requests.manifest(location)
        version = await self.authorizer.authorize(request, manifest)
        self.on_manifest(location)
        return await manifest.find(version)

    async def list_page(self, location: ListInRegistry) -> ListPage:
        """Return a page of referrers or tags. Lists are not cached, so upstream checks each request itself.

        The node credential may be used for referrers: a registry without the referrers API serves the same list as a
        manifest, which clients could get with that credential anyway. The node credential is not used to list tags.
        """
        self.requests.check_registry(location.registry)
        if location.subject is None or not self._policy.uses_node_credential:
            return await self._upstream.registries.list_page(location)
        return await send_for_node(self._upstream, self._upstream.registries.list_page, location)

    # For nodes that keep or unpack an image

    async def is_kept_as_public(self, image: ManifestInRegistry) -> bool:
        """Return whether some node keeps a manifest that was public when it was kept."""
        request, lookup = self.requests.manifest(image)
        return await self.authorizer.fallbacks.is_kept_as_public(request, lookup.key)

    async def find_copy(self, location: BlobInRegistry) -> Found:
        """Find a blob that this node itself needs, in order to keep or unpack an image.

        The access check is skipped if nodes know that the repository contains the blob. If a check is
        needed, the errors of `find` may be raised. If a check is needed but `location.peers_only` forbids requests to
        upstream, ContentUnknown is raised.
        """
        if await self._is_known_part(location, location.digest):
            return await self._find_unchecked(location)
        return await self.find(location)

    async def find_manifest_copy(self, location: ManifestInRegistry) -> FoundManifest:
        """Find a manifest that this node itself needs, in order to keep or unpack an image.

        The access check is skipped if the manifest is requested by digest, and nodes know that the repository
        contains it.
        """
        if await self._is_known_part(location, location.reference):
            return await self._manifests.find(location)
        return await self.find_manifest(location, Staleness.NEVER)

    async def _is_known_part(self, location: BlobInRegistry | ManifestInRegistry, digest: Digest | str) -> bool:
        """Return whether nodes know that this repository contains a digest.

        - True: the node may download the content without an access check. This does not authorize any client to read
          it. With `--consent cluster`, the result is True for every digest.
        - False: the caller must run an access check, because a manifest can list any digest, such as another
          repository's private layer.

        A `peers_only` location forbids requests to upstream, so ContentUnknown is raised instead of returning False.
        """
        if isinstance(digest, Digest):
            if not self._policy.guards_digests:
                return True
            request, lookup = self.requests.part(location)
            takes_imports = self._policy.shares_imports or request.scope in self.authorizer.kept.scopes()
            if await self.authorizer.facts.authorize_copy(request, lookup.key, takes_imports=takes_imports):
                return True
        if location.peers_only:
            raise ContentUnknown(f"no node has {digest} as a part of this repository")
        return False
