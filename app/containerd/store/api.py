"""A client for the parts of containerd's gRPC API that peerd uses.

Owns the paths, metadata and timeouts of the calls, and interprets their errors. An object lasts for one connection:
when containerd restarts, its calls fail with `ContainerdUnavailable`, and the caller must create another.

The client classes that grpcio-tools generates require exactly the version of grpcio that they were made with. There are
few calls, so this module creates them from the compiled service descriptors.
"""

import asyncio
from collections.abc import AsyncGenerator, Mapping
from pathlib import Path
from typing import Any, Self

import grpc
import grpc.aio
from google.protobuf.descriptor import ServiceDescriptor
from google.protobuf.empty_pb2 import Empty

from app.containerd._pb import content_pb2, events_pb2, images_pb2, version_pb2
from app.containerd.store.image import Image
from app.containerd.store.inventory import HeldBlob
from app.content.digest import Digest
from app.content.manifest_document import BlobDescriptor
from app.errors import BadRequest, PeerdError

# containerd's own limit for one message (`grpc.max_send_message_size`, 16 MiB). gRPC's default of 4 MiB is too small
# for the list of images on a large node.
_MESSAGE_SIZE_BYTES_MAX = 16 << 20
# For calls that containerd answers from its database. There is no limit for reading bytes and waiting for events.
_CALL_TIMEOUT_SECONDS = 10.0

# Labels with this prefix name blobs that the garbage collector keeps for as long as the labelled one.
_PROTECTS = "containerd.io/gc.ref.content"

# The filter language: https://github.com/containerd/containerd/blob/main/pkg/filters/filter.go
_EVENT_FILTERS = ('topic~="^/images/"', 'topic=="/content/delete"')


class ContainerdUnavailable(PeerdError):
    """The socket is absent, containerd is restarting, or it does not answer in time."""


class BlobAbsent(PeerdError):
    """containerd does not have this blob, or no longer has it."""


