"""The startup taint: when it is removed, by which requests, and what else the chart's accounts may do to Nodes."""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

import pytest

from app.cli.overdue import release
from app.kubernetes import api as api_module
from app.kubernetes.api import ApiServer
from app.kubernetes.events import Pod, Unavailable
from app.kubernetes.lifecycle import MIRROR_SECONDS, PEERS_SECONDS, NodeState, is_taint_removal_due
from app.kubernetes.reporting import keep_untainted
from tests.helm.api_server import Request
from tests.helm.chart import render
from tests.kubernetes.fake_server import NAMESPACE, FakeApiServer
from tests.kubernetes.kube_apiserver import KubeApiserver
from tests.support.waiting import until, wait_until

Server = FakeApiServer | KubeApiserver
KEY = "example.com/peerd"


def api_of(server: Server, folder: Path) -> ApiServer:
    account = server.account(folder / "account")
    return ApiServer(account.environ, Pod("peerd", NAMESPACE, None, "own"), account=account.folder)


def add_node(server: Server, name: str, *taints: str) -> None:
    server.add_node(name, {"pool": "a"})
    server.set_taints(name, *taints)


INFORMED = NodeState(frozenset("ab"), frozenset("ab"), 0, is_informed=True)
NOBODY = NodeState(frozenset(), frozenset(), 0, is_informed=True)


@pytest.mark.parametrize(
    ("facts", "seconds"),
    [
        pytest.param(INFORMED, 0, id="knows what all others have"),
        pytest.param(replace(INFORMED, exchanged=frozenset("a")), 0, id="one node has just died"),
        pytest.param(replace(INFORMED, is_informed=False), PEERS_SECONDS, id="filters keep arriving"),
        pytest.param(replace(INFORMED, exchanged=frozenset()), PEERS_SECONDS, id="no node has answered"),
        pytest.param(NOBODY, PEERS_SECONDS, id="no name server has answered"),
        pytest.param(replace(NOBODY, is_alone=True), 0, id="the first node of a cluster"),
        pytest.param(replace(INFORMED, mirror_fault="no config_path"), MIRROR_SECONDS, id="containerd does not ask"),
    ],
)
def test_time_until_removal(facts: NodeState, seconds: float) -> None:
    assert next(waited for waited in range(300) if is_taint_removal_due(facts, serving_seconds=waited)) == seconds


def test_only_the_named_taint_is_removed(server: Server, tmp_path: Path) -> None:
    add_node(server, "new", "gpu", KEY, f"{KEY}-other")
    api = api_of(server, tmp_path)
    assert [api.remove_taint("new", KEY), api.remove_taint("new", KEY)] == [True, False]
    assert server.taints("new") == ["gpu", f"{KEY}-other"]


@pytest.mark.system
def test_taint_that_is_added_meanwhile_stays(
    fake_server: FakeApiServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_node(fake_server, "new", KEY)
    answer = fake_server.answer

    def change_first(request: Request) -> tuple[int, dict[str, Any]]:
        if request.verb == "patch":
            fake_server.set_taints("new", KEY, "gpu")
        return answer(request)

    monkeypatch.setattr(fake_server, "answer", change_first)
    with pytest.raises(Unavailable, match="409"):
        api_of(fake_server, tmp_path).remove_taint("new", KEY)
    assert fake_server.taints("new") == [KEY, "gpu"]


@pytest.mark.system
async def test_taint_of_a_late_registration_is_removed(fake_server: FakeApiServer, tmp_path: Path) -> None:
    add_node(fake_server, "own", KEY, "karpenter.sh/unregistered")
    keeping = asyncio.create_task(keep_untainted(api_of(fake_server, tmp_path), KEY, lambda _: None, pause_seconds=0.1))
    try:
        await until(lambda: fake_server.taints("own") == ["karpenter.sh/unregistered"])
        fake_server.set_taints("own", KEY)
        await until(lambda: not fake_server.taints("own"))
    finally:
        keeping.cancel()
        await asyncio.wait([keeping])


@pytest.mark.system
async def test_refused_removal_is_reported_until_it_succeeds(fake_server: FakeApiServer, tmp_path: Path) -> None:
    add_node(fake_server, "own", KEY)
    fake_server.faults.forbidden = {("patch", "nodes")}
    faults: list[str | None] = []
    keeping = asyncio.create_task(keep_untainted(api_of(fake_server, tmp_path), KEY, faults.append))
    try:
        await until(lambda: faults)
        fake_server.faults.forbidden = set()
        await until(lambda: len(faults) > 1)
    finally:
        keeping.cancel()
        await asyncio.wait([keeping])
    assert [fault is None for fault in faults] == [False, True]


def test_overdue_nodes_are_released(server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(api_module, "NODES_PER_PAGE", 2)
    names = [f"stuck-{number}" for number in range(5)]
    for name in names:
        add_node(server, name, KEY, "gpu")
    api, now = api_of(server, tmp_path), datetime.now(UTC)
    assert release(api, KEY, joined_before=now - timedelta(minutes=5))
    assert [server.taints(name) for name in names] == [[KEY, "gpu"]] * 5
    assert release(api, KEY, joined_before=now + timedelta(minutes=5))
    assert [server.taints(name) for name in names] == [["gpu"]] * 5


@pytest.mark.system
def test_refused_release_is_a_failure(fake_server: FakeApiServer, tmp_path: Path) -> None:
    add_node(fake_server, "stuck", KEY)
    fake_server.faults.forbidden = {("patch", "nodes")}
    assert not release(api_of(fake_server, tmp_path), KEY, joined_before=datetime.max.replace(tzinfo=UTC))


@pytest.mark.system
def test_policy_allows_only_the_removal(kube_apiserver: KubeApiserver) -> None:
    for document in render({"peerd": {"startupTaint": {"key": KEY}}}, "--kube-version=1.30.0"):
        if document["kind"].startswith(("ClusterRole", "ValidatingAdmissionPolicy")):
            kube_apiserver.create(document)
    for name in ("own", "other"):
        add_node(kube_apiserver, name, KEY, "gpu")

    def may(account: str, node: str, patch: dict[str, Any]) -> bool:
        user = {
            "Impersonate-User": f"system:serviceaccount:{NAMESPACE}:{account}",
            "Impersonate-Extra-authentication.kubernetes.io%2Fnode-name": "own",
        }
        try:
            kube_apiserver.patch_node(f"{node}?dryRun=All", patch, user)
        except HTTPError as refusal:
            refusal.close()
            return False
        return True

    gpu = {"key": "gpu", "effect": "NoSchedule"}
    removal = {"spec": {"taints": [gpu]}}
    wait_until(lambda: may("peerd", "own", removal) and not may("peerd", "other", removal))
    assert may("peerd-startup-taint", "other", removal)
    for account in ("peerd", "peerd-startup-taint"):
        for patch in (
            {"spec": {"taints": []}},
            {"spec": {"taints": [gpu, {"key": "more", "effect": "NoExecute"}]}},
            {"spec": {"taints": [gpu], "unschedulable": True}},
            {**removal, "metadata": {"labels": {"pool": "b"}}},
            {**removal, "metadata": {"labels": None}},
            {**removal, "metadata": {"annotations": {"a": "b"}}},
        ):
            assert not may(account, "own", patch), patch
    kube_apiserver.set_taints("own", KEY)
    assert may("peerd", "own", {"spec": {"taints": []}}), "the last taint"
