"""`peerd pulls`: lists the image pulls on a node or in the cluster."""

from collections.abc import Iterator
from functools import partial

import click
from click.core import ParameterSource
lazy from rich.table import Table

from app.api.models import Pull, PullList, Rollout, RolloutCopies
from app.api_client import api
from app.api_client.node import NodeClient, recognise
from app.cli.image_search import SEARCHED_MAX, search_image
from app.cli.node_option import json_option, keyed_node_option
from app.cli.options import ExampleCommand
from app.cli.texts import (
    HIDDEN_NAMES,
    bytes_text,
    json_text,
    name_text,
    names_text,
    new_console,
    new_table,
    seconds_text,
)
from app.doctor.finding import counted
from app.errors import Unobtainable

_MISSING = {
    "no_answer": "no answer",
    "truncated": "only its latest pulls are included",
}
_ROWS_BELOW_SUMMARY = 10
_SOURCES = {"present": "there already", "peer": "peers"}
_WAITS = {"upstream": "the registry", "disk": "the cache's disk", "containerd": "containerd (disk, unpacking)"}


@click.command(
    cls=ExampleCommand,
    short_help="List pulls, how long they took, and why.",
    examples={
        "peerd pulls": "list the pulls on this node",
        "peerd pulls --cluster ghcr.io/org/app:v2": "summarize a rollout, and list its pulls",
        "peerd pulls --cluster --json | jq '.pulls[] | select(.seconds > 30)'": "find slow pulls in a script",
    },
)
@click.argument("image", required=False)
@click.option("--cluster", "--all-nodes", is_flag=True, help="Ask all nodes.")
@click.option("--limit", type=click.IntRange(1, 10_000), default=100, show_default=True, help="Maximum number of rows.")
@keyed_node_option
@json_option
def command(
    *, node: NodeClient, key: bytes | None, image: str | None, cluster: bool, limit: int, as_json: bool
) -> None:
    """List recent image pulls, newest first: their duration, their sources, and what they mostly waited for.

    IMAGE is a name or a part of it, without a tag for all its tags, or the beginning of a digest. Private images have
    their names only if this command can read the node's --tls-key, as it can in the node's pod.

    With --cluster and IMAGE, a summary of the latest rollout comes first: nodes, median, slowest, copies and failures.
    Only ten pulls follow it, unless you give --limit. With --cluster, the exit code is 1 if a node did not respond.
    """
    recognise(node)
    has_limit = click.get_current_context().get_parameter_source("limit") is not ParameterSource.DEFAULT
    if cluster and image and not (as_json or has_limit):
        limit = _ROWS_BELOW_SUMMARY
    ask = partial(api.pulls, node, all_nodes=cluster, key=key)
    listed = ask(limit=limit, image=image or None)

    def pulled_names() -> list[str | None]:
        return [one.image for one in ask(limit=SEARCHED_MAX, image=None).pulls]

    if image and not listed.pulls and (found := search_image(image, pulled_names)):
        listed = ask(limit=limit, image=found)
    if as_json:
        click.echo(json_text(listed.model_dump(mode="json")))
    else:
        _show(listed, is_cluster=cluster)
        if len(listed.pulls) == limit:
            click.echo(f"The newest {limit} are shown (--limit).", err=True)
        may_hide = any(one.image is None for one in listed.pulls) if listed.pulls else bool(image)
        if may_hide and not listed.private_names:
            click.echo(HIDDEN_NAMES, err=True)
    for one in listed.missing:
        if one.reason == "no_answer":
            names = names_text(one.names, one.count)
            raise Unobtainable(f"the list is incomplete, because these nodes did not answer: {names}.")


def _show(listed: PullList, *, is_cluster: bool) -> None:
    if is_cluster and listed.rollout:
        for heading, text in _summary(listed.rollout, listed):
            click.echo(f"{heading:<10}{name_text(text)}")
        click.echo()
    new_console().print(_table(listed, is_cluster=is_cluster) if listed.pulls else "No pulls.")
    for one in listed.missing:
        click.echo(f"unknown  {names_text(one.names, one.count)}: {_MISSING[one.reason]}")


