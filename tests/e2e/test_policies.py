"""A company's cluster: policies in peerd's namespace, and nodes on which peerd cannot run (docs/policies.md)."""

import re
from collections.abc import Iterator
from functools import partial

import pytest

from tests.docs.markdown import Page
from tests.e2e.cluster import STEP_SECONDS, Cluster
from tests.e2e.control_plane import API_SERVICE
from tests.e2e.foreign_nodes import foreign_nodes
from tests.e2e.installation import ALL_AT_ONCE, PORT, SHORT_TAINT_TIMEOUT, TAINT, Installation
from tests.e2e.pods import Pod, run_on, spec
from tests.e2e.upstreams import Upstreams
from tests.helm.chart import PRODUCTION_FILE, Document
from tests.support.releases import Release

PAGE = "docs/policies.md"
SAFETY_NET = "pods -n peerd-ns --selector app=peerd-startup-taint"


def policy(version: str, kind: str, spec: Document) -> Document:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": "company", "namespace": "peerd-ns"}, "spec": spec}


DENY_ALL = policy("networking.k8s.io/v1", "NetworkPolicy", {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]})
QUOTA = policy(
    "v1",
    "ResourceQuota",
    {"hard": {"requests.cpu": "10", "requests.memory": "20Gi", "limits.cpu": "40", "limits.memory": "40Gi"}},
)
CONTAINER_LIMITS = {
    "type": "Container",
    "min": {"cpu": "10m", "memory": "16Mi"},
    "max": {"cpu": "4", "memory": "4Gi"},
    "default": {"cpu": "1", "memory": "512Mi"},
    "defaultRequest": {"cpu": "100m", "memory": "128Mi"},
    "maxLimitRequestRatio": {"memory": "4"},
}
LIMIT_RANGE = policy("v1", "LimitRange", {"limits": [CONTAINER_LIMITS]})


def nodes_of_safety_net(cluster: Cluster) -> set[str | None]:
    return {pod["spec"].get("nodeName") for pod in cluster.get(SAFETY_NET)["items"]}


