"""`peerd selftest`: whether nodes share a test file, and the errors if they do not."""

import json
import socket
from pathlib import Path
from unittest.mock import Mock

import pytest

from app.cli.commands import selftest
from app.errors import Unobtainable
from tests.cli.conftest import Peerd
from tests.conftest import Cluster
from tests.support.certificates import certify
from tests.support.nodes import PATIENT, AtLeast
from tests.support.ports import free_port


@pytest.fixture
def option() -> str:
    return f"selftest.test=http://127.0.0.1:{free_port('127.0.0.1')}"


@pytest.mark.system
def test_other_nodes_get_the_file_from_peers(peerd: Peerd, cluster: Cluster, option: str) -> None:
    nodes = cluster(3, "--registry", option, *PATIENT)
    run = peerd("selftest", "--node", f"http://{nodes[0].netloc}", "--registry", option)
    assert run.exit_code == 0, run.output
    assert run.stdout.count("16.0 MiB from other nodes") == 2
    assert "Sharing works: 32.0 MiB came from other nodes." in run.stdout
    for node in nodes[1:]:
        node.wait_for_metric("peerd_received_bytes_total", AtLeast(16 << 20), source="peer")
    assert nodes[0].metric("peerd_received_bytes_total", source="peer") == 0
    for node in nodes:
        node.wait_for_metric("peerd_cache_bytes", 0)
    savings = json.loads(nodes[0].ask("/api/v1/savings").body)
    assert (savings["delivered_bytes"], savings["upstream_bytes"]) == (0, 0)
    assert nodes[0].metric("peerd_upstream_bytes_total") == 0
    nodes[0].wait_for_metric("peerd_received_bytes_total", 16 << 20, source="upstream")


@pytest.mark.system
def test_containerd_that_does_not_use_the_node_is_reported(
    peerd: Peerd, cluster: Cluster, option: str, tmp_path: Path
) -> None:
    hosts = ("--hosts", "ghcr.io", "--hosts-dir", str(tmp_path), "--containerd-socket", str(tmp_path / "absent"))
    nodes = cluster(2, "--registry", option, *hosts, *PATIENT)
    url = f"http://{nodes[0].netloc}"
    nodes[0].program.wait_for_log("does not ask this node")
    run = peerd("selftest", "--node", url, "--registry", option)
    assert "Sharing works" in run.stdout
    assert run.exit_code == 1
    assert "failed   containerd: no response at" in run.stdout


@pytest.mark.system
def test_file_is_removed_only_with_the_key_of_the_node(
    peerd: Peerd, cluster: Cluster, option: str, tmp_path: Path
) -> None:
    trust = list(certify(tmp_path, {"node-1": "127.0.0.1", "node-2": "127.0.0.2"}).values())
    nodes = cluster(2, "--registry", option, trust=trust)
    config = tmp_path / "peerd.yaml"
    files = {"tls-ca": "ca.crt", "tls-cert": "node-1.crt", "tls-key": "node-1.key"}
    config.write_text("".join(f"{name}: {tmp_path / file}\n" for name, file in files.items()))
    words = ("selftest", "--node", f"http://{nodes[0].netloc}", "--registry", option)

    assert "stays cached" not in peerd(*words, "--config", str(config)).stderr
    nodes[1].wait_for_metric("peerd_cache_bytes", 0)
    assert "stays cached: a purge on all nodes needs proof" in peerd(*words).stderr


@pytest.mark.system
def test_single_node_cannot_share(peerd: Peerd, cluster: Cluster, option: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(selftest, "_PEERS_SECONDS_MAX", 0.0)
    (node,) = cluster(1, "--registry", option)
    assert "add another one" in peerd("selftest", "--node", f"http://{node.netloc}", "--registry", option).error(1)


@pytest.mark.system
def test_error_names_the_cause_if_no_node_gets_the_file(peerd: Peerd, cluster: Cluster, option: str) -> None:
    """There is nothing to remove afterwards, which must not hide the cause."""
    nodes = cluster(2)
    with socket.create_server(("127.0.0.1", int(option.rpartition(":")[2]))):
        error = peerd("selftest", "--node", f"http://{nodes[0].netloc}", "--registry", option).error(1)
    assert "Address already in use; free the port" in error


def test_node_without_a_peer_does_not_blame_the_address_of_the_command() -> None:
    error = "127.0.0.1:5007 cannot be reached"
    nodes = [Mock(state="failed", error=error, done_bytes=0) for _ in range(2)]
    nodes[0].name, nodes[1].name = "a", "b"
    with pytest.raises(Unobtainable, match=f"a failed: {error}\nb failed: no peer sent it the file\n"):
        selftest._report(Mock(nodes=nodes), 0, 5007)


def test_missing_option_is_named(peerd: Peerd) -> None:
    assert "--registry selftest.test=http://127.0.0.1:5007" in peerd("selftest").error(2)
