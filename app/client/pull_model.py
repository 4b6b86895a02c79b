"""Downloads all files of a model through a node."""

import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, Final

from app.client.fetch import Fetched, Item, Watcher, fetch
from app.client.node import Node, NodeRefused
from app.client.pull import Pulled, in_parallel
from app.client.sinks import Discard, MemorySink
from app.content.digest import Digest
from app.content.json_text import parsed
from app.content.reference import ModelReference, Selection
from app.errors import SourceLied, Unobtainable

_LIST_BYTES_MAX: Final = 64 << 20
_SILENCE_SECONDS: Final = 3600.0
"""As long as a node waits for a mirror that fetches a file before it answers."""

_NEXT: Final = re.compile(r'<[a-z]+://[^/>]+(/[^>]+)>; rel="next"')


def pull_model(
    node: Node,
    reference: ModelReference,
    watcher: Watcher,
    *,
    parallel: int,
    selection: Selection,
    authorization: str | None,
) -> Pulled:
    """Download and verify the files of a revision, `parallel` at a time. Raises as `fetch`, or SourceLied."""
    node = replace(node, silence_seconds=_SILENCE_SECONDS)

    def read(target: str) -> tuple[Fetched, Any]:
        return _document(node, reference, Item(str(reference), target, authorization=authorization), watcher)

    root, description = read(f"/{reference.hub}/{reference.description}")
    try:
        reference = replace(reference, revision=str(description["sha"]))
        entries = (entry for entry in _entries(reference, read) if entry["type"] == "file")
        files = [_item(reference, entry, authorization) for entry in entries if selection.has(entry["path"])]
    except (KeyError, TypeError) as error:
        raise SourceLied(f"{reference}: the hub does not describe its files as expected: {error!r}") from error
    selection.check(reference, len(files))

    def download(node: Node, item: Item) -> Fetched:
        return fetch(node, item, Discard(), watcher, pause=node.requests.pause)

    return Pulled(str(reference), root, tuple(in_parallel(node, download, files, parallel)))


def _entries(reference: ModelReference, read: Callable[[str], tuple[Fetched, Any]]) -> Iterator[dict[str, Any]]:
    """The hub's list of files, page by page."""
    target: str | None = f"/{reference.hub}/{reference.files}"
    while target is not None:
        fetched, entries = read(target)
        yield from entries
        next_page = _NEXT.search(fetched.headers.get("Link", ""))
        target = next_page[1] if next_page else None


def _document(node: Node, reference: ModelReference, item: Item, watcher: Watcher) -> tuple[Fetched, Any]:
    sink = MemorySink(_LIST_BYTES_MAX)
    try:
        fetched = fetch(node, item, sink, watcher)
    except NodeRefused as error:
        if error.status == 404 and error.reason.startswith("unknown endpoint"):  # A hub's own 404 has another reason.
            raise Unobtainable(f"{reference}: {reference.hub} is not a hub of this node (--hub)") from error
        raise
    try:
        return fetched, parsed(sink.bytes())
    except ValueError as error:
        raise SourceLied(f"{reference}: the hub's response is not JSON") from error


def _item(reference: ModelReference, entry: dict[str, Any], authorization: str | None) -> Item:
    """A file of the list. Only large ones have a SHA-256 there, which is masked for clients without access."""
    oid = str(entry["lfs"]["oid"]).strip("*") if entry.get("lfs") else ""
    digest = Digest("sha256", oid) if oid else None
    target = f"/{reference.hub}/{reference.file(entry['path'])}"
    return Item(f"{reference.repository}/{entry['path']}", target, digest, entry["size"], authorization=authorization)
