"""Counts the nodes from which a new node could get each blob of an image.

Gossip shows which nodes may have a blob. But a filter can match by chance, a node may have only some chunks, and its
copy may have come from another registry. So nodes are asked until a few have confirmed each blob.
"""

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass
from itertools import batched

from app.access.records.local import LocalFacts
from app.access.records.peers import Question
from app.access.repositories import scope_of
from app.cache import advertised
from app.cache.chunk_cache import ChunkCache
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import ManifestInRegistry
from app.content.names import Name
from app.peer_rpc.calls import HELD
from app.peer_rpc.documents import PARTS_MAX
from app.peer_rpc.held_blobs import HeldBlobs, WantedBlobs
from app.peer_rpc.nodes import OtherNodes

CONFIRMED_MIN = 3
"""Once this many nodes have confirmed a blob, the others that advertise it are counted without a request."""


@dataclass(frozen=True, slots=True)
class Copies:
    """Counts copies in the cluster, and reports those of this node."""

    cache: ChunkCache
    facts: LocalFacts
    others: OtherNodes

    async def count(self, image: ManifestInRegistry, blobs: Collection[Digest]) -> dict[Digest, int]:
        """Return how many nodes have each of an image's blobs. A node that does not respond has none."""
        counts: dict[Digest, int] = {}
        for some in batched(blobs, PARTS_MAX, strict=False):
            counts |= await self._count(WantedBlobs(scope_of(image).identity, image.host, some))
        return counts

    def held(self, wanted: WantedBlobs) -> HeldBlobs:
        """Return the wanted blobs that this node could serve completely."""
        return HeldBlobs(tuple(one for one in wanted.digests if self._has(Name(wanted.scope), wanted.host, one)))

    async def _count(self, wanted: WantedBlobs) -> dict[Digest, int]:
        confirmed = Counter(self.held(wanted).digests)
        unasked = {digest: self._advertising(digest, wanted.host) for digest in wanted.digests}
        for digest, names in unasked.items():
            while names and confirmed[digest] < CONFIRMED_MIN:
                asked = sorted(names)[:CONFIRMED_MIN]
                responses, _ = await self.others.ask_all(asked, HELD, wanted)
                for name in asked:
                    for one in responses[name].digests if name in responses else ():
                        confirmed[one] += name in unasked.get(one, ())
                    for others in unasked.values():
                        others.discard(name)
        return {digest: confirmed[digest] + len(names) for digest, names in unasked.items()}

    def _advertising(self, digest: Digest, host: str) -> set[str]:
        keys = ContentKey.of_digest(digest), *_keys_at(host, digest)
        texts = (text for key in keys for text in (advertised.whole(key), advertised.partial(key, 0)))
        return {name for text in texts for name in self.others.advertising(text)}

    def _has(self, scope: Name, host: str, digest: Digest) -> bool:
        if any(map(self._is_whole, _keys_at(host, digest))):
            return True
        key = ContentKey.of_digest(digest)
        # Another registry's copy counts only for some seconds after a public pull, and the outage comes later.
        return self._is_whole(key) and self.facts.report(Question(scope, key, host), public_ms=0).is_vouched

    def _is_whole(self, key: ContentKey) -> bool:
        return (entry := self.cache.get(key)) is not None and entry.whole


def _keys_at(host: str, digest: Digest) -> tuple[ContentKey, ...]:
    """Return the keys of the copies that can have come only from `host`."""
    return ContentKey.of_unverified(digest, host), ContentKey.apart(digest, host)
