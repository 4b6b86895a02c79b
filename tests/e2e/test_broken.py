"""Whatever is wrong with peerd, pods start."""

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from tests.e2e.cluster import STEP_SECONDS, Cluster
from tests.e2e.installation import ALL_AT_ONCE, MISSING_IMAGE, PORT, SHORT_TAINT_TIMEOUT, TAINT, Installation
from tests.e2e.pods import SLEEP, Pod, run_on, spec
from tests.e2e.upstreams import Upstreams
from tests.support.releases import Release

INVALID_VALUE = "--set peerd.hubAllow={10.0.0.0/99}"
LATE_DEADLINE = "--timeout 10m --set peerd.upgradeCheck.timeoutSeconds=540"
DEADLINE_IS_OVER = '{"spec": {"activeDeadlineSeconds": 1}}'
"""A patch that ends the upgrade check, so that the test need not guess how long a failing pull takes."""

CHECK_PODS = "pods -n peerd-ns --selector app=peerd-upgrade-check"
SMALL_DEFAULT_LIMIT = {
    "apiVersion": "v1",
    "kind": "LimitRange",
    "metadata": {"name": "small", "namespace": "peerd-ns"},
    "spec": {"limits": [{"type": "Container", "default": {"cpu": "500m"}}]},
}


def fill(cluster: Cluster, image: str) -> list[Pod]:
    """Reserve all CPU that is left on each node."""
    pods = cluster.get("pods --all-namespaces --field-selector status.phase=Running")["items"]
    fillers = []
    for node in cluster.nodes:
        containers = [one for pod in pods if pod["spec"]["nodeName"] == node.name for one in pod["spec"]["containers"]]
        used = sum(millicores(one["resources"].get("requests", {}).get("cpu", "0")) for one in containers)
        left = millicores(cluster.get(f"node {node.name}")["status"]["allocatable"]["cpu"]) - used
        fillers.append(Pod(cluster, node, spec(image, command=SLEEP, resources={"requests": {"cpu": f"{left}m"}})))
    for pod in fillers:
        pod.wait_for("Running")
    return fillers


def millicores(quantity: str) -> int:
    return int(quantity[:-1]) if quantity.endswith("m") else int(quantity) * 1000


class TestBrokenPeerd:
    """Upgrades skip the hooks here, as they do with Argo CD."""

    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def _installed(cluster: Cluster, peerd: Installation, release: Release | None) -> None:
        peerd.install_for_production(SHORT_TAINT_TIMEOUT, release)

    @pytest.fixture(autouse=True)
    def _repaired(self, cluster: Cluster, peerd: Installation) -> Iterator[None]:
        yield
        cluster.shell("kubectl delete pods --all")
        cluster.shell("helm rollback peerd 1")
        peerd.wait_for_rollout()

    def test_hung_process(self, cluster: Cluster, peerd: Installation, upstreams: Upstreams) -> None:
        node, app = cluster.nodes[0], upstreams.push("quay.io/acme/hung:1")
        (status,) = peerd.pods()[node.name]["status"]["containerStatuses"]
        container = status["containerID"].removeprefix("containerd://")
        node.shell(f"ctr --namespace k8s.io tasks kill --signal SIGSTOP {container}")
        run_on(cluster, [node], spec(app.name))
        peerd.wait_for_one_cluster()

    def test_image_cannot_be_pulled(self, cluster: Cluster, peerd: Installation, upstreams: Upstreams) -> None:
        peerd.upgrade(f"--no-hooks {MISSING_IMAGE}")
        with cluster.new_node(TAINT) as node:
            run_on(cluster, [node], spec(upstreams.push("quay.io/acme/no-image:1").name))
            assert not node.listens(PORT)

    def test_image_has_only_a_shell(self, cluster: Cluster, peerd: Installation, upstreams: Upstreams) -> None:
        peerd.upgrade(f"--no-hooks --set peerd.image.ref={upstreams.push('registry.example/not-peerd:1').name}")
        look = partial(cluster.shell, "kubectl -n peerd-ns get pods --selector app=peerd-startup-taint")
        pods = cluster.wait_until(look, "the new pod fails", holds=re.compile("Error|CrashLoop").search)
        assert pods.count("Running") == 2, "the safety net keeps its old pods"

    def test_registry_is_down_and_nodes_are_full(self, cluster: Cluster, upstreams: Upstreams) -> None:
        app = upstreams.push("quay.io/acme/full:1")
        fillers = fill(cluster, app.name)
        with upstreams.own.program.stopped(), cluster.new_node(TAINT) as node:
            run_on(cluster, [node], spec(app.name))
            assert not node.listens(PORT)
        assert [pod.state() for pod in fillers] == ["Running"] * 3

    def test_value_is_rejected(self, cluster: Cluster, peerd: Installation, upstreams: Upstreams) -> None:
        """peerd itself removes the taint, without waiting for the timeout."""
        peerd.upgrade(f"--no-hooks {INVALID_VALUE} --set peerd.startupTaint.timeoutSeconds=3600")
        cluster.shell(f"kubectl -n peerd-ns rollout status deployment --timeout {STEP_SECONDS}s")
        with cluster.new_node(TAINT) as node:
            run_on(cluster, [node], spec(upstreams.push("quay.io/acme/bad-value:1").name))
            assert not node.listens(PORT)


