"""Measures pulls on a node whose other pods use all its CPU time, with the CPU requests of the chart's values files.

    python -m bench.busy_node [--size 128] [--rounds 3] [--against OTHER]

containerd 2 pulls and unpacks four layers over links of 1 Gbit/s: on one node from the registry, and then on another
from that peer. During its pull, a node has the cgroups that a kubelet sets up, and its other pods run a busy loop on
each core. The registry and the sender are outside those cgroups. An idle node has the same cgroups, but no loops.

The finding is about frequent waits, which one short pull does not show. So each node then pulls a second image, which
is not timed.

`--against` measures another version in turn with this one, with the same requests. Exits with 1 if a goal is missed, or
if this machine cannot create the cgroups.
"""

import argparse
import json
import signal
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from bench.containerd import MIB, new_image
from bench.cpu_groups import core_count, cpu_group
from bench.mirrors import Machine, Mirror, Pull, median, with_peerd, without_mirror
from bench.report import check, print_table
from tests.containerd.fleet import REGISTRY_PORT
from tests.helm.chart import PRODUCTION, VALUES
from tests.support.needs import Missing
from tests.support.nodes import Node
from tests.support.oci import OciImage
from tests.support.program import start_child
from tests.support.releases import program_of

LAYERS, SIZE_MIB = 4, 128
LINK_MBIT_PER_S = 1000
MULTIPLE_MAX = 1.25
"""How many times as long as without peerd a pull on a busy node may take with the production request."""

FINDING = "cpu"
REPORT_SECONDS = 2.0
"""The time after a pull until a node's metrics show its finding."""

PULLS = ("first node", "from a peer")


def request_in(values: Mapping[str, Any]) -> int:
    """Return the millicores that peerd's pod requests with these values of the chart."""
    requests = VALUES["peerd"]["resources"]["requests"] | values["peerd"]["resources"]["requests"]
    quantity = str(requests["cpu"])
    return int(quantity.removesuffix("m")) if quantity.endswith("m") else round(float(quantity) * 1000)


DEFAULT_REQUEST, PRODUCTION_REQUEST = request_in(VALUES), request_in(PRODUCTION)


@dataclass(frozen=True)
class Case:
    """A node, on which peerd requests this many millicores; None is a node without peerd."""

    title: str
    request: int | None
    is_busy: bool


BUSY = Case("busy, without peerd", None, is_busy=True)
BUSY_DEFAULT = Case(f"busy, default request of {DEFAULT_REQUEST}m", DEFAULT_REQUEST, is_busy=True)
BUSY_PRODUCTION = Case(f"busy, production request of {PRODUCTION_REQUEST}m", PRODUCTION_REQUEST, is_busy=True)
IDLE = Case("idle, without peerd", None, is_busy=False)
IDLE_DEFAULT = Case(f"idle, default request of {DEFAULT_REQUEST}m", DEFAULT_REQUEST, is_busy=False)
CASES = (BUSY, BUSY_DEFAULT, BUSY_PRODUCTION, IDLE, IDLE_DEFAULT)


class Round(NamedTuple):
    """The pulls of two nodes, in the order of `PULLS`, and how many of the nodes then reported `FINDING`."""

    pulls: Sequence[Pull]
    findings: int


def main() -> int:
    """Measure and print the table; returns 1 if a goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", type=int, default=SIZE_MIB, help="image size in MiB")
    parser.add_argument("--rounds", type=int, default=3, help="the result is the median")
    parser.add_argument("--against", type=program_of, help="a release, or the program of another version")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # So that the cgroups are removed.
    images = [new_image([arguments.size * MIB // LAYERS] * LAYERS, seed) for seed in ("first", "second")]
    ours: dict[Case, list[Round]] = {case: [] for case in CASES}
    other: dict[Case, list[Round]] = {case: [] for case in CASES if case.request and arguments.against}
    try:
        for _ in range(arguments.rounds):
            for case in CASES:
                ours[case].append(measure(case, images, None))
                if case in other:
                    other[case].append(measure(case, images, arguments.against))
    except Missing as error:
        raise SystemExit(f"cannot measure on this machine: {error}") from error
    for case, rounds in other.items():
        print("other version:", *row(case, rounds, ours), sep="  ")
    print_table(("node", *PULLS, "nodes with the finding"), [row(case, ours[case], ours) for case in CASES])
    return 0 if all(list(goals(ours))) else 1


def measure(case: Case, images: Sequence[OciImage], program: Path | None) -> Round:
    """Pull each image on two new machines, one after the other. Only the pulls of the first image count."""
    mirror: Mirror = without_mirror if case.request is None else partial(with_peerd, program=program)
    with mirror(2, REGISTRY_PORT) as cluster:
        cluster.limit(LINK_MBIT_PER_S, LINK_MBIT_PER_S)
        pulls = [
            cluster.pull(image, [machine], in_cgroups(machine, case.request or 0, is_busy=case.is_busy))
            for image in (images if cluster.fleet else images[:1])
            for machine in cluster.machines
        ][: len(PULLS)]
        findings = sum(1 for one in cluster.fleet.machines if has_finding(one.node)) if cluster.fleet else 0
    figures = "; ".join(f"{pull.seconds:.1f} s, {pull.copies:.2f} copies" for pull in pulls)
    print(f"{case.title}{', other version' if program else ''}: {figures}; {findings} findings", flush=True)
    return Round(pulls, findings)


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
    return node.metric("peerd_findings", kind=FINDING) > 0


def seconds_of(rounds: Sequence[Round]) -> list[float]:
    """Return the median time of each of `PULLS`."""
    return [median(pulls).seconds for pulls in zip(*(one.pulls for one in rounds), strict=True)]


def row(case: Case, rounds: Sequence[Round], ours: Mapping[Case, Sequence[Round]]) -> tuple[str, ...]:
    """Return the row of a case. Its ratios are relative to the same kind of node without peerd in `ours`."""
    if case.request is None:
        return case.title, *(f"{seconds:.1f} s" for seconds in seconds_of(rounds)), ""
    pairs = zip(seconds_of(rounds), seconds_of(ours[BUSY if case.is_busy else IDLE]), strict=True)
    times = (f"{seconds:.1f} s ({seconds / without:.2f})" for seconds, without in pairs)
    return case.title, *times, f"{sum(one.findings for one in rounds)} of {len(PULLS) * len(rounds)}"


def goals(ours: Mapping[Case, Sequence[Round]]) -> Iterator[bool]:
    """Print each goal, and yield whether it is met."""
    for name, seconds, without in zip(PULLS, seconds_of(ours[BUSY_PRODUCTION]), seconds_of(ours[BUSY]), strict=True):
        yield check(f"{name} with the production request, ratio", seconds / without, at_most=MULTIPLE_MAX)
    silent = sum(len(PULLS) - one.findings for one in ours[BUSY_DEFAULT])
    yield check("busy nodes with the default request that lack the finding", silent, at_most=0)
    yield check("idle nodes with the finding", sum(one.findings for one in ours[IDLE_DEFAULT]), at_most=0)


if __name__ == "__main__":
    sys.exit(main())
