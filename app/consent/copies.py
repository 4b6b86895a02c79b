"""What `app.keeping` needs of consent: that the right to read a kept copy stays with it, and for whom it is open."""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, StrEnum, auto

from app.consent.repositories import scope_of
from app.consent.requests import Requests, in_repository
from app.consent.rule import ANONYMOUS
from app.consent.subject import Subject, Version
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import ManifestInRegistry
from app.content.source import ManifestStat


class Said(Enum):
    """What upstream has answered to a holder's latest check."""

    CONTENT = auto()
    MISSING = auto()
    """A 404 that stands for a deletion."""

    NOTHING = auto()


class Audience(StrEnum):
    """The clients that get a copy while upstream gives no answer. The values are shown, and sent to other nodes."""

    EVERYBODY = "everybody"
    NODES = "nodes"
    """The clients of all nodes that have the holder's credential, and those of ACCEPTED."""

    ACCEPTED = "accepted"
    """Only clients with a credential that upstream has accepted before."""


@dataclass(frozen=True, slots=True)
class Open:
    """Some pod can get the copy without upstream."""

    audience: Audience


@dataclass(frozen=True, slots=True)
class Closed:
    """No pod can. The `reason` is for the operator."""

    reason: str


class Copies:
    """Each `image` is pinned to the digest of a kept version, and `parts` are its manifests and blobs."""

    def __init__(self, requests: Requests) -> None:
        self._requests = requests
        self._policy = requests.policy
        self._lookups = requests.lookups
        self._gate = requests.lookups.gate
        self._ledger = requests.lookups.gate.ledger

    async def secure_copy(
        self, image: ManifestInRegistry, parts: Iterable[Digest], said: Said, *, may_be_last: bool = False
    ) -> Open | Closed:
        """Record who may read an image that this node has, and return who that is. Raises PeerdError.

        `may_be_last`: whether this copy has just become one that may outlast both upstream's and the other nodes'.
        """
        keys = list(map(ContentKey.of_digest, parts))
        own = await self._as_node(image)
        if own is not None and said is Said.MISSING:
            await self._ledger.record_login(own, own.client)
        if may_be_last or not self._has_readers(image, keys):
            for key in keys:
                await self._ledger.copy_grants(key, scope_of(image), image.host)
        has_own_access = own is not None and await self._renew(own, keys)
        if not self._has_readers(image, keys):
            return Closed("no node has seen upstream give all of it to any client")
        if own is not None and said is not Said.CONTENT and self.is_refused(image):
            return Closed("upstream has refused this node's credential")
        if not self._policy.guards_digests or all(self._ledger.record(key).is_public for key in keys):
            return Open(Audience.EVERYBODY)
        return Open(Audience.NODES if has_own_access else Audience.ACCEPTED)

    async def may_keep(self, image: ManifestInRegistry, *, is_missing: bool) -> bool:
        """Whether this node has a credential for an image, or needs none by what nodes know.

        `is_missing`: whether upstream answers 404. Without the right credential, that does not show a deletion.
        """
        if await self._lookups.upstream.has_credential(image):
            return True
        if not is_missing and (not self._policy.guards_digests or await self._lookups.node_identity(image)):
            return True
        subject, manifest = self._requests.manifest(image)
        version: Version[ManifestStat | None] = Version(manifest.key, None)
        return await self._gate.fallbacks.was_granted(subject, ANONYMOUS, version)

    def is_refused(self, image: ManifestInRegistry) -> bool:
        """Whether an image is private, and upstream has refused this node's credential for its repository."""
        key = ContentKey(str(image.reference))
        return self._policy.guards_digests and self._ledger.is_node_refused(key, scope_of(image))

    def is_public(self, digest: Digest) -> bool:
        """Whether this node knows that upstream has given a manifest or blob to an anonymous request."""
        return self._ledger.record(ContentKey.of_digest(digest)).is_public

    def adopt(self, image: ManifestInRegistry, parts: Iterable[Digest]) -> None:
        """For a copy that a release up to 0.4.0 has made: see `Ledger.claim_own_download`."""
        self._ledger.claim_own_download(list(map(ContentKey.of_digest, parts)), scope_of(image))

    async def note_password(self, image: ManifestInRegistry) -> None:
        """See `Ledger.note_password`. Raises PeerdError."""
        if (own := await self._as_node(image)) is not None:
            await self._ledger.note_password(own, own.client)

    def _has_readers(self, image: ManifestInRegistry, keys: Iterable[ContentKey]) -> bool:
        scope = scope_of(image)
        return not self._policy.guards_digests or all(self._ledger.record(key).has_reader(scope) for key in keys)

    async def _renew(self, own: Subject[None], keys: Iterable[ContentKey]) -> bool:
        """Pass this node's access on to its current password, which other nodes have too. False if it has none."""
        for key in keys:
            if not await self._ledger.record_use(own, own.client, key):
                # Another holder may have done so for that password.
                await self._ledger.copy_grants(key, own.scope, own.location.host)
                if not await self._ledger.record_use(own, own.client, key):
                    return False
        return True

    async def _as_node(self, image: ManifestInRegistry) -> Subject[None] | None:
        """A request with this node's credential, if it has one for this registry."""
        node = await self._lookups.node_identity(image)
        return in_repository(image, node) if node is not None and node.is_lasting else None
