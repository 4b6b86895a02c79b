"""`peerd ls`: lists the images, files and models of a node or of the cluster."""

from collections import Counter
from datetime import UTC, datetime
from functools import partial

import click
lazy from rich.table import Table
lazy from rich.text import Text

from app.api.models import GoalList, Item, ItemList
from app.api_client import api
from app.api_client.node import NodeClient, recognise
from app.cli.image_search import SEARCHED_MAX, search_image
from app.cli.node_option import json_option, keyed_node_option
from app.cli.options import ExampleCommand
from app.cli.texts import (
    HIDDEN_NAMES,
    bytes_text,
    client_group_text,
    json_text,
    name_text,
    names_text,
    new_console,
    new_table,
    remarks,
    seconds_text,
)
from app.errors import Unobtainable

_STATES = {
    "containerd": "in containerd",
    "prepared": "unpacked in advance",
    "cached": "in peerd's cache",
    "partly_cached": "partly in peerd's cache",
    "manifest_only": "only the manifest",
    "unknown": "unknown how much",
}
"""The words of the web page for the states of an image on a node."""

_MISSING = {
    "no_answer": "the list is incomplete, because these nodes did not answer",
    "truncated": "Included only with what was read most recently",
}


@click.command(
    cls=ExampleCommand,
    short_help="List cached images, files and models.",
    examples={
        "peerd ls": "list what this node has",
        "peerd ls --cluster": "list what all nodes have, and how many have it",
        "peerd ls --cluster ghcr.io/org/app": "list the nodes that have each version of an image",
        "peerd ls --json | jq -r '.items[].name'": "get the names for a script",
    },
)
@click.argument("image", required=False)
@click.option("--cluster", "--all-nodes", is_flag=True, help="Ask all nodes.")
@click.option(
    "--limit", type=click.IntRange(1, 10_000), default=1000, show_default=True, help="Maximum number of rows."
)
@keyed_node_option
@json_option
def command(
    *, node: NodeClient, key: bytes | None, image: str | None, cluster: bool, limit: int, as_json: bool
) -> None:
    """List the images, files and models in a node's cache and in containerd's store, most recently read first.

    A second table shows what the cluster keeps or prepares, if anything; with --json, the key `goals`.

    IMAGE is a name or a part of it, without a tag for all its tags, or the beginning of a digest. With --cluster, up to
    ten nodes are named for each state, such as in containerd or in peerd's cache. With --json, `holders` has all.

    Content whose name is unknown or private is listed by its digest or key. Private images in containerd have their
    names if this command can read the node's --tls-key, as it can in the node's pod. With --cluster, nodes that are not
    included are named on standard error, and the exit code is 1 if one did not respond.
    """
    recognise(node)
    ask = partial(api.items, node, all_nodes=cluster, key=key)
    listed = ask(limit=limit, image=image or None)

    def names() -> list[str | None]:
        return [one.name for one in ask(limit=SEARCHED_MAX).items if one.kind == "image"]

    if image and not listed.items and (found := search_image(image, names)):
        listed = ask(limit=limit, image=found)
    goals = GoalList(goals=[], unanswered=[], faults=[]) if image else api.goals(node, key=key)
    if as_json:
        more = goals.model_dump(mode="json", include={"goals"}) if goals.goals else {}
        fields = listed.model_dump(mode="json", exclude=None if image else {"holders"})
        click.echo(json_text(fields | more))
    else:
        _show(listed, goals, is_cluster=cluster)
        if image and not listed.items and key is None:
            click.echo(HIDDEN_NAMES, err=True)
    for fault in goals.faults:
        click.echo(name_text(fault), err=True)
    if silent := goals.unanswered:
        click.echo(
            f"Not counted as keeping or preparing, without an answer: {names_text(silent, len(silent))}.", err=True
        )
    if cluster and (left := sorted(one.name for one in api.members(node).members if one.state == "left")):
        click.echo(
            f"Not included, because they have stopped or are restarting: {names_text(left, len(left))}.", err=True
        )
    messages = {one.reason: f"{_MISSING[one.reason]}: {names_text(one.names, one.count)}." for one in listed.missing}
    failure = messages.pop("no_answer", None)
    for message in messages.values():
        click.echo(message, err=True)
    if failure:
        raise Unobtainable(failure)


def _show(listed: ItemList, goals: GoalList, *, is_cluster: bool) -> None:
    console = new_console()
    console.print(_table(listed, is_cluster=is_cluster) if listed.items else "No images, files or models.")
    if listed.total > len(listed.items):
        click.echo(f"{len(listed.items)} of {listed.total} are shown (--limit).", err=True)
    if is_cluster and listed.holders:
        console.print("", _holders_table(listed))
    if goals.goals:
        console.print("", _goals_table(goals))


def _holders_table(listed: ItemList) -> Table:
    table = new_table("", "image", "state", "nodes ", "names")
    table.show_edge = False
    for holders in listed.holders or ():
        names = ", ".join(item.name or item.id for item in listed.items if item.id == holders.id)
        by_state = holders.states.model_dump()
        for state, nodes in by_state.items():
            if nodes:
                shown = Text(names_text(nodes, len(nodes)))
                table.add_row(name_text(names), _STATES[state], str(len(nodes)), shown)
        if (lacking := listed.nodes - sum(map(len, by_state.values()))) > 0:
            table.add_row(name_text(names), "not listed" if listed.missing else "absent", str(lacking), "")
    return table


def _nodes(item: Item, nodes: int) -> str:
    """Say how many of the `nodes` have all of an item, and how many have a part, as the web page does."""
    states = item.states
    complete = item.complete_nodes if states is None else states.containerd + states.prepared + states.cached
    in_part = item.nodes - complete
    return f"{complete} of {nodes}" + (f", and {in_part} in part" if in_part else "")


def _goals_table(goals: GoalList) -> Table:
    table = new_table("", "", "name", "size ", "ready ", "for", "remarks")
    table.show_edge = False
    for goal in goals.goals:
        table.add_row(
            goal.reason,
            name_text(goal.name or goal.version or goal.id),
            "?" if goal.size_bytes is None else bytes_text(goal.size_bytes),
            f"{goal.ready_nodes} of {goal.wanted_nodes}",
            client_group_text(goal) or "-",
            name_text("; ".join(remarks(goal))),
        )
    return table


def _table(listed: ItemList, *, is_cluster: bool) -> Table:
    table = new_table("", "kind", "name", "size ", "complete ", *(["nodes"] if is_cluster else []), "last read")
    table.show_edge = False
    for column in table.columns:
        column.no_wrap = column.header not in ("name", "nodes")
    now = datetime.now(UTC)
    names = Counter(item.name for item in listed.items)
    for item in listed.items:
        version = f" ({item.id.rpartition(':')[2][:12]})" if names[item.name] > 1 else ""
        read = item.last_read_at
        table.add_row(
            item.kind,
            name_text(f"{item.name}{version}" if item.name else f"{item.id} ({item.source})"),
            "?" if item.size_bytes is None else bytes_text(item.size_bytes),
            _completeness(item),
            *([_nodes(item, listed.nodes)] if is_cluster else []),
            f"{seconds_text(max(0.0, (now - read).total_seconds()))} ago" if read else "-",
        )
    return table


def _completeness(item: Item) -> str:
    """Format the percentage of an item that is present.

    It is rounded down, so that only a complete item shows 100 %.
    """
    if item.size_bytes is None:
        return "?"
    return f"{100 * item.held_bytes // item.size_bytes if item.size_bytes else 100} %"
