"""The guides for production, files, models and outages, with the values and the pods of their pages."""

import hashlib
import json
import shutil
from pathlib import Path

import pytest

from tests.containerd.folders import write_files
from tests.docs.markdown import Page
from tests.e2e.cluster import STEP_SECONDS, Cluster
from tests.e2e.images import CLIENTS, MACHINE_IMAGE
from tests.e2e.installation import ALL_AT_ONCE, TAINT, Installation
from tests.e2e.nodes import Node
from tests.e2e.pods import Pod, container, run_on, spec
from tests.e2e.upstreams import FILE, FILE_SERVER, MIB, TOKEN_SERVER, Upstreams, app_image
from tests.helm.chart import PRODUCTION_FILE, Document
from tests.support import made, yaml_texts
from tests.support.registry import PASSWORD, USER

FILE_VALUES, FILE_POD = Page.named("docs/files.md").blocks("yaml")[:2]
MODEL_VALUES, MODEL_ENVIRONMENT = Page.named("docs/models.md").blocks("yaml")[:2]
(AIR_GAP_VALUES,) = Page.named("docs/outages.md").blocks("yaml")
(PROVIDER_VALUES,) = (
    one for one in Page.named("docs/registries.md").blocks("yaml") if "credentialProvider: eks" in one
)

PRIVATE_IMAGES = ("ghcr.io/acme/private:1", "public.ecr.aws/acme/basic:1")
"""Behind a token server, and behind a password."""

WEIGHTS = made.content("weights", 16 * MIB)
LOAD_MODEL = """
import hashlib, pathlib, huggingface_hub
folder = huggingface_hub.snapshot_download("org/model")
print(hashlib.sha256(pathlib.Path(folder, "model.safetensors").read_bytes()).hexdigest())
"""


def load_model(cluster: Cluster, nodes: list[Node]) -> None:
    loader = spec(CLIENTS[0], command=["python3", "-c", LOAD_MODEL], **yaml_texts.parse(MODEL_ENVIRONMENT))
    for pod in run_on(cluster, nodes, loader):
        assert hashlib.sha256(WEIGHTS).hexdigest() in cluster.shell(f"kubectl logs {pod.name}")


def with_pull_secret(cluster: Cluster, image: str) -> Document:
    """A pod, after creating its secret. Without `Always`, the kubelet gives an image that it has to any pod."""
    registry = image.partition("/")[0]
    login = f"--docker-server={registry} --docker-username={USER} --docker-password={PASSWORD}"
    cluster.shell(f"kubectl create secret docker-registry {registry} {login}")
    return spec(image, imagePullPolicy="Always") | {"imagePullSecrets": [{"name": registry}]}


