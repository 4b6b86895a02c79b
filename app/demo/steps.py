"""The demo's steps and their measurements: pulls through each node in turn and through all at once, and range reads.

Durations are measured by the client. Bytes by source are the difference of the nodes' own counters. The registry counts
how often it sent each blob, and the demo verifies all bytes itself.
"""

import os
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Final

from app.client import api
from app.client.pull import pull_image
from app.client.tally import Tally
from app.content.byte_range import ByteRange, ContentRange
from app.content.manifest_document import Platform
from app.content.reference import ImageReference
from app.demo.image import Document, Image, make_image
from app.demo.nodes import Cluster, NodeFailed, RunningNode
from app.demo.registry import Registry

REGISTRY: Final = "demo.example"
REPOSITORY: Final = "shop/app"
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


def run_steps(cluster: Cluster, registry: Registry, image_size: int) -> Iterator[Step]:
    """Run the steps, and yield the result of each when it ends."""
    first, second = make_image(image_size, Platform.here()), make_image(image_size, Platform.here())
    file = Document.of("application/octet-stream", os.urandom(image_size // 4))
    registry.push(REPOSITORY, "v1", first)
    registry.push(REPOSITORY, "v2", second)
    registry.push_blob(file)

    def step(title: str, rows: list[Row], *blobs: Document) -> Step:
        sent = (
            SentBlob(str(one.digest)[:19], len(one.data), registry.requests_for(one), registry.bytes_sent_of(one))
            for one in blobs
        )
        return Step(title, tuple(rows), tuple(sent))

    rows = []
    for node in cluster.nodes:
        rows.append(_measure(node, partial(_pull, "v1", first)))
        cluster.wait_until_synced()
    yield step("An image through each node in turn", rows, *first.blobs)

    with ThreadPoolExecutor(max_workers=len(cluster.nodes)) as threads:
        rows = list(threads.map(lambda node: _measure(node, partial(_pull, "v2", second)), cluster.nodes))
    yield step("A new image through all nodes at once", rows, *second.blobs)

    url = f"http://127.0.0.1:{registry.port}/v2/{REPOSITORY}/blobs/{file.digest}"
    rows = [_measure(node, partial(_read, file, url)) for node in cluster.nodes]
    yield step("Ranges of a file through each node, like overlaybd", rows, file)


def problems_in(in_turn: Step) -> list[str]:
    """Check the result of the first step; returns a list of problems. Wrong bytes have already raised an error."""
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


def _measure(node: RunningNode, action: Callable[[RunningNode], tuple[int, str]]) -> Row:
    before = api.status(node.client).bytes
    began = time.monotonic()
    size, checked = action(node)
    seconds = time.monotonic() - began
    after = api.status(node.client).bytes
    served = Counter(after.served.model_dump()) - Counter(before.served.model_dump())
    received = Counter(after.received.model_dump()) - Counter(before.received.model_dump())
    return Row(node.name, seconds, size, checked, served, received)


def _pull(tag: str, image: Image, node: RunningNode) -> tuple[int, str]:
    """Pull and verify the image; raises DigestMismatch or another PeerdError if bytes are wrong."""
    reference = ImageReference.parse(f"{REGISTRY}/{REPOSITORY}:{tag}")
    pulled = pull_image(node.client, reference, Tally(), platform=Platform.here())
    digests = {str(fetched.digest) for fetched in (pulled.root, *pulled.parts)}
    expected = {str(one.digest) for one in (image.index, image.manifest, *image.blobs)}
    if digests != expected:
        raise NodeFailed(
            f"{node.name} sent {len(digests)} blobs and manifests of {reference}, but the image has {len(expected)}"
        )
    return pulled.size, f"{len(digests)} digests"


def _read(file: Document, url: str, node: RunningNode) -> tuple[int, str]:
    """Read like overlaybd: no HEAD request, `bytes=0-0` for the size, then random ranges. Raises NodeFailed."""
    rng = random.SystemRandom()
    size = len(file.data)
    starts = [rng.randrange(size) for _ in range(_RANGES_PER_NODE)]
    spans = [ByteRange(0, 1), *(ByteRange(at, min(size, at + rng.randint(1, _RANGE_BYTES_MAX))) for at in starts)]
    for span in spans:
        range_ = f"bytes={span.start}-{span.stop - 1}"
        with node.client.request("GET", f"/blobs/{url}", headers={"Range": range_}) as answer:
            data, sent = answer.read(), ContentRange.parse(answer.headers.get("Content-Range"))
        if (answer.status_code, sent, data) != (206, ContentRange(span, size), file.data[span.start : span.stop]):
            raise NodeFailed(
                f"{node.name} answered a request for {range_} with status {answer.status_code} and {len(data)} wrong bytes"
            )
    return sum(map(len, spans)), f"{len(spans)} ranges"
