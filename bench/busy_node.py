"""Measures pulls on a node whose other pods use all its CPU time, with the CPU requests of the chart's values files.

    python -m bench.busy_node [--size 128] [--rounds 3] [--spegel PATH] [--against OTHER]

containerd 2 pulls and unpacks four layers over links of 1 Gbit/s: on one node from the registry, and then on another
from that peer. During its pull, a node has the cgroups that a kubelet sets up, and its other pods run a busy loop on
each core. The registry and the sender are outside those cgroups. An idle node has the same cgroups, but no loops.

A starved node leaves the layers to the registry. It must then have a finding, at the latest after a second image, which
is not timed.

Each mirror gets the same requests. Exits with 1 if a goal is missed, or if this machine cannot create the cgroups.
"""

import json
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from bench.comparison import FIRST, PEER, PEERD, Comparison, parser_for
from bench.containerd import MIB, new_image
from bench.cpu_groups import core_count, cpu_group
from bench.mirrors import Cluster, Machine, Pull
from bench.report import check
from tests.helm.chart import PRODUCTION, VALUES
from tests.support.nodes import Node
from tests.support.program import start_child

LAYERS, SIZE_MIB = 4, 128
LINK_MBIT_PER_S = 1000
MULTIPLE_MAX = 1.6
"""How many times as long as without peerd a pull on a busy node may take."""

SHARING_REQUEST = 750
"""The request with which a busy node still takes layers from its peers, as the finding says."""

FINDINGS = "cpu", "bypass"
REPORT_SECONDS = 2.0
"""The time after a pull until a node's metrics show its finding."""


def request_in(values: Mapping[str, Any]) -> int:
    """Return the millicores that peerd's pod requests with these values of the chart."""
    requests = VALUES["peerd"]["resources"]["requests"] | values["peerd"]["resources"]["requests"]
    quantity = str(requests["cpu"])
    return int(quantity.removesuffix("m")) if quantity.endswith("m") else round(float(quantity) * 1000)


DEFAULT_REQUEST, PRODUCTION_REQUEST = request_in(VALUES), request_in(PRODUCTION)


@dataclass(frozen=True)
class Case:
    """A node on which the mirror requests this many millicores."""

    request: int
    is_busy: bool

    def row(self, pull: str) -> str:
        """Return the title of a pull's row."""
        return f"{'busy' if self.is_busy else 'idle'} with {self.request}m, {pull}"


BUSY_DEFAULT, IDLE_DEFAULT = Case(DEFAULT_REQUEST, is_busy=True), Case(DEFAULT_REQUEST, is_busy=False)
BUSY_PRODUCTION, BUSY_SHARING = Case(PRODUCTION_REQUEST, is_busy=True), Case(SHARING_REQUEST, is_busy=True)


def main() -> int:
    """Measure and print the table; returns 1 if a goal is missed."""
    parser = parser_for(__doc__, rounds=3)
    parser.add_argument("--size", type=int, default=SIZE_MIB, help="image size in MiB")
    arguments = parser.parse_args()
    timed, second = (new_image([arguments.size * MIB // LAYERS] * LAYERS, seed) for seed in ("first", "second"))
    findings: dict[Case, list[bool]] = {BUSY_DEFAULT: [], IDLE_DEFAULT: []}

    def update(case: Case, cluster: Cluster, mirror: str) -> Iterator[tuple[str, Pull]]:
        cluster.limit(LINK_MBIT_PER_S, LINK_MBIT_PER_S)
        shared = partial(in_cgroups, request=case.request, is_busy=case.is_busy)
        for pull, machine in zip((FIRST, PEER), cluster.machines, strict=True):
            yield case.row(pull), cluster.pull(timed, [machine], shared(machine))
        if mirror == PEERD and case in findings and cluster.fleet is not None:
            for machine in cluster.machines:
                cluster.pull(second, [machine], shared(machine))
            findings[case] += [has_finding(one.node) for one in cluster.fleet.machines]

    comparison = Comparison(arguments)
    for case in (BUSY_DEFAULT, BUSY_PRODUCTION, BUSY_SHARING, IDLE_DEFAULT):
        comparison.measure(partial(update, case))
    starved = [case.row(pull) for case in (BUSY_DEFAULT, BUSY_PRODUCTION) for pull in (FIRST, PEER)]
    goals = [
        comparison.report(may_bypass=starved),
        check("highest ratio of a starved node", max(map(comparison.ratio, starved)), at_most=MULTIPLE_MAX),
        check("busy nodes with the default request but no finding", findings[BUSY_DEFAULT].count(False), at_most=0),
        check("idle nodes with the finding", findings[IDLE_DEFAULT].count(True), at_most=0),
    ]
    return 0 if all(goals) else 1


@contextmanager
def in_cgroups(machine: Machine, request: int, *, is_busy: bool) -> Iterator[None]:
    """Divide the CPU time within this block as on a Kubernetes node whose pods request all of it.

    The system's services, such as containerd, have the weight of one core, and all pods together that of all cores.
    The mirror's pod requests `request` millicores, and the other pods request the rest.
    """
    with ExitStack() as stack:
        system, pods = stack.enter_context(cpu_group()), stack.enter_context(cpu_group())
        mirror, other_pods = stack.enter_context(cpu_group(pods)), stack.enter_context(cpu_group(pods))
        system.request(1)
        pods.request(core_count())
        mirror.request(request / 1000)
        other_pods.request(core_count() - request / 1000)
        system.add(machine.containerd.pid)
        if machine.mirror is not None:
            mirror.add(machine.mirror.pid)
        for _ in range(core_count() if is_busy else 0):
            loop = stack.enter_context(start_child(["sh", "-c", "while :; do :; done"]))
            stack.callback(loop.kill)
            other_pods.add(loop.pid)
        yield


def has_finding(node: Node) -> bool:
    """Return whether a node reports that it lacks CPU time, once it has noticed the end of its pulls."""
    node.program.wait_until(
        lambda: json.loads(node.ask("/api/v1/pulls").body)["pulls"],
        "without a running pull",
        holds=lambda pulls: all(pull["state"] != "running" for pull in pulls),
    )
    time.sleep(REPORT_SECONDS)
    return any(node.metric("peerd_findings", kind=kind) for kind in FINDINGS)


if __name__ == "__main__":
    sys.exit(main())
