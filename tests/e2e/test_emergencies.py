"""The commands of docs/emergencies.md."""

from collections.abc import Iterator

import pytest

from tests.containerd.folders import write_files
from tests.docs.markdown import Page
from tests.e2e.cluster import Cluster
from tests.e2e.installation import ALL_AT_ONCE, MISSING_IMAGE, PORT, SHORT_TAINT_TIMEOUT, TAINT, Installation
from tests.e2e.nodes import MIRRORS, Node
from tests.e2e.pods import Pod, run_on, spec
from tests.e2e.upstreams import Upstreams
from tests.helm.chart import Document, environment
from tests.support.registry import USER

PAGE = "docs/emergencies.md"
OFF, ON = '"peerd-is-off"', '"nodeName": null'
OFF_IMAGES = "quay.io/acme/public", "ghcr.io/acme/private"
OWN_FILES = {"ghcr.io/hosts.toml": '# my own\nserver = "https://ghcr.io"\n', "gcr.io/notes": "mine"}


def error_with_wrong_secret(cluster: Cluster, node: Node, image: str) -> str:
    """What the kubelet reports for a pod with the secret `wrong`."""
    pod = Pod(cluster, node, spec(image) | {"imagePullSecrets": [{"name": "wrong"}]})
    pod.wait_for("ErrImagePull", "ImagePullBackOff")
    events = f"events --field-selector involvedObject.name={pod.name},reason=Failed"

    def errors() -> list[str]:
        return [one["message"] for one in cluster.get(events)["items"] if "Failed to pull image" in one["message"]]

    return cluster.wait_until(errors, "the kubelet reports the error")[0]


class TestOffSwitch:
    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def _installed(cluster: Cluster, peerd: Installation) -> Iterator[None]:
        for node in cluster.nodes:
            write_files(node.path(MIRRORS), OWN_FILES)
        peerd.install_for_production(f"{SHORT_TAINT_TIMEOUT} {ALL_AT_ONCE}")
        login = f"--docker-server=ghcr.io --docker-username={USER} --docker-password=wrong"
        cluster.shell(f"kubectl create secret docker-registry wrong {login}")
        yield
        cluster.shell("kubectl delete secret wrong")

    @pytest.mark.parametrize("can_start", [True, False], ids=["peerd works", "peerd cannot start"])
    def test_outlasts_upgrade_rollback_and_new_node(
        self, can_start: bool, cluster: Cluster, peerd: Installation, upstreams: Upstreams
    ) -> None:
        public, private = (upstreams.push(f"{name}:off-{can_start}").name for name in OFF_IMAGES)
        with_peerd = [node.mirror_files() for node in cluster.nodes]
        if not can_start:
            peerd.upgrade(f"--no-hooks {MISSING_IMAGE}")
            cluster.wait_until(lambda: not any(node.listens(PORT) for node in cluster.nodes), "no peerd runs")

        cluster.follow(PAGE, OFF)
        peerd.wait_until_stopped()
        # Pods that stop for the broken upgrade leave the files alone.
        originals = [{"ghcr.io": OWN_FILES["ghcr.io/hosts.toml"]}] * len(cluster.nodes)
        assert [node.mirror_files() for node in cluster.nodes] == (originals if can_start else with_peerd)

        assert "IS TURNED OFF" in peerd.upgrade("--set peerd.logLevel=debug")
        assert environment([off_daemon_set(cluster)])["PEERD_LOG_LEVEL"] == "debug"
        cluster.follow(PAGE, "helm rollback")
        assert environment([off_daemon_set(cluster)])["PEERD_LOG_LEVEL"] == "info"

        with cluster.new_node(TAINT) as new:
            run_on(cluster, [new, *cluster.nodes], spec(public))
            assert not peerd.pods()
            assert not new.mirror_files()
            assert ": 401 " in error_with_wrong_secret(cluster, new, private)
            error = error_with_wrong_secret(cluster, cluster.nodes[0], private)
            if can_start:
                assert ": 401 " in error

            cluster.follow(PAGE, ON)
            peerd.wait_for_rollout()
            assert [node.mirror_files() for node in cluster.nodes] == with_peerd
            shared = spec(upstreams.push(f"quay.io/acme/on-again:{can_start}").name)
            run_on(cluster, cluster.nodes, shared)
            with upstreams.quay_failing():
                run_on(cluster, [new], shared)
        cluster.shell("kubectl delete pods --all")

    def test_uninstall_while_off_leaves_nothing(self, cluster: Cluster, peerd: Installation) -> None:
        cluster.follow(PAGE, OFF)
        peerd.wait_until_stopped()
        assert "FailedPreStopHook" not in cluster.shell("kubectl -n peerd-ns get events")
        cluster.shell("helm uninstall peerd")
        assert [node.mirror_entries() for node in cluster.nodes] == [{"ghcr.io", "gcr.io", "hosts.toml", "notes"}] * 3


