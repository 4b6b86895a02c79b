"""Ends the access that earlier releases granted by guessing the age of a cache.

0.1 stored no access records. So the releases up to 0.8.0 take a folder without `v2/consent` and `v2/labels.json` for a
cache of 0.1, and mark each of its files as readable by every client during an outage. A folder also looks like that if
an operator has deleted its records, so a mark proves nothing.

Without its mark, a file keeps its bytes. It is served in an outage once upstream has authorized a request for it.
"""

from app.cache.layout import Layout, write_whole
from app.migrations.documents import Document, Documents

_MARK = "cached before 0.2.0"

_DERIVED = "open in "
"""The beginning of the grant that the check of a kept file has derived from its mark."""


def prevent(layout: Layout, documents: Documents) -> None:
    """Create `v2/labels.json` if it is missing, so that 0.8.0 sets no marks after a rollback.

    The folder `v2/consent` is not enough, because operators delete it to get rid of records. This runs at each start.
    """
    with documents.attempt():
        documents.create_empty(layout.labels)  # This works on a full disk too, and is all that 0.8.0 looks for.
        if not layout.labels.stat().st_size:
            write_whole(layout.labels, '{"consent":"","labels":[]}')


def delete(layout: Layout, documents: Documents) -> None:
    """Delete the marks from all access records, including those of kept copies."""
    with documents.attempt():
        for path in layout.access_records():
            record = documents.read(path)
            if _remove_mark(record):
                if record.keys() <= {"grants", "is_of_file"} and not record["grants"]:
                    documents.delete(path)
                else:
                    documents.replace(path, record)

    copies = documents.read(layout.kept)
    records = [record for copy in copies.values() for record in copy.get("records", {}).values()]
    if any([_remove_mark(record) for record in records]):  # noqa: C419 -- every record must be visited
        documents.replace(layout.kept, copies)


def _remove_mark(record: Document) -> bool:
    """Remove the mark and the grants that rest on it, and return whether the record had the mark."""
    grants = record.get("grants", {})
    if _MARK not in grants:
        return False
    record["grants"] = {key: size for key, size in grants.items() if key != _MARK and not key.startswith(_DERIVED)}
    return True
