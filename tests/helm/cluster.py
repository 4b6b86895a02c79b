"""A small cluster: an API server, two nodes that run pods, and one node that does not respond.

Each node is a network namespace, so pods can use the addresses and ports of the chart's defaults. The containers'
commands really run: `peerd`, and the scripts of the chart's Jobs.
"""

import json
import os
import re
import subprocess
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from tests.containerd.network import Host, network
from tests.helm.api_server import ADMINISTRATOR, DAEMON_SET_STATUS, ApiServer
from tests.helm.chart import Document, helm_program
from tests.helm.kubelet import Node
from tests.support.commands import completed
from tests.support.forked import search_path
from tests.support.needs import installed
from tests.support.program import Program
from tests.support.waiting import wait_until
from tests.support.wire import Wire

MISSING_NODE = "node-lost"
_SECONDS = 120.0
NODE_URL = "http://127.0.0.1:30000"


class Cluster:
    """Runs the DaemonSets and Jobs of the API server.

    Args:
        missing: names of nodes that exist in the API, but do not run.
    """

    def __init__(self, folder: Path, api: ApiServer, hosts: dict[str, Host], missing: Sequence[str]) -> None:
        self.api = api
        self.hosts = hosts
        self.programs: dict[str, Program] = {}
        self.logs: dict[str, str] = {}
        self.images: dict[str, Path] = {}
        """Source trees of other versions of the program, by image."""
        self.debug_images: dict[str, str] = {}
        """The image that each node has run last in an ephemeral container."""
        self.on_replaced: Callable[[str], None] = lambda _: None
        """Called with the name of each node when its pod is ready, before the next pod is replaced."""
        self._folder = folder
        self._missing = missing
        # These threads persist, because a program is killed when the thread that started it ends (PR_SET_PDEATHSIG of
        # prctl(2)).
        self._controllers = {kind: ThreadPoolExecutor(1) for kind in ("DaemonSet", "Job")}
        self._stopping = ThreadPoolExecutor(len(hosts))
        self._pending: list[Future[None]] = []
        self._kubeconfig = api.kubeconfig(folder / "kubeconfig", ADMINISTRATOR)
        self._hosts_file = folder / "hosts"
        members = "".join(f"{host.address} peerd-members.peerd-ns.svc\n" for host in hosts.values())
        self._hosts_file.write_text(f"127.0.0.1 localhost\n{members}")
        for name in (*hosts, *missing):
            ready = str(name in hosts)
            api.store(_object("v1", "Node", name), status={"conditions": [{"type": "Ready", "status": ready}]})
        api.changed = self._apply_change
        api.execute = self._execute
        api.log_of = lambda pod, container: self.logs.get(f"{pod} {container}", "")

    def helm(self, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        """Run a command of Helm in this cluster. Fails if it fails, or if a resulting change in the cluster fails."""
        run = self.run(helm_program(), *arguments)
        assert run.returncode == 0, f"{run.stderr}\n{self.logs}"
        return run

    def run(self, *command: str | Path, folder: Path | None = None, **environ: str) -> subprocess.CompletedProcess[str]:
        """Run a command as an administrator, and wait for the resulting changes in the cluster."""
        run = completed(
            command,
            cwd=folder,
            timeout=_SECONDS,
            env={"HOME": str(self._folder), "KUBECONFIG": str(self._kubeconfig), **environ},
        )
        while self._pending:
            self._pending.pop().result(_SECONDS)
        return run

    def node(self, name: str) -> Node:
        """A node, with the current objects."""
        documents = [*self.api.all("secrets", namespace="peerd-ns"), *self.api.all("configmaps", namespace="peerd-ns")]
        return Node(name, self.hosts[name].address, self._folder / name, documents, images=self.images)

    def mirror_files(self, name: str) -> dict[str, str]:
        """containerd's mirror files on a node, by registry."""
        folder = self.node(name).path("/etc/containerd/certs.d")
        return {path.parent.name: path.read_text() for path in folder.glob("*/hosts.toml")}

    def execute(self, name: str, *command: str) -> str:
        """Run a command in a node's pod, like `kubectl exec`. Returns its output."""
        return self._execute(f"peerd-{name}", list(command))[0].decode()

    def _execute(self, pod: str, command: list[str]) -> tuple[bytes, bytes, int]:
        daemon_set_name, _, node = pod.partition("-")
        (daemon_set,) = self.api.all("daemonsets", selectors={"metadata.name": daemon_set_name})
        arguments: list[str | Path] = [*self.node(node).process(daemon_set, "peerd").command_line(*command)]
        run = subprocess.run(self.hosts[node].command(*arguments), check=False, capture_output=True, timeout=_SECONDS)
        return run.stdout, run.stderr, run.returncode

    def ask(self, name: str, url: str) -> tuple[int, Any]:
        """Send a GET from this node. Returns the status and the JSON body (None for other bodies)."""
        return self.hosts[name].inside(lambda: _get(url))

    def stop_all(self) -> None:
        """Stop all programs and threads."""
        for program in self.programs.values():
            program.end()
        self.programs.clear()
        for threads in (*self._controllers.values(), self._stopping):
            threads.shutdown()

    def _apply_change(self, verb: str, document: Document) -> None:
        if document["kind"] == "Pod" and verb == "update":
            self._ephemeral_container(document)
        apply = {"DaemonSet": self._daemon_set, "Job": self._job}.get(document["kind"])
        if apply is not None:
            self._pending.append(self._controllers[document["kind"]].submit(apply, verb, document))

    def _ephemeral_container(self, pod: Document) -> None:
        *_, container = pod["spec"]["ephemeralContainers"]
        self.debug_images[pod["spec"]["nodeName"]] = container["image"]
        ended = {"name": container["name"], "state": {"terminated": {"exitCode": 0}}}
        self.api.store(pod, status={**pod["status"], "ephemeralContainerStatuses": [ended]})

    def _daemon_set(self, verb: str, document: Document) -> None:
        name, labels = document["metadata"]["name"], document["spec"]["template"]["metadata"]["labels"]
        if verb == "delete":
            if name == "peerd":
                # The pods end concurrently, because each node has its own kubelet.
                stopping = [(node, self._stopping.submit(program.end)) for node, program in self.programs.items()]
                for node, result in stopping:
                    assert result.result() == 0
                    del self.programs[node]
            for node in self.hosts:
                self.api.remove(("pods", "peerd-ns", f"{name}-{node}"))
            return
        desired = len(self.hosts) + len(self._missing)
        status = {**DAEMON_SET_STATUS, "observedGeneration": 1, "desiredNumberScheduled": desired}
        self.api.store(document, status=status)
        ready = 0
        for node in (*self.hosts, *self._missing):
            pod = _object("v1", "Pod", f"{name}-{node}", namespace="peerd-ns", labels=labels)
            template = document["spec"]["template"]["spec"]
            pod["spec"] = {**template, "nodeName": node}
            self.api.store(pod, status={"conditions": [{"type": "Ready", "status": "False"}]})
            if node in self.hosts and self._start(node, document):
                ready += 1
                self.api.store(pod, status={"conditions": [{"type": "Ready", "status": "True"}]})
                self.on_replaced(node)
        counts = dict.fromkeys(("currentNumberScheduled", "updatedNumberScheduled"), desired)
        counts |= dict.fromkeys(("numberReady", "numberAvailable"), ready)
        self.api.store(document, status={**status, **counts})

    def _start(self, node: str, document: Document) -> bool:
        """Start a pod like a kubelet, and wait until it is ready. Returns False if an init container fails."""
        previous = self.programs.get(node) if document["metadata"]["name"] == "peerd" else None
        if previous is not None and not document["spec"]["updateStrategy"]["rollingUpdate"]["maxSurge"]:
            assert previous.end() == 0
            previous = None
        pod = f"{document['metadata']['name']}-{node}"
        for container, run in self.node(node).prepare(document, self.hosts[node]):
            self.logs[f"{pod} {container}"] = run.stderr
            if run.returncode != 0:
                return False
        (container,) = document["spec"]["template"]["spec"]["containers"]
        if container["name"] != "peerd":
            return True
        arguments = self.node(node).process(document, "peerd").arguments
        # A hosts file, visible only to this process, replaces the cluster's DNS.
        host = replace(self.hosts[node], etc_hosts=self._hosts_file)
        log = self._folder / f"{node}.log"
        log_size = log.stat().st_size if log.exists() else 0
        program = Program(
            f"peerd of {node}",
            host.command(*arguments),
            log,
            ready=lambda: self.probe(node, "startup", document),
        )
        self.programs[node] = program
        if previous is not None:
            # Until then, the previous process answers the probes. In a real cluster, `minReadySeconds` leaves this
            # time.
            program.wait_until(lambda: _waits_for_previous(log, log_size), "running next to the previous one")
            program.wait_until_ready()
            assert previous.end() == 0
        program.wait_until_ready()
        return True

    def probe(self, node: str, kind: str, document: Document) -> bool:
        """Run a probe like a kubelet, from the node's network."""
        (container,) = document["spec"]["template"]["spec"]["containers"]
        probe = container[f"{kind}Probe"]
        if "exec" in probe:
            # With a time-out, because callers also check whether peerd still runs.
            command = ["env", f"PATH={search_path(os.defpath)}", "timeout", "10", *probe["exec"]["command"]]
            return subprocess.run(self.hosts[node].command(*command), check=False).returncode == 0
        request = probe["httpGet"]
        ports = {port["name"]: port["containerPort"] for port in container.get("ports", [])}
        host = request.get("host", self.hosts[node].address)
        try:
            return (
                self.ask(node, f"http://{host}:{ports.get(request['port'], request['port'])}{request['path']}")[0]
                == 200
            )
        except (OSError, EOFError):
            return False

    def _job(self, verb: str, document: Document) -> None:
        if verb != "create":
            return
        pod = document["spec"]["template"]["spec"]
        account = pod["serviceAccountName"]
        kubeconfig = self.api.kubeconfig(
            self._folder / f"{account}.kubeconfig", f"system:serviceaccount:peerd-ns:{account}"
        )
        process = self.node(next(iter(self.hosts))).process(document, pod["containers"][0]["name"])
        for_kubectl = {"KUBECONFIG": str(kubeconfig), "KUBECACHEDIR": str(self._folder / "kubectl")}
        process = replace(process, environment={**process.environment, **for_kubectl})
        run = completed(process.arguments, timeout=_SECONDS)
        self.logs[document["metadata"]["name"]] = run.stderr
        kind = "Complete" if run.returncode == 0 else "Failed"
        self.api.store(
            document, status={"conditions": [{"type": kind, "status": "True", "message": run.stderr[-500:]}]}
        )


@contextmanager
def running_cluster(folder: Path, *, missing: Sequence[str] = (MISSING_NODE,)) -> Iterator[Cluster]:
    """Run a cluster within this block."""
    with ExitStack() as stack:
        net = stack.enter_context(network())
        installed("serf", "serf")
        api = stack.enter_context(ApiServer().running())
        cluster = Cluster(folder, api, {f"node-{number}": net.host(number) for number in (1, 2)}, missing)
        stack.callback(cluster.stop_all)
        yield cluster


def _waits_for_previous(log: Path, position: int) -> bool:
    """Whether the log after `position` shows that the new process takes over, or waits for the old one to end."""
    text = log.read_bytes()[position:]
    return b"taking over from the peerd" in text or b"waiting while another" in text


def _object(version: str, kind: str, name: str, **metadata: Any) -> Document:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name, **metadata}}


def _get(url: str) -> tuple[int, Any]:
    match = re.fullmatch(r"http://([^/:]+):(\d+)(/.*)", url)
    assert match is not None
    with Wire(match[1], int(match[2])) as wire:
        answer = wire.ask(match[3])
    is_json = answer.headers.get("content-type", "").startswith("application/json")
    return answer.status, json.loads(answer.body) if is_json else None


def members(cluster: Cluster, node: str) -> set[str]:
    """The names of all live members, according to this node."""
    return {
        one["name"] for one in cluster.ask(node, f"{NODE_URL}/api/v1/members")[1]["members"] if one["state"] == "alive"
    }


def check_members(cluster: Cluster) -> None:
    """Check that each node comes to see all others."""
    for name in cluster.hosts:
        wait_until(
            partial(members, cluster, name), f"all members at {name}", holds=lambda found: found == set(cluster.hosts)
        )
