"""`peerd purge`: removes content from the cache."""

import click
from rich.console import Console
from rich.table import Table

from app.cli.help import ExampleCommand
from app.cli.node_option import json_option, node_option
from app.cli.units import bytes_text
from app.client import api
from app.client.identity import recognise
from app.client.node import Node, NodeRefused
from app.content.reference import full_text
from app.errors import Unobtainable
from app.operations.targets import parse_target


@click.command(
    cls=ExampleCommand,
    short_help="Remove images, files or blobs from the cache.",
    examples={
        "peerd purge ghcr.io/org/app:v1": "remove an image from this node",
        "peerd purge --all-nodes sha256:c3229003e05185baa8b2ef8e9cca3c84f2827acc4dd50bcf888ea48a5a67aa90": "remove a blob from all nodes",
    },
)
@click.argument("target", metavar="DIGEST_IMAGE_OR_URL")
@node_option
@click.option("--all-nodes", is_flag=True, help="Remove it from all nodes.")
@json_option
def command(*, target: str, node: Node, all_nodes: bool, as_json: bool) -> None:
    """Remove an image, file or blob from the cache of this node. containerd's own copies are not affected.

    Exits with 1 if no node had it cached, or if a node could not be reached.
    """
    full_target = full_text(parse_target(target))
    recognise(node)
    try:
        purge = api.purge(node, full_target, all_nodes=all_nodes)
    except NodeRefused as error:  # The node's advice names the parameter of its API.
        raise Unobtainable(str(error).replace("use all_nodes=true", "use --all-nodes")) from error
    if as_json:
        click.echo(purge.model_dump_json(indent=2))
    else:
        table = Table("node", "blobs", "bytes", "")
        for one in purge.nodes:
            outcome = one.error or ("removed" if one.forgotten_contents else "not cached")
            table.add_row(one.name, str(one.forgotten_contents), bytes_text(one.forgotten_bytes), outcome)
        Console().print(table)
    if unreachable := [one.name for one in purge.nodes if one.error]:
        raise Unobtainable(
            f"could not reach {', '.join(unreachable)}, which may still have it; run the command again later"
        )
