"""Removes the paths from the URLs in `labels.json`, because any part of a path may be a token.

Format 2 has each URL with its whole path, and 0.9.0 wrote the last segment. 0.9.0 can read today's names, so they need
no new format. Instead, this step runs at every start, which also covers what 0.9.0 has written after a rollback.
"""

import hashlib
import re

from app.cache.layout import Layout
from app.migrations.documents import Documents

_WITH_PATH = re.compile(r"(\w+://[^/]*)(?!/…[0-9a-f]{8}\Z)(/.+)", re.DOTALL)


def hide_paths(layout: Layout, documents: Documents) -> None:
    """Leave only the host and a short ID in the label of each file."""
    saved = documents.read(layout.labels)
    is_changed = False
    for label in saved.get("labels", ()):
        if label["kind"] == "file" and (url := _WITH_PATH.fullmatch(label["name"])):
            label["name"] = f"{url[1]}/…{hashlib.sha256(url[2].encode(errors='surrogatepass')).hexdigest()[:8]}"
            is_changed = True
    if is_changed:
        documents.replace(layout.labels, saved)
