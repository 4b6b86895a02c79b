"""From the README's install to the uninstall, and the same with rendered files."""

import re
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import UTC, datetime
from functools import partial

import pytest

from tests.containerd.folders import write_files
from tests.docs.markdown import Page
from tests.e2e.cluster import STEP_SECONDS, Cluster
from tests.e2e.installation import ALL_AT_ONCE, PORT, Installation
from tests.e2e.nodes import MIRRORS
from tests.e2e.pods import run_on, spec
from tests.e2e.upstreams import MIB, Upstreams
from tests.helm.chart import Document
from tests.helm.values import DEFAULT_HOSTS
from tests.support import yaml_texts
from tests.support.ports import listens

OWN_FILE = '# my own\nserver = "https://ghcr.io"\n'


def ready_seconds(pod: Document) -> float:
    (since,) = (one["lastTransitionTime"] for one in pod["status"]["conditions"] if one["type"] == "Ready")
    return (datetime.now(UTC) - datetime.fromisoformat(since)).total_seconds()


class TestReadme:
    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def _installed(cluster: Cluster, peerd: Installation) -> None:
        for node in cluster.nodes:
            write_files(node.path(MIRRORS), {"ghcr.io/hosts.toml": OWN_FILE})
        cluster.follow("README.md", "helm install")
        cluster.follow("README.md", "rollout status")

    def test_checks_of_the_manual_pass(self, cluster: Cluster) -> None:
        assert "32.0 MiB came from other nodes" in cluster.follow("README.md", "selftest")
        assert "findings: none on 3 nodes" in cluster.follow("docs/troubleshooting.md", "peerd status --cluster")
        assert "3 members alive" in cluster.follow("docs/troubleshooting.md", "peerd doctor")
        assert cluster.follow("docs/metrics.md", "reason=P2PConnected").count("P2PConnected") == 3
        # A busy machine can make a liveness probe fail.
        assert not re.search("(Startup|Readiness) probe", cluster.follow("docs/metrics.md", "involvedObject.kind=Pod"))

    def test_nodes_share_an_image(self, cluster: Cluster, upstreams: Upstreams) -> None:
        app = upstreams.push("docker.io/acme/shared:1", 24 * MIB)
        run_on(cluster, cluster.nodes, spec(app.name))
        assert 1 <= app.copies() < len(cluster.nodes)

    def test_mirror_is_closed_to_other_nodes(self, cluster: Cluster) -> None:
        one, other, _ = cluster.nodes
        assert other.listens(PORT)
        assert not one.host.inside(lambda: listens(other.host.address, PORT))

    def test_no_service_can_take_a_port(self, cluster: Cluster, peerd: Installation) -> None:
        variables = peerd.pods()[cluster.nodes[0].name]["spec"]["containers"][0]["env"]
        ports = {one["value"].rpartition(":")[2] for one in variables if one["name"].endswith(("_ADDR", "_BIND"))}
        assert str(PORT) in ports
        for port in ports:
            refusal = cluster.shell(f"kubectl create service nodeport team --tcp 80 --node-port {port}", fails=True)
            assert re.search("already allocated|not in the valid range", refusal)

    def test_new_pods_take_over_with_changed_values(self, cluster: Cluster, peerd: Installation) -> None:
        secrets = [one["data"] for one in cluster.get("secrets -n peerd-ns")["items"]]
        assert set(cluster.nodes[0].mirror_files()) == {"registry.example", *DEFAULT_HOSTS}
        values = Page.named("docs/registries.md").blocks("yaml")[0]
        # Kubernetes may never end a pod that is younger than the new `minReadySeconds` (docs/upgrading.md).
        cluster.wait_until(lambda: min(map(ready_seconds, peerd.pods().values())) > 40, "the pods are old enough")
        old_pods = peerd.pod_names()

        def upgrade() -> None:
            peerd.apply(values, f"{ALL_AT_ONCE} --set peerd.takeOver=true")
            cluster.wait_until(peerd.pod_names, "the old pods end", holds=old_pods.isdisjoint)

        with ThreadPoolExecutor(1) as thread:
            upgrading = thread.submit(upgrade)
            while not wait([upgrading], timeout=0.2).done:
                for node in cluster.nodes:
                    assert peerd.ask(node, "members")["members"], "no connection is refused or reset"
            upgrading.result()
        for node in cluster.nodes:
            assert set(node.mirror_files()) == set(yaml_texts.parse(values)["peerd"]["hosts"])
        assert [one["data"] for one in cluster.get("secrets -n peerd-ns")["items"]] == secrets

    def test_uninstall_names_an_obstacle_and_can_be_repeated(self, cluster: Cluster, peerd: Installation) -> None:
        # The first attempt takes all of this time, and it must be enough for the second one on a busy machine.
        peerd.apply(Page.named("docs/upgrading.md").blocks("yaml")[-1], "--set peerd.uninstall.timeoutSeconds=90")
        edited = cluster.nodes[0].path(f"{MIRRORS}/docker.io/hosts.toml")
        original = edited.read_bytes()
        edited.write_bytes(b"\xff")
        with ThreadPoolExecutor(1) as thread:
            uninstall = thread.submit(cluster.follow, "docs/upgrading.md", "helm uninstall", fails=True)
            read_logs = partial(cluster.follow, "docs/upgrading.md", "-c restore", "|| true")
            cluster.wait_until(read_logs, "the reason", holds=re.compile(r"docker\.io: .*UTF-8").search)
            assert "not restored yet: node-1" in uninstall.result()
        edited.write_bytes(original)

        cluster.follow("docs/upgrading.md", "helm uninstall")
        for node in cluster.nodes:
            assert node.mirror_files() == {"ghcr.io": OWN_FILE}
            assert not any(node.path("/var/lib/peerd").iterdir())
        cluster.shell(f"kubectl wait namespace/peerd-ns --for delete --timeout {STEP_SECONDS}s")
        assert cluster.get("clusterroles,clusterrolebindings --selector app=peerd")["items"] == []


def test_rendered_files_with_an_own_ca(cluster: Cluster, peerd: Installation) -> None:
    page = "docs/gitops.md"
    (cluster.folder / "gitops.yaml").write_text(Page.named(page).blocks("yaml")[-1])
    for command in ("create namespace", "label", "certs init", "secret tls", "secret generic", "helm template"):
        cluster.follow(page, command)
    peerd.wait_for_rollout()
    assert "Sharing works" in peerd.run("selftest")
    trusted = cluster.shell("kubectl -n peerd-ns exec daemonset/peerd -- cat /run/peerd/tls/ca/ca.crt")
    assert trusted == (cluster.folder / "ca/ca.crt").read_text()
    cluster.follow(page, "helm template")
    assert cluster.get("daemonset peerd -n peerd-ns")["metadata"]["generation"] == 1, "a second sync changes nothing"
