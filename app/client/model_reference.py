"""The former place of names in `app.content.reference`."""

from app.content.reference import ALL_FILES, Selection

__all__ = ["ALL_FILES", "Selection"]
