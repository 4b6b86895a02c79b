"""Downloads and verifies an image or a file through a node.

An image is downloaded in this order: index, manifest, then configuration and layers, several in parallel.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, TypeVar
from urllib.parse import quote

from app.client.fetch import Fetched, Item, Watcher, fetch
from app.client.layout import OciLayout
from app.client.node import Node, NodeRefused
from app.client.requests import RequestGroup
from app.client.sinks import Discard, MemorySink, sink_for
from app.content.json_text import parsed
from app.content.manifest_document import (
    ACCEPT,
    DOCUMENT_SIZE_MAX,
    BlobDescriptor,
    Index,
    Manifest,
    NotAnImage,
    read_document,
)
from app.content.platform import Platform
from app.content.reference import FileReference, ImageReference
from app.errors import ContentChanged, DigestMismatch, Unobtainable

_INDEX_DEPTH_MAX: Final = 3

Part = TypeVar("Part")
Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class Pulled:
    """The result for one reference. `left_out` lists the skipped foreign layers with the reasons."""

    name: str
    root: Fetched
    parts: tuple[Fetched, ...]
    left_out: tuple[str, ...] = ()

    @property
    def size(self) -> int:
        """Total number of bytes."""
        return self.root.size + sum(part.size for part in self.parts)


def pull_file(node: Node, file: FileReference, watcher: Watcher, *, output: Path | None = None) -> Pulled:
    """Download a file through /blobs; raises as `fetch` does."""
    # The query may contain a signature. Clients do not send the fragment (RFC 9110, 7.1).
    item = Item(name=file.url.partition("?")[0], target=f"/blobs/{file.url.partition('#')[0]}")
    with sink_for(output) if output else contextlib.nullcontext(Discard()) as sink:
        return Pulled(item.name, fetch(node, item, sink, watcher), ())


def pull_image(
    node: Node,
    reference: ImageReference,
    watcher: Watcher,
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
        watcher: receives the progress.
        platform: selects a manifest of an index; None selects all of them.
        is_platform_required: whether an image without an index must be for this platform, too.
        layout: where to save the image; if None, the bytes are verified and discarded.
        parallel: number of parallel blob downloads.

    Raises:
        NotAnImage: the documents are not an image, or there is none for this platform.
        PeerdError: as `fetch` does.
    """
    repository = _Repository(node, reference, watcher, layout)
    try:
        root, document = repository.document(str(reference.location.reference))
    except NodeRefused as error:
        if error.status != 404:
            raise
        raise Unobtainable(f"{reference} is not available: {error.reason}") from error
    manifests: list[Fetched] = []
    blobs: dict[str, BlobDescriptor] = {}
    entry = root
    for fetched, manifest in repository.manifests(root, document, platform, depth=0):
        if platform is not None:
            entry = fetched
        if fetched is not root:
            manifests.append(fetched)
        elif platform is not None and is_platform_required:
            repository.check_platform(manifest, platform)
        blobs |= {str(part.digest): part for part in manifest.blobs}
    fetched_blobs = repository.blobs(list(blobs.values()), parallel)
    if layout:
        layout.add(_part(entry, platform if entry is not root else None), reference)
    downloaded = [one for one in fetched_blobs if isinstance(one, Fetched)]
    return Pulled(
        str(reference), root, (*manifests, *downloaded), tuple(one for one in fetched_blobs if isinstance(one, str))
    )


