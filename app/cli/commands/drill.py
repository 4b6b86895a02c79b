"""`peerd drill`: says which workloads would start on a new node during a registry outage."""

import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from io import BufferedReader
from typing import cast

import click

from app.api_client.node import NodeClient, recognise
from app.cli.node_option import json_option, keyed_node_option
from app.cli.options import ExampleCommand
from app.cli.texts import bytes_text, json_text, name_text
from app.content.json_text import json_fields
from app.drill.json_objects import objects_in
from app.drill.report import Report, report_of
from app.drill.run import Drill
from app.drill.workloads import inventory_of
from app.errors import BadRequest

_PROGRESS_SECONDS = 2.0
_NO_INPUT = "the input has no workload and no pull secret; pipe `kubectl get nodes,pods,secrets --output json` into it"


@click.command(
    cls=ExampleCommand,
    short_help="Find out which pods would start during a registry outage.",
    examples={
        "kubectl get nodes,pods,secrets -o json | peerd drill": "check the workloads of the current namespace",
        "kubectl get nodes,pods,secrets -o json | peerd drill --fetch": "also download the layers that no node has",
        "kubectl get secret revoked -o json | peerd drill": "make all nodes learn that a pull secret was revoked",
    },
)
@keyed_node_option
@click.option("--fetch", is_flag=True, help="Download the layers that no node has into this node's cache.")
@json_option
def command(*, node: NodeClient, key: bytes | None, fetch: bool, as_json: bool) -> None:
    """Say for each workload whether it would start on a new node while the registries are down, and what helps if not.

    Reads kubectl's JSON of nodes, pods and pull secrets from standard input. First asks the registry once for each
    image and secret, as a pull would, so that the cluster remembers the response in an outage.

    Must be able to read the node's --tls-key, as it can in the node's pod. Exits with 1 if a workload would not start.
    """
    if sys.stdin.isatty():
        raise BadRequest(_NO_INPUT)
    recognise(node)
    inventory = inventory_of(objects_in(cast("BufferedReader", sys.stdin.buffer)))
    if not (inventory.pulls or inventory.secrets):
        raise BadRequest(f"{_NO_INPUT}, and give `kubectl exec` the option -i")
    report = report_of(inventory, Drill(node, key, fetch, _Progress().show).run(inventory))
    click.echo(json_text(json_fields(report)) if as_json else "\n".join(name_text(one).plain for one in _lines(report)))
    if not all(one.starts for one in report.workloads):
        raise click.exceptions.Exit(1)


class _Progress:
    """Prints plain lines, because `kubectl exec` has no terminal if its input is a pipe."""

    def __init__(self) -> None:
        self._shown_at = time.monotonic()

    def show(self, phase: str, done: int, total: int) -> None:
        if done == total or time.monotonic() > self._shown_at + _PROGRESS_SECONDS:
            self._shown_at = time.monotonic()
            click.echo(f"{phase}: {done} of {total}", err=True)


def _lines(report: Report) -> Iterator[str]:
    if report.workloads:
        starting = sum(one.starts for one in report.workloads)
        yield f"{starting} of {len(report.workloads)} workloads would start on a new node during an outage."
    else:
        yield f"The input has no workloads. The registries deny {len(report.denied_secrets)} of its pull secrets."
    if report.fetched_bytes:
        yield f"Downloaded {bytes_text(report.fetched_bytes)} that no node had."
    yield from report.remarks
    yield from _attention(report)
    if report.denied_secrets:
        yield from ("", "Denied pull secrets, now also during an outage:")
    for one in report.denied_secrets:
        yield f"  {one.secret}  {', '.join(one.denied_in)}"


def _attention(report: Report) -> Iterator[str]:
    """Yield the images that need attention, grouped by reason, with those that would fail first."""
    groups = defaultdict[tuple[bool, str, str], list[str]](list)
    for workload in report.workloads:
        for one in workload.images:
            if one.reason is not None and one.step is not None:
                nodes = f"  on {one.nodes} node{'s' * (one.nodes > 1)}" if one.nodes else ""
                name = f"{workload.namespace}/{workload.kind.lower()}/{workload.name}"
                groups[one.obstacle is None, one.reason, one.step].append(
                    f"  {name}  {one.image}  {one.platform}{nodes}"
                )
    for (starts, reason, step), rows in sorted(groups.items()):
        yield from ("", f"{'At risk' if starts else 'Would fail'}: {reason}.", *dict.fromkeys(rows))
        yield f"  To fix it, {step}."
