"""Deletes a cache of format 1, which no release can read."""

from contextlib import suppress

from app.cache.layout import Layout


def delete(layout: Layout) -> None:
    """Move the folder `v1` to the trash, unless its content shows that peerd did not create it."""
    folder = layout.root / "v1"
    with suppress(OSError):
        if {path.name for path in folder.iterdir()} == {"contents", "names", "trash"}:
            layout.discard(folder)