class ContainerdApi:
    """One connection to one containerd, in one of its namespaces.

    Args:
        socket: containerd's `grpc.address`.
        namespace: of the images; the kubelet's is `k8s.io`.
    """

    def __init__(self, socket: Path, namespace: str) -> None:
        self._socket = socket
        self._metadata = (("containerd-namespace", namespace),)
        self._namespace = namespace
        self._channel: Any = grpc.aio.insecure_channel(
            f"unix://{socket.absolute()}",
            options=[
                ("grpc.max_receive_message_length", _MESSAGE_SIZE_BYTES_MAX),
                # gRPC shares connections between channels to one address, but a restarted containerd needs a new
                # connection.
                ("grpc.use_local_subchannel_pool", 1),
                # Go's server rejects gRPC's default, which is derived from the socket's path.
                ("grpc.default_authority", "localhost"),
            ],
        )
        self._version = self._unary(version_pb2, "Version", "Version", version_pb2.VersionResponse)
        self._images = self._unary(images_pb2, "Images", "List", images_pb2.ListImagesResponse)
        self._contents = self._stream(content_pb2, "Content", "List", content_pb2.ListContentResponse)
        self._read = self._stream(content_pb2, "Content", "Read", content_pb2.ReadContentResponse)
        self._subscribe = self._stream(events_pb2, "Events", "Subscribe", events_pb2.Envelope)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._channel.close()

    async def version(self) -> str:
        """The version, e.g. `1.6.20~ds1`. Raises ContainerdUnavailable."""
        try:
            response = await self._version(Empty(), timeout=_CALL_TIMEOUT_SECONDS)
        except grpc.aio.AioRpcError as error:
            raise self._unavailable(error) from error
        version: str = response.version
        return version

    async def images(self) -> list[Image]:
        """All images of the namespace, except those with an unknown kind of digest. Raises ContainerdUnavailable."""
        try:
            response = await self._images(
                images_pb2.ListImagesRequest(), timeout=_CALL_TIMEOUT_SECONDS, metadata=self._metadata
            )
        except grpc.aio.AioRpcError as error:
            raise self._unavailable(error) from error
        images = []
        for image in response.images:
            digest = _digest(image.target.digest)
            if digest is not None:
                target = BlobDescriptor(image.target.media_type, digest, image.target.size)
                images.append(Image(image.name, target, image.updated_at.seconds + image.updated_at.nanos / 1e9))
        return images

    async def blobs(self) -> dict[Digest, HeldBlob]:
        """All complete blobs of the namespace. Raises ContainerdUnavailable."""
        held: dict[Digest, HeldBlob] = {}
        request = content_pb2.ListContentRequest()
        try:
            async for response in self._contents(request, timeout=_CALL_TIMEOUT_SECONDS, metadata=self._metadata):
                for info in response.info:
                    digest = _digest(info.digest)
                    if digest is not None:
                        held[digest] = HeldBlob(info.size, _protected_by(info.labels))
        except grpc.aio.AioRpcError as error:
            raise self._unavailable(error) from error
        return held

    async def read(self, digest: Digest, offset: int, size: int) -> AsyncGenerator[bytes, None]:
        """`size` bytes of a blob from `offset` on, in pieces as containerd sends them (1 MiB); `size` is at least 1.

        Closing the iterator ends the call.

        Raises:
            BlobAbsent: containerd does not have it.
            ContainerdUnavailable: the connection was lost before the last byte.
        """
        request = content_pb2.ReadContentRequest(digest=str(digest), offset=offset, size=size)
        call = self._read(request, metadata=self._metadata)
        try:
            async for response in call:
                yield response.data
        except grpc.aio.AioRpcError as error:
            if error.code() in (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.OUT_OF_RANGE):
                raise BlobAbsent(f"containerd has no {digest} in namespace {self._namespace}") from error
            raise self._unavailable(error) from error
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            # gRPC raises this if the channel is closed during a call. The task itself was not cancelled.
            raise ContainerdUnavailable(f"containerd at {self._socket}: connection closed") from None
        finally:
            call.cancel()

    def events(self) -> AsyncGenerator[str, None]:
        """Yield the topics of events about images and content of the namespace, from now on and without end.

        The subscription has been requested when this returns. containerd does not report when it is active, so a
        listing directly after this may miss changes. The iterator raises ContainerdUnavailable when the connection
        ends.
        """
        call = self._subscribe(events_pb2.SubscribeRequest(filters=_EVENT_FILTERS), metadata=self._metadata)
        return self._topics(call)

    async def _topics(self, call: Any) -> AsyncGenerator[str, None]:
        try:
            async for envelope in call:
                if envelope.namespace == self._namespace:
                    yield envelope.topic
        except grpc.aio.AioRpcError as error:
            raise self._unavailable(error) from error
        finally:
            call.cancel()
        raise ContainerdUnavailable(f"containerd at {self._socket} ended the stream of events")

    def _unavailable(self, error: grpc.aio.AioRpcError) -> ContainerdUnavailable:
        # gRPC describes each address that it has tried. Only the last error is useful.
        reason = (error.details() or "").rpartition("error: ")[2]
        return ContainerdUnavailable(f"containerd at {self._socket}: {error.code().name}: {reason}")

    def _unary(self, file: Any, service: str, method: str, response: Any) -> Any:
        return self._channel.unary_unary(
            _path(file.DESCRIPTOR.services_by_name[service], method),
            request_serializer=_serialize,
            response_deserializer=response.FromString,
        )

    def _stream(self, file: Any, service: str, method: str, response: Any) -> Any:
        return self._channel.unary_stream(
            _path(file.DESCRIPTOR.services_by_name[service], method),
            request_serializer=_serialize,
            response_deserializer=response.FromString,
        )


def _path(service: ServiceDescriptor, method: str) -> str:
    return f"/{service.full_name}/{service.methods_by_name[method].name}"


def _serialize(message: Any) -> bytes:
    data: bytes = message.SerializeToString()
    return data


def _protected_by(labels: Mapping[str, str]) -> frozenset[Digest]:
    """The blobs that a blob's labels protect (containerd's docs/garbage-collection.md, Garbage Collection Labels)."""
    protected = (_digest(value) for name, value in labels.items() if name.startswith(_PROTECTS))
    return frozenset(digest for digest in protected if digest is not None)


def _digest(text: str) -> Digest | None:
    """Parse a digest. Returns None for an algorithm that peerd cannot check."""
    try:
        return Digest.parse(text)
    except BadRequest:
        return None
