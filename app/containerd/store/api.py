"""A client for the parts of containerd's gRPC API that peerd uses.

This module knows the paths, metadata and timeouts of the calls, and interprets their errors. A client is meant for one
connection: when containerd stops, calls fail with `ContainerdUnavailable`, and the caller should create a new client.
"""

import asyncio
import json
import re
import time
from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

import grpc
import grpc.aio
from google.protobuf.empty_pb2 import Empty

from app.containerd._pb import (
    containers_pb2,
    content_pb2,
    events_pb2,
    images_pb2,
    leases_pb2,
    snapshots_pb2,
    version_pb2,
)
from app.containerd.formats import OWNER_LABEL
from app.containerd.rpc import CHANNEL_OPTIONS, reason_of, stub
from app.containerd.store.inventory import ImageRecord, SnapshotName, SourceRepository, StoredBlob
from app.containerd.store.pulls import Snapshot
from app.content.digest import Digest
from app.content.manifest_document import BlobDescriptor
from app.errors import SourceUnavailable

# Labels with this prefix name blobs that the garbage collector retains for as long as the labelled blob exists.
_PROTECTS = "containerd.io/gc.ref.content"

# containerd adds a label with this prefix to each blob of a pull (`AppendDistributionSourceLabel`), but not to imported
# blobs.
_SOURCE = "containerd.io/distribution.source."

# k3s and RKE2 add the source label to imported blobs too. But they add this label to the images that they import from
# their folder `agent/images`.
_PRELOADED = re.compile(r"io\.cattle\.[^.]+\.pinned")

_PINNED = "io.cri-containerd.pinned"

# An image's configuration names its top snapshot in a label with this prefix and the snapshotter's name.
_SNAPSHOT = "containerd.io/gc.ref.snapshot."

# A filter for leases that expire. The lease of a pull expires, and the lease of a container does not.
_EXPIRING = 'labels."containerd.io/gc.expire"'

# The name under which a pull downloads a layer (`MakeRefKey`).
_LAYER_REF = re.compile(r"layer-(?:.*@)?(.*)")

# The filter language: https://github.com/containerd/containerd/blob/main/pkg/filters/filter.go
_EVENT_FILTERS = ('topic~="^/images/"', 'topic=="/content/delete"')


class ContainerdUnavailable(SourceUnavailable):
    """A call to containerd has failed, for example because the socket is missing or containerd does not respond."""


class BlobAbsent(SourceUnavailable):
    """containerd does not have this blob, or the blob's file is too short or unreadable."""


class AlreadyExists(ContainerdUnavailable):
    """containerd has the blob or snapshot that a call would create."""


class NotFound(ContainerdUnavailable):
    """containerd does not have the object that a call refers to, such as a lease or snapshot."""


