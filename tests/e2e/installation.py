"""peerd's Helm release in the cluster."""

import json
from functools import partial
from typing import Any

from tests.e2e.cluster import ROLLOUT_SECONDS, Cluster
from tests.e2e.images import CURRENT, image_of_release
from tests.e2e.nodes import MIRRORS, Node
from tests.helm.chart import CHART, PRODUCTION, PRODUCTION_FILE, Document
from tests.support.releases import RELEASES, Release
from tests.support.wire import Wire

*_, LAST_RELEASE = RELEASES.values()
TAINT = PRODUCTION["peerd"]["startupTaint"]["key"]
PORT = 30000
ALL_AT_ONCE = "--set peerd.maxUnavailable=100%"
"""Saves time where the order of a rollout does not matter."""

SHORT_TAINT_TIMEOUT = "--set peerd.startupTaint.timeoutSeconds=10"
"""Instead of five minutes, which is longer than the tests wait."""

MISSING_IMAGE = "--set peerd.image.ref=registry.example/peerd:missing"


class Installation:
    """Installs, changes and inspects peerd."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.chart = CHART

    def install(self, options: str = "", release: Release | None = None) -> None:
        """Install this tree or a release, and wait until it works."""
        self.begin_install(options, release)
        self.wait_for_rollout()

    def begin_install(self, options: str = "", release: Release | None = None) -> None:
        """Install this tree or a release, without waiting for its pods."""
        self.chart = release.tree / "deploy/helm" if release else CHART
        image = image_of_release(release) if release else CURRENT
        self._cluster.shell(f"helm install peerd {self.chart} --set peerd.image.ref={image} {options}")

    def install_for_production(self, options: str = "", release: Release | None = None) -> None:
        self.install(f"--values {PRODUCTION_FILE} {options}", release)

    def upgrade(self, options: str, *, fails: bool = False) -> str:
        """Apply `chart` with these options on top of the current values. Returns what Helm prints."""
        return self._cluster.shell(f"helm upgrade peerd {self.chart} --reset-then-reuse-values {options}", fails=fails)

    def apply(self, values: str, options: str = "") -> None:
        """Apply a YAML snippet as the manual says, and wait until it is in effect."""
        (self._cluster.folder / "values.yaml").write_text(values)
        self._cluster.follow("docs/change-values.md", "helm upgrade", options)
        self.wait_for_rollout()

    def wait_for_rollout(self) -> None:
        self._cluster.shell(f"kubectl -n peerd-ns rollout status daemonset,deployment --timeout {ROLLOUT_SECONDS}s")
        self.wait_for_one_cluster()

    def wait_for_one_cluster(self) -> None:
        names = {node.name for node in self._cluster.nodes}
        for node in self._cluster.nodes:
            self._cluster.wait_until(partial(self._members, node), f"{node.name} sees its peers", holds=names.issubset)

    def pods(self) -> dict[str, Document]:
        """peerd's pods, by node."""
        pods = self._cluster.get("pods -n peerd-ns --selector app=peerd")["items"]
        return {pod["spec"].get("nodeName"): pod for pod in pods}

    def pod_names(self) -> set[str]:
        """The names of peerd's pods. During a takeover, a node has two."""
        return {pod["metadata"]["name"] for pod in self._cluster.get("pods -n peerd-ns --selector app=peerd")["items"]}

    def containers(self) -> set[str]:
        """The IDs of peerd's containers, which change at each restart."""
        return {pod["status"]["containerStatuses"][0]["containerID"] for pod in self.pods().values()}

    def run(self, arguments: str) -> str:
        """Run a `peerd` command in one of the pods."""
        return self._cluster.shell(f"kubectl -n peerd-ns exec daemonset/peerd -- peerd {arguments}")

    def ask(self, node: Node, path: str) -> Any:
        """A response of a node's API. Raises OSError."""
        with node.host.inside(lambda: Wire("127.0.0.1", PORT)) as wire:
            return json.loads(wire.ask(f"/api/v1/{path}").body)

    def wait_until_stopped(self) -> None:
        self._cluster.wait_until(lambda: not self.pods(), "peerd's pods end")
        assert not any(node.listens(PORT) for node in self._cluster.nodes)

    def erase(self) -> None:
        """Remove peerd, its files and users' pods, in whatever state a scenario has left them."""
        self._cluster.shell("kubectl delete pods --all --wait=false")
        self._cluster.shell("helm uninstall peerd --no-hooks --ignore-not-found")
        self._cluster.shell("kubectl delete clusterroles,clusterrolebindings --selector app=peerd")
        self._cluster.shell("kubectl -n peerd-ns delete daemonsets,jobs --all")
        self._cluster.shell("kubectl -n peerd-ns delete pods --all --now")
        self._cluster.shell("kubectl delete namespace peerd-ns --ignore-not-found")
        for node in self._cluster.nodes:
            node.shell(f"rm -rf {MIRRORS}*; find /var/lib/peerd -mindepth 1 -delete")

    def _members(self, node: Node) -> set[str]:
        try:
            return {one["name"] for one in self.ask(node, "members")["members"] if one["state"] == "alive"}
        except OSError, EOFError:
            return set()
