"""Runs nodes like users do: each is a `peerd serve` process with its own addresses."""

import itertools
import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from tests.support import long_timeouts
from tests.support.blob_store import BlobStore
from tests.support.forked import forked_peerd
from tests.support.needs import installed
from tests.support.ports import free_port
from tests.support.program import Program
from tests.support.seeds import sized
from tests.support.wire import Reply, Wire

INSECURE = ("--insecure-peers",)
NO_HUB = ("--hub", "hf=http://127.0.0.1:9")
"""An unreachable model hub, so that tests send no requests to the real one."""
NO_CONTAINERD = ("--containerd-socket", "/nonexistent/containerd.sock")
"""So that nodes do not share the images of this machine's own containerd."""
PATIENT = sized([long_timeouts.OPTION], soak=[])
"""The options of nodes that wait long for a silent peer. Only for tests of a count or a source, such as "upstream sent
one copy" (`long_timeouts.py`). `make soak` has the machine for itself, so its nodes need no patience."""
QUIET_SECONDS = 0.2
"""How long a metric must stay the same to count as settled."""


@dataclass(frozen=True)
class AtLeast:
    """An expected value of a metric: this or more."""

    minimum: float


def _meets(expected: float | AtLeast, value: float) -> bool:
    return value >= expected.minimum if isinstance(expected, AtLeast) else value == expected


@dataclass(frozen=True)
class Node:
    """A node, running or stopped."""

    name: str
    host: str
    http_port: int
    peer_port: int
    gossip_port: int
    serf_port: int
    program: Program

    @property
    def netloc(self) -> str:
        return f"{self.host}:{self.http_port}"

    def connect(self) -> Wire:
        """Open a connection to the listener for clients."""
        return Wire(self.host, self.http_port)

    def ask(self, target: str, *, method: str = "GET", headers: Mapping[str, str] | None = None) -> Reply:
        """Send a request on a new connection."""
        with self.connect() as wire:
            return wire.ask(target, method=method, headers=headers)

    def members(self) -> dict[str, dict[str, Any]]:
        """The members that this node knows, by name."""
        return {member["name"]: member for member in json.loads(self.ask("/api/v1/members").body)["members"]}

    def metric(self, name: str, **labels: str) -> float:
        """The sum of a metric over all samples with these labels, at this moment.

        A client can have its last byte before the node has counted it. So after a transfer, use `wait_for_metric` or
        `counting`, or `settled_metric` if the test expects no particular value.
        """
        return sum(sample.value for sample in self.samples(name) if labels.items() <= sample.labels.items())

    def samples(self, name: str) -> list[Sample]:
        """All samples of a metric, at this moment."""
        lines = self.ask("/metrics/prometheus").body.decode().splitlines()
        families = text_string_to_metric_families("\n".join(line for line in lines if line.startswith(name)))
        return [sample for family in families for sample in family.samples if sample.name == name]

    def wait_for_metric(self, name: str, expected: float | AtLeast, **labels: str) -> None:
        """Wait until a metric has this value."""
        __tracebackhide__ = True
        what = f"with {name}{labels or ''} at {expected}"
        self.program.wait_until(partial(self.metric, name, **labels), what, holds=partial(_meets, expected))

    def settled_metric(self, name: str, **labels: str) -> float:
        """A metric, once the transfers to clients have ended and it has stopped changing.

        A node does not list its transfers from upstream or between peers. Only a time without change shows their end.
        """
        self.wait_until_idle()
        values: list[float] = []

        def last_two() -> list[float]:
            values.append(self.metric(name, **labels))
            return values[-2:]

        self.program.wait_until(
            last_two, f"with a steady {name}", holds=lambda two: two == [two[0]] * 2, pause=QUIET_SECONDS
        )
        return values[-1]

    @contextmanager
    def counting(self, name: str, expected: float | AtLeast, **labels: str) -> Iterator[None]:
        """Assert that this block adds `expected` to a metric. Earlier transfers do not count."""
        before = self.settled_metric(name, **labels)
        yield
        what = f"adding {expected} to {name}{labels or ''}"
        self.program.wait_until(lambda: self.metric(name, **labels) - before, what, holds=partial(_meets, expected))
        if not isinstance(expected, AtLeast):
            added = self.settled_metric(name, **labels) - before
            assert added == expected, f"{self.name} added {added} to {name}, not {expected}"

    def transfers(self) -> list[dict[str, Any]]:
        """The transfers to clients that are in progress, and then the latest ones that have ended."""
        found: list[dict[str, Any]] = json.loads(self.ask("/api/v1/transfers").body)["transfers"]
        return found

    def wait_until_idle(self) -> None:
        """Wait until all transfers to clients have ended. Then their bytes are counted."""
        self.program.wait_until(
            lambda: [one for one in self.transfers() if one["state"] in ("waiting", "running")],
            "without transfers",
            holds=lambda in_progress: not in_progress,
        )

    def sees_alive(self, count: int) -> bool:
        """Whether this node sees exactly `count` live members, including itself."""
        return sum(member["state"] == "alive" for member in self.members().values()) == count


