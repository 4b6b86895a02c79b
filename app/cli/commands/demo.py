"""`peerd demo`: runs a cluster on this host, and shows where the bytes come from."""

import os
import signal
import tempfile
import time
from pathlib import Path

import click
lazy from rich.console import Console

from app.cli.options import ExampleCommand, parsed_by
from app.settings.values import parse_size
lazy from app.cli.demo_output import show_step, show_totals, show_verdict
lazy from app.demo.nodes import DemoCluster, NodeFailed, RunningNode
lazy from app.demo.registry import DemoRegistry, serving
lazy from app.demo.steps import REGISTRY, REPOSITORY, problems_in, run_steps

_IMAGE_BYTES_MIN = 1024


def _size(text: str) -> int:
    if (size := parse_size(text)) < _IMAGE_BYTES_MIN:
        raise ValueError("is too small")
    return size


_SIZE = parsed_by(_size, "expected a size, e.g. 64MiB")


@click.command(
    cls=ExampleCommand,
    short_help="Run a demo cluster on this host.",
    examples={
        "peerd demo": "run the demo with three nodes",
        "peerd demo --nodes 5 --keep": "use five nodes, and keep them running to try the web page and the API",
    },
)
@click.option("--nodes", "count", type=click.IntRange(2, 50), default=3, show_default=True, help="Number of nodes.")
@click.option("--keep", is_flag=True, help="Keep the nodes running until Ctrl-C, and print their addresses.")
@click.option(
    "--image-size", metavar="SIZE", default="64MiB", show_default=True, callback=_SIZE, help="Size of each demo image."
)
def command(*, count: int, keep: bool, image_size: int) -> None:
    """Run a cluster and a registry on this host, and show where the bytes come from.

    The nodes pull an image one after another, and then a new image at the same time. Exits with 0 if all bytes were
    correct, all nodes but the first got at least 95 % of the first image from peers, and the registry sent each of its
    blobs once. If the second image costs more than 1.1 copies, as on an overloaded machine, the last line says so.
    """
    # Treat SIGTERM like Ctrl-C, so that the nodes are stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    console = Console(highlight=False)
    steps = []
    registry = DemoRegistry()
    with tempfile.TemporaryDirectory(prefix="peerd-demo-") as directory, serving(registry):
        console.print(f"Starting {count} nodes and a registry on this machine …")
        with DemoCluster(Path(directory), REGISTRY, registry.port) as cluster:
            for _ in range(count):
                cluster.add_node()
            for number, step in enumerate(run_steps(cluster, registry, image_size), 1):
                steps.append(step)
                show_step(number, step, console)
            show_totals(steps, console)
            problems = problems_in(steps[0])
            if not problems:
                show_verdict(steps, console)
            if keep:
                try:
                    _wait_for_interrupt(cluster.nodes, registry, Path(directory))
                except KeyboardInterrupt:
                    click.echo("Stopping …")
    if problems:
        raise NodeFailed("\n".join(problems))


def _wait_for_interrupt(nodes: list[RunningNode], registry: DemoRegistry, directory: Path) -> None:
    # Plain lines, because a table would cut or wrap the paths and commands that people copy.
    for node in nodes:
        click.echo(
            f"{node.name}: web page and API at http://{node.http_address}/, pid {node.process.pid}, log {node.log}"
        )
    click.echo(
        f"registry: http://127.0.0.1:{registry.port}, as {REGISTRY}; caches in {directory}\n"
        f"Try: peerd status --node http://{nodes[0].http_address}\n"
        f"     peerd pull --node http://{nodes[0].http_address} {REGISTRY}/{REPOSITORY}:v1\n"
        f"Stop: Ctrl-C here, or kill {os.getpid()}"
    )
    while True:  # `signal.pause` would keep waiting if another thread received the signal.
        time.sleep(0.5)
