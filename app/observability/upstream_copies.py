"""Computes how often upstream has sent the same bytes, for each image and for the whole cluster.

For each blob or file that upstream sent recently, a node records the number of bytes received, and a bitmap of the
ranges that they belong to. The number of copies is the bytes received by all nodes, divided by the distinct bytes among
them. It is 1 if the cluster downloaded each byte once, and N if N nodes downloaded everything themselves. Bytes that
were never downloaded do not count, so the number is also 1 if only one range of a file was downloaded, once.

The result is a lower bound. A bit is set even if only a part of its range was received, so the bitmap may overstate the
distinct bytes.

An image is named `<registry>/<repository>`, a model `<hub's host>/<repository>`, and a file by its host and a short
hash of its path. If not every client may know a name, only the registry or host is shown (`is_shown`). A blob that
several images share counts for the image through which it was downloaded. Manifests are not counted. Neither are
responses that are not cached, because it is unknown whether two of them have the same content.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from cachetools import FIFOCache

from app.api.models import Image
from app.content.byte_range import ByteRange, chunk_count, chunk_range
from app.content.location import BlobInRegistry, Location
from app.content.source import Content
from app.observability.content_labels import is_shown
from app.observability.formats import BlobDownload, bytes_per_bit, reported_id

CONTENTS_MAX = 1000
"""The maximum number of blobs in a node's records, and in the merged records of all nodes. The oldest records are
dropped first, to limit memory."""

CONTENTS_REPORTED_MAX = 80
"""The maximum number of blobs in a report to another node. Each blob takes less than 600 bytes, so the report stays
within the limit of 64 KiB for a response."""

NAME_LENGTH_MAX = 200
"""The maximum length of an image's or file's name in a record, in characters. Longer names are truncated."""


@dataclass(slots=True)
class Received:
    """Statistics on the downloads of one blob or file from upstream, by one node or by several nodes together.

    Attributes:
        name: the name of the image or file through which the blob was requested.
        content: 32 hex digits that identify the blob.
        size: the size of the blob in bytes, which is never 0.
        count: the number of bytes received, including repetitions.
        bitmap: each bit covers `bytes_per_bit` bytes of the blob, and is set if any of them was received.
        at: when the last byte was received, in seconds since the epoch.
    """

    name: str
    content: str
    size: int
    count: int
    bitmap: int
    at: int

    @property
    def distinct(self) -> int:
        """The number of bytes received, without repetitions. It may be too high, because the bitmap is coarse."""
        size = bytes_per_bit(self.size)
        last = chunk_count(self.size, size) - 1
        whole = self.bitmap.bit_count() * size
        if self.bitmap >> last & 1:
            whole -= size - len(chunk_range(last, self.size, size))
        return min(whole, self.count)

    def add(self, other: Received) -> None:
        """Merge another node's record for the same blob into this record."""
        self.count += other.count
        self.bitmap |= other.bitmap
        self.at = max(self.at, other.at)


def name_of(location: Location, consent: str) -> str:
    """Return the name to display for an image or file, without the parts of a URL that may be secret.

    If not every client may see the name, return only the host.
    """
    host = location.host.rpartition("@")[2]
    if isinstance(location, BlobInRegistry):
        name = f"{location.registry}/{location.repository}"
        return name if is_shown(consent, is_anonymous=location.authorization is None) else host
    if not is_shown(consent, is_anonymous=location.is_anonymous, is_private_model=location.is_private):
        return host
    return location.name.partition("://")[2] if location.repository is None else f"{host}/{location.repository}"


class UpstreamDownloads:
    """Records what upstream has sent to this node, for recent blobs. `clock` returns seconds since the epoch."""

    def __init__(self, consent: str, *, clock: Callable[[], float] = time.time) -> None:
        self._consent = consent
        self._clock = clock
        self._known: FIFOCache[tuple[str, str], Received] = FIFOCache(CONTENTS_MAX)
        self._of_registries: FIFOCache[str, BlobDownload] = FIFOCache(CONTENTS_MAX)

    def record_upstream_bytes(self, content: Content, span: ByteRange) -> None:
        """Record bytes of a blob that upstream sent, even if their chunk was not completed."""
        if content.location is None:
            return
        if len(name := name_of(content.location, self._consent)) > NAME_LENGTH_MAX:
            name = f"{name[: NAME_LENGTH_MAX - 1]}…"
        identity = name, str(content.digest or content.key)
        if (known := self._known.pop(identity, None)) is None:
            known = Received(name, reported_id(identity[1]), content.size, 0, 0, 0)
        self._known[identity] = known  # Inserting the record again makes it the newest.
        touched = span.chunks(bytes_per_bit(content.size))
        known.count += len(span)
        known.bitmap |= (1 << len(touched)) - 1 << touched.start
        known.at = int(self._clock())
        if isinstance(content.location, BlobInRegistry):
            earlier = self._of_registries.pop(known.content, None)
            received = len(span) + (earlier.received if earlier else 0)
            self._of_registries[known.content] = BlobDownload(known.content, content.size, received, known.at)

    def of_registries(self) -> tuple[BlobDownload, ...]:
        """Return the downloads of images' blobs, oldest first. They have no names, so they may be stored."""
        return tuple(self._of_registries.values())

    def restore(self, downloads: Iterable[BlobDownload]) -> None:
        """Add what `of_registries` has returned in an earlier process."""
        self._of_registries.update((one.blob, one) for one in downloads)

    def reported(self) -> tuple[Received, ...]:
        """Return the records that other nodes get, the most recent first."""
        return tuple(self.newest_first()[:CONTENTS_REPORTED_MAX])

    def newest_first(self) -> list[Received]:
        """Return all records, the most recent first."""
        return [replace(one) for one in self._known.values()][::-1]


def combined(reported: Iterable[Received]) -> list[Received]:
    """Merge the records of several nodes into one record for each blob.

    Return the newest CONTENTS_MAX, newest first.
    """
    known: dict[tuple[str, str, int], Received] = {}
    for one in reported:
        # If nodes report different sizes, it is not the same blob.
        identity = (one.name, one.content, one.size)
        total = known.setdefault(identity, Received(*identity, count=0, bitmap=0, at=0))
        total.add(one)
    return sorted(known.values(), key=lambda one: one.at, reverse=True)[:CONTENTS_MAX]


def images_in(reported: Iterable[Received]) -> Iterator[Image]:
    """Yield the total downloads from upstream for each image, model or file, the most recently downloaded first.

    `reported` has the records of several nodes, one for each blob.
    """
    by_name: dict[str, list[Received]] = {}
    for one in combined(reported):
        by_name.setdefault(one.name, []).append(one)
    for name, parts in by_name.items():
        count = sum(one.count for one in parts)
        distinct = sum(one.distinct for one in parts)
        yield Image(
            name=name,
            size_bytes=sum(one.size for one in parts),
            upstream_bytes=count,
            distinct_bytes=distinct,
            copies=round(count / distinct, 3),
            last_at=datetime.fromtimestamp(min(parts[0].at, int(time.time())), UTC),  # A node's clock may be ahead.
        )
