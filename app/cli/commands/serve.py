"""`peerd serve`: runs a node."""

import asyncio
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import click

from app.cli.imports import importing
from app.cli.options import SettingsCommand, settings_options
from app.settings import Settings, SettingsError
from app.settings.loading import load_only
lazy from app.kubernetes.reporting import release_node


class _Serve(SettingsCommand):
    """The command `serve`, which removes the startup taint if an option is unknown or invalid.

    The taint keeps pods off a new node until peerd is ready. With a wrong option peerd never gets ready, so the node
    would stay blocked.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        with _releasing_node(ctx):
            return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        with _releasing_node(ctx):
            return super().invoke(ctx)


@contextmanager
def _releasing_node(ctx: click.Context) -> Iterator[None]:
    try:
        yield
    except click.UsageError, SettingsError:
        with suppress(SettingsError):
            settings = load_only(("startup_taint", "node_name"), ctx.params, os.environ)
            if settings.startup_taint:
                asyncio.run(release_node(settings, os.environ))
        raise


@click.command(
    cls=_Serve,
    short_help="Run peerd on this node.",
    examples={
        "peerd serve --cache-dir /tmp/peerd --registry example.local=http://127.0.0.1:5500": "run a single node",
        "peerd serve --tls-ca ca.crt --tls-cert node-a.crt --tls-key node-a.key --join node-b:7946": "run a node of a cluster",
    },
)
@settings_options()
def command(settings: Settings) -> None:
    """Run peerd until SIGTERM or SIGINT. It then leaves the cluster, completes current responses and exits with 0.

    Every option can also be set by an environment variable (--cache-size is PEERD_CACHE_SIZE; separate list items with
    spaces) or in the YAML file of --config (cache-size: 10GiB). The command line takes precedence over the environment,
    and the environment over the file.
    """
    # gRPC's core writes directly to stderr, so let it show only errors. This process needs no support for forking.
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    # Imported here, so that the help of other commands does not load the web framework and gRPC.
    with importing():
        from app.main import serve  # noqa: PLC0415

    sys.exit(serve(settings, dict(os.environ)))
