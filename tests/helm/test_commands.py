"""Runs the commands for clusters in README and `docs/`, unchanged, with Helm and kubectl, on two nodes.

Commands that are on several pages run once.
"""

import os
import re
import shutil
import sys
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from app import __version__
from app.kubernetes.events import Event, Pod
from app.kubernetes.lifecycle import Occurrence, Reason
from tests.docs.consoles import lines_for
from tests.docs.markdown import Page
from tests.helm.chart import PRODUCTION_FILE, ROOT, VALUES, helm_program, kubectl_program
from tests.helm.cluster import Cluster, check_members, running_cluster
from tests.support import yaml_texts
from tests.support.needs import installed

pytestmark = pytest.mark.system

LINES = list(dict.fromkeys(line.text for line in lines_for("tests/helm/test_commands.py")))
RELEASE = ("daemonsets", "peerd-ns", "peerd")
DEFAULT_HOSTS = {host.removeprefix("https://") for host in VALUES["peerd"]["hosts"]}


class Administrator:
    """Runs the commands of the pages in a shell, in any order.

    Attributes:
        remaining: the commands that have not run yet.
    """

    def __init__(self, cluster: Cluster, folder: Path, lines: Iterable[str]) -> None:
        self.remaining = list(lines)
        self._cluster = cluster
        # Commands create files, so they run in another folder, with a link to the chart.
        self._folder = folder
        (folder / "deploy").symlink_to(ROOT / "deploy")
        installed("serf", "serf")
        programs = (helm_program().parent, kubectl_program().parent, Path(sys.executable).parent)
        self._path = ":".join([*map(str, programs), os.environ["PATH"]])

    def run(self, text: str, arguments: str = "", *, code: int = 0) -> str:
        """Run the first remaining command that contains `text`, with further arguments.

        Returns its output. Fails if the exit code is not `code`.
        """
        line = next(line for line in self.remaining if text in line)
        self.remaining.remove(line)
        return self.shell(f"{line} {arguments}", code=code)

    def shell(self, command: str, *, code: int = 0) -> str:
        environ = {"PATH": self._path, "CHART": "./deploy/helm", "VERSION": __version__}
        done = self._cluster.run("bash", "-euc", command, folder=self._folder, **environ)
        assert done.returncode == code, f"{command}: exit {done.returncode}\n{done.stdout}\n{done.stderr}"
        return done.stdout + done.stderr


@pytest.fixture
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running_cluster(tmp_path_factory.mktemp("cluster"), missing=()) as cluster:
        yield cluster


def uses_own_ca(line: str) -> bool:
    """Whether a command is in the section on own certificates, which needs a new cluster."""
    return any(arguments in line for arguments in ("create ", "label ", "certs init", "gitops.yaml"))


def is_for_production(line: str) -> bool:
    """Whether a command installs the production values, which needs a new cluster."""
    return "production.yaml" in line


def mirrored_registries(cluster: Cluster) -> list[set[str]]:
    """The registries with mirror files, for each node."""
    return [set(cluster.mirror_files(name)) for name in cluster.hosts]


def test_commands_for_own_certificates(cluster: Cluster, tmp_path: Path) -> None:
    administrator = Administrator(cluster, tmp_path, filter(uses_own_ca, LINES))
    (tmp_path / "gitops.yaml").write_text(Page.named("docs/gitops.md").blocks("yaml")[0])
    for command in list(administrator.remaining):
        administrator.run(command)
    for name in cluster.hosts:
        issued = cluster.node(name).root / "pods" / "peerd" / "tls"
        administrator.shell(f"openssl verify -CAfile ca/ca.crt {issued}/{name}.crt")
    namespace = cluster.api.get(("namespaces", "", "peerd-ns"))
    assert namespace is not None
    assert namespace["metadata"]["labels"] == {"pod-security.kubernetes.io/enforce": "privileged"}
    assert administrator.remaining == []
    assert cluster.api.get(("secrets", "peerd-ns", "peerd-ca")) is None
    files = mirrored_registries(cluster)
    assert all(files)
    administrator.shell("helm template peerd ./deploy/helm -f gitops.yaml | kubectl delete --wait=false -f -")
    assert cluster.programs == {}
    assert mirrored_registries(cluster) == files


