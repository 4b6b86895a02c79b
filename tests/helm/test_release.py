"""A release from installation to removal, with Helm, two nodes and one that does not respond."""

import json
import re
import subprocess
import time
from functools import partial
from pathlib import Path

import click
import pytest

from app.cli import main
from tests.containerd.folders import write_files
from tests.helm.api_server import ADMINISTRATOR, Key
from tests.helm.chart import CHART
from tests.helm.cluster import MISSING_NODE, NODE_URL, Cluster, check_members, running_cluster
from tests.helm.values import DEFAULT_HOSTS
from tests.support.needs import installed
from tests.support.waiting import wait_until

pytestmark = pytest.mark.system

CA: Key = ("secrets", "peerd-ns", "peerd-ca")
SERF: Key = ("secrets", "peerd-ns", "peerd-serf")
CONTAINERD_CONFIG = """
version = 2
[plugins."io.containerd.grpc.v1.cri".registry]
config_path = "/etc/containerd/certs.d"
"""
ORIGINAL_FILE = '# my own\nserver = "https://ghcr.example"\n'


def secrets(cluster: Cluster) -> list[object]:
    return [document["data"] for key in (CA, SERF) if (document := cluster.api.get(key))]


def test_install_upgrade_uninstall(tmp_path: Path) -> None:
    with running_cluster(tmp_path) as cluster:
        before = cluster.api.keys()
        for node in cluster.hosts:
            files = {"certs.d/ghcr.io/hosts.toml": ORIGINAL_FILE, "config.toml": CONTAINERD_CONFIG}
            write_files(cluster.node(node).path("/etc/containerd"), files)

        check_install(cluster)
        check_upgrade(cluster)
        check_uninstall(cluster, before)


def check_install(cluster: Cluster) -> None:
    """Check that nodes answer the kubelet's probes, trust each other by the chart's CA, and have mirror files."""
    notes = cluster.helm("install", "peerd", CHART).stdout.partition("NOTES:")[2]
    daemon_set = cluster.api.get(("daemonsets", "peerd-ns", "peerd"))
    assert daemon_set is not None
    for name, host in cluster.hosts.items():
        for probe in ("startup", "liveness"):
            wait_until(partial(cluster.probe, name, probe, daemon_set), probe)
        assert cluster.ask(name, f"http://{host.address}:5004/readyz")[0] == 200
        status = cluster.ask(name, f"{NODE_URL}/api/v1/status")[1]
        assert (status["node"]["name"], status["node"]["membership"]) == (name, "serf")
        files = cluster.mirror_files(name)
        assert set(files) == DEFAULT_HOSTS
        assert all(NODE_URL in text for text in files.values())
        assert "# my own" in files["ghcr.io"]
    check_members(cluster)
    check_doctor(cluster)
    one, other = cluster.hosts
    with pytest.raises(ConnectionRefusedError):  # Another node must not reach the client endpoint.
        cluster.ask(one, f"http://{cluster.hosts[other].address}:30000/v2/")
    certificates = cluster.node(one).root / "pods" / "peerd" / "tls"
    assert {path.name: path.stat().st_mode & 0o777 for path in certificates.rglob("*.*")} == {
        f"{one}.crt": 0o644,
        f"{one}.key": 0o600,
        "ca.crt": 0o644,
    }
    slow_clock = int(time.time()) - 3600
    arguments = [
        "verify",
        "-attime",
        str(slow_clock),
        "-CAfile",
        certificates / "ca" / "ca.crt",
        certificates / f"{one}.crt",
    ]
    subprocess.run([installed("openssl", "openssl"), *arguments], check=True)
    for wanted in (
        "THE IMAGE is peerd:local",
        "kubectl -n peerd-ns rollout status daemonset/peerd",
        f"{NODE_URL}/blobs",
        "5005 and 5002 (TCP), 5003 (TCP and UDP)",
        "Mirrored registries: mcr.microsoft.com ghcr.io docker.io",
        "  - https://public.ecr.aws\n  - _default\n",
        "port-forward daemonset/peerd 30000",
    ):
        assert wanted in notes
    assert "DISK PRESSURE" not in notes
    named = re.findall(r" -- peerd (\w+)", notes)
    assert set(named) == {"doctor", "selftest", "status"}
    assert all(main.get_command(click.Context(main), name) for name in named)


def check_doctor(cluster: Cluster) -> None:
    """Check that commands by `kubectl exec` have the options of the node.

    containerd does not run, and the clock may not be synchronised.
    """
    for name in cluster.hosts:
        findings = json.loads(cluster.execute(name, "peerd", "doctor", "--json"))
        ok_subjects = {one["subject"] for one in findings if one["verdict"] == "ok"}
        assert {
            "config_path",
            "mirror of ghcr.io",
            "mirror door",
            "node",
            "peer port",
            "gossip port",
            "certificate",
        } <= ok_subjects
        assert "2 members alive" in str(findings)


def check_upgrade(cluster: Cluster) -> None:
    """Check that an upgrade keeps the secrets, and replaces each node's process after a regular end."""
    secrets_before, programs = secrets(cluster), dict(cluster.programs)
    assert len(secrets_before) == 2
    # With --force, Helm replaces objects instead of patching them.
    given = ("--set", "peerd.logFormat=text", "--set", "peerd.hosts=docker.io")
    given += ("--set", "peerd.takeOver=true", "--set", "peerd.priorityClassName=")
    assert "UNDER DISK PRESSURE" in cluster.helm("upgrade", "peerd", CHART, "--force", *given).stdout
    assert secrets(cluster) == secrets_before
    check_members(cluster)
    for name in cluster.hosts:
        assert cluster.programs[name] is not programs[name]
        assert not cluster.programs[name].tail().splitlines()[-1].startswith("{")


def check_uninstall(cluster: Cluster, before: set[Key]) -> None:
    """Check that uninstalling stops peerd, then restores the files on every ready node, then deletes the objects."""
    started = len(cluster.api.requests)
    cluster.helm("uninstall", "peerd")
    assert cluster.programs == {}
    assert [cluster.mirror_files(name) for name in cluster.hosts] == [{"ghcr.io": ORIGINAL_FILE}] * 2
    left = {key for key in cluster.api.keys() - before if key[0] != "pods" or MISSING_NODE not in key[2]}
    assert left == set()
    assert cluster.api.refused == []
    # The order of the requests to the API server.
    requests = cluster.api.requests[started:]
    account = "system:serviceaccount:peerd-ns:peerd-uninstaller"
    stopped = requests.index((account, "delete", "/apis/apps/v1/namespaces/peerd-ns/daemonsets/peerd"))
    restored = requests.index((ADMINISTRATOR, "create", "/apis/apps/v1/namespaces/peerd-ns/daemonsets"))
    deleted = requests.index((ADMINISTRATOR, "delete", "/api/v1/namespaces/peerd-ns/services/peerd-members"))
    assert stopped < restored < deleted
    for step in ("stop", "wait"):
        assert f"skipped {MISSING_NODE}, because it is not ready" in cluster.logs[f"peerd-uninstall-{step}"]
    assert "not restored yet: none" in cluster.logs["peerd-uninstall-wait"]
    assert json.dumps(requests).count("/jobs") >= 4
