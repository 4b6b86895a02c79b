"""Keeps 0.8.0 from granting access by guessing the age of a cache, after a rollback.

0.1 stored no access records. So the releases up to 0.8.0 take a folder without `v2/consent` and `v2/labels.json` for a
cache of 0.1, and mark each of its files as readable by every client during an outage. A folder also looks like that if
an operator has deleted its records, so a mark proves nothing, and `access_facts` does not migrate it.

Without its mark, a file keeps its bytes. It is served in an outage once upstream has authorized a request for it.
"""

from app.cache.layout import Layout, write_whole
from app.migrations.documents import Documents


def prevent(layout: Layout, documents: Documents) -> None:
    """Create `v2/labels.json` if it is missing, so that 0.8.0 sets no marks after a rollback.

    This runs at each start.
    """
    with documents.attempt():
        documents.create_empty(layout.labels)  # This works on a full disk too, and is all that 0.8.0 looks for.
        if not layout.labels.stat().st_size:
            write_whole(layout.labels, '{"consent":"","labels":[]}')
