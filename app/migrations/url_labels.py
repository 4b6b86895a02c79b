"""Removes the folders from the URLs in `labels.json`, because they may have a token.

Format 2 has each URL with its whole path. A name of more than 512 characters was truncated and ends with `…`, so its
last segment may be a part of a folder.
"""

import re

from app.cache.layout import Layout
from app.migrations.documents import Documents

_FOLDERS = re.compile(r"\A(\w+://[^/]*)/(?:.*…\Z|.*(?:/|%(?:25)*2f))", re.IGNORECASE | re.DOTALL)


def shorten(layout: Layout, documents: Documents) -> None:
    """Leave only the host and the last segment in the label of each file."""
    saved = documents.read(layout.labels)
    is_changed = False
    for label in saved.get("labels", ()):
        if label["kind"] == "file" and (name := _FOLDERS.sub(r"\1/…/", label["name"])) != label["name"]:
            label["name"] = name
            is_changed = True
    if is_changed:
        documents.replace(layout.labels, saved)
