"""A running node's report about other nodes that are silent or unreachable."""

import asyncio
import itertools
import time
from collections.abc import Iterable
from functools import partial
from typing import Any
from unittest.mock import MagicMock

import pytest

from app.cache.capacity import DiskCapacity, DiskSpace
from app.doctor import bypass_causes, cluster, health
from app.doctor.dns import WatchedDns
from app.doctor.finding import warning
from app.doctor.health import Health
from app.doctor.registries import UnreachableRegistries
from app.errors import SourceUnavailable, Unobtainable, UpstreamUnresolved, UpstreamUntrusted
from app.observability.metrics import FINDING_KINDS, Metrics
from app.peer_rpc.reports import NodeReport
from app.pull_tracker.record import Bytes, Pull
from app.settings import load_settings
from app.swarm.client.peer_client import NotConnected
from app.upstream.hosts import Hosts
from app.upstream.policy.url import Address
from peerd_gossip import Member, MemberState


class Others:
    """The node `a` does not respond in time, `c` has a finding, `d` responds with an error, and `e` is unreachable.

    `c` has seen three members fail. This node has never met one of them, and sees another alive.
    """

    def live(self) -> dict[str, str]:
        return dict.fromkeys("acde", "")

    async def ask_all(self, names: Iterable[str], *_: object) -> tuple[dict[str, Any], dict[str, Any]]:
        finding = warning("r.test", "bypassed", "repair it").to_api([])
        sent = NodeReport((finding,), {"b": "certificate"}, ("b", "earlier", "f"))
        errors = {"d": SourceUnavailable(), "e": NotConnected()}
        answers = {"c": NodeReport.from_json(sent.to_json())} if "c" in names else {}
        return answers, {name: error for name, error in errors.items() if name in names}


async def resolve(host: str, _port: int) -> list[Address]:
    if host == "silent.test":
        await asyncio.Event().wait()
    if host == "unknown.test":
        raise OSError
    return []


@pytest.fixture
def dns() -> WatchedDns:
    """Each look at its clock takes a minute."""
    return WatchedDns(resolve, partial(next, itertools.count(0.0, 60.0)))


@pytest.fixture
def node(dns: WatchedDns) -> Health:
    settings = load_settings({"node_name": "b"}, {}).model_copy(update={"insecure_peers": True})
    store = MagicMock(unmirrored=())
    states = {"b": MemberState.ALIVE, "f": MemberState.FAILED}
    members = [(Member(name, 1, f"{name}:5001", f"{name}:5002"), state) for name, state in states.items()]
    gossip = MagicMock(members=lambda: members)
    cache = MagicMock(capacity=DiskCapacity(DiskSpace(100, 50), 0, 50), quota=10)
    return Health(
        settings,
        None,
        store,
        Others(),
        gossip=gossip,
        cache=cache,
        dns=dns,
        registries=UnreachableRegistries(Hosts(float), bool),
        metrics=Metrics("b"),
        disk=asyncio.to_thread,
    )


def test_metric_has_all_kinds(node: Health) -> None:
    assert tuple(node.by_kind()) == FINDING_KINDS


def test_unusable_list_of_kept_content_is_a_finding(node: Health) -> None:
    node.follow_keeping(lambda: ["the list cannot be used"])
    assert [(one.verdict, one.seen) for one in node.of_node().findings] == [("failed", "the list cannot be used")]


def test_taint_that_stays_is_a_finding_until_it_is_gone(node: Health) -> None:
    node.note_taint("403")
    assert [(one.verdict, one.subject) for one in node.of_node().findings] == [("failed", "startup taint")]
    node.note_taint(None)
    assert node.of_node().findings == []


async def test_nodes_without_a_report_are_unknown(node: Health) -> None:
    report = await node.of_cluster()
    assert [(one.subject, one.nodes) for one in report.findings] == [("r.test", ["c"])]
    assert report.nodes == 2
    assert {" ".join(one.nodes): one.why for one in report.unknown} == {
        "a": "it did not respond in time",
        "d": "its peer port is open, but requests stall",
        "e": "connections to its peer port fail",
        "earlier f": "it has failed, without a shutdown",
    }


async def test_complaint_of_a_neighbour_is_listed_and_logged_once(
    node: Health, caplog: pytest.LogCaptureFixture
) -> None:
    async with node.watching():
        await asyncio.sleep(3 * (cluster.ROUND_SECONDS + health.LOG_SECONDS))
        (finding,) = node.of_node().findings
    assert (finding.subject, "certificates" in finding.seen) == ("node b", True)
    assert [message.partition(";")[0] for message in caplog.messages] == [f"node b: {finding.seen}"]


async def test_finding_about_dns_ends_when_its_name_has_an_address(node: Health) -> None:
    for registry, host in (("a.test", "repaired.test"), ("b.test", "unknown.test")):
        node.bypasses.add(registry, bypass_causes.of_error(registry, UpstreamUnresolved("", host=host), ()))
    async with node.watching():
        await asyncio.sleep(health.DNS_SECONDS + 1)
        assert {one.subject for one in node.of_node().findings} & {"a.test", "b.test"} == {"b.test"}


def cause_of_bypass(node: Health, error: Unobtainable) -> str:
    node.declined("r.test", error)
    node.pulled(Pull(image="r.test/app:1", registry="r.test", began_at=time.time(), bytes=Bytes(bypassed=1)))
    return node.bypasses.findings()["r.test"].seen


async def test_time_out_during_a_stalled_lookup_is_blamed_on_dns(node: Health, dns: WatchedDns) -> None:
    lookup = asyncio.create_task(dns.resolve("silent.test", 443))
    await asyncio.sleep(0)
    assert "DNS" in cause_of_bypass(node, Unobtainable("no progress"))
    lookup.cancel()
    await asyncio.wait([lookup])
    assert dns.stalled_name() is None


def test_failed_chunk_is_blamed_on_the_error_of_upstream(node: Health) -> None:
    error = Unobtainable("3 sources failed")
    error.of_upstream = UpstreamUntrusted("")
    assert "certificate" in cause_of_bypass(node, error)
