"""A client for the containerd calls that unpack an image's layers in advance, without creating the image.

These are the only calls that write to containerd. Everything that they create belongs to one of containerd's leases,
and containerd's garbage collector deletes it after the lease is deleted or has expired, unless an image or another
lease needs it by then (containerd's docs/garbage-collection.md).
"""

import asyncio
import math
import secrets
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import grpc.aio

from app.containerd._pb import content_pb2, cri_pb2, descriptor_pb2, diff_pb2, events_pb2, leases_pb2, snapshots_pb2
from app.containerd.formats import OWNER_LABEL
from app.containerd.rpc import stub
from app.containerd.store.api import AlreadyExists, ContainerdApi, NotFound
from app.content.digest import Digest
from app.content.manifest_document import BlobDescriptor
from app.errors import DigestMismatch

SNAPSHOTTER = "overlayfs"
"""containerd's default snapshotter, and the only one for which peerd unpacks layers.

Lazy snapshotters need no unpacking. For the other snapshotters, peerd cannot measure whether there is enough free
space.
"""

PULL_SECONDS_MAX = 900.0
"""The age in seconds after which an unfinished snapshot no longer indicates a running pull.

An older snapshot was probably left by a crash, and containerd retains such snapshots for a day. The limit does not
apply to snapshots that were created during a pull that peerd knows to be still running.
"""

LISTED_SECONDS = 15.0
"""For how many seconds `Snapshots.is_pulling` reuses its list of unfinished snapshots if no event arrives.

The limit is needed because events can be missed. containerd 1.6 sends no event for garbage collection, and a new
subscription becomes active only after an unknown delay.
"""

BUSY_SECONDS = 1.0
"""During a pull, `Snapshots.is_pulling` lists containerd's unfinished snapshots at most once in this many seconds.

A pull causes several events for each layer, and listing again after each event would slow containerd down.
"""

WRITES_AHEAD = 4
"""How many write requests for a blob peerd sends before it waits for containerd's responses.

Sending ahead lets peerd and containerd work at the same time. The limit keeps unprocessed data from piling up in
memory.
"""


@dataclass(frozen=True, slots=True)
class ChainedLayer:
    """A layer together with its position in an image (OCI image-spec, config.md).

    Attributes:
        diff_id: the digest of the uncompressed blob, as the image's configuration claims.
        chain_id: the name of the snapshot with this layer and all layers below it.
        parent: the `chain_id` of the layer below, or None for the lowest layer.
    """

    blob: BlobDescriptor
    diff_id: Digest
    chain_id: Digest
    parent: Digest | None


def new_lease_id() -> str:
    """Return a new random ID for a containerd lease."""
    return f"peerd-{secrets.token_hex(8)}"


