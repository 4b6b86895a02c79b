"""Decides what containerd would unpack for an image, and whether its disk has room for that. It does no I/O."""

from collections.abc import Sequence
from dataclasses import dataclass

from app.cache.capacity import MARGIN, DiskCapacity, DiskSpace, min_free_for_containerd
from app.containerd.store.snapshots import ChainedLayer
from app.content.digest import Digest
from app.content.json_text import DigestText, parsed, validated
from app.content.manifest_document import BlobDescriptor, Platform
from app.errors import PeerdError
from app.settings.values import Reserve

EXPANSION = 3
"""The expected ratio of a snapshot's size to the size of its blob. Manifests do not give the unpacked size."""

_LAYER_TYPES = frozenset(
    {
        "application/vnd.oci.image.layer.v1.tar",
        "application/vnd.oci.image.layer.v1.tar+gzip",
        "application/vnd.oci.image.layer.v1.tar+zstd",
        "application/vnd.docker.image.rootfs.diff.tar",
        "application/vnd.docker.image.rootfs.diff.tar.gzip",
        "application/vnd.docker.image.rootfs.diff.tar.zstd",
    }
)


class Unsuitable(PeerdError):
    """This node cannot unpack an image, for example because containerd uses a lazy snapshotter.

    Such an image is skipped, not retried.
    """


@dataclass(frozen=True, slots=True)
class _RootFs:
    diff_ids: tuple[DigestText, ...]


@dataclass(frozen=True, slots=True)
class _Configuration:
    rootfs: _RootFs


def layers_of(blobs: Sequence[BlobDescriptor], configuration: bytes, here: Platform) -> list[ChainedLayer]:
    """Return the layers of a manifest with their chain IDs, from the lowest layer up.

    Raises Unsuitable unless the blobs and the configuration form an ordinary image for the platform `here`.
    """
    if other := next((blob for blob in blobs if blob.media_type not in _LAYER_TYPES), None):
        raise Unsuitable(f"it has a layer of type {other.media_type[:100]!r}, which only a pull can unpack")
    try:
        fields = parsed(configuration)
        diff_ids = validated(_Configuration, fields).rootfs.diff_ids
    except ValueError as error:
        raise Unsuitable(f"its configuration is not that of an image: {error}") from error
    platform = Platform.of_json(fields)
    if platform is None or (platform.os, platform.architecture) != (here.os, here.architecture):
        raise Unsuitable(f"it is for {str(platform or 'no platform')[:100]!r}, and this node is {here}")
    if not blobs or len(blobs) != len(diff_ids):
        raise Unsuitable(f"its manifest lists {len(blobs)} layers, and its configuration {len(diff_ids)}")
    layers: list[ChainedLayer] = []
    for blob, diff_id in zip(blobs, diff_ids, strict=True):
        parent = layers[-1].chain_id if layers else None
        chain_id = diff_id if parent is None else Digest.of(f"{parent} {diff_id}".encode())
        layers.append(ChainedLayer(blob, diff_id, chain_id, parent))
    return layers


def needed_bytes(layers: Sequence[ChainedLayer]) -> int:
    """Return the disk space that these layers are expected to take, as blobs and as snapshots together."""
    return (1 + EXPANSION) * sum(layer.blob.size for layer in layers)


def capacity_for_snapshots(disk: DiskSpace, cache_reserve: Reserve, *, evictable: int) -> DiskCapacity:
    """Return how much space containerd's disk has for further snapshots.

    The result's `spare` is `free + evictable - reserve - margin`, in bytes, or -1 if too few inodes are free. The
    margin is needed because snapshots are slow to delete, so their deletion must begin before the reserve is reached.

    `evictable` is the number of bytes that the cache could evict from this disk. It is ignored if the cache's reserve
    (`cache_reserve`) is smaller than containerd's, because the cache would then begin to evict too late.
    """
    cache_min_free = cache_reserve.bytes_of(disk.size)
    min_free = min_free_for_containerd(disk, cache_reserve)
    if disk.free_inodes < disk.inodes * min_free // (2 * disk.size):
        return DiskCapacity(disk, min_free, -1)
    freed = evictable if cache_min_free == min_free else 0
    return DiskCapacity(disk, min_free, disk.free + freed - min_free - int(MARGIN * disk.size))
