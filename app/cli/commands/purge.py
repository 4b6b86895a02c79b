"""`peerd purge`: removes content from the cache."""

import click
lazy from rich.table import Table

from app.admin.purge_targets import parse_target
from app.api.models import Purge
from app.api_client import api
from app.api_client.node import NodeClient, NodeRefused, recognise
from app.cli.node_option import json_option, keyed_node_option
from app.cli.options import ExampleCommand
from app.cli.texts import bytes_text, new_console
from app.content.reference import full_text
from app.errors import Unobtainable


@click.command(
    cls=ExampleCommand,
    short_help="Remove images, files or blobs from the cache.",
    examples={
        "peerd purge ghcr.io/org/app:v1 ghcr.io/org/app:v2": "remove two images from this node",
        "peerd purge --all-nodes sha256:c3229003e05185baa8b2ef8e9cca3c84f2827acc4dd50bcf888ea48a5a67aa90": "remove a blob from all nodes",
    },
)
@click.argument("targets", nargs=-1, required=True, metavar="DIGEST|IMAGE|URL...")
@keyed_node_option
@click.option("--all-nodes", is_flag=True, help="Remove them from all nodes.")
@json_option
def command(*, targets: tuple[str, ...], node: NodeClient, key: bytes | None, all_nodes: bool, as_json: bool) -> None:
    """Remove images, files or blobs from the cache of this node. containerd's own copies are not affected.

    Kept content stays until you remove it from the keep list. If the nodes use TLS, --all-nodes works only if this
    command can read the node's --tls-key, as it can in the node's pod.

    Exits with 1 if one of them is kept, if no node had it cached, or if a node could not be reached; the others are
    still removed. With --json, it prints one document for each that was removed.
    """
    parsed = [parse_target(text) for text in targets]
    recognise(node)
    errors: list[str] = []
    for target in parsed:
        try:
            purge = api.purge(node, full_text(target), all_nodes=all_nodes, key=key)
        except NodeRefused as error:  # The node's advice names an API parameter. Show the option instead.
            errors.append(error.reason.replace("use all_nodes=true", "use --all-nodes"))
            continue
        if as_json:
            click.echo(purge.model_dump_json(indent=2))
        else:
            if len(parsed) > 1:
                click.echo(str(target))
            new_console().print(_table(purge))
        if keeping := ", ".join(one.name for one in purge.nodes if one.kept):
            errors.append(f"{target} is kept on {keeping}; remove it from the keep list first")
        if unreachable := ", ".join(one.name for one in purge.nodes if one.error):
            errors.append(f"could not reach {unreachable}, which may still have {target}; run the command again later")
    if errors:
        raise Unobtainable("\n".join(errors))


def _table(purge: Purge) -> Table:
    table = Table("node", "blobs", "bytes", "")
    for one in purge.nodes:
        outcome = one.error or ("kept" if one.kept else "removed" if one.forgotten_contents else "not cached")
        table.add_row(one.name, str(one.forgotten_contents), bytes_text(one.forgotten_bytes), outcome)
    return table
