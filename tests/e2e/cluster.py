"""A Kubernetes cluster as its administrator sees it: a shell with kubectl and Helm, and nodes that come and go."""

import itertools
import json
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from app import __version__
from tests.containerd.network import Host, Network
from tests.docs.consoles import lines_for
from tests.e2e.control_plane import ControlPlane
from tests.e2e.nodes import Node
from tests.helm.chart import Document
from tests.support.commands import completed, output_of
from tests.support.releases import ROOT
from tests.support.waiting import wait_until

STEP_SECONDS = 240
"""How long the tests wait for one step. It costs time only if a test fails, so it is enough for a busy machine."""

ROLLOUT_SECONDS = 3 * STEP_SECONDS
"""A rollout restarts the pods of three nodes, one after another."""

_COMMAND_SECONDS = ROLLOUT_SECONDS + 30


class Cluster:
    """Three nodes. Namespaces without a label enforce the Pod Security Standard "restricted".

    Attributes:
        folder: where commands run. Like a clone, it has the chart in deploy/helm.
        untried: the manual's commands for clusters that have not run yet.
    """

    def __init__(self, stack: ExitStack, network: Network, folder: Path, control: ControlPlane) -> None:
        self.folder = folder
        self._manual = lines_for("tests/e2e")
        self.untried = {line.text for line in self._manual}
        self._network = network
        self._control = control
        self._numbers = itertools.count(1)
        self._blocks_pod_network = False
        (folder / "deploy").symlink_to(ROOT / "deploy")
        self.nodes = [Node(network.host(next(self._numbers)), folder, control) for _ in range(3)]
        for node in self.nodes:
            stack.callback(node.power_off)
        self.create(*map(_kind_of_prometheus_operator, ("PodMonitor", "PrometheusRule")))
        for node in self.nodes:
            self._wait_until_ready(node)

    def shell(self, command: str, *, fails: bool = False, given: str = "") -> str:
        """Run a command, which must succeed unless it `fails`. Returns its output and its errors."""
        began = time.monotonic()
        variables = ("CHART=./deploy/helm", f"VERSION={__version__}", "REVISION=1")  # For the manual's commands.
        words = self._control.command(*variables, "bash", "-euo", "pipefail", "-c", command)
        run = completed(words, cwd=self.folder, input=given, timeout=_COMMAND_SECONDS)
        printed = run.stdout + run.stderr
        if not command.endswith("json"):  # For the report of a failure, without all the polling.
            print(f"$ {command}  # {time.monotonic() - began:.0f} s\n{printed.partition('NOTES:')[0]}", end="")
        assert (run.returncode != 0) is fails, f"{command}: exit {run.returncode}\n{printed}"
        return printed

    def follow(self, page: str, text: str, more: str = "", *, fails: bool = False) -> str:
        """Run the command that contains `text` on a page of the manual, with `more` arguments."""
        (command,) = {line.text for line in self._manual if line.page == page and text in line.text}
        self.untried.discard(command)
        return self.shell(f"{command} {more}", fails=fails)

    def get(self, what: str) -> Document:
        """The object or the list that `kubectl get` finds."""
        return json.loads(self.shell(f"kubectl get {what} --output json"))

    def create(self, *documents: Document) -> None:
        self.shell("kubectl create --filename -", given="\n".join(map(json.dumps, documents)))

    def wait_until[T](self, look: Callable[[], T], what: str, *, holds: Callable[[T], object] = bool) -> T:
        """`waiting.wait_until` for looks that run a program."""
        __tracebackhide__ = True
        return wait_until(look, what, holds=holds, seconds=STEP_SECONDS, pause=1)

    def describe(self) -> str:
        """What an administrator would look at after a failure."""
        commands = (
            "kubectl get nodes --output custom-columns=NODE:.metadata.name,TAINTS:.spec.taints[*].key",
            "kubectl get pods --all-namespaces --output wide",
            "kubectl events --all-namespaces --types Warning | tail -n 20",
            "kubectl --namespace peerd-ns logs --selector app --all-containers --ignore-errors --prefix --tail 12",
            "kubectl logs --selector '!none' --all-containers --ignore-errors --prefix --tail 12",
        )
        return self.shell("; ".join(f"{command} || true" for command in commands))

    def taints(self, node: Node) -> set[str]:
        return {taint["key"] for taint in self.get(f"node {node.name}")["spec"].get("taints", [])}

    @contextmanager
    def new_node(self, taint: str, preloaded: Sequence[Path] = (), **options: Any) -> Iterator[Node]:
        """Add an empty node within this block, and then delete it as an autoscaler would. `Node` has the options."""
        host = self._network.host(next(self._numbers))
        if self._blocks_pod_network:
            _pod_blocking_rule("add", host)
        node = Node(host, self.folder, self._control, taint=taint, preloaded=preloaded, **options)
        try:
            self._wait_until_ready(node)
            yield node
        except BaseException:
            self.describe()  # While the node's pods still exist.
            raise
        finally:
            node.power_off()
            self.delete_node(node.name)

    def delete_node(self, name: str) -> None:
        """Delete a Node object and its pods, which no kubelet ends."""
        self.shell(f"kubectl delete node {name} --ignore-not-found")
        self.shell(f"kubectl delete pods --all-namespaces --field-selector spec.nodeName={name} --force")

    @contextmanager
    def pod_network_blocked(self) -> Iterator[None]:
        """Within this block, all nodes drop the packets that pods send to other hosts, also new nodes.

        The bridge plugin does not enforce NetworkPolicies. This blocks the same packets as a default-deny policy in
        each namespace, which does not apply to pods on the host's network either.
        """
        for node in self.nodes:
            _pod_blocking_rule("add", node.host)
        self._blocks_pod_network = True
        try:
            yield
        finally:
            self._blocks_pod_network = False
            for node in self.nodes:
                _pod_blocking_rule("delete", node.host)

    def _wait_until_ready(self, node: Node) -> None:
        node.program.wait_until(node.runs_kubelet, "ready", seconds=STEP_SECONDS)
        self.shell(f"kubectl wait node/{node.name} --for create --timeout {STEP_SECONDS}s")
        self.shell(f"kubectl wait node/{node.name} --for condition=Ready --timeout {STEP_SECONDS}s")


def _pod_blocking_rule(action: str, host: Host) -> None:
    output_of(host.command("ip", "rule", action, "iif", "cni0", "blackhole"))


def _kind_of_prometheus_operator(kind: str) -> Document:
    """A definition that accepts any object of this kind. The production values need two."""
    plural = f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.monitoring.coreos.com"},
        "spec": {
            "group": "monitoring.coreos.com",
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        },
    }