def test_commands_for_production(cluster: Cluster, tmp_path: Path) -> None:
    administrator = Administrator(cluster, tmp_path, filter(is_for_production, LINES))
    shutil.copy(PRODUCTION_FILE, tmp_path / "production.yaml")
    administrator.run("helm install")
    assert administrator.remaining == []
    check_members(cluster)
    assert mirrored_registries(cluster) == [DEFAULT_HOSTS] * 2
    for name in cluster.hosts:
        assert cluster.ask(name, "http://127.0.0.1:30000/api/v1/status")[1]["cache"]["quota_bytes"] == 30 << 30
    for resource, name in (("cronjobs", "peerd-taint"), ("podmonitors", "peerd"), ("prometheusrules", "peerd")):
        assert cluster.api.get((resource, "peerd-ns", name)) is not None


def test_commands_from_install_to_uninstall(cluster: Cluster, tmp_path: Path) -> None:
    lines = [line for line in LINES if not uses_own_ca(line) and not is_for_production(line)]
    administrator = Administrator(cluster, tmp_path, lines)
    administrator.run("helm install")
    assert "successfully rolled out" in administrator.run("rollout status")
    assert "16.0 MiB came from other nodes" in administrator.run("peerd selftest", code=1), (
        "containerd does not run in this test"
    )
    findings = administrator.run("peerd status --cluster")
    assert "name its socket with peerd.containerd.socket" in findings
    assert "reported by node-1" in findings
    assert "reported by node-2" in findings
    assert "2 members alive" in administrator.run("peerd doctor", code=1)
    assert mirrored_registries(cluster) == [{"registry.example", *DEFAULT_HOSTS}] * 2

    programs = dict(cluster.programs)
    values = Page.named("docs/registries.md").blocks("yaml")[0]
    hosts = set(yaml_texts.parse(values)["peerd"]["hosts"])
    (tmp_path / "values.yaml").write_text(values)
    (upgrade,) = (line for line in LINES if "helm upgrade" in line)
    administrator.run("helm upgrade", "--set peerd.image.ref=registry.example/peerd:earlier")
    assert all(cluster.programs[name] is not programs[name] for name in cluster.hosts)
    assert mirrored_registries(cluster) == [hosts] * 2

    administrator.run("debug POD")

    # Both steps of `helm uninstall` have this time-out. Only the second one should exceed it.
    (tmp_path / "values.yaml").write_text(Page.named("docs/upgrading.md").blocks("yaml")[0])
    administrator.shell(f"{upgrade} --set peerd.uninstall.timeoutSeconds=20")
    release = cluster.api.get(RELEASE)
    assert release is not None
    (container,) = release["spec"]["template"]["spec"]["containers"]
    assert container["image"] == "registry.example/peerd:0.6.0"
    assert cluster.debug_images == dict.fromkeys(cluster.hosts, container["image"]), "nodes have pulled it before"
    assert mirrored_registries(cluster) == [hosts] * 2, "previous values are kept"
    programs = dict(cluster.programs)
    administrator.shell("kubectl -n peerd-ns rollout restart daemonset/peerd")
    assert all(cluster.programs[name] is not programs[name] for name in cluster.hosts)

    store_events(cluster)
    # The test's API server does not support tables.
    of_pods, connected = (
        administrator.run("get events", "--output=jsonpath={.items[*].reason}").split() for _ in range(2)
    )
    assert sorted(of_pods) == [Reason.CONNECTED] * 2 + [Reason.INITIALIZING] * 2
    assert connected == [Reason.CONNECTED] * 2

    edited = cluster.node("node-1").path("/etc/containerd/certs.d/docker.io/hosts.toml")
    original = edited.read_bytes()
    edited.write_bytes(b"\xff")
    assert "peerd-uninstall-wait" in administrator.run("helm uninstall", code=1), cluster.logs
    assert cluster.programs == {}
    log = administrator.run("logs -l app=peerd-restore")
    assert re.search(r"docker\.io: .*UTF-8", log)
    edited.write_bytes(original)
    administrator.shell("helm uninstall peerd")
    assert mirrored_registries(cluster) == [set(), set()]
    assert cluster.api.get(RELEASE) is None
    assert administrator.remaining == []


def store_events(cluster: Cluster) -> None:
    """Store the events that nodes would report. The nodes of this cluster have no service account."""
    now = datetime.now(UTC)
    for name in cluster.hosts:
        pod = Pod(f"peerd-{name}", "peerd-ns", None, name)
        for reason in (Reason.INITIALIZING, Reason.CONNECTED):
            event = Event(reason.lower(), Occurrence(reason, "Normal", ""), 1, now, now)
            cluster.api.store(event.document(pod))
