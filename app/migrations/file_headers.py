"""Moves a file's response headers into the resolution of its URL.

Format 2 has the headers in a second resolution, as JSON in the field `media_type`. The name of that *header record* is
a hash of the file's name. Both the table of names and each kept copy have such pairs.
"""

import hashlib
import json
from collections.abc import Collection

from app.cache.layout import Layout
from app.migrations.documents import Document, Documents


def join_in_names(layout: Layout, documents: Documents) -> None:
    """Join the pairs in the table of names.

    The header records stay, because deleting thousands of files would delay the start. Nothing looks them up, so the
    table deletes them as its oldest documents.
    """
    with documents.attempt():
        for name, of_headers in _pairs({path.stem for path in layout.names()}):
            resolution = documents.read(layout.name(name))
            record = documents.read(layout.name(of_headers))
            if resolution and (joined := _joined(resolution, record)) != resolution:
                documents.extend(layout.name(name), joined)


def join_in_kept_copies(layout: Layout, documents: Documents) -> None:
    """Join the pairs in `kept.json`."""
    copies = documents.read(layout.kept)
    is_changed = False
    for copy in copies.values():
        names = copy.get("names", {})
        for name, of_headers in _pairs(names):
            names[name] = json.dumps(_joined(json.loads(names[name]), json.loads(names.pop(of_headers))))
            is_changed = True
    if is_changed:
        documents.replace(layout.kept, copies)


def _pairs(names: Collection[str]) -> list[tuple[str, str]]:
    """Return each name that has a header record, with the name of that record."""
    possible = ((name, hashlib.sha256(f"headers:{name}".encode()).hexdigest()) for name in names)
    return [(name, of_headers) for name, of_headers in possible if of_headers in names]


def _joined(resolution: Document, record: Document) -> Document:
    """Return the resolution with the record's headers, unless it has headers, or the record is for another version."""
    if resolution.get("headers") or resolution.get("validator") != record.get("validator"):
        return resolution
    try:
        return resolution | {"headers": json.loads(record.get("media_type") or "")}
    except ValueError:  # A record from a peer was stored without being parsed.
        return resolution
