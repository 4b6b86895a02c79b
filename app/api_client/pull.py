"""Downloads and verifies an image or a file through a node.

An image is downloaded in this order: index, manifest, then configuration and layers, several in parallel.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from urllib.parse import quote

from app.api_client.byte_counter import ByteCounter
from app.api_client.fetch import DownloadTarget, Fetched, fetch
from app.api_client.node import NodeClient, NodeRefused, RequestGroup
from app.api_client.sinks import MemorySink, OciLayout, sink_for
from app.content.digest import Digest
from app.content.image_walk import ImageBlob, ImageWalk, skipped_layer
from app.content.json_text import parsed
from app.content.location import BlobInRegistry, FileAtUrl, Requested
from app.content.manifest_document import ACCEPT, DOCUMENT_SIZE_MAX, BlobDescriptor, NotAnImage, Platform, plain_type
from app.content.reference import FileReference, ImageReference
from app.content.requester import Requester
from app.errors import ContentChanged, DigestMismatch, Unobtainable


@dataclass(frozen=True, slots=True)
class Pulled:
    """The result of downloading one image, file or model.

    Attributes:
        root: the first download: the image's index or manifest, the file itself, or the model's description.
        parts: all further downloads.
        left_out: a message for each foreign layer that was skipped, with the reason.
    """

    name: str
    root: Fetched
    parts: tuple[Fetched, ...]
    left_out: tuple[str, ...] = ()

    @property
    def size(self) -> int:
        """Total number of bytes."""
        return self.root.size + sum(part.size for part in self.parts)


def pull_file(node: NodeClient, file: FileReference, counter: ByteCounter, *, output: Path | None = None) -> Pulled:
    """Download a file through /blobs, and save it to `output` if that is given.

    Raises the errors of `fetch`.
    """
    item = _item(FileAtUrl(file.url, requester=Requester.NODE))
    with sink_for(output) if output else nullcontext() as sink:
        return Pulled(item.name, fetch(node, item, sink, counter), ())


def pull_image(
    node: NodeClient,
    reference: ImageReference,
    counter: ByteCounter,
    *,
    platform: Platform | None,
    is_platform_required: bool = False,
    layout: OciLayout | None = None,
    parallel: int = 4,
) -> Pulled:
    """Download an image through /v2.

    Args:
        node: the node to use.
        reference: the image.
        counter: receives the progress.
        platform: the platform to download from an index, matched as containerd does; None downloads all platforms.
        is_platform_required: whether to reject an image that is built for a platform other than `platform`, according
            to the image's configuration. This also applies to an image without an index.
        layout: where to save the image; if None, the bytes are verified and discarded.
        parallel: number of parallel blob downloads.

    Raises:
        NotAnImage: the documents are not an image, or there is none for this platform.
        PeerdError: any error of `fetch`.
    """
    walk = ImageWalk(reference, platform, only_best=True)
    documents = _walk_documents(node, reference, walk, counter, layout)
    root, *manifests = documents
    blobs = list(walk.blobs.values())
    named = walk.entry.platform if platform and walk.entry else None
    if platform and is_platform_required and not (named and platform.matches(named)):
        _check_platform(node, reference, blobs[0], platform, counter)
    results = in_parallel(node, partial(_blob, counter=counter, layout=layout), blobs, parallel)
    if layout:
        entry = documents[-1] if platform else root
        media_type = plain_type(entry.headers.get("Content-Type", ""))
        layout.add(BlobDescriptor(media_type, entry.digest, entry.size, named), reference)
    parts = (*manifests, *(one for one in results if isinstance(one, Fetched)))
    return Pulled(str(reference), root, parts, tuple(one for one in results if isinstance(one, str)))


def _walk_documents(
    node: NodeClient, reference: ImageReference, walk: ImageWalk, counter: ByteCounter, layout: OciLayout | None
) -> list[Fetched]:
    """Download and return an image's indexes and manifests, beginning with the one that `reference` points to.

    Afterwards, `walk.blobs` lists the image's configurations and layers.
    """
    documents: list[Fetched] = []
    try:
        for location, size in walk:
            fetched, data = _document(node, _item(location, size), counter)
            documents.append(fetched)
            if layout:
                layout.blob(fetched.digest).write_bytes(data)
            walk.read(data, fetched.headers.get("Content-Type", ""))
    except NodeRefused as error:
        if documents or error.status != 404:
            raise
        raise Unobtainable(f"{reference} is not available: {error.reason}") from error
    except NotAnImage as error:
        raise NotAnImage(f"{documents[-1].item.name}: {error}") from error
    return documents


def _check_platform(
    node: NodeClient, reference: ImageReference, config: ImageBlob, platform: Platform, counter: ByteCounter
) -> None:
    """Download the image's configuration, and raise NotAnImage if the image cannot run on `platform`.

    The check is skipped if the configuration names no platform, or is larger than `DOCUMENT_SIZE_MAX`.
    """
    if config.size > DOCUMENT_SIZE_MAX:
        return
    _, data = _document(node, _item(config.location, config.size), counter)
    found = Platform.of_json(parsed(data))
    if found and found.os and found.architecture and not platform.matches(found):
        raise NotAnImage(f"{reference} is for {found}, not for {platform}")


def _item(location: Requested, size: int | None = None) -> DownloadTarget:
    """Return the request with which a blob, a manifest or a file is downloaded through a node."""
    if isinstance(location, FileAtUrl):
        # The query may contain a signature, so it is not shown. Clients do not send the fragment (RFC 9110, 7.1).
        return DownloadTarget(
            location.url.partition("?")[0], f"/blobs/{location.url.partition('#')[0]}", location.digest, size
        )
    repository = f"/v2/{location.repository}"
    query = f"ns={quote(location.registry, safe='')}"
    if isinstance(location, BlobInRegistry):
        return DownloadTarget(str(location), f"{repository}/blobs/{location.digest}?{query}", location.digest, size)
    digest = location.reference if isinstance(location.reference, Digest) else None
    return DownloadTarget(
        str(location), f"{repository}/manifests/{location.reference}?{query}", digest, size, accept=ACCEPT
    )


def _document(node: NodeClient, item: DownloadTarget, counter: ByteCounter) -> tuple[Fetched, bytes]:
    """Download an index, a manifest or a configuration into memory.

    A manifest that is requested by tag is verified against the response's `Docker-Content-Digest`, if there is one.
    """
    sink = MemorySink(DOCUMENT_SIZE_MAX)
    fetched = fetch(node, item, sink, counter)
    declared = fetched.headers.get("Docker-Content-Digest")
    if declared and item.digest is None and declared != str(fetched.digest):
        raise DigestMismatch(
            f"wrong digest of {item.name}: its bytes have {fetched.digest}, but the header says {declared}"
        )
    return fetched, sink.getvalue()


def _blob(node: NodeClient, blob: ImageBlob, *, counter: ByteCounter, layout: OciLayout | None) -> Fetched | str:
    """Download a blob from the registry, or else from the URLs of a foreign layer.

    If a foreign layer is available nowhere, return a message that says why it was skipped.
    """
    errors: list[Exception] = []
    for item in (_item(blob.location, blob.size), *(_item(url, blob.size) for url in blob.urls)):
        try:
            with sink_for(layout.blob(blob.location.digest)) if layout else nullcontext() as sink:
                return fetch(node, item, sink, counter)
        except (NodeRefused, Unobtainable, ContentChanged, DigestMismatch) as error:
            if not blob.urls:
                raise
            errors.append(error)
    return skipped_layer(blob.location.digest, errors)


def in_parallel[Part, Result](
    node: NodeClient, download: Callable[[NodeClient, Part], Result], parts: Sequence[Part], parallel: int
) -> list[Result]:
    """Call `download` for each item of `parts`, with up to `parallel` calls at once, and return the results.

    If a call fails, the other calls are aborted and the error is raised.
    """
    node = replace(node, requests=RequestGroup())
    with ThreadPoolExecutor(max_workers=parallel, thread_name_prefix="pull") as threads:
        try:
            futures = [threads.submit(download, node, part) for part in parts]
            wait(futures, return_when=FIRST_EXCEPTION)
            failures = [error for future in futures if future.done() and (error := future.exception())]
        finally:
            # Also after Ctrl-C: abort running requests even if the node is silent, and start no more.
            node.requests.abort()
            threads.shutdown(wait=False, cancel_futures=True)
    if failures:
        raise failures[0]
    return [future.result() for future in futures]