def _summary(rollout: Rollout, listed: PullList) -> Iterator[tuple[str, str]]:
    """Yield the heading and the text of each line of a rollout's summary."""
    age = seconds_text(max(0.0, (listed.now - rollout.started_at).total_seconds()))
    name = (
        f"{rollout.image} ({rollout.digest})" if rollout.image and rollout.digest else rollout.image or rollout.digest
    )
    yield "image", f"{name}, first pulled {age} ago"
    failed = sum(len(one.nodes) for one in rollout.failures)
    others = {
        "running": rollout.running_nodes,
        "failed": failed,
        "unknown": rollout.nodes - rollout.complete_nodes - rollout.running_nodes - failed,
        "without a pull": listed.nodes - rollout.nodes,
        "did not answer": sum(one.count for one in listed.missing if one.reason == "no_answer"),
    }
    counts = [f"{rollout.complete_nodes} complete", *(f"{count} {state}" for state, count in others.items() if count)]
    yield "nodes", ", ".join(counts)
    if rollout.median_seconds is not None and (slowest := rollout.slowest):
        yield "median", seconds_text(rollout.median_seconds)
        cause = f", mostly waited for {_wait(slowest)}" if slowest.waited_for else ""
        yield "slowest", f"{seconds_text(slowest.seconds)} on {slowest.node}{cause}"
    yield "copies", _copies(rollout.copies)
    retried = ", all retried" if not rollout.failures else ""
    yield "failures", counted(rollout.failed_pulls, "pull") + retried if rollout.failed_pulls else "none"
    for one in rollout.failures:
        yield "", f"{names_text(one.nodes, len(one.nodes))}: {one.error or 'see the events of the pod'}"


def _copies(copies: RolloutCopies | None) -> str:
    if copies is None:
        return "unknown, because no node has the manifest"
    bypassed = f", of which {bytes_text(copies.bypassed_bytes)} bypassed peerd" if copies.bypassed_bytes else ""
    scope = "" if copies.complete else "; some nodes are not counted"
    return f"{copies.count:.2f} ({bytes_text(copies.registry_bytes)} from the registry{bypassed}){scope}"


def _table(listed: PullList, *, is_cluster: bool) -> Table:
    nodes = ["node"] if is_cluster else []
    table = new_table("", "began ", *nodes, "image", "took ", "last byte ", "layers", "mostly waited for")
    table.show_edge = False
    for pull in listed.pulls:
        table.add_row(
            f"{seconds_text(max(0.0, (listed.now - pull.started_at).total_seconds()))} ago",
            *([name_text(pull.node)] if is_cluster else []),
            name_text(pull.image or f"{pull.digest or '?'} ({pull.registry})"),
            seconds_text(pull.seconds),
            "-" if pull.last_byte_seconds is None else seconds_text(pull.last_byte_seconds),
            name_text(_layers(pull)),
            name_text(_wait(pull)),
        )
    return table


def _layers(pull: Pull) -> str:
    """Describe where a pull's bytes came from, largest source first.

    Anything unusual, such as an error, is put before the sources.
    """
    counts = sorted(pull.bytes.model_dump().items(), key=lambda pair: -pair[1])
    sources = ", ".join(f"{bytes_text(count)} {_SOURCES.get(source, source)}" for source, count in counts if count)
    remarks = [
        None if pull.state == "complete" else pull.state,
        "before peerd ran" if pull.before_peerd else None,
        "stale tag" if pull.stale_tag else None,
        pull.error,
        sources,
    ]
    return ": ".join(filter(None, remarks)) or "-"


def _wait(pull: Pull) -> str:
    if (wait := pull.waited_for) is None:
        return "?"
    what = f"peer {wait.name}" if wait.kind == "peer" else wait.name or _WAITS.get(wait.kind, wait.kind)
    return f"{what}, {seconds_text(wait.seconds)}"
