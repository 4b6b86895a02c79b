"""Helm with Kubernetes' own API server and controllers. The tests do the work of the kubelet."""

import itertools
import json
import os
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from subprocess import CompletedProcess

from tests.helm.chart import CHART, Document
from tests.kubernetes.account import Account
from tests.kubernetes.kube_apiserver import ADMIN_TOKEN, KubeApiserver, running_kube_apiserver
from tests.support.commands import completed
from tests.support.conda_programs import conda_folder
from tests.support.ports import free_port, listens
from tests.support.program import running
from tests.support.waiting import wait_until

CHECK = "peerd-upgrade-check"
_CONTROLLERS = "daemonset,job,garbagecollector,resourcequota"
_STEP_SECONDS = 120
_numbers = itertools.count()


@contextmanager
def running_control_plane(folder: Path) -> Iterator[KubeApiserver]:
    """Run a control plane with one Node within this block. `folder`/kubeconfig is the administrator's."""
    with running_kube_apiserver(folder) as api:
        server = {"server": "https://{}:{}".format(*api.address), "certificate-authority": str(folder / "ca.crt")}
        kubeconfig = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "admin", "user": {"token": ADMIN_TOKEN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        (folder / "kubeconfig").write_text(json.dumps(kubeconfig))
        (folder / "kubeconfig").chmod(0o600)
        api.add_node("node-1", {"kubernetes.io/os": "linux"})
        port = free_port()
        command = [
            conda_folder("kubernetes-server") / "kube-controller-manager",
            *(f"--kubeconfig={folder / 'kubeconfig'}", f"--controllers={_CONTROLLERS}", "--leader-elect=false"),
            *("--bind-address=127.0.0.1", f"--secure-port={port}"),
        ]
        name = "kube-controller-manager"
        with running(name, command, folder / "controllers.log", ready=lambda: listens("127.0.0.1", port), package=name):
            yield api


class HelmRelease:
    """The release `peerd`, in a namespace of its own."""

    def __init__(self, api: KubeApiserver, folder: Path, helm: Path) -> None:
        self.namespace = f"peerd-{next(_numbers)}"
        self._api = api
        self._folder = folder
        self._helm = helm
        self._environment = {"KUBECONFIG": str(folder / "kubeconfig"), "HOME": str(folder)}
        self.kubectl("create", "namespace", self.namespace).check_returncode()

    def kubectl(self, *words: str, given: Document | None = None) -> CompletedProcess[str]:
        command = [conda_folder("kubernetes-client") / "kubectl", f"--namespace={self.namespace}", *words]
        return completed(command, env=self._environment, input=json.dumps(given), timeout=_STEP_SECONDS)

    def helm(self, *words: str | Path) -> CompletedProcess[str]:
        return completed([self._helm, *words], env=self._environment, timeout=3 * _STEP_SECONDS)

    def create(self, document: Document, *options: str) -> CompletedProcess[str]:
        return self.kubectl("create", "--filename=-", *options, given=document)

    def objects(self, *words: str) -> list[Document]:
        """The objects that `kubectl get` lists."""
        return json.loads(self.kubectl("get", *words, "--output=json").stdout)["items"]

    def pods(self) -> set[str]:
        """The names of peerd's pods."""
        return {pod["metadata"]["name"] for pod in self.objects("pods", "--selector=app=peerd")}

    def install(self, *options: str, chart: Path = CHART) -> CompletedProcess[str]:
        return self.helm("install", "peerd", chart, f"--set=peerd.namespace.k8s={self.namespace}", *options)

    def install_and_start(self, *options: str, chart: Path = CHART) -> None:
        """Install the chart, and report its pod as ready."""
        run = self.install(*options, chart=chart)
        assert run.returncode == 0, run.stderr
        (pod,) = wait_until(self.pods, "peerd has a pod", seconds=_STEP_SECONDS)
        self._set_status(pod, {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]})
        wait_until(lambda: self.objects("daemonsets")[0]["status"]["numberReady"], "it is ready", seconds=_STEP_SECONDS)

    def upgrade(self, *options: str) -> tuple[bool, str]:
        """Upgrade to this tree's chart. Return whether that succeeded, and what Helm and the upgrade check printed."""
        log = ""
        with ThreadPoolExecutor(1) as thread:
            upgrade = thread.submit(self.helm, "upgrade", "peerd", CHART, "--reuse-values", *options)

            def pending_checks() -> list[Document]:
                return self.objects("pods", f"--selector=app={CHECK}", "--field-selector=status.phase=Pending")

            wait_until(lambda: upgrade.done() or pending_checks(), "a check starts", seconds=_STEP_SECONDS, pause=0.5)
            for pod in pending_checks():
                log = self._run(pod)
            return upgrade.result().returncode == 0, upgrade.result().stderr + log

    def run_in(self, pod: Document, command: Sequence[str]) -> CompletedProcess[str]:
        """Run a command on this machine, with the variables and the service account of a pod."""
        (container,) = pod["spec"]["containers"]
        token = self.kubectl("create", "token", pod["spec"]["serviceAccountName"]).stdout.strip()
        account = Account.at(
            self._folder / "account", self._api.address, token=token, ca=self._api.ca, namespace=self.namespace
        )
        variables = {one["name"]: one["value"].replace("$$", "$") for one in container["env"] if "value" in one}
        prefix = account.command_prefix(pod["metadata"]["name"], **variables)
        path = f"{Path(sys.executable).parent}:{os.defpath}"
        return completed([*prefix, *command], env={"PATH": path}, timeout=_STEP_SECONDS)

    def _run(self, pod: Document) -> str:
        """Run a pod's container. Return its log."""
        run = self.run_in(pod, pod["spec"]["containers"][0]["command"])
        self._set_status(pod["metadata"]["name"], {"phase": "Failed" if run.returncode else "Succeeded"})
        return run.stderr

    def _set_status(self, pod: str, status: Document) -> None:
        patch = json.dumps({"status": status})
        self.kubectl("patch", "pod", pod, "--subresource=status", f"--patch={patch}").check_returncode()
