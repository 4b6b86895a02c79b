"""Runs a command if peerd is turned off (docs/emergencies.md). The chart runs it before each peerd pod stops.

python3 -m app.cli.when_off DAEMONSET -- COMMAND...

It is a process of its own, so that it also works if `peerd serve` hangs.
"""

import os
import socket

import click

from app.kubernetes.api import ApiServer
from app.kubernetes.events import pod_of


@click.command()
@click.argument("daemon_set")
@click.argument("command", nargs=-1, required=True)
def main(daemon_set: str, command: tuple[str, ...]) -> None:
    """Run COMMAND if DAEMON_SET, in this pod's namespace, is turned off."""
    try:
        server = ApiServer(os.environ, pod_of(os.environ, node_name="", host_name=socket.gethostname()))
        is_off = server.is_turned_off(daemon_set)
    except OSError as error:
        raise click.ClickException(f"cannot ask the API server whether peerd is turned off: {error}") from error
    if is_off:
        os.execvp(command[0], command)  # noqa: S606 -- the pod's own command


if __name__ == "__main__":
    main()
