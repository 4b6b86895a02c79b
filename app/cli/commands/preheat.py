"""`peerd preheat`: pre-pulls images and files onto nodes."""

import time
from contextlib import nullcontext

import click
import rich.progress
from rich.console import Console

from app.api.models import Preheat
from app.api_client import api
from app.api_client.node import NodeClient, recognise
from app.cli.models import model_arguments, selection_options
from app.cli.node_option import json_option, node_option
from app.cli.options import ExampleCommand
from app.cli.progress import progress_bars
from app.cli.texts import bytes_text
from app.content.reference import full_text, parse_reference
from app.errors import Unobtainable

_POLL_SECONDS = 0.3


def _nodes(ctx: click.Context, parameter: click.Parameter, value: str) -> int | str:  # noqa: ARG001 - click's signature
    if value != "all" and not (value.isdecimal() and int(value) > 0):
        raise click.BadParameter(f"{value!r} is not valid; expected `all` or a number of nodes from 1")
    return value if value == "all" else int(value)


@click.command(
    cls=ExampleCommand,
    short_help="Pre-pull images, files and models onto nodes.",
    examples={
        "peerd preheat ghcr.io/org/app:v1": "pre-pull an image onto all nodes",
        "peerd preheat hf://sentence-transformers/all-MiniLM-L6-v2": "pre-pull a model onto all nodes",
        "peerd preheat hf://org/model --exclude '*.pth' --exclude '*.onnx'": "leave out weights in other formats",
        "peerd preheat --nodes 3 ghcr.io/org/app:v1 ghcr.io/org/base:v7": "pre-pull two images onto three nodes",
    },
)
@click.argument("references", nargs=-1, required=True, metavar="IMAGE|URL|MODEL...")
@node_option
@click.option("--nodes", metavar="N|all", default="all", show_default=True, callback=_nodes, help="Number of nodes.")
@selection_options
@json_option
def command(
    *,
    references: tuple[str, ...],
    node: NodeClient,
    nodes: int | str,
    include: tuple[str, ...],
    exclude: tuple[str, ...],
    as_json: bool,
) -> None:
    """Download images, files and models to several nodes before they are needed, while upstream sends each only once.

    Ends when all nodes have finished. Exits with 1 if a node failed.

    Gated models need a token in HF_TOKEN, or from `hf auth login`. Only the node of --node receives it.
    """
    parsed = [parse_reference(text) for text in references]
    selection, authorization = model_arguments(parsed, include, exclude)
    recognise(node)
    preheat = api.start_preheat(node, [full_text(one) for one in parsed], nodes, selection, authorization)
    console = Console(stderr=True)
    with progress_bars(console, transient=True) if console.is_terminal and not as_json else nullcontext() as bar:
        result = wait_for(node, preheat, bar)
    if as_json:
        click.echo(result.model_dump_json(indent=2))
    else:
        for one in [one for one in result.nodes if one.state != "failed"]:  # Failed nodes are reported below.
            skipped = f": skipped: {one.left_out}" if one.left_out else ""
            line = f"{one.name}: {one.state}, {bytes_text(one.done_bytes)}{skipped}"
            console.print(line, markup=False, highlight=False, soft_wrap=True)
    if failed := [one for one in result.nodes if one.state == "failed"]:
        raise Unobtainable("\n".join(f"{one.name} failed: {one.error}" for one in failed))


def wait_for(node: NodeClient, preheat: Preheat, bar: rich.progress.Progress | None = None) -> Preheat:
    """Wait until a preheat (a pre-pull onto several nodes) has ended, and return its final state.

    `bar` shows the progress of each node.
    """
    tasks = {one.name: bar.add_task(one.name, total=None) for one in preheat.nodes} if bar else {}
    while True:
        if bar:
            for one in preheat.nodes:
                bar.update(tasks[one.name], completed=one.done_bytes, total=one.total_bytes)
        if preheat.state != "running":
            return preheat
        time.sleep(_POLL_SECONDS)
        preheat = api.preheat(node, preheat.id)
