"""`peerd wait`: waits until content is ready on all nodes that should have it.

This applies to content that nodes store permanently ("keep"), and to images that they unpack in advance ("prepare").
"""

import time
from collections.abc import Iterator, Mapping

import click
import rich.progress
from rich.console import Console
from rich.markup import escape

from app.api.models import GoalList
from app.api_client import api
from app.api_client.node import NodeClient, recognise
from app.cli.node_option import node_option
from app.cli.options import ExampleCommand, parsed_by
from app.cli.texts import client_group_text, name_text, remarks
from app.content.reference import exact_text, parse_reference
from app.errors import Unobtainable
from app.settings.values import parse_duration

_DURATION = parsed_by(parse_duration, "expected, for example, 90s or 10m")
_POLL_SECONDS = 0.5

_STABLE_SECONDS = 2.0
"""How many seconds an image that nodes unpack in advance must stay ready before the command ends.

When the image's tag moves, nodes learn the new digest one after another, and a node is counted only once it knows that
digest. Without this delay, the image could look ready everywhere before some nodes have begun.
"""


@click.command(
    cls=ExampleCommand,
    short_help="Wait until kept or prepared content is ready everywhere.",
    examples={
        "peerd wait ghcr.io/org/app:v2": "wait until all nodes that keep or prepare this image have it",
        "peerd wait --timeout 1h hf://org/model": "wait for a large model",
    },
)
@click.argument("references", nargs=-1, required=True, metavar="IMAGE|URL|MODEL...")
@node_option
@click.option(
    "--timeout", metavar="DURATION", default="10m", show_default=True, callback=_DURATION, help="When to give up."
)
def command(*, references: tuple[str, ...], node: NodeClient, timeout: float) -> None:
    """Wait until images, files or models are ready on all nodes that should keep or prepare them.

    It starts nothing, and also waits for a reference that no node knows yet. After the timeout, it names the nodes
    that are not ready and why, and exits with 1. Name an image by its digest if its tag has just moved.
    """
    names = [exact_text(parse_reference(text)) for text in references]
    recognise(node)
    console = Console(stderr=True)
    columns = ("{task.description}", rich.progress.BarColumn(bar_width=None), "{task.fields[nodes]}")
    with rich.progress.Progress(
        *columns, console=console, expand=True, transient=True, disable=not console.is_terminal
    ) as bar:
        states = _poll(node, names, time.monotonic() + timeout, bar)
    for name, found in states.items():
        if _is_ready(found):
            for line in _lines(name, found):
                click.echo(line)
    if lines := [line for name, found in states.items() if not _is_ready(found) for line in _lines(name, found)]:
        raise Unobtainable("\n".join([f"not ready after {timeout:g} s", *lines]))


def _poll(node: NodeClient, names: list[str], deadline: float, bar: rich.progress.Progress) -> Mapping[str, GoalList]:
    """Ask the node until all `names` are ready or the deadline has passed, and return the last state of each name."""
    tasks = {name: bar.add_task(escape(name), total=None, nodes="") for name in names}
    unready_at = time.monotonic()
    while True:
        states = {name: api.goals(node, name) for name in names}
        for name, found in states.items():
            total = sum((goal.size_bytes or 0) * goal.wanted_nodes for goal in found.goals)
            done = sum(goal.done_bytes for goal in found.goals)
            bar.update(tasks[name], completed=done, total=total or None, nodes=_nodes(found))
        now = time.monotonic()
        is_ready = all(map(_is_ready, states.values()))
        unready_at = unready_at if is_ready else now
        is_prepared = any(goal.reason == "prepared" for found in states.values() for goal in found.goals)
        if now >= deadline or (is_ready and (not is_prepared or now - unready_at >= _STABLE_SECONDS)):
            return states
        time.sleep(_POLL_SECONDS)


def _is_ready(found: GoalList) -> bool:
    is_complete = all(goal.ready_nodes == goal.wanted_nodes for goal in found.goals)
    return is_complete and any(goal.ready_nodes for goal in found.goals) and not found.unanswered


def _nodes(found: GoalList) -> str:
    return ", ".join(f"{goal.reason} on {goal.ready_nodes} of {goal.wanted_nodes} nodes" for goal in found.goals)


def _lines(name: str, found: GoalList) -> Iterator[str]:
    yield f"{name}: {_nodes(found) or 'no node keeps or prepares it'}"
    for goal in found.goals:
        if goal.ready_for not in (None, "everybody"):
            yield f"  without upstream, only for {client_group_text(goal)}"
    silent = [f"no answer from {', '.join(found.unanswered)}"] if found.unanswered else []
    for text in (*(text for goal in found.goals for text in remarks(goal)), *silent, *found.faults):
        yield f"  {name_text(text)}"