class TestCompanyCluster:
    """The production values, and none for the policies. `pod_network_blocked` stands in for the NetworkPolicy."""

    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def _installed(
        cluster: Cluster, peerd: Installation, upstreams: Upstreams, release: Release | None
    ) -> Iterator[None]:
        cluster.shell("kubectl create namespace peerd-ns")
        cluster.follow(PAGE, "label namespace")
        cluster.create(DENY_ALL, QUOTA, LIMIT_RANGE)
        connect = ["/bin/busybox", "nc", "-w", "10", API_SERVICE, "443", "-e", "/bin/busybox", "true"]
        client = spec(upstreams.push("quay.io/acme/client:1").name, command=connect)
        run_on(cluster, cluster.nodes[:1], client)
        with cluster.pod_network_blocked(), foreign_nodes(cluster):
            Pod(cluster, cluster.nodes[0], client).wait_for("Error")
            peerd.begin_install(f"--values {PRODUCTION_FILE} {SHORT_TAINT_TIMEOUT} {ALL_AT_ONCE}", release)
            yield

    @pytest.fixture
    def _turned_off(self, cluster: Cluster) -> None:
        cluster.follow("docs/emergencies.md", '"peerd-is-off"')
        cluster.wait_until(lambda: not any(node.listens(PORT) for node in cluster.nodes), "peerd stops")

    def test_install_skips_unsupported_nodes(self, cluster: Cluster, peerd: Installation) -> None:
        cluster.wait_until(peerd.pods, "a pod for each node", holds=lambda pods: len(pods) >= len(cluster.nodes))
        assert cluster.get("daemonset peerd -n peerd-ns")["status"]["desiredNumberScheduled"] == len(cluster.nodes)
        cluster.follow("docs/install.md", "rollout status")
        peerd.wait_for_one_cluster()
        assert "Sharing works" in peerd.run("selftest")

    def test_upgrade(self, cluster: Cluster, peerd: Installation) -> None:
        before = peerd.containers()
        peerd.upgrade("--set peerd.logLevel=debug,peerd.maxUnavailable=1")
        peerd.wait_for_rollout()
        assert peerd.containers().isdisjoint(before)
        assert "peerd-upgrade-check" in cluster.shell(
            "kubectl -n peerd-ns get events --field-selector reason=Completed"
        )

    @pytest.mark.usefixtures("_turned_off")
    def test_safety_net_works_despite_the_network_policy(self, cluster: Cluster, upstreams: Upstreams) -> None:
        with cluster.new_node(TAINT) as node:
            run_on(cluster, [node], spec(upstreams.push("quay.io/acme/denied-egress:1").name))
            assert not node.listens(PORT)

    @pytest.mark.usefixtures("_turned_off")
    def test_safety_net_works_with_only_new_nodes(self, cluster: Cluster, upstreams: Upstreams) -> None:
        old_nodes = " ".join(node.name for node in cluster.nodes)
        cluster.shell(f"kubectl cordon {old_nodes}")
        try:
            cluster.shell(f"kubectl delete {SAFETY_NET}")
            with cluster.new_node(TAINT) as node:
                look = partial(nodes_of_safety_net, cluster)
                cluster.wait_until(look, "the safety net is scheduled on the new node", holds={node.name}.__eq__)
                run_on(cluster, [node], spec(upstreams.push("quay.io/acme/only-new:1").name))
                assert not node.listens(PORT)
        finally:
            cluster.shell(f"kubectl uncordon {old_nodes}")

    def test_failing_safety_net_is_not_ready(self, cluster: Cluster) -> None:
        def wait_for_ready_pods(count: int) -> None:
            look = partial(cluster.get, "deployment peerd-taint -n peerd-ns")
            cluster.wait_until(
                look, f"{count} are ready", holds=lambda now: now["status"].get("readyReplicas", 0) == count
            )

        cluster.wait_until(lambda: None not in nodes_of_safety_net(cluster), "the safety net is scheduled")
        cluster.shell(f"kubectl wait {SAFETY_NET} --for condition=Ready --timeout {STEP_SECONDS}s")
        wait_for_ready_pods(2)
        binding = cluster.get("clusterrolebinding peerd-startup-taint-overdue")
        cluster.shell("kubectl delete clusterrolebinding peerd-startup-taint-overdue")
        wait_for_ready_pods(0)
        cluster.create(binding)
        wait_for_ready_pods(2)

    def test_uninstall(self, cluster: Cluster, peerd: Installation) -> None:
        cluster.follow("docs/emergencies.md", '"nodeName": null')
        peerd.wait_for_rollout()
        assert all(node.mirror_files() for node in cluster.nodes)
        assert "skipped" not in cluster.shell("helm uninstall peerd")
        assert [node.mirror_files() for node in cluster.nodes] == [{}] * 3
        cluster.wait_until(lambda: not cluster.get("pods -n peerd-ns")["items"], "all pods end")


def test_install_fails_until_the_policies_admit_peerd(cluster: Cluster, peerd: Installation) -> None:
    """Without a LimitRange, the quota demands all requests and limits of each container, also of the hooks."""
    cluster.shell("kubectl create namespace peerd-ns")
    cluster.create(QUOTA)
    read_events = partial(cluster.follow, PAGE, "get events")
    printed = cluster.follow(
        "README.md", "helm install", f"--timeout 10s --set peerd.startupTaint.key={TAINT}", fails=True
    )
    assert "deployed" not in printed
    cluster.wait_until(read_events, "the first reason", holds=re.compile("violates PodSecurity").search)
    cluster.follow(PAGE, "label namespace")
    cluster.wait_until(read_events, "the second reason", holds=re.compile(r"must specify limits\.cpu").search)
    assert not peerd.pods()

    (cpu_limit,) = Page.named(PAGE).blocks("yaml")
    peerd.apply(cpu_limit)
    peerd.upgrade(f"--set peerd.logLevel=debug {ALL_AT_ONCE}")
    peerd.wait_for_rollout()
    cluster.shell("helm uninstall peerd --wait")
    assert [node.mirror_files() for node in cluster.nodes] == [{}] * 3
