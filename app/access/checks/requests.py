"""Builds the authorizer's input for blobs, manifests and files: an `AccessRequest` and its lookup.

`app.hub` does the same for models.
"""

from dataclasses import dataclass, replace
from typing import Any, Final
from urllib.parse import urlsplit

from app.access.checks.lookups import BlobLookup, ByDigest, FileLookup, LookupContext, ManifestLookup, ResolvedFile
from app.access.outages import BLOB_SECONDS, MANIFEST_SECONDS
from app.access.repositories import Repositories, scope_of
from app.access.request import AccessRequest, ContentVersion
from app.access.rules.decision import ANONYMOUS, Identity
from app.access.rules.policy import AccessPolicy
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import BlobInRegistry, FileAtUrl, Location, ManifestInRegistry, Requested
from app.content.names import Name
from app.content.signatures import canonical_url, is_signed
from app.content.source import ManifestStat, Stat
from app.content.url_digest import is_at_registry
from app.errors import ContentUnknown

ANY_SIGNATURE: Final = "any"
"""Stands in for the signature of a signed URL with `--consent cluster`, where all signatures count as the same
identity. Without any signature, the request would look anonymous, and the file would be recorded as public."""


@dataclass(frozen=True, slots=True)
class Requests:
    """Turns the location of a blob, manifest or file into the arguments of `Authorizer.authorize`.

    `manifest` and `blob` raise ContentUnknown for a registry that the policy does not accept; see `check_registry`.
    """

    policy: AccessPolicy
    context: LookupContext
    repositories: Repositories

    def manifest(self, location: ManifestInRegistry) -> tuple[AccessRequest[ManifestStat | None], ManifestLookup]:
        """Return the access request and the lookup for a manifest that is requested by digest."""
        if not isinstance(location.reference, Digest):
            raise TypeError(f"{location} names no digest")
        manifest = ManifestLookup(self.context, location, location.reference)
        request: AccessRequest[ManifestStat | None] = self._by_digest(location, ContentVersion(manifest.key, None))
        if location.begins_pull and self.policy.checks_each_pull:
            request = replace(request, identities=[request.client], begins_pull=True)
        return replace(request, is_unrestricted_by_policy=not self.policy.guards_digests), manifest

    def blob(self, location: Location) -> tuple[AccessRequest[Stat | None], BlobLookup]:
        """Return the access request and the lookup for a blob, or for a URL that contains its file's digest.

        For such a URL, `location.headers` must be empty.
        """
        if location.digest is None:
            raise TypeError(f"{location} names no digest")
        request: AccessRequest[Stat | None] = self._by_digest(
            location, ContentVersion(ContentKey.of_digest(location.digest), None)
        )
        upstream = self.context.upstream
        if isinstance(location, FileAtUrl):
            is_listed = is_at_registry(location.url, registry_hosts=upstream.registry_hosts)
        else:
            is_listed = upstream.registries.is_trusted(location.registry)
        return request, BlobLookup(self.context, location, location.digest, request.scope, is_listed=is_listed)

    def part(self, location: BlobInRegistry | ManifestInRegistry) -> tuple[AccessRequest[Any], ByDigest[Any, Any, Any]]:
        """Return the access request and the lookup for a blob, or for a manifest that is requested by digest."""
        return self.manifest(location) if isinstance(location, ManifestInRegistry) else self.blob(location)

    def file(self, location: FileAtUrl) -> tuple[AccessRequest[ResolvedFile], FileLookup]:
        """Return the access request and the lookup for a URL that upstream must resolve to a version."""
        client = Identity(location.authorization, self._signature(location.url), headers=location.headers)
        request: AccessRequest[ResolvedFile] = AccessRequest(
            location=replace(location, authorization=None, headers=()),
            scope=Name.of_scope(canonical_url(location.url)),
            parent=self.repositories.of_url(location.url),
            client=client,
            identities=[client],
            stale_kind="file",
        )
        return request, FileLookup(self.context, location, request)

    def check_registry(self, registry: str) -> None:
        """Raise ContentUnknown if the policy accepts only trusted registries, and this is not one.

        Call this directly for requests that do not begin with the authorizer, such as those for tags and lists.
        """
        if not (self.policy.accepts_any_host or self.context.upstream.registries.is_trusted(registry)):
            raise ContentUnknown(
                f"{registry} is named by neither --hosts nor --registry, so its consent (--consent upstream) does not count"
            )

    def _signature(self, url: str) -> str | None:
        if not is_signed(url):
            return None
        return urlsplit(url).query if self.policy.checks_each_signature else ANY_SIGNATURE

    def _by_digest[T](self, location: Requested, digest_version: ContentVersion[T]) -> AccessRequest[T]:
        if isinstance(location, FileAtUrl):
            # The digest says which bytes are meant, so any query can only be a signature.
            without_query, _, query = location.url.partition("?")
            client = Identity(location.authorization, query or None)
            identities = [client] if query else [ANONYMOUS, client]
            scope = Name.of_scope(without_query)
            parent = self.repositories.of_url(location.url)
        else:
            self.check_registry(location.registry)
            client = Identity(location.authorization)
            identities = [ANONYMOUS, client]
            scope = scope_of(location)
            parent = None
        return AccessRequest(
            location=replace(location, authorization=None),
            scope=scope,
            parent=parent,
            client=client,
            identities=list(dict.fromkeys(identities)),
            digest_version=digest_version,
            silent_seconds=MANIFEST_SECONDS if isinstance(location, ManifestInRegistry) else BLOB_SECONDS,
        )


def in_repository(image: ManifestInRegistry, identity: Identity) -> AccessRequest[Any]:
    """Return an access request by `identity` for an image's whole repository, and not for a manifest or blob."""
    return AccessRequest(
        location=replace(image, authorization=None), scope=scope_of(image), client=identity, identities=[identity]
    )
