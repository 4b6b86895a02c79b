"""Command-line options for a node's settings, generated from `app.settings`, which also parses their values."""

import functools
import os
from collections.abc import Callable, Iterator
from typing import Any

import click
from pydantic.fields import FieldInfo

from app.cli.help import ExampleCommand
from app.settings import Settings, load_settings
from app.settings.loading import is_list, notation_of, option_of, shown_default
from app.settings.options import GROUPS

_Function = Callable[..., Any]

config_option = click.option("--config", metavar="FILE", help="YAML file with options, by name. [env PEERD_CONFIG]")


class SettingsCommand(ExampleCommand):
    """A command whose help groups the node's options by topic."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write a section for each group, and one for the other options."""
        rows: dict[str, list[tuple[str, str]]] = {}
        for parameter in self.get_params(ctx):
            if record := parameter.get_help_record(ctx):
                rows.setdefault(_heading(parameter.name or ""), []).append(record)
        for heading, records in rows.items():
            with formatter.section(heading):
                formatter.write_dl(records)


def settings_options(*names: str) -> Callable[[_Function], _Function]:
    """Add these options of a node (by default all) and `--config` to a command, which receives them as `settings`."""
    chosen = names or tuple(Settings.model_fields)

    def decorate(function: _Function) -> _Function:
        @functools.wraps(function)
        def command(config: str | None, **values: Any) -> Any:
            options = {name: values.pop(name) for name in chosen}
            return function(settings=load_settings({"config": config, **options}, os.environ), **values)

        decorated: _Function = config_option(command)
        for option in reversed([*_options(chosen)]):
            decorated = option(decorated)
        return decorated

    return decorate


def _options(names: tuple[str, ...]) -> Iterator[Callable[[_Function], _Function]]:
    for group in GROUPS:
        for name in group.__annotations__:
            if name in names:
                yield _option(name, Settings.model_fields[name])


def _option(name: str, field: FieldInfo) -> Callable[[_Function], _Function]:
    """Create an option.

    Its value stays text here, so that errors are the same in the environment and in the configuration file.
    """
    option = option_of(name)
    text = f"{field.description} [default: {shown_default(field)}{'; may be repeated' if is_list(field) else ''}]"
    if field.annotation is bool:
        return click.option(f"{option}/--no-{option[2:]}", name, default=None, help=text)
    return click.option(
        option, name, metavar=notation_of(field).metavar, multiple=is_list(field), default=None, help=text
    )


def _heading(name: str) -> str:
    for group in GROUPS:
        if name in group.__annotations__:
            return str(group.__doc__).rstrip(".")
    return "Options"