class _Repository:
    """A repository of a registry, accessed through a node."""

    def __init__(self, node: Node, reference: ImageReference, watcher: Watcher, layout: OciLayout | None) -> None:
        self._node = node
        self._reference = reference
        self._watcher = watcher
        self._layout = layout

    def document(self, version: str, part: BlobDescriptor | None = None) -> tuple[Fetched, Index | Manifest]:
        """Download the index or manifest for a tag or digest."""
        digest = part.digest if part else (self._reference.digest if version == str(self._reference.digest) else None)
        name = f"{self._reference.registry}/{self._reference.repository}{'@' if ':' in version else ':'}{version}"
        item = Item(name, self._target("manifests", version), digest, part.size if part else None, accept=ACCEPT)
        sink = MemorySink(DOCUMENT_SIZE_MAX)
        fetched = fetch(self._node, item, sink, self._watcher)
        declared = fetched.headers.get("Docker-Content-Digest")
        if declared and ":" not in version and declared != str(fetched.digest):
            raise DigestMismatch(
                f"wrong digest of {name}: its bytes have {fetched.digest}, but the header says {declared}"
            )
        if self._layout:
            self._layout.write_blob(fetched.digest, sink.bytes())
        try:
            return fetched, read_document(sink.bytes(), fetched.headers.get("Content-Type", ""))
        except NotAnImage as error:
            raise NotAnImage(f"{name}: {error}") from error

    def manifests(
        self, fetched: Fetched, document: Index | Manifest, platform: Platform | None, *, depth: int
    ) -> Iterator[tuple[Fetched, Manifest]]:
        """Download the selected manifests. Indexes may contain indexes, up to a depth that no real image reaches."""
        if isinstance(document, Manifest):
            yield fetched, document
            return
        if depth == _INDEX_DEPTH_MAX:
            raise NotAnImage(f"{self._reference}: more than {_INDEX_DEPTH_MAX} levels of nested indexes")
        try:
            parts = document.manifests if platform is None else (document.for_platform(platform),)
        except NotAnImage as error:
            raise NotAnImage(f"{self._reference} {error}") from error
        for part in parts:
            yield from self.manifests(*self.document(str(part.digest), part), platform, depth=depth + 1)

    def check_platform(self, manifest: Manifest, platform: Platform) -> None:
        """Raise NotAnImage if the image's configuration names another platform."""
        config = manifest.blobs[0] if manifest.blobs else None
        if config is None or config.size > DOCUMENT_SIZE_MAX:
            return
        sink = MemorySink(DOCUMENT_SIZE_MAX)
        name = f"{self._reference.registry}/{self._reference.repository}@{config.digest}"
        fetch(
            self._node,
            Item(name, self._target("blobs", str(config.digest)), config.digest, config.size),
            sink,
            self._watcher,
        )
        found = Platform.of_json(parsed(sink.bytes()))
        if found and found.os and found.architecture and not platform.runs(found):
            raise NotAnImage(f"{self._reference} is for {found}, not for {platform}")

    def blobs(self, parts: list[BlobDescriptor], parallel: int) -> list[Fetched | str]:
        """Download blobs, `parallel` at a time; results are as from `_blob`."""
        return in_parallel(self._node, self._blob, parts, parallel)

    def _blob(self, node: Node, part: BlobDescriptor) -> Fetched | str:
        """Download a blob. Returns the reason if it is a foreign layer that neither the registry nor its URLs provide."""
        name = f"{self._reference.registry}/{self._reference.repository}@{part.digest}"
        problems: list[str] = []
        for target in (
            self._target("blobs", str(part.digest)),
            *(f"/blobs/{url.partition('#')[0]}" for url in part.urls),
        ):
            item = Item(name, target, part.digest, part.size)
            try:
                with self._layout.blob_sink(part.digest) if self._layout else contextlib.nullcontext(Discard()) as sink:
                    return fetch(node, item, sink, self._watcher, pause=node.requests.pause)
            except (NodeRefused, Unobtainable, ContentChanged, DigestMismatch) as error:
                if not part.urls:
                    raise
                problems.append(str(error))
        return f"foreign layer {part.digest}: {'; '.join(problems)}"

    def _target(self, kind: str, version: str) -> str:
        return f"/v2/{self._reference.repository}/{kind}/{version}?ns={quote(self._reference.registry, safe='')}"


def in_parallel(
    node: Node, download: Callable[[Node, Part], Result], parts: Sequence[Part], parallel: int
) -> list[Result]:
    """Call `download` for all parts, `parallel` at a time. The first failure aborts the others."""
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


def _part(fetched: Fetched, platform: Platform | None) -> BlobDescriptor:
    media_type = fetched.headers.get("Content-Type", "").partition(";")[0].strip()
    return BlobDescriptor(media_type, fetched.digest, fetched.size, platform)
