"""What peerd tells an operator agrees with containerd's images and with the registry's log."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import pytest

from tests.e2e.cluster import Cluster
from tests.e2e.installation import ALL_AT_ONCE, Installation
from tests.e2e.nodes import Node
from tests.e2e.pods import Pod, run_on, spec
from tests.e2e.upstreams import MIB, Upstreams
from tests.support.commands import output_of


@contextmanager
def without_route(node: Node, address: str) -> Iterator[None]:
    output_of(node.host.command("ip", "route", "add", "unreachable", address))
    try:
        yield
    finally:
        output_of(node.host.command("ip", "route", "delete", "unreachable", address))


def test_answers_to_an_operator(cluster: Cluster, peerd: Installation, upstreams: Upstreams) -> None:
    def ask(command: str) -> Any:
        return json.loads(peerd.run(f"{command} --json"))

    def totals() -> Any:
        return peerd.ask(first, "savings")["totals"]

    def states() -> dict[str, list[str]]:
        (holders,) = ask(f"ls --cluster {new.name}")["holders"]
        return {state: nodes for state, nodes in holders["states"].items() if nodes}

    def wait_for_pulls(name: str, count: int) -> Any:
        look = partial(ask, f"pulls --cluster {name}")
        listed = cluster.wait_until(look, "pulls end", holds=lambda one: one["rollout"]["complete_nodes"] == count)
        return listed["rollout"]

    first, second, last = cluster.nodes
    peerd.install(f"{ALL_AT_ONCE} --set peerd.prepare=true")
    old = upstreams.push("quay.io/acme/asked:1")
    run_on(cluster, cluster.nodes, spec(old.name))
    wait_for_pulls(old.name, 3)
    before = totals()

    # A rollout reaches two nodes, and the third only prepares the image.
    new = upstreams.push("quay.io/acme/asked:2", 24 * MIB)
    for node in (first, second):
        run_on(cluster, [node], spec(new.name))
    expected = {"containerd": [first.name, second.name], "prepared": [last.name]}
    cluster.wait_until(states, "the last node has prepared the image", holds=expected.__eq__)
    pulled = [node.name for node in cluster.nodes if new.name in node.shell("ctr --namespace k8s.io images ls")]
    assert pulled == expected["containerd"]
    wait_for_pulls(new.name, 2)

    containers = peerd.containers()
    peerd.upgrade("--set peerd.logLevel=warning")
    peerd.wait_for_rollout()
    assert containers.isdisjoint(peerd.containers())
    run_on(cluster, [last], spec(new.name))

    rollout = wait_for_pulls(new.name, 3)
    sent = new.registry.sent_of(new.layer)
    assert rollout["copies"]["count"] == pytest.approx(new.copies(), abs=0.02)
    assert (rollout["failed_pulls"], rollout["copies"]["complete"]) == (0, True)
    assert re.search(r"^nodes +3 complete\nmedian ", peerd.run("pulls --cluster asked"), re.MULTILINE)
    assert re.search(r"in containerd +3 ", peerd.run("ls --cluster asked:2"))
    after = totals()
    assert [one["since"] for one in after["nodes"]] == [one["since"] for one in before["nodes"]]
    assert after["upstream_bytes"] - before["upstream_bytes"] == pytest.approx(sent, rel=0.01)
    assert after["delivered_bytes"] - before["delivered_bytes"] == pytest.approx(3 * new.layer_bytes, rel=0.01)

    with without_route(last, upstreams.addresses["quay.io"]):
        unreachable = upstreams.push("quay.io/acme/unreachable:1")
        Pod(cluster, last, spec(unreachable.name)).wait_for("ErrImagePull", "ImagePullBackOff")
        finding = re.compile(rf"quay\.io: peerd cannot reach this registry.*no route.*\n +reported by {last.name}\n")
        cluster.wait_until(partial(peerd.run, "status --cluster"), "the finding appears", holds=finding.search)