def off_daemon_set(cluster: Cluster) -> Document:
    """peerd's DaemonSet, once Kubernetes has seen its last change, and wants no pod for it."""
    daemon_set = cluster.wait_until(
        lambda: cluster.get("daemonset peerd -n peerd-ns"),
        "Kubernetes sees the change",
        holds=lambda one: one["status"]["observedGeneration"] == one["metadata"]["generation"],
    )
    assert daemon_set["status"]["desiredNumberScheduled"] == 0
    return daemon_set


class TestEmergencies:
    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def _installed(cluster: Cluster, peerd: Installation) -> None:
        for node in cluster.nodes:
            write_files(node.path(MIRRORS), OWN_FILES)
        peerd.install_for_production()

    def test_off_release_roll_back_and_on(self, cluster: Cluster, peerd: Installation, upstreams: Upstreams) -> None:
        peerd.upgrade(f"--no-hooks {MISSING_IMAGE}")
        with upstreams.own.program.stopped():
            cluster.follow(PAGE, OFF)
            peerd.wait_until_stopped()

            cluster.shell(f"kubectl taint node node-2 {TAINT}=true:NoSchedule other=true:PreferNoSchedule")
            cluster.follow(PAGE, "kubectl taint")
            assert [cluster.taints(node) for node in cluster.nodes] == [set(), {"other"}, set()]
            cluster.follow(PAGE, "kubectl taint")  # It also succeeds if there is nothing to do.
            cluster.shell("kubectl taint node node-2 other-")
            run_on(cluster, cluster.nodes, spec(upstreams.push("quay.io/acme/while-off:1").name))

            cluster.follow(PAGE, "helm history")
            cluster.follow(PAGE, "helm rollback")
            cluster.follow(PAGE, ON)
            peerd.wait_for_rollout()

    def test_replace_the_ca(self, cluster: Cluster, peerd: Installation) -> None:
        show = "kubectl -n peerd-ns exec daemonset/peerd -- sha256sum /run/peerd/tls/ca/ca.crt /run/peerd/serf/serf.key"
        before = cluster.shell(show).splitlines()
        for command in ("delete secret", "helm upgrade", "delete pods", "rollout status"):
            cluster.follow(PAGE, command)
        assert "32.0 MiB came from other nodes" in cluster.follow(PAGE, "selftest")
        assert set(cluster.shell(show).splitlines()).isdisjoint(before)

    def test_remove_by_hand(self, cluster: Cluster, peerd: Installation, upstreams: Upstreams) -> None:
        peerd.upgrade(f"--no-hooks {MISSING_IMAGE}")
        cluster.follow(PAGE, "helm uninstall")
        cluster.follow(PAGE, "delete daemonsets")
        peerd.wait_until_stopped()
        (script,) = Page.named(PAGE).blocks("bash")
        for node in cluster.nodes:
            node.shell(script)
            folder = node.path(MIRRORS)
            files = {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}
            assert files == OWN_FILES
            assert {path.name for path in folder.iterdir()} == {"ghcr.io", "gcr.io"}
            assert not any(node.path("/var/lib/peerd").iterdir())
        run_on(cluster, cluster.nodes, spec(upstreams.push("quay.io/acme/removed:1").name))
