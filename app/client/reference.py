"""The former place of a name in `app.content.reference`."""

from app.content.reference import ImageReference

__all__ = ["ImageReference"]