class Snapshots(ContainerdApi):
    """A connection to containerd that unpacks layers. Its own methods raise ContainerdUnavailable if a call fails.

    `pulling_since` returns when the oldest running pull that peerd knows of began, in seconds since the epoch; infinity
    if there is none.
    """

    _timeout_seconds = 60.0

    def __init__(self, socket: Path, namespace: str, pulling_since: Callable[[], float] = lambda: math.inf) -> None:
        super().__init__(socket, namespace)
        self._pulling_since = pulling_since
        self._watching: asyncio.Task[None] | None = None
        self._extractions: dict[str, int] = {}
        self._listed_at = -math.inf
        self._has_changed = False

    async def __aexit__(self, *_: object) -> None:
        if self._watching is not None:
            self._watching.cancel()
        await super().__aexit__()

    async def folder(self) -> Path:
        """Return the folder in which the kubelet's pulls store their snapshots, as containerd sees the path."""
        response = await self._call(cri_pb2, "ImageService", "ImageFsInfo", cri_pb2.ImageFsInfoRequest())
        return Path(next((one.fs_id.mountpoint for one in response.image_filesystems), ""))

    async def unpacked(self, layers: Sequence[ChainedLayer]) -> int:
        """Return how many consecutive layers of an image have a snapshot, counting from the lowest layer."""
        found = await self._list(f'kind==committed,name=="{layer.chain_id}"' for layer in layers)
        return next((index for index, layer in enumerate(layers) if str(layer.chain_id) not in found), len(layers))

    async def is_pulling(self) -> bool:
        """Return whether any pull is downloading or unpacking layers for `SNAPSHOTTER`.

        A pull creates the snapshot for a layer before it requests the layer, so an unfinished snapshot shows either
        activity. Listing snapshots is expensive for containerd, so the last list is reused for a while (see
        `LISTED_SECONDS` and `BUSY_SECONDS`).
        """
        if self._watching is None or self._watching.done():
            self._watching = asyncio.create_task(self._watch(), name="snapshot events")
            self._has_changed = True
            await asyncio.sleep(0)  # Let the task subscribe to events before the list is requested.
        was_pulling = self._has_extractions()
        age = time.monotonic() - self._listed_at
        if age > LISTED_SECONDS or (self._has_changed and (not was_pulling or age > BUSY_SECONDS)):
            self._listed_at = -math.inf  # If the call fails, the next call must list again.
            self._has_changed = False
            self._extractions = await self._list(['kind==active,name~="^extract-"'])
            self._listed_at = time.monotonic()
        return self._has_extractions()

    def _has_extractions(self) -> bool:
        earliest = max(self._started_at(), min(self._pulling_since(), time.time() - PULL_SECONDS_MAX))
        return any(created_at >= int(earliest) for created_at in self._extractions.values())

    async def _watch(self) -> None:
        """Set `_has_changed` at each event about snapshots, until the connection ends."""
        request = events_pb2.SubscribeRequest(filters=['topic~="^/snapshot/"'])
        with suppress(grpc.aio.AioRpcError):
            async for _ in stub(self._channel, events_pb2, "Events", "Subscribe")(request, metadata=self._metadata):
                self._has_changed = True

    # Leases

    async def create_lease(self, lease: str, owner: str, seconds: float, layers: Sequence[ChainedLayer] = ()) -> None:
        """Create a lease that expires after `seconds`, and protects `layers` from garbage collection.

        The lease also protects those of the `layers` that are stored or unpacked only later. containerd may create the
        lease even if this call fails or is cancelled. The caller therefore chooses the ID `lease` (`new_lease_id`), so
        that it can delete the lease in any case.
        """
        expiry = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + seconds))
        labels = {"containerd.io/gc.expire": expiry, OWNER_LABEL: owner}
        await self._call(leases_pb2, "Leases", "Create", leases_pb2.CreateRequest(id=lease, labels=labels))
        for layer in layers:
            for kind, name in (("content", layer.blob.digest), (f"snapshots/{SNAPSHOTTER}", layer.chain_id)):
                request = leases_pb2.AddResourceRequest(id=lease, resource=leases_pb2.Resource(id=str(name), type=kind))
                await self._call(leases_pb2, "Leases", "AddResource", request)

    async def leases(self, owner: str | None) -> list[str]:
        """Return the IDs of the leases that the node `owner` has created. If `owner` is None, return all of peerd's."""
        response = await self._call(leases_pb2, "Leases", "List", leases_pb2.ListRequest())
        own = (one for one in response.leases if OWNER_LABEL in one.labels)
        return [one.id for one in own if owner in (None, one.labels[OWNER_LABEL])]

    async def release(self, lease: str, *, collects: bool = True) -> None:
        """Delete a lease, if it exists.

        If `collects` is true, containerd also runs its garbage collector at once, and this call waits for it to finish.
        """
        with suppress(NotFound):
            await self._call(leases_pb2, "Leases", "Delete", leases_pb2.DeleteRequest(id=lease, sync=collects))

    # Unpacking

    async def write(self, blob: BlobDescriptor, pieces: AsyncIterator[bytes], lease: str) -> bool:
        """Store a blob, which containerd verifies. Returns False if containerd has it already."""
        # The `ref` differs from the one that pulls use. Otherwise, a pull of this blob would wait for this call.
        first = content_pb2.WriteContentRequest(
            ref=f"{lease}-{blob.digest}", total=blob.size, expected=str(blob.digest)
        )
        call = stub(self._channel, content_pb2, "Content", "Write")(metadata=self._leased(lease))

        async def send(request: content_pb2.WriteContentRequest) -> None:
            with suppress(asyncio.InvalidStateError):  # The call has ended, and reading raises the reason.
                await call.write(request)

        try:
            with self._calling():
                await send(first)
                await call.read()
                offset = 0
                unanswered = 0
                async for data in pieces:
                    await send(content_pb2.WriteContentRequest(action=content_pb2.WRITE, offset=offset, data=data))
                    offset += len(data)
                    if unanswered < WRITES_AHEAD:
                        unanswered += 1
                    else:
                        await call.read()
                await send(content_pb2.WriteContentRequest(action=content_pb2.COMMIT, offset=offset))
                for _ in range(unanswered + 1):
                    await call.read()
        except AlreadyExists:
            return False
        finally:
            call.cancel()
        return True

    async def unpack(self, layer: ChainedLayer, lease: str, *, flushes: bool = True) -> None:
        """Create the snapshot of a stored layer, as a pull does (`core/unpack/unpacker.go`), unless it exists.

        If `flushes` is true, the whole file system is synced to disk before the snapshot is committed.

        Raises:
            DigestMismatch: the unpacked layer does not match the `diff_id` in the image's configuration. The snapshot
                is then not committed, because every image with the same `chain_id` would use it.
        """
        name = str(layer.chain_id)
        key = f"{lease} {layer.chain_id}"
        common: dict[str, Any] = {
            "snapshotter": SNAPSHOTTER,
            "key": key,
            "labels": {"containerd.io/snapshot.ref": name},
        }
        blob = descriptor_pb2.Descriptor(
            media_type=layer.blob.media_type, digest=str(layer.blob.digest), size=layer.blob.size
        )
        with suppress(AlreadyExists):
            prepare = snapshots_pb2.PrepareSnapshotRequest(parent=str(layer.parent or ""), **common)
            mounts = (await self._call(snapshots_pb2, "Snapshots", "Prepare", prepare, lease)).mounts
            apply = diff_pb2.ApplyRequest(diff=blob, mounts=mounts, sync_fs=flushes)
            found = (await self._call(diff_pb2, "Diff", "Apply", apply, lease)).applied.digest
            if found != str(layer.diff_id):
                raise DigestMismatch(f"layer {blob.digest} unpacks to {found}, but its image claims {layer.diff_id}")
            commit = snapshots_pb2.CommitSnapshotRequest(name=name, **common)
            await self._call(snapshots_pb2, "Snapshots", "Commit", commit, lease)

    async def _list(self, filters: Iterable[str]) -> dict[str, int]:
        """Return the creation time of each snapshot that matches any of the filters, by the snapshot's name."""
        request = snapshots_pb2.ListSnapshotsRequest(snapshotter=SNAPSHOTTER, filters=filters)
        return {info.name: info.created_at.seconds async for info in self._listed(snapshots_pb2, "Snapshots", request)}
