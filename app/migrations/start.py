"""Checks the format of a cache folder, and runs the steps that bring it to today's format."""

import logging
from pathlib import Path

from app.cache.layout import Layout
from app.cache.ownership import CacheRefused, owned
from app.migrations import access_facts, file_headers, first_format, kept_copies, url_labels
from app.migrations.documents import Documents
from app.migrations.kept_copies import ReadGoals
from app.paths import exists

log = logging.getLogger(__name__)

FORMAT = 3
"""The format that this version writes. Raise it with each new step."""

_PREFIX = "format-"


def refuse_newer_format(layout: Layout) -> None:
    """Raise CacheRefused if a later version of peerd has migrated this folder."""
    numbers = (path.name.removeprefix(_PREFIX) for path in layout.root.glob(f"{_PREFIX}*"))
    found = max((int(number) for number in numbers if number.isdecimal()), default=FORMAT)
    if found > FORMAT:
        raise CacheRefused(
            f"the cache in {layout.root} has format {found}, but this version of peerd reads only formats up to "
            f"{FORMAT}, and has changed nothing; run the newer version again, or move the folder's files away to start "
            "with an empty cache, without its kept content"
        )


def migrate(layout: Layout, read_goals: ReadGoals) -> dict[Path, str]:
    """Bring a cache folder to today's format, or create it. Blocks.

    Returns the text of each document that the disk has refused, by path. The caller must read these texts instead of
    the files.

    Raises CacheRefused if the folder has a newer format, cannot be created, or belongs to another process.
    """
    refuse_newer_format(layout)
    documents = Documents()
    with owned(layout):
        # The number comes first, so that no earlier version starts on a half-migrated folder.
        documents.create_empty(layout.root / f"{_PREFIX}{FORMAT}")
        finished = _mark_of_finished_run(layout)
        if not exists(finished):
            first_format.delete(layout)
            file_headers.join_in_names(layout, documents)
            file_headers.join_in_kept_copies(layout, documents)
            kept_copies.complete(layout, documents, read_goals)
            access_facts.convert(layout, documents, read_goals)
            if documents.obstacle is None:
                documents.create_empty(finished)
        url_labels.hide_paths(layout, documents)
    if documents.obstacle is not None:
        log.warning("the cache is usable, but its migration continues at the next start: %s", documents.obstacle)
    return documents.unsaved


def _mark_of_finished_run(layout: Layout) -> Path:
    """Return the path of the empty file which says that all steps have finished, and need not run again.

    The number cannot say that, because it is written first. The name also reveals a folder that 0.8.0 has used since
    0.9.0 migrated it: 0.8.0 leaves the number in place, but deletes the files `v2/.*.json.*` at each start.
    """
    return layout.root / f"v2/.migrated.json.{FORMAT}"
