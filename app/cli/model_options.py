"""The options that select files of models, for `peerd pull` and `peerd preheat`."""

import os
from collections.abc import Callable, Iterable
from typing import Any

import click

from app.client.hub_token import hub_authorization
from app.content.reference import ModelReference, Reference, Selection


def selection_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add `--include` and `--exclude` to a command."""
    include = click.option(
        "--include", metavar="GLOB", multiple=True, help="Of models, only files that match. May be repeated."
    )
    exclude = click.option(
        "--exclude", metavar="GLOB", multiple=True, help="Of models, no files that match. May be repeated."
    )
    return include(exclude(function))


def model_arguments(
    references: Iterable[Reference], include: tuple[str, ...], exclude: tuple[str, ...]
) -> tuple[Selection, str | None]:
    """The selected files and the user's `Authorization` for hubs. Raises UsageError for patterns without a model."""
    has_model = any(isinstance(reference, ModelReference) for reference in references)
    if (include or exclude) and not has_model:
        raise click.UsageError("--include and --exclude select files of models, such as hf://owner/name.")
    return Selection(include, exclude), hub_authorization(os.environ) if has_model else None