class TestUpgradeCheck:
    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def _installed(cluster: Cluster, peerd: Installation) -> None:
        # With Always, any check would fail while the registry is down.
        peerd.install_for_production(f"{ALL_AT_ONCE} --set peerd.image.pullPolicy=Always")

    def test_invalid_value_is_refused(self, cluster: Cluster, peerd: Installation, upstreams: Upstreams) -> None:
        fillers = fill(cluster, upstreams.push("quay.io/acme/filler:1").name)
        before = peerd.containers()
        assert "'10.0.0.0/99'" in peerd.upgrade(INVALID_VALUE, fails=True)
        assert "is not a network" in cluster.follow("docs/upgrading.md", "logs job/")
        assert peerd.containers() == before
        assert [pod.state() for pod in fillers] == ["Running"] * 3, "the check needs no room"
        cluster.shell("kubectl delete pods --all")

    def test_pod_that_a_limit_range_makes_invalid_is_refused(self, cluster: Cluster, peerd: Installation) -> None:
        """The default limit is below the production request, but allows the check's own pod."""
        before = peerd.containers()
        cluster.create(SMALL_DEFAULT_LIMIT)
        try:
            printed = peerd.upgrade("--set peerd.logLevel=warning", fails=True)
        finally:
            cluster.shell("kubectl -n peerd-ns delete limitrange small")
        assert "must be less than or equal to cpu limit" in printed
        assert peerd.containers() == before

        assert cluster.get(CHECK_PODS)["items"]
        peerd.upgrade("--set peerd.logLevel=info")
        cluster.wait_until(lambda: not cluster.get(CHECK_PODS)["items"], "the failed check's pod is deleted")

    def test_outage_blocks_no_urgent_change(self, peerd: Installation, upstreams: Upstreams) -> None:
        before = peerd.containers()
        with upstreams.outage():
            peerd.upgrade("--wait --set peerd.keep={quay.io/acme/urgent:1}")
            assert peerd.containers() == before
            # A reverted commit, which Flux applies as an upgrade.
            peerd.upgrade("--no-hooks --set peerd.logLevel=debug,peerd.maxUnavailable=1")
            peerd.upgrade("--set peerd.logLevel=info")
            peerd.upgrade("--wait --set-string peerd.nodeSelector.peerd=off")
            peerd.wait_until_stopped()
        peerd.upgrade("--set peerd.nodeSelector.peerd=null")
        peerd.wait_for_rollout()

    def test_missing_image_is_refused_and_uninstall_needs_a_rollback(
        self, cluster: Cluster, peerd: Installation
    ) -> None:
        """Helm uninstalls with the hooks of the last revision, even if it was refused. That must not be a dead end."""
        before = peerd.containers()
        with ThreadPoolExecutor(1) as thread:
            upgrade = thread.submit(peerd.upgrade, f"{MISSING_IMAGE} {LATE_DEADLINE}", fails=True)
            read_events = partial(cluster.follow, "docs/upgrading.md", "get events")
            cluster.wait_until(read_events, "the reason", holds=re.compile("upgrade-check.*peerd:missing").search)
            cluster.shell(f"kubectl -n peerd-ns patch job peerd-upgrade-check --patch '{DEADLINE_IS_OVER}'")
            assert "peerd-upgrade-check" in upgrade.result()
        assert peerd.containers() == before

        cluster.shell("helm uninstall peerd --timeout 3s", fails=True)
        cluster.wait_until(read_events, "the reason", holds=re.compile("uninstall-stop.*peerd:missing").search)
        assert peerd.containers() == before

        cluster.follow("docs/emergencies.md", "helm rollback")
        assert f"nothing will remove the taint {TAINT}" in cluster.shell("helm uninstall peerd")
        assert not any(node.listens(PORT) for node in cluster.nodes)
        assert [node.mirror_files() for node in cluster.nodes] == [{}] * 3