class ContainerdApi:
    """One connection to one containerd, in one of its namespaces.

    Args:
        socket: containerd's `grpc.address`.
        namespace: containerd's namespace of the images; the kubelet uses `k8s.io`.
    """

    # The timeout of calls that containerd answers from its database. Reading bytes and waiting for events have none.
    _timeout_seconds = 10.0

    def __init__(self, socket: Path, namespace: str) -> None:
        self._socket = socket
        self._metadata = (("containerd-namespace", namespace),)
        self._namespace = namespace
        self._channel: Any = grpc.aio.insecure_channel(f"unix://{socket.absolute()}", options=CHANNEL_OPTIONS)
        self._read = stub(self._channel, content_pb2, "Content", "Read")

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._channel.close()

    async def version(self) -> str:
        """Return containerd's version, e.g. `1.6.20~ds1`. Raises ContainerdUnavailable."""
        return str((await self._call(version_pb2, "Version", "Version", Empty())).version)

    async def images(self) -> list[ImageRecord]:
        """Return all images of the namespace, except those with an unknown kind of digest.

        Raises ContainerdUnavailable.
        """
        response = await self._call(images_pb2, "Images", "List", images_pb2.ListImagesRequest())
        images = []
        for image in response.images:
            digest = Digest.if_valid(image.target.digest)
            if digest is not None:
                target = BlobDescriptor(image.target.media_type, digest, image.target.size)
                is_preloaded = any(map(_PRELOADED.fullmatch, image.labels))
                is_pinned = image.labels.get(_PINNED) == "pinned"
                images.append(ImageRecord(image.name, target, _seconds(image.updated_at), is_preloaded, is_pinned))
        return images

    async def blobs(self) -> dict[Digest, StoredBlob]:
        """Return all complete blobs of the namespace. Raises ContainerdUnavailable."""
        stored: dict[Digest, StoredBlob] = {}
        async for info in self._listed(content_pb2, "Content", content_pb2.ListContentRequest()):
            digest = Digest.if_valid(info.digest)
            if digest is not None:
                stored[digest] = StoredBlob(
                    info.size,
                    _protected_by(info.labels),
                    _sources_in(info.labels),
                    _seconds(info.created_at),
                    _snapshot_in(info.labels),
                )
        return stored

    async def has_container(self, repository: str) -> bool:
        """Return whether a container, running or not, has an image of `repository`, such as `ghcr.io/acme/app`.

        Raises ContainerdUnavailable.
        """
        pattern = f"^{re.escape(repository)}[:@][^/]*$"
        request = containers_pb2.ListContainersRequest(filters=[f"image~={json.dumps(pattern)}"])
        list_stream = stub(self._channel, containers_pb2, "Containers", "ListStream")
        call = list_stream(request, timeout=self._timeout_seconds, metadata=self._metadata)
        try:
            with self._calling():
                return await call.read() is not grpc.aio.EOF
        finally:
            call.cancel()

    async def snapshot(self, name: SnapshotName) -> Snapshot | None:
        """Return the snapshot with this name, or None if the call fails, for example if the snapshot was deleted."""
        request = snapshots_pb2.StatSnapshotRequest(snapshotter=name.snapshotter, key=name.key)
        try:
            info = (await self._call(snapshots_pb2, "Snapshots", "Stat", request)).info
        except ContainerdUnavailable:
            return None
        return Snapshot(SnapshotName(name.snapshotter, info.parent) if info.parent else None, _seconds(info.created_at))

    async def pull_leases(self) -> list[float]:
        """Return the creation time of each lease that may belong to a running pull, in seconds since the epoch.

        peerd's own leases and leases from before containerd's start are left out. Raises ContainerdUnavailable.
        """
        response = await self._call(leases_pb2, "Leases", "List", leases_pb2.ListRequest(filters=[_EXPIRING]))
        created_at = (_seconds(one.created_at) for one in response.leases if OWNER_LABEL not in one.labels)
        started_at = self._started_at()
        return [at for at in created_at if at >= started_at]

    def _started_at(self) -> float:
        """Return when containerd created its socket, in seconds since the epoch, or 0 if that is unknown.

        A lease from before this time belongs to no running pull: leases outlast a restart of containerd, but pulls do
        not.
        """
        try:
            at = self._socket.stat().st_mtime
        except OSError:
            return 0.0
        return at if at <= time.time() else 0.0  # The system clock may have been set back.

    async def downloads(self) -> dict[Digest, float]:
        """Return when containerd last wrote to each unfinished layer, in seconds since the epoch.

        The result is empty if containerd cannot list its downloads, which happens if even one of them is damaged.
        """
        try:
            response = await self._call(content_pb2, "Content", "ListStatuses", content_pb2.ListStatusesRequest())
        except ContainerdUnavailable:
            return {}
        written_at = {}
        for status in response.statuses:
            ref = _LAYER_REF.fullmatch(status.ref)
            if ref and status.offset < status.total and (digest := Digest.if_valid(ref[1])):
                written_at[digest] = _seconds(status.updated_at)
        return written_at

    async def read(self, digest: Digest, offset: int, size: int) -> AsyncGenerator[bytes]:
        """Yield `size` bytes of a blob from `offset` on, in the buffers that containerd sends (1 MiB each).

        `size` must be at least 1. Closing the iterator ends the call.

        Raises:
            BlobAbsent: containerd does not have the blob.
            ContainerdUnavailable: the call failed otherwise, for example because the connection was lost.
        """
        request = content_pb2.ReadContentRequest(digest=str(digest), offset=offset, size=size)
        call = self._read(request, metadata=self._metadata)
        try:
            with self._calling(reading=digest):
                async for response in call:
                    yield response.data
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            # gRPC raises this if the channel is closed during a call. The task itself was not cancelled.
            raise ContainerdUnavailable(f"containerd at {self._socket}: connection closed") from None
        finally:
            call.cancel()

    async def has(self, digest: Digest) -> bool:
        """Return whether the namespace has this blob. An empty blob counts as missing. Raises ContainerdUnavailable."""
        try:
            return bool([data async for data in self.read(digest, 0, 1)])
        except BlobAbsent:
            return False

    def events(self) -> AsyncGenerator[str]:
        """Yield the topic of each future event about the namespace's images and content, until the connection ends.

        containerd does not confirm when the subscription takes effect, so a change shortly after this call may be
        missed. The iterator raises ContainerdUnavailable when the connection ends.
        """
        call = stub(self._channel, events_pb2, "Events", "Subscribe")
        return self._topics(call(events_pb2.SubscribeRequest(filters=_EVENT_FILTERS), metadata=self._metadata))

    async def _topics(self, call: Any) -> AsyncGenerator[str]:
        try:
            with self._calling():
                async for envelope in call:
                    if envelope.namespace == self._namespace:
                        yield envelope.topic
        finally:
            call.cancel()
        raise ContainerdUnavailable(f"containerd at {self._socket} ended the stream of events")

    async def _listed(self, module: Any, service: str, request: Any) -> AsyncGenerator[Any]:
        call = stub(self._channel, module, service, "List")
        with self._calling():
            async for response in call(request, timeout=self._timeout_seconds, metadata=self._metadata):
                for info in response.info:
                    yield info

    async def _call(self, module: Any, service: str, method: str, request: Any, lease: str | None = None) -> Any:
        """Call a method and return its response.

        If a containerd `lease` is given, the call has no timeout, because unpacking a large layer takes many minutes.
        """
        metadata, timeout = (self._leased(lease), None) if lease else (self._metadata, self._timeout_seconds)
        with self._calling():
            return await stub(self._channel, module, service, method)(request, timeout=timeout, metadata=metadata)

    def _leased(self, lease: str) -> tuple[tuple[str, str], ...]:
        return (*self._metadata, ("containerd-lease", lease))

    @contextmanager
    def _calling(self, *, reading: Digest | None = None) -> Iterator[None]:
        try:
            yield
        except grpc.aio.AioRpcError as error:
            if reading and error.code() in (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.OUT_OF_RANGE):
                raise BlobAbsent(f"containerd has no {reading} in namespace {self._namespace}") from error
            kinds = {grpc.StatusCode.ALREADY_EXISTS: AlreadyExists, grpc.StatusCode.NOT_FOUND: NotFound}
            kind = kinds.get(error.code(), ContainerdUnavailable)
            raise kind(f"containerd at {self._socket}: {reason_of(error)}") from error


def _seconds(timestamp: Any) -> float:
    return float(timestamp.seconds + timestamp.nanos / 1e9)


def _snapshot_in(labels: Mapping[str, str]) -> SnapshotName | None:
    names = (SnapshotName(one.removeprefix(_SNAPSHOT), labels[one]) for one in labels if one.startswith(_SNAPSHOT))
    return min(names, default=None)


def _sources_in(labels: Mapping[str, str]) -> frozenset[SourceRepository]:
    """Return the repositories from which a blob was pulled, according to its labels.

    The name of each source label ends with a host, and its value lists repositories of that host.
    """
    hosts = {name.removeprefix(_SOURCE): value for name, value in labels.items() if name.startswith(_SOURCE)}
    return frozenset(
        SourceRepository(host, repository) for host, value in hosts.items() for repository in value.split(",")
    )


def _protected_by(labels: Mapping[str, str]) -> frozenset[Digest]:
    """Return the blobs that a blob's labels protect from garbage collection.

    See containerd's docs/garbage-collection.md, Garbage Collection Labels.
    """
    protected = (Digest.if_valid(value) for name, value in labels.items() if name.startswith(_PROTECTS))
    return frozenset(digest for digest in protected if digest is not None)
