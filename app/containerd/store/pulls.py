"""Finds out which layers each new pull has stored in containerd. It does no I/O itself.

A pull stores the manifest first, then the layers, and the image last. So it has stored exactly those layers that are
newer than the manifest. Older ones are from other images, were prepared, or were built on this machine: a build writes
its manifest last. Imported content has no label of a registry.

With `discard_unpacked_layers`, a layer may be deleted before anybody can list it. Its snapshot stays, and the time of
the snapshot stands for that of the layer.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from app.containerd.store.inventory import HeldBlob, Image, ImageName, ShareRule, SnapshotName
from app.content.digest import Digest
from app.content.manifest_document import INDEX_TYPES, BlobDescriptor


class Snapshot(NamedTuple):
    """An unpacked layer. `parent` is None for the lowest, and `created_at` is in seconds since the epoch."""

    parent: SnapshotName | None
    created_at: float


@dataclass(frozen=True, slots=True)
class PulledLayer:
    """A layer of a pulled image.

    Attributes:
        size: compressed, in bytes.
        is_stored: whether this pull has stored it.
        is_discarded: whether containerd has only its snapshot.
    """

    digest: Digest
    size: int
    is_stored: bool
    is_discarded: bool = False


@dataclass(frozen=True, slots=True)
class Pull:
    """A completed pull. `registry` is spelled as in the image's name, and `began_at` is in seconds since the epoch."""

    registry: str
    began_at: float
    layers: tuple[PulledLayer, ...]


@dataclass(frozen=True, slots=True)
class Listing:
    """containerd's content at one moment.

    Attributes:
        children_of: returns what a manifest refers to.
        snapshot: returns a snapshot, or None if it is unknown.
    """

    images: Iterable[Image]
    held: Mapping[Digest, HeldBlob]
    children_of: Callable[[BlobDescriptor], Awaitable[tuple[BlobDescriptor, ...]]]
    snapshot: Callable[[SnapshotName], Awaitable[Snapshot | None]]


class PullFinder:
    """Finds each pull once that began after `since`, whatever its registry, unless `--share-filter` excludes it."""

    def __init__(self, rule: ShareRule, since: float) -> None:
        self._rule = replace(rule, registries=frozenset())
        self._since = since
        self._found: dict[Digest, float] = {}

    async def new_pulls(self, listing: Listing) -> list[Pull]:
        """The pulls that were not in earlier listings."""
        self._found = {root: at for root, at in self._found.items() if root in listing.held}
        pulls = []
        # Of several names, the oldest is the one that was pulled.
        for image in sorted(listing.images, key=lambda one: one.updated_at):
            name = ImageName.parse(image.name)
            root = listing.held.get(image.target.digest)
            if name is None or root is None or not root.is_pulled or image.is_preloaded:
                continue
            if root.created_at < self._since or self._found.get(image.target.digest) == root.created_at:
                continue
            self._found[image.target.digest] = root.created_at
            if self._rule.allows(image.name):
                layers = await _layers_below(image.target, root.created_at, listing)
                pulls.append(Pull(name.registry, root.created_at, tuple(layers)))
        return pulls


async def _layers_below(root: BlobDescriptor, began_at: float, listing: Listing) -> list[PulledLayer]:
    """The layers of all manifests that containerd has of an image."""
    layers: list[PulledLayer] = []
    pending = [root]
    visited: set[Digest] = set()
    while pending:
        document = pending.pop()
        blob = listing.held.get(document.digest)
        if blob is None or blob.size != document.size or not document.is_document or document.digest in visited:
            continue
        visited.add(document.digest)
        children = await listing.children_of(document)
        if document.media_type in INDEX_TYPES:
            pending.extend(children)
        elif children:
            layers += await _layers_of_manifest(children, began_at, listing)
    return layers


async def _layers_of_manifest(
    children: tuple[BlobDescriptor, ...], began_at: float, listing: Listing
) -> list[PulledLayer]:
    configuration, *blobs = children
    held_configuration = listing.held.get(configuration.digest)
    name = held_configuration.snapshot if held_configuration else None
    if all(blob.digest in listing.held for blob in blobs):
        name = None
    layers = []
    for blob in reversed(blobs):  # The configuration names the top snapshot, and each snapshot the one below.
        snapshot = await listing.snapshot(name) if name else None
        is_unpacked = snapshot is not None and snapshot.created_at >= began_at
        name = snapshot.parent if snapshot and is_unpacked else None
        if (held := listing.held.get(blob.digest)) is None:
            layers.append(PulledLayer(blob.digest, blob.size, is_stored=is_unpacked, is_discarded=True))
        else:
            layers.append(PulledLayer(blob.digest, held.size, is_stored=held.created_at >= began_at))
    return layers
