"""The options that select files of models, for `peerd pull` and `peerd preheat`."""

from collections.abc import Callable, Iterable
from typing import Any

import click

from app.client.model_reference import Selection, is_model


def selection_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add `--include` and `--exclude` to a command."""
    include = click.option(
        "--include", metavar="GLOB", multiple=True, help="Of models, only files that match. May be repeated."
    )
    exclude = click.option(
        "--exclude", metavar="GLOB", multiple=True, help="Of models, no files that match. May be repeated."
    )
    return include(exclude(function))


def selection_of(references: Iterable[str], include: tuple[str, ...], exclude: tuple[str, ...]) -> Selection:
    """The values of these options. Raises UsageError if there is no model to apply them to."""
    if (include or exclude) and not any(map(is_model, references)):
        raise click.UsageError("--include and --exclude select files of models, such as hf://owner/name.")
    return Selection(include, exclude)
