"""Downloads all files of a model through a node."""

import re
from dataclasses import replace
from functools import partial
from typing import Any, Final

from app.client.fetch import Fetched, Item, fetch
from app.client.node import Node, NodeRefused
from app.client.pull import Pulled, in_parallel
from app.client.sinks import MemorySink
from app.client.tally import Tally
from app.content.json_text import parsed
from app.content.reference import ModelReference, Selection
from app.errors import SourceLied, Unobtainable
from app.hub.listing import ListedFile, Listing

_LIST_BYTES_MAX: Final = 64 << 20
_SILENCE_SECONDS: Final = 3600.0
"""As long as a node waits for a mirror that fetches a file before it answers."""

_NEXT: Final = re.compile(r'<[a-z]+://[^/>]+(/[^>]+)>; rel="next"')


def pull_model(
    node: Node,
    reference: ModelReference,
    tally: Tally,
    *,
    parallel: int,
    selection: Selection,
    authorization: str | None,
) -> Pulled:
    """Download and verify the files of a revision, `parallel` at a time. Raises as `fetch`, or SourceLied."""
    node = replace(node, silence_seconds=_SILENCE_SECONDS)

    def read(target: str) -> tuple[Fetched, Any]:
        sink = MemorySink(_LIST_BYTES_MAX)
        item = Item(str(reference), target, authorization=authorization)
        return fetch(node, item, sink, tally), parsed(sink.getvalue())

    files: list[Item] = []
    try:
        root, description = read(f"/{reference.hub}/{reference.description}")
        reference = replace(reference, revision=str(description["sha"]))
        page: str | None = f"/{reference.hub}/{reference.files}"
        while page is not None:
            fetched, entries = read(page)
            listed = Listing(entries).files.values()
            files += [_item(reference, file, authorization) for file in listed if selection.has(file.path)]
            page = link[1] if (link := _NEXT.search(fetched.headers.get("Link", ""))) else None
    except NodeRefused as error:
        if error.status == 404 and error.reason.startswith("unknown endpoint"):  # A hub's own 404 has another reason.
            raise Unobtainable(f"{reference}: {reference.hub} is not a hub of this node (--hub)") from error
        raise
    except (KeyError, TypeError, ValueError) as error:
        raise SourceLied(f"{reference}: the hub does not describe its files as expected: {error!r}") from error
    selection.check(reference, len(files))
    parts = in_parallel(node, partial(fetch, sink=None, tally=tally), files, parallel)
    return Pulled(str(reference), root, tuple(parts))


def _item(reference: ModelReference, file: ListedFile, authorization: str | None) -> Item:
    target = f"/{reference.hub}/{reference.file(file.path)}"
    return Item(f"{reference.repository}/{file.path}", target, file.digest, file.size, authorization=authorization)