class TestGuides:
    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def _installed(cluster: Cluster, peerd: Installation, upstreams: Upstreams) -> None:
        shutil.copy(PRODUCTION_FILE, cluster.folder / "production.yaml")
        # The addresses of these pods and servers are neither private nor public, so peerd must be given them.
        upstream = {"allow": [FILE_SERVER, TOKEN_SERVER, upstreams.hub.address[0]], "hubs": {"hf": upstreams.hub.url}}
        upstream |= yaml_texts.parse(PROVIDER_VALUES)["peerd"]["upstream"]
        network = {"peerd": {"hubAllow": ["198.18.0.0/16"], "upstream": upstream}}
        values = {"files.yaml": FILE_VALUES, "models.yaml": MODEL_VALUES, "network.yaml": json.dumps(network)}
        write_files(cluster.folder, values)
        cluster.follow("docs/install.md", "helm install", f"--values {','.join(values)} {ALL_AT_ONCE}")
        cluster.follow("docs/install.md", "rollout status")
        assert "the disk is too small for a cache of 50.0 GiB" in cluster.follow("docs/install.md", "selftest")

    def test_files(self, cluster: Cluster, upstreams: Upstreams) -> None:
        image = upstreams.push("quay.io/prometheus/busybox:latest", 4 * MIB)
        download = yaml_texts.parse(FILE_POD)["spec"]
        # One more container keeps the volume, so that the test can read it.
        mounts = download["containers"][0]["volumeMounts"]
        download["containers"].append(container(CLIENTS[0], command=["sleep", "3600"], volumeMounts=mounts))
        for pod in [Pod(cluster, node, download) for node in cluster.nodes]:
            pod.wait_for("Completed", container="file")
            pod.wait_for("Completed", container="image")
            pod.wait_for("Running")
            hashes = cluster.shell(f"kubectl exec {pod.name} -c app -- sh -c 'sha256sum /data/*.txt /data/busybox/*'")
            assert f"{hashlib.sha256(FILE).hexdigest()}  /data/rfc9110.txt" in hashes
            assert f"{image.layer.removeprefix('sha256:')}  /data/busybox/" in hashes
        assert 1 <= sum(upstreams.file_bytes) / len(FILE) < 3, "three nodes have shared it"
        assert 1 <= image.copies() < 3

    def test_models(self, cluster: Cluster, peerd: Installation, upstreams: Upstreams) -> None:
        upstreams.hub.repository("org/model").push({"config.json": b"{}", "model.safetensors": WEIGHTS})
        load_model(cluster, cluster.nodes[:2])
        assert 1 <= upstreams.hub.copies(WEIGHTS) < 2, "two nodes have shared it"
        assert "hf://org/model@" in peerd.run("ls --cluster")
        with upstreams.outage():
            load_model(cluster, cluster.nodes[2:])

    def test_first_pod_of_a_new_node_pulls_from_peers(self, cluster: Cluster, upstreams: Upstreams) -> None:
        app = upstreams.push("quay.io/acme/scaled:1", 8 * MIB)
        run_on(cluster, cluster.nodes[:1], spec(app.name))
        with cluster.new_node(TAINT) as node:
            run_on(cluster, [node], spec(app.name))
        assert 1 <= app.copies() < 2

    def test_outage(self, cluster: Cluster, peerd: Installation, upstreams: Upstreams, images: Path) -> None:
        kept, pulled, unknown = (upstreams.push(f"quay.io/acme/{name}:1") for name in ("kept", "pulled", "unknown"))
        of_cloud = upstreams.push("gcr.io/acme/cloud:1")
        private = [with_pull_secret(cluster, upstreams.push(name).name) for name in PRIVATE_IMAGES]
        cluster.shell("kubectl create namespace other")
        peerd.apply(json.dumps({"peerd": {"keep": [kept.name, of_cloud.name]}}))
        for pod in [Pod(cluster, cluster.nodes[0], one) for one in (spec(pulled.name), *private)]:
            pod.wait_for("Completed")
        peerd.run(f"wait --timeout {STEP_SECONDS}s {kept.name} {of_cloud.name}")
        assert cluster.nodes[0].plugin_has_password()

        with upstreams.outage(), cluster.new_node(TAINT, preloaded=[images / MACHINE_IMAGE]) as node:
            without_secret = (spec(one.name) for one in (kept, pulled, of_cloud))
            for pod in [Pod(cluster, node, one) for one in (*without_secret, *private)]:
                pod.wait_for("Completed")
            assert not node.plugin_has_password()

            # The other namespace has no secrets of these names.
            denied = [Pod(cluster, place, one, "other") for place in (node, cluster.nodes[1]) for one in private]
            for pod in (*denied, Pod(cluster, cluster.nodes[1], spec(unknown.name))):
                pod.wait_for("ErrImagePull", "ImagePullBackOff")
        cluster.shell("kubectl delete namespace other --wait=false")

    def test_air_gap_keeps_containerd_from_the_registry(
        self, cluster: Cluster, peerd: Installation, upstreams: Upstreams, tmp_path: Path
    ) -> None:
        """The value also makes nodes share their imports."""
        first, *others = cluster.nodes
        name = "quay.io/acme/air-gapped:1"
        peerd.apply(AIR_GAP_VALUES)
        with upstreams.quay_failing() as clients:
            first.shell(f"ctr --namespace k8s.io images import {app_image(name).save(tmp_path / 'app.tar', name)}")
            run_on(cluster, others, spec(name))
        assert not any(client.startswith("containerd") for client in clients)
