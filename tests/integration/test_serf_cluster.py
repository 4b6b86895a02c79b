"""Nodes that find each other with Serf. Nodes are stopped and killed, and so is the Serf agent of a running node."""

import json
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Self

import pytest

from tests.conftest import Cluster
from tests.support import made
from tests.support.needs import installed
from tests.support.nodes import INSECURE, PATIENT, Node, end_node, joining, start_node, wait_until_agreed
from tests.support.registry import Registry
from tests.support.tables import Figures
from tests.support.waiting import wait_until

pytestmark = pytest.mark.system

SIZE = 8 << 20
RANGE_BYTES = 64 << 10
GOAL_MULTIPLE = 10
"""How many times the expected duration tests wait before they fail. They print the real duration."""


@pytest.fixture(scope="module")
def options(registry: Registry) -> list[str]:
    return ["--registry", f"reg.test={registry.url}"]


@pytest.fixture(scope="module")
def nodes(cluster: Cluster, options: list[str]) -> list[Node]:
    return cluster(3, *options, membership="serf")


@pytest.fixture(scope="module")
def patient_nodes(cluster: Cluster, options: list[str]) -> list[Node]:
    return cluster(3, *options, *PATIENT, membership="serf")


def agent_of(node: Node) -> int:
    """The process ID of this node's Serf agent; 0 if it does not run."""
    command = [installed("ss", "iproute2"), "-Hltnp", f"src {node.host}:{node.serf_port}"]
    out = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    return int(out.partition("pid=")[2].partition(",")[0] or 0)


def state(seen_by: Node, name: str) -> str:
    member = seen_by.members().get(name)
    return member["state"] if member else "unknown"


def timed(look: Callable[[], bool], goal: float) -> float:
    """Wait for something with a documented time in seconds. Returns the real time."""
    began = time.monotonic()
    wait_until(look, seconds=GOAL_MULTIPLE * goal)
    return time.monotonic() - began


class Clients:
    """One client for each node, which requests one range after the other until the end of the block."""

    def __init__(self, nodes: list[Node], target: str, data: bytes) -> None:
        self._target, self._data = target, data
        self._over = threading.Event()
        self._threads = [threading.Thread(target=self._ask, args=(node,)) for node in nodes]
        self.answered, self.wrong = 0, list[str]()

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        for thread in self._threads:
            thread.join()

    def _ask(self, node: Node) -> None:
        at = 0
        while not self._over.is_set():
            want = self._data[at : at + RANGE_BYTES]
            reply = node.ask(self._target, headers={"Range": f"bytes={at}-{at + len(want) - 1}"})
            if (reply.status, reply.body) != (206, want):
                self.wrong.append(f"{node.name}, byte {at}: {reply.status} {reply.body[:200]!r}")
            self.answered += 1
            at = (at + RANGE_BYTES) % len(self._data)
            time.sleep(0.005)


def pushed(registry: Registry, nodes: list[Node], what: str) -> tuple[str, bytes]:
    """Push a blob, and download it to the first node. Returns its request target and its bytes."""
    data = made.content(what, SIZE)
    target = f"/v2/team/app/blobs/{registry.push_blob('team/app', data)}?ns=reg.test"
    assert nodes[0].ask(target).body == data
    wait_until_agreed(nodes)
    return target, data


@pytest.mark.smoke
def test_nodes_find_each_other_through_one_address(patient_nodes: list[Node], registry: Registry) -> None:
    target, data = pushed(registry, patient_nodes, "found by Serf")
    with registry.program.stopped():
        for node in patient_nodes[1:]:
            assert node.ask(target).body == data


def test_killed_agent_is_replaced_without_failed_requests(
    patient_nodes: list[Node], registry: Registry, figures: Figures
) -> None:
    target, data = pushed(registry, patient_nodes, "while an agent is away")
    victim = patient_nodes[1]
    agent = agent_of(victim)
    assert agent, "Serf must run"
    with registry.program.stopped(), Clients(patient_nodes, target, data) as clients:
        os.kill(agent, signal.SIGKILL)
        seconds = timed(lambda: agent_of(victim) not in (0, agent), 15)
        asked = clients.answered
        wait_until(lambda: clients.answered > asked + 100)
        assert all(node.sees_alive(3) for node in patient_nodes)
    assert clients.wrong == []
    figures("Serf", {"what": "killed agent is replaced", "seconds": f"{seconds:.2f}"})
    # The new agent has joined the cluster.
    later, more = pushed(registry, [victim, patient_nodes[2]], "told after the agent came back")
    with registry.program.stopped():
        assert patient_nodes[2].ask(later).body == more


def test_killed_node_can_rejoin_at_other_address(
    new_folder: Callable[[], Path], nodes: list[Node], registry: Registry, figures: Figures
) -> None:
    options = [*INSECURE, *joining(nodes[0], "serf"), "--registry", f"reg.test={registry.url}"]
    watchers = nodes[:2]
    for host, until in (("127.0.0.11", "killed"), ("127.0.0.12", "stopped"), ("127.0.0.11", "the end")):
        guest = start_node(new_folder(), "guest", host, options)
        try:
            guest.program.wait_until_ready()

            def is_in(guest: Node = guest) -> bool:
                found = [node.members().get("guest") or {} for node in watchers]
                return all(
                    member.get("state") == "alive" and f"{guest.host}:{guest.peer_port}" in json.dumps(member)
                    for member in found
                )

            seconds = timed(is_in, 5)
            figures("Serf", {"what": f"ready node at {host} is seen by the others", "seconds": f"{seconds:.2f}"})
            if until == "killed":
                guest.program.end(signal.SIGKILL)
                goal = 15.0
            elif until == "stopped":
                guest.program.send(signal.SIGTERM)
                goal = 2.0
            else:
                continue
            seconds = timed(
                lambda: all(state(node, "guest") in ("failed", "left", "unknown") for node in watchers), goal
            )
            figures(
                "Serf",
                {
                    "what": f"node that was {until} is no longer alive (at most {goal:.0f} s)",
                    "seconds": f"{seconds:.2f}",
                },
            )
        finally:
            end_node(guest)
