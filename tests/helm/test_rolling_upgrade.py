"""A rolling upgrade from the released chart and program. Meanwhile, nodes of both versions form one cluster."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.helm.chart import CHART, Document, environment, peerd_of, template
from tests.helm.cluster import Cluster, check_members, running_cluster
from tests.support import yaml_texts
from tests.support.releases import RELEASES

pytestmark = pytest.mark.system

IMAGE = "peerd:released"


def test_rolling_upgrade_keeps_one_cluster(tmp_path: Path) -> None:
    released = RELEASES["0.1.0"].tree
    with running_cluster(tmp_path, missing=()) as cluster:
        cluster.images[IMAGE] = released
        cluster.helm("install", "peerd", released / "deploy/helm", "--set", f"peerd.image.ref={IMAGE}")
        check_members(cluster)
        serf_ports = {name: serf_port(cluster, name) for name in cluster.hosts}
        assert set(serf_ports.values()) == {7946}
        check_reused_values(cluster)

        def after_replacement(name: str) -> None:
            check_members(cluster)
            serf_ports[name] = serf_port(cluster, name)

        cluster.on_replaced = after_replacement
        cluster.helm("upgrade", "peerd", CHART, "--force", "--set", "peerd.image.ref=peerd:local")
        assert set(serf_ports.values()) == {5003}
        check_members(cluster)


@pytest.mark.parametrize("version", ["0.1.0", "0.1.1"])
def test_reused_values_of_released_chart(tmp_path: Path, version: str) -> None:
    released = RELEASES[version].tree
    chart = tmp_path / "chart"
    shutil.copytree(CHART, chart)
    shutil.copy(released / "deploy/helm/values.yaml", chart)
    daemon_set = peerd_of(template(chart, values={"peerd": {"serf": {"rpcAddr": "127.0.0.1:7373"}}}))
    secrets = [one["secret"] for one in daemon_set["spec"]["template"]["spec"]["volumes"] if "secret" in one]
    assert {secret["secretName"] for secret in secrets} == {"peerd-ca"}


def test_reused_values_keep_their_meaning(tmp_path: Path) -> None:
    """With `--reuse-values`, values that a release does not have are absent, unless they are set."""
    released = RELEASES["0.1.1"].tree
    chart = tmp_path / "chart"
    shutil.copytree(CHART, chart)
    shutil.copy(released / "deploy/helm/values.yaml", chart)

    before = template(released / "deploy/helm")
    after = template(chart, "--set", "peerd.uninstall.restoreHosts=always")  # The hooks of a real upgrade.
    # An empty list of kept content is always mounted, so that the first entry needs no restart.
    added = {"PEERD_KEEP_FILE": "/run/peerd/keep/keep.yaml"}
    added |= {"HELM_RELEASE_NAME": "peerd", "HELM_RELEASE_NAMESPACE": "default", "HELM_VALUES_PATH": "peerd"}
    added["POD_IMAGE"] = peerd_of(after)["spec"]["template"]["spec"]["containers"][0]["image"]
    assert environment(after) == environment(before) | added
    assert peerd_of(after)["spec"]["updateStrategy"] == peerd_of(before)["spec"]["updateStrategy"]
    assert sorted(one["kind"] for one in after) == sorted(["ConfigMap", *(one["kind"] for one in before)])
    new = template(chart, "--set", "peerd.startupTaint.key=new,peerd.priorityClassName=system-node-critical")
    assert {"CronJob", "ResourceQuota"} <= {one["kind"] for one in new}


def serf_port(cluster: Cluster, name: str) -> int:
    """The port of a node's Serf agent."""
    run = subprocess.run(cluster.hosts[name].command("ss", "-Hlunp"), check=True, capture_output=True, text=True)
    (line,) = (line for line in run.stdout.splitlines() if '"serf"' in line)
    return int(line.split()[3].rpartition(":")[2])


def check_reused_values(cluster: Cluster) -> None:
    """Check that `--reuse-values` keeps the previous chart's defaults, and `--reset-then-reuse-values` does not."""
    reused = dry_run_upgrade(cluster, "--reuse-values")
    options = environment(reused)
    assert (options["PEERD_SERF_BIND"], options["PEERD_JOIN"]) == ("0.0.0.0:7946", "peerd-members.peerd-ns.svc:7946")
    assert "PEERD_SERF_PREVIOUS_PORT" not in options
    reset = dry_run_upgrade(cluster, "--reset-then-reuse-values")
    options = environment(reset)
    assert (options["PEERD_SERF_BIND"], options["PEERD_SERF_PREVIOUS_PORT"]) == ("0.0.0.0:5003", "7946")
    for documents in (reused, reset):
        (container,) = peerd_of(documents)["spec"]["template"]["spec"]["containers"]
        assert container["image"] == IMAGE


def dry_run_upgrade(cluster: Cluster, *arguments: str) -> list[Document]:
    """The objects after an upgrade with these options."""
    run = cluster.helm("upgrade", "peerd", CHART, "--dry-run=server", *arguments)
    manifest = run.stdout.partition("\nMANIFEST:\n")[2].partition("\nNOTES:\n")[0]
    return yaml_texts.parse_all(manifest)
