"""Records which bytes of each layer this node has given to containerd, to tell where a pull's bytes came from."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from cachetools import LRUCache

from app.containerd.store.pulls import StoredLayer
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.source import SourceKind
from app.pull_tracker.record import Bytes

LAYERS_MAX = 2000
"""The maximum number of layers whose byte counts are held in memory. The least recently used are dropped first.

The limit is far more than the layers that one node downloads at a time, or has unpacked in advance.
"""

SPANS_MAX = 256
"""How many separate ranges of sent bytes are remembered for each layer. Above this number, the oldest is forgotten.

The limit keeps a client that reads many small ranges from using much memory and CPU time. containerd should not reach
it: adjacent ranges are merged, so a layer has about one range for each connection.
"""

LINGER_SECONDS = 5.0
"""How many seconds after a pull a layer still exists, if containerd discards layers after unpacking them.

This is an estimate of the time until containerd's next garbage collection. A pull that begins within this time can
reuse the layer, so the layer is not reported as downloaded without the node.
"""


@dataclass(slots=True)
class _ServedBlob:
    """The bytes of one blob that containerd has received, until they are attributed to a complete pull.

    Attributes:
        spans: the ranges that were sent, without overlaps. Together they have `sent` bytes.
        from_peers, from_upstream: the bytes that the node has fetched since containerd requested the blob. The other
            sent bytes came from the cache.
        earlier: the bytes that were sent for pulls that did not complete. containerd resumes after these bytes.
    """

    size: int
    spans: list[ByteRange] = field(default_factory=list)
    sent: int = 0
    sent_at: float = 0.0
    from_peers: int = 0
    from_upstream: int = 0
    earlier: int = 0

    def add(self, span: ByteRange) -> int:
        """Record that `span` was sent, and return how many of its bytes had not been sent before."""
        apart = [one for one in self.spans if one.stop < span.start or span.stop < one.start]
        joined = [one for one in self.spans if one.stop >= span.start and span.stop >= one.start]
        union = ByteRange(min(one.start for one in (span, *joined)), max(one.stop for one in (span, *joined)))
        count = min(len(union) - sum(map(len, joined)), self.size - self.sent)
        self.spans = [*apart, union][-SPANS_MAX:]
        self.sent += count
        return count

    def by_source(self) -> Bytes:
        upstream = min(self.sent, self.from_upstream)
        peer = min(self.sent - upstream, self.from_peers)
        return Bytes(cache=self.sent - upstream - peer, peer=peer, upstream=upstream)


class ServedBytes:
    """Counts the bytes that the node gives to containerd, and works out to which pull they belong.

    Sent bytes count for one pull, and are then forgotten. So if an image is removed and pulled again, the second pull
    is counted afresh. Times are in seconds since the epoch.

    Attributes:
        repeated_bytes: the bytes that were sent to containerd more than once. With `concurrent_layer_fetch_buffer`,
            containerd requests the whole rest of the layer for each range that it wants, and disconnects after that
            range.
        prepared_bytes: the size of the layers that the node unpacked in advance, and that a pull has then used.
        written_bytes: the size of the layers that this process has unpacked in advance.
        unused_prepared_bytes: the part of `written_bytes` that no pull has used.
    """

    def __init__(self) -> None:
        self.repeated_bytes = 0
        self.prepared_bytes = 0
        self.written_bytes = 0
        self.unused_prepared_bytes = 0
        self._restored: set[Digest] = set()
        self._unsettled: LRUCache[Digest, _ServedBlob] = LRUCache(LAYERS_MAX)
        self._prepared_at: LRUCache[Digest, float] = LRUCache(LAYERS_MAX)
        self._settled_at: LRUCache[Digest, float] = LRUCache(LAYERS_MAX)

    def requested(self, digest: Digest, size: int) -> None:
        """Record that containerd has begun to read a blob of `size` bytes, or that the node reads it ahead."""
        self._unsettled.setdefault(digest, _ServedBlob(size))

    def fetched(self, digest: Digest, kind: SourceKind, count: int) -> None:
        """Record that the node has fetched `count` bytes of a blob, for any client.

        The bytes count only if containerd has requested the blob.
        """
        if (served := self._unsettled.get(digest)) is None:
            return
        if kind is SourceKind.UPSTREAM:
            served.from_upstream += count
        elif kind is SourceKind.PEER:
            served.from_peers += count

    def sent(self, digest: Digest, span: ByteRange, now: float) -> None:
        """Record that containerd has received `span` of a blob that it requested."""
        served = self._unsettled.get(digest)  # None if a pull has already ended with the whole blob.
        new = 0 if served is None else served.add(span)
        self.repeated_bytes += len(span) - new
        if served is not None and new:
            served.sent_at = now

    def prepared(self, digest: Digest, size: int, now: float) -> None:
        """Record that the node has written a layer to containerd in advance, before any pull requested it."""
        self._prepared_at[digest] = now
        self._restored.discard(digest)
        self.written_bytes += size
        self.unused_prepared_bytes += size

    def unused_layers(self) -> dict[Digest, float]:
        """Return when each prepared layer was written that no pull has used."""
        return dict(self._prepared_at)

    def restore(self, unused_layers: Mapping[Digest, float]) -> None:
        """Add the layers that an earlier peerd process has prepared, so that they count when a pull uses them."""
        self._prepared_at.update(unused_layers)
        self._restored.update(unused_layers)

    def so_far(self, digests: Iterable[Digest]) -> Bytes:
        """Return the bytes of these blobs that were sent to containerd so far, by source."""
        total = Bytes()
        for served in self._of(digests):
            total = total.plus(served.by_source())
        return total

    def last_sent_at(self, digests: Iterable[Digest]) -> float | None:
        """Return when the last new byte of these blobs was sent, or None if nothing was sent."""
        return max((one.sent_at for one in self._of(digests) if one.sent), default=None)

    def is_cut_short(self, digests: Iterable[Digest]) -> bool:
        """Return whether containerd has requested any of these blobs without receiving all of its bytes."""
        return any(one.earlier + one.sent < one.size for one in self._of(digests))

    def set_aside(self, digests: Iterable[Digest]) -> None:
        """Move the sent bytes of these blobs to `earlier`, because their pull has ended without completing.

        A later pull that resumes the download reports those bytes as already present, and not as sent or as bypassing
        the node.
        """
        for digest in digests:
            if (served := self._unsettled.get(digest)) is not None:
                self._unsettled[digest] = _ServedBlob(served.size, earlier=served.earlier + served.sent)

    def settle(self, layer: StoredLayer, began_at: float, now: float) -> Bytes:
        """Return where a layer's bytes came from, for a complete pull that began at `began_at`.

        The bytes then count for no other pull. New bytes that the node did not supply are `lazy` if a snapshotter
        fetches the layer on demand, and otherwise `bypassed`.
        """
        served = self._unsettled.pop(layer.digest, None) or _ServedBlob(layer.size)
        prepared_at = self._prepared_at.pop(layer.digest, None)
        is_stored = layer.stored_at is not None and layer.stored_at >= began_at
        is_new = is_stored and not self._is_settled(layer, began_at)
        if is_stored or served.sent or prepared_at is not None:
            self._settled_at[layer.digest] = now
        known = served.by_source()
        rest = max(0, layer.size - known.sent)
        if prepared_at is not None and not (is_new and prepared_at < (layer.stored_at or 0.0)):
            self.prepared_bytes += rest
            if layer.digest not in self._restored:
                self.unused_prepared_bytes = max(0, self.unused_prepared_bytes - rest)
            return known._replace(prepared=rest)
        present = min(rest, served.earlier) if is_new else rest
        if layer.snapshotter is not None:
            return known._replace(present=present, lazy=rest - present)
        return known._replace(present=present, bypassed=rest - present)

    def _of(self, digests: Iterable[Digest]) -> list[_ServedBlob]:
        return [self._unsettled[digest] for digest in digests if digest in self._unsettled]

    def _is_settled(self, layer: StoredLayer, began_at: float) -> bool:
        """Return whether the layer's download was already attributed to another pull.

        Overlapping pulls download a common layer once, and it counts for the pull that ends first.
        """
        since = began_at - LINGER_SECONDS if layer.is_discarded else began_at
        return layer.digest in self._settled_at and self._settled_at[layer.digest] >= since
