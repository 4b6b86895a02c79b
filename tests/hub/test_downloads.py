"""The real client downloads models through three nodes."""

import hashlib
import json
import random
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.hub.conftest import REAL_MODEL, options
from tests.support.hub import Hub
from tests.support.hub_client import Client, ClientError, contents
from tests.support.nodes import INSECURE, PATIENT, Node, end_node, joining, start_node, wait_until_agreed

pytestmark = pytest.mark.system

RNG = random.Random(28)
MODEL = {
    "config.json": b'{"model_type": "bert"}',
    "README.md": b"# A model\n",
    "1_Pooling/config.json": b"{}",
    "vocab.txt": b"word\n" * 5_000,
    "model.safetensors": RNG.randbytes(5 << 20),
    "onnx/model.onnx": RNG.randbytes(1_500_000),
    "empty.txt": b"",
}
LARGE = ("model.safetensors", "onnx/model.onnx")

Clients = Callable[..., Client]


@pytest.mark.smoke
def test_model_is_downloaded_once_and_served_without_hub(
    hub: Hub, patient_nodes: list[Node], client: Clients, tmp_path: Path
) -> None:
    commit = hub.repository("org/model").push(MODEL)
    calls = [client(node).begin("snapshot_download", repo_id="org/model") for node in patient_nodes]
    for call in calls:
        folder = call.result()
        assert Path(folder).name == commit
        assert contents(folder) == MODEL
    for path in LARGE:
        assert 1 <= hub.copies(MODEL[path]) <= 1.05, path
    assert not [target for _, target, _ in hub.requests if "xet" in target]
    images = [json.loads(node.ask("/api/v1/images").body)["images"] for node in patient_nodes]
    assert {image["name"] for one in images for image in one} == {f"{hub.url.removeprefix('http://')}/org/model"}

    hub.stop()
    own = [*INSECURE, *joining(patient_nodes[0], "static"), *options(hub), *PATIENT]
    node = start_node(tmp_path, "node-4", "127.0.0.4", own)
    try:
        node.program.wait_until_ready()
        node.program.wait_until(lambda: node.sees_alive(4), "seeing 4 members alive")
        wait_until_agreed([*patient_nodes, node])
        folder = client(node).call("snapshot_download", repo_id="org/model")
    finally:
        end_node(node)
        hub.start()
    assert contents(folder) == MODEL


def test_second_pod_writes_no_file_to_a_shared_directory(hub: Hub, nodes: list[Node], client: Clients) -> None:
    hub.repository("org/shared").push({"model.safetensors": RNG.randbytes(1 << 20)})
    pod = client(nodes[0])
    weights = Path(pod.call("snapshot_download", repo_id="org/shared"), "model.safetensors")
    written_at = weights.stat().st_mtime_ns
    assert pod.call("snapshot_download", repo_id="org/shared") == str(weights.parent)
    assert weights.stat().st_mtime_ns == written_at


def test_real_model_is_unchanged(hub: Hub, nodes: list[Node], client: Clients, real_model: dict[str, bytes]) -> None:
    hub.repository(REAL_MODEL).push(real_model)
    folder = client(nodes[0]).call("snapshot_download", repo_id=REAL_MODEL)
    assert contents(folder) == real_model
    assert hub.copies(real_model["model.safetensors"]) == 1


@pytest.mark.smoke
def test_gated_repository_requires_accepted_token(hub: Hub, patient_nodes: list[Node], client: Clients) -> None:
    weights = RNG.randbytes(3 << 20)
    hub.repository("org/gated", tokens=frozenset({"hf_right"})).push({"config.json": b"{}", "w.bin": weights})
    for node in patient_nodes[:2]:
        folder = client(node, "hf_right").call("snapshot_download", repo_id="org/gated")
        assert contents(folder) == {"config.json": b"{}", "w.bin": weights}
    assert hub.copies(weights) == 1

    for token, status in ((None, 401), ("hf_wrong", 403)):
        with pytest.raises(ClientError, match="Access to model org/gated is restricted") as error:
            client(patient_nodes[0], token).call("hf_hub_download", repo_id="org/gated", filename="w.bin")
        assert error.value.name == "GatedRepoError"
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        for node in patient_nodes:
            reply = node.ask("/hf/org/gated/resolve/main/w.bin", method="HEAD", headers=headers)
            assert (reply.status, reply.headers["x-error-code"]) == (status, "GatedRepo")
            assert reply.headers["x-error-message"] == "Access to model org/gated is restricted."
    digest, registry = hashlib.sha256(weights).hexdigest(), hub.url.removeprefix("http://")
    for node in patient_nodes:
        assert node.ask(f"/v2/org/gated/blobs/sha256:{digest}?ns={registry}").status == 404
        assert node.ask(f"/blobs/{hub.url}/org/gated/resolve/main/w.bin").status == 401


def test_public_readme_of_gated_repository(hub: Hub, nodes: list[Node], client: Clients) -> None:
    files = {"README.md": b"# Gated", "config.json": b"{}"}
    hub.repository("org/readable", tokens=frozenset({"hf_right"})).push(files)
    assert nodes[0].ask("/hf/org/readable/resolve/main/README.md").body == files["README.md"]
    assert contents(client(nodes[0], "hf_right").call("snapshot_download", repo_id="org/readable")) == files
    assert nodes[0].ask("/hf/org/readable/resolve/main/config.json").status == 401
    assert b"org/readable" not in nodes[0].ask("/api/v1/items").body, "the README alone is not the model"


def test_files_hidden_by_404(hub: Hub, nodes: list[Node]) -> None:
    hub.repository("org/hidden", tokens=frozenset({"hf_right"}), hides_files=True).push({"config.json": b"secret"})

    def read(token: str) -> tuple[int, bytes]:
        reply = nodes[0].ask("/hf/org/hidden/resolve/main/config.json", headers={"Authorization": f"Bearer {token}"})
        return reply.status, reply.body

    assert read("hf_right") == (200, b"secret")
    assert read("hf_wrong")[0] == 404
    assert read("hf_right") == (200, b"secret")
