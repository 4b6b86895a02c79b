"""The command `peerd`. A module `NAME.py` in `commands` contains the subcommand `NAME`.

The module is imported only when the command runs, or for its line in `peerd --help`, so that commands do not load each
other's dependencies.
"""

import errno
import importlib
import os
import pkgutil
import sys
from typing import Any, Final, NoReturn, override

import click

import app.cli.commands as commands_package
from app import __version__
from app.cli.imports import importing
from app.cli.options import ExampleCommand
from app.errors import BadRequest, PeerdError
from app.settings import SettingsError

_EXAMPLES: Final = {
    "peerd demo": "run a demo cluster on this host",
    "peerd serve --config /etc/peerd.yaml": "run peerd on this node",
    "peerd pull docker.io/library/alpine:3.20": "download an image through peerd on this node",
    'eval "$(_PEERD_COMPLETE=bash_source peerd)"': "enable completion in bash; for other shells use zsh_source or fish_source",
}
_USAGE_ERRORS: Final = (BadRequest, SettingsError)


class Commands(ExampleCommand, click.Group):
    """Loads commands from their modules, and converts errors to exit codes."""

    @override
    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the sorted names of all commands."""
        return sorted(module.name for module in pkgutil.iter_modules(commands_package.__path__))

    @override
    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return a command, or None if there is none with this name."""
        if cmd_name not in self.list_commands(ctx):
            return None
        with importing():
            command: click.Command = importlib.import_module(f"{commands_package.__name__}.{cmd_name}").command
        command.name = cmd_name
        return command

    @override
    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Like click's method, but the error for an unknown command lists the available ones."""
        try:
            return super().resolve_command(ctx, args)
        except click.UsageError as error:
            available = ", ".join(self.list_commands(ctx))
            raise click.UsageError(f"{error.format_message()} Available commands: {available}.", ctx) from None

    @override
    def invoke(self, ctx: click.Context) -> Any:
        """Run the selected command, and turn expected errors into a message and an exit code."""
        try:
            return super().invoke(ctx)
        except PeerdError as error:
            _fail(ctx, str(error), 2 if isinstance(error, _USAGE_ERRORS) else 1)
        except OSError as error:
            if error.filename is not None:
                _fail(ctx, f"{error.filename}: {error.strerror}")
            if error.errno == errno.ENOSPC:  # The error has no file name.
                _discard_output()
                _fail(ctx, f"{error.strerror}")
            raise


def _discard_output() -> None:
    """Discard the buffered standard output if it cannot be written.

    Otherwise Python tries to write it again at exit, prints another error and exits with 120.
    """
    output = sys.__stdout__
    if output is None:  # Standard output was closed at the start.
        return
    try:
        output.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), output.fileno())


def _fail(ctx: click.Context, message: str, exit_code: int = 1) -> NoReturn:
    """Print an error message and exit.

    Each line begins with the name of the command, such as `peerd pull:`.
    """
    command = " ".join(part for part in (ctx.info_name, ctx.invoked_subcommand) if part)
    click.echo("\n".join(f"{command}: {line}" for line in message.splitlines()), err=True)
    ctx.exit(exit_code)


@click.command(
    cls=Commands, examples=_EXAMPLES, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110}
)
@click.version_option(__version__, "-V", "--version", prog_name="peerd", message="%(prog)s %(version)s")
def main() -> None:
    """Peer-to-peer cache for container images and files: nodes of a cluster download layers from each other."""
