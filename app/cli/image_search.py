"""Finds the image that a user means by a part of its name."""

from collections.abc import Callable, Iterable

import click

from app.cli.texts import name_text, names_text
from app.content.reference import split_image

SEARCHED_MAX = 10_000
"""How many rows of a list are searched, which is the most that the API returns."""


def search_image(typed: str, names: Callable[[], Iterable[str | None]]) -> str | None:
    """Return the full name for a text that matches no image, and say on standard error what was found.

    The text must be a part of exactly one repository among `names()`. Otherwise the result is None. A text with
    a registry is never replaced, so that a check for a removed image does not find another.
    """
    if typed.startswith(("sha256:", "sha512:")):
        return None
    registry, repository, tag, digest = split_image(typed)
    known = (split_image(name) for name in names() if name)
    similar = sorted({name for one in known if repository.lower() in (name := f"{one[0]}/{one[1]}").lower()})
    if len(similar) == 1 and registry is None:
        found = similar[0] + (f":{tag}" if tag else "") + (f"@{digest}" if digest else "")
        click.echo(f"Showing {name_text(found)}.", err=True)
        return found
    if similar:
        click.echo(f"Type one of these names: {names_text(similar, len(similar))}.", err=True)
    return None