@contextmanager
def running_nodes(
    folder: Path,
    count: int,
    *options: str,
    trust: Sequence[Sequence[str]] | None = None,
    each: Sequence[Sequence[str]] = (),
    membership: str = "static",
) -> Iterator[list[Node]]:
    """Run nodes on 127.0.0.1, 127.0.0.2 and so on within this block. Returns them once each node sees all others alive.

    `trust` has the options for mutual TLS of each node; without it, nodes use `--insecure-peers`. `each` has other
    options of each node. `membership` is `static` or `serf`.
    """
    with ExitStack() as stack:
        nodes: list[Node] = []
        for number in range(1, count + 1):
            joins = joining(nodes[0], membership) if nodes else ["--membership", membership]
            own = [*(trust[number - 1] if trust else INSECURE), *(each[number - 1] if each else ())]
            node = start_node(folder, f"node-{number}", f"127.0.0.{number}", [*own, *joins, *options])
            stack.callback(end_node, node)
            nodes.append(node)
        for node in nodes:
            node.program.wait_until_ready()
        for node in nodes:
            node.program.wait_until(partial(node.sees_alive, count), f"seeing {count} members alive")
        yield nodes


@contextmanager
def running_alone(folder: Path, *options: str, around: Sequence[str] = ()) -> Iterator[Node]:
    """Run one node without peers within this block. `around` is put before its command, e.g. `env A=b`."""
    node = start_node(folder, "node-1", "127.0.0.1", ["--membership", "static", *options], around=around)
    try:
        node.program.wait_until_ready()
        yield node
    finally:
        end_node(node)


def wait_until_agreed(nodes: Sequence[Node]) -> None:
    """Wait until each node has the current filter of every other node."""
    before: list[dict[str, str | None]] = []

    def is_agreed() -> bool:
        nonlocal before
        views = [{name: member["filter_version"] for name, member in node.members().items()} for node in nodes]
        # Nodes are asked one after the other, so only two equal rounds show the state of one moment.
        is_unchanged, before = views == before, views
        versions = [{view.get(node.name) for view in views} for node in nodes]
        return is_unchanged and all(len(known) == 1 and None not in known for known in versions)

    nodes[0].program.wait_until(is_agreed, "informed of all nodes' keys")


def share_a_file(sender: Node, receiver: Node, store: BlobStore) -> None:
    """Download new files through both nodes in turn, until a client of `receiver` has got bytes from `sender`.

    One file is enough, unless a timeout for `sender` expires and `receiver` asks upstream.
    """
    names = (f"from-{sender.http_port}-{number}" for number in itertools.count())

    def served_from_peers() -> float:
        url, data = store.publish(next(names), 2 << 20)
        for node in (sender, receiver):
            wait_until_agreed([sender, receiver])
            assert node.ask(f"/blobs/{url}").body == data
        return receiver.settled_metric("peerd_served_bytes_total", source="peer")

    receiver.program.wait_until(served_from_peers, f"serving bytes from {sender.name}")


def joining(seed: Node, membership: str) -> list[str]:
    """The options of a node that joins the cluster of `seed`."""
    port = seed.serf_port if membership == "serf" else seed.gossip_port
    return ["--membership", membership, "--join", f"{seed.host}:{port}"]


def start_node(
    folder: Path,
    name: str,
    host: str,
    options: Sequence[str],
    *,
    around: Sequence[str] = (),
    executable: Path | None = None,
) -> Node:
    """Start a node at an address, without waiting until it is ready.

    `around` is put before its command, e.g. `env A=b`.
    """
    if "serf" in options:
        installed("serf", "serf")
    http, peer, gossip, serf = (free_port(host) for _ in range(4))
    command = [
        *around,
        executable or forked_peerd(),
        "serve",
        *("--node-name", name),
        *("--http-addr", f"{host}:{http}"),
        *("--peer-addr", f"{host}:{peer}"),
        *("--gossip-addr", f"{host}:{gossip}"),
        *("--serf-bind", f"{host}:{serf}"),
        *("--cache-dir", str(folder / name)),
        *("--cache-min-free", "0"),  # This machine's disk may be nearly full.
        *("--drain-timeout", "2s"),
        *("--log-format", "text"),
        *("--upstream-allow", "127.0.0.1:*"),
        *(() if "--hub" in options else NO_HUB),
        *(() if "--containerd-socket" in options else NO_CONTAINERD),
        *options,
    ]
    program = Program(name, command, folder / f"{name}.log", ready=lambda: is_ready(host, http))
    return Node(name, host, http, peer, gossip, serf, program)


def is_ready(host: str, port: int) -> bool:
    """Whether the node with this listener responds that it is ready."""
    try:
        with Wire(host, port) as wire:
            return wire.ask("/readyz").status == 200
    except OSError, EOFError:
        return False


def end_node(node: Node) -> None:
    """Stop a node, if it still runs. Fails if its exit code is not 0, or if its log contains a traceback."""
    ran = node.program.runs
    code = node.program.end()
    if ran:
        assert code == 0, node.program.tail()
    log = node.program.log.read_text(errors="replace")
    before, found, after = log.partition("Traceback (most recent call last)")
    if found:
        pytest.fail(f"{node.name} logged a traceback:\n{before[-1000:]}{found}{after[:6000]}")
