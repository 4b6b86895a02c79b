"""`peerd demo`: runs a cluster on this machine, and shows where the bytes come from."""

import os
import random
import signal
import tempfile
import time
from pathlib import Path

import click
import rich.box
from rich.console import Console
from rich.table import Table

from app.cli.options import ExampleCommand
from app.cli.texts import bytes_text, share_text
from app.content.manifest_document import Platform
from app.content.reference import ImageReference
from app.demo.image import Document, make_image
from app.demo.nodes import Cluster, NodeFailed, RunningNode
from app.demo.registry import Registry, serving
from app.demo.steps import Step, problems_in, pull_at_once, pull_in_turn, read_ranges
from app.settings.values import parse_size

_REGISTRY = "demo.example"
_REPOSITORY = "shop/app"
_IMAGE_BYTES_MIN = 1024  # A quarter of it is the file of which the demo reads ranges.


def _size(ctx: click.Context, parameter: click.Parameter, value: str) -> int:  # noqa: ARG001 - click's signature
    try:
        size = parse_size(value)
        if size < _IMAGE_BYTES_MIN:
            raise ValueError("is too small")
    except ValueError as error:
        raise click.BadParameter(f"{value!r} {error}; expected a size, e.g. 64MiB") from error
    return size


@click.command(
    cls=ExampleCommand,
    short_help="Run a demo cluster on this machine.",
    examples={
        "peerd demo": "run the demo with three nodes",
        "peerd demo --nodes 5 --keep": "use five nodes, and keep them running to try the web page and the API",
    },
)
@click.option("--nodes", "count", type=click.IntRange(2, 50), default=3, show_default=True, help="Number of nodes.")
@click.option("--keep", is_flag=True, help="Keep the nodes running until Ctrl-C, and print their addresses.")
@click.option(
    "--image-size", metavar="SIZE", default="64MiB", show_default=True, callback=_size, help="Size of each demo image."
)
def command(*, count: int, keep: bool, image_size: int) -> None:
    """Run a cluster and a registry on this machine, and show where the bytes come from.

    The demo pulls an image through each node in turn, then another image through all nodes at once, and reads ranges of
    a file as overlaybd does. Exits with 0 if all bytes were correct, all nodes but the first got at least 95 % of the
    first image from peers, and the registry sent each of its blobs once.
    """
    # Treat SIGTERM like Ctrl-C, so that the nodes are stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    console = Console()
    platform = Platform.here()
    registry = Registry()
    with tempfile.TemporaryDirectory(prefix="peerd-demo-") as directory, serving(registry):
        console.print(f"Starting {count} nodes and a registry on this machine …")
        with Cluster(Path(directory), _REGISTRY, registry.port) as cluster:
            for _ in range(count):
                cluster.add_node()
            problems = _run_steps(cluster, registry, image_size, platform, console)
            if keep:
                try:
                    _wait_for_interrupt(cluster.nodes, registry, Path(directory))
                except KeyboardInterrupt:
                    click.echo("Stopping …")
    if problems:
        raise NodeFailed("\n".join(problems))
    console.print(
        "[green]All digests are correct. All nodes but the first got the image from peers, and the registry sent the image once.[/]"
    )


def _run_steps(
    cluster: Cluster, registry: Registry, image_size: int, platform: Platform, console: Console
) -> list[str]:
    first, second = make_image(image_size, platform), make_image(image_size, platform)
    registry.push(_REPOSITORY, "v1", first)
    registry.push(_REPOSITORY, "v2", second)
    file = Document.of("application/octet-stream", os.urandom(image_size // 4))
    registry.push_blob(file)
    image = f"{_REGISTRY}/{_REPOSITORY}"
    in_turn = pull_in_turn(cluster, registry, ImageReference.parse(f"{image}:v1"), first, platform)
    _show(in_turn, console)
    _show(pull_at_once(cluster.nodes, registry, ImageReference.parse(f"{image}:v2"), second, platform), console)
    url = f"http://127.0.0.1:{registry.port}/v2/{_REPOSITORY}/blobs/{file.digest}"
    _show(read_ranges(cluster.nodes, registry, file, url, random.Random(file.digest.hex)), console)  # noqa: S311 - no secret
    return problems_in(in_turn)


def _show(step: Step, console: Console) -> None:
    table = _table(step.title, "node", "seconds", "bytes", "cache", "peers", "upstream", "peers %", "verified")
    for row in step.rows:
        table.add_row(
            row.node,
            f"{row.seconds:.2f}",
            bytes_text(row.size),
            *(bytes_text(row.served.get(source, 0)) for source in ("cache", "peer", "upstream")),
            share_text(row.served.get("peer", 0), row.size),
            row.checked,
        )
    console.print(table)
    sent = _table("Sent by the registry", "blob", "size", "requests", "sent", "copies")
    for blob in step.blobs:
        sent.add_row(blob.name, bytes_text(blob.size), str(blob.requests), bytes_text(blob.sent), f"{blob.copies:.2f}")
    console.print(sent)
    console.print(
        f"Upstream copies: {step.copies:.2f}. The nodes received {bytes_text(step.received('upstream'))} from upstream and "
        f"{bytes_text(step.received('peer'))} from each other.\n"
    )


def _table(title: str, first: str, *numbers: str) -> Table:
    """Create a table that fits in 80 columns: a name, then numbers."""
    table = Table(title=title, title_justify="left", title_style="bold", box=rich.box.SIMPLE_HEAD, padding=(0, 1, 0, 0))
    table.add_column(first, no_wrap=True)
    for heading in numbers:
        table.add_column(heading, justify="right", no_wrap=True)
    return table


def _wait_for_interrupt(nodes: list[RunningNode], registry: Registry, directory: Path) -> None:
    # Plain lines, because a table would cut or wrap the paths and commands that people copy.
    for node in nodes:
        click.echo(
            f"{node.name}: web page and API at http://{node.http_address}/, pid {node.process.pid}, log {node.log}"
        )
    click.echo(
        f"registry: http://127.0.0.1:{registry.port}, as {_REGISTRY}; caches in {directory}\n"
        f"Try: peerd status --node http://{nodes[0].http_address}\n"
        f"     peerd pull --node http://{nodes[0].http_address} {_REGISTRY}/{_REPOSITORY}:v1\n"
        f"Stop: Ctrl-C here, or kill {os.getpid()}"
    )
    while True:  # Not `signal.pause`, which goes on if another thread has received the signal.
        time.sleep(0.5)
