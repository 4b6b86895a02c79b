"""The demo's steps and their measurements: pulls through each node in turn and through all at once, and range reads.

Durations are measured by the client. Bytes by source are the difference of the nodes' own counters. The registry counts
how often it sent each blob, and the demo verifies all bytes itself.
"""

import random
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Final

from app.client.pull import pull_image
from app.client.tally import Tally
from app.content.byte_range import ContentRange
from app.content.manifest_document import Platform
from app.content.reference import ImageReference
from app.demo.image import Document, Image
from app.demo.nodes import Cluster, NodeFailed, RunningNode
from app.demo.registry import Registry

PEER_SHARE_MIN: Final = 0.95
# A node may request the first byte of a blob (`bytes=0-0`) to learn its size.
_PROBE_BYTES: Final = 1
_RANGES_PER_NODE: Final = 48
_RANGE_BYTES_MAX: Final = 512 * 1024


@dataclass(frozen=True, slots=True)
class Row:
    """Result of one node: the bytes `served` to the client by source, and the bytes `received` by the node."""

    node: str
    seconds: float
    size: int
    checked: str
    served: dict[str, int]
    received: dict[str, int]

    @property
    def peer_share(self) -> float:
        """Share of the bytes that came from peers."""
        return self.served.get("peer", 0) / self.size


@dataclass(frozen=True, slots=True)
class SentBlob:
    """What the registry sent of one blob."""

    name: str
    size: int
    requests: int
    sent: int

    @property
    def copies(self) -> float:
        """Sent bytes divided by the size."""
        return self.sent / self.size

    @property
    def once(self) -> bool:
        """Whether the registry sent the whole blob exactly once."""
        return self.size <= self.sent <= self.size + _PROBE_BYTES


@dataclass(frozen=True, slots=True)
class Step:
    """One step of the demo: a row for each node, and what the registry sent."""

    title: str
    rows: tuple[Row, ...]
    blobs: tuple[SentBlob, ...]

    @property
    def copies(self) -> float:
        """Sent bytes divided by the size, for all blobs together."""
        return sum(blob.sent for blob in self.blobs) / sum(blob.size for blob in self.blobs)

    def received(self, source: str) -> int:
        """Return the number of bytes that all nodes received from `peer` or `upstream`."""
        return sum(row.received.get(source, 0) for row in self.rows)


def pull_in_turn(
    cluster: Cluster, registry: Registry, reference: ImageReference, image: Image, platform: Platform
) -> Step:
    """Pull the image through one node after the other."""
    rows = []
    for node in cluster.nodes:
        rows.append(_measure(node, partial(_pull, node, reference, image, platform)))
        cluster.wait_until_synced()
    return Step("An image through each node in turn", tuple(rows), _sent(registry, image.blobs))


def pull_at_once(
    nodes: list[RunningNode], registry: Registry, reference: ImageReference, image: Image, platform: Platform
) -> Step:
    """Pull an image that no node has yet through all nodes at the same time."""
    with ThreadPoolExecutor(max_workers=len(nodes)) as threads:
        pulls = [threads.submit(_measure, node, partial(_pull, node, reference, image, platform)) for node in nodes]
        rows = tuple(pull.result() for pull in pulls)
    return Step("A new image through all nodes at once", rows, _sent(registry, image.blobs))


def read_ranges(nodes: list[RunningNode], registry: Registry, file: Document, url: str, rng: random.Random) -> Step:
    """Read like overlaybd: no HEAD request, the size from `bytes=0-0`, then random ranges."""
    rows = tuple(_measure(node, partial(_read, node, file, url, rng)) for node in nodes)
    return Step("Ranges of a file through each node, like overlaybd", rows, _sent(registry, (file,)))


def problems_in(in_turn: Step) -> list[str]:
    """Check the result of `pull_in_turn`; returns a list of problems. Wrong bytes have already raised an error."""
    problems = [
        f"{row.node} got only {row.peer_share:.1%} of the image from peers, expected at least {PEER_SHARE_MIN:.0%}"
        for row in in_turn.rows[1:]
        if row.peer_share < PEER_SHARE_MIN
    ]
    problems += [
        f"the registry sent {blob.sent} bytes of {blob.name} instead of one copy, {blob.size} bytes"
        for blob in in_turn.blobs
        if not blob.once
    ]
    return problems


def _measure(node: RunningNode, action: Callable[[], tuple[int, str]]) -> Row:
    before = node.counters()
    began = time.monotonic()
    size, checked = action()
    seconds = time.monotonic() - began
    after = node.counters()
    delta = {key: int(value - before.get(key, 0)) for key, value in after.items()}
    served = {source: count for (metric, source), count in delta.items() if metric == "peerd_served_bytes_total"}
    received = {source: count for (metric, source), count in delta.items() if metric == "peerd_received_bytes_total"}
    return Row(node.name, seconds, size, checked, served, received)


def _pull(node: RunningNode, reference: ImageReference, image: Image, platform: Platform) -> tuple[int, str]:
    """Pull and verify the image; raises DigestMismatch or another PeerdError if bytes are wrong."""
    pulled = pull_image(node.client, reference, Tally(), platform=platform)
    digests = {str(fetched.digest) for fetched in (pulled.root, *pulled.parts)}
    expected = {str(one.digest) for one in (image.index, image.manifest, *image.blobs)}
    if digests != expected:
        raise NodeFailed(
            f"{node.name} sent {len(digests)} blobs and manifests of {reference}, but the image has {len(expected)}"
        )
    return pulled.size, f"{len(digests)} digests"


def _read(node: RunningNode, file: Document, url: str, rng: random.Random) -> tuple[int, str]:
    total, size = 0, _read_range(node, file, url, 0, 1)
    for _ in range(_RANGES_PER_NODE):
        start = rng.randrange(size)
        stop = min(size, start + rng.randint(1, _RANGE_BYTES_MAX))
        _read_range(node, file, url, start, stop)
        total += stop - start
    return total + 1, f"{_RANGES_PER_NODE + 1} ranges"


def _read_range(node: RunningNode, file: Document, url: str, start: int, stop: int) -> int:
    """Read a range and return the file's size from the response; raises NodeFailed if the bytes are wrong."""
    range_ = f"bytes={start}-{stop - 1}"
    with node.client.request("GET", f"/blobs/{url}", headers={"Range": range_}) as answer:
        data = answer.read()
        sent = ContentRange.parse(answer.headers.get("Content-Range"))
    if (
        answer.status_code != 206
        or not (sent and sent.span and sent.size)
        or sent.span.start != start
        or data != file.data[start:stop]
    ):
        raise NodeFailed(
            f"{node.name} answered a request for {range_} with status {answer.status_code} and {len(data)} wrong bytes"
        )
    return sent.size


def _sent(registry: Registry, documents: tuple[Document, ...]) -> tuple[SentBlob, ...]:
    return tuple(
        SentBlob(
            str(document.digest)[:19],
            len(document.data),
            registry.requests_for(document),
            registry.bytes_sent_of(document),
        )
        for document in documents
    )
