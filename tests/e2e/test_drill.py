"""`peerd drill` in a cluster that ran before peerd was installed. New nodes show whether its verdicts are true."""

import json
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path

from tests.docs.markdown import Page
from tests.e2e.cluster import Cluster
from tests.e2e.images import MACHINE_IMAGE
from tests.e2e.installation import ALL_AT_ONCE, TAINT, Installation
from tests.e2e.nodes import Node
from tests.e2e.pods import SLEEP, Pod, container, spec
from tests.e2e.upstreams import TOKEN_SERVER, Upstreams, app_image
from tests.helm.chart import Document
from tests.support.registry import PASSWORD, USER

(DRILL,) = (one.strip() for one in Page.named("docs/outages.md").blocks("bash") if "peerd drill" in one)
HOSTS = "registry.example quay.io ghcr.io gcr.io public.ecr.aws"

IMAGES = {
    "early-public": "quay.io/drill/early:1",
    "early-private": "ghcr.io/drill/early:1",
    "discarded": "quay.io/drill/discarded:1",
    "with-init": "quay.io/drill/main:1",
    "basic": "public.ecr.aws/drill/basic:1",
    "rotated": "ghcr.io/drill/rotated:1",
    "cloud": "gcr.io/acme/cloud:drill",
    "lost": "quay.io/drill/lost:1",
    "moved": "quay.io/drill/moved:1",
    "unmirrored": "docker.io/drill/unmirrored:1",
}
INIT_IMAGE = "quay.io/drill/init:1"
WITH_SECRET = ("early-private", "basic", "rotated")

STEPS = {
    "discarded": "run the drill with --fetch",
    "lost": "run the drill with --fetch",
    "cloud": "give peerd a node credential, such as peerd.upstream.credentialProvider for a cloud login",
    "unmirrored": "add docker.io to peerd.hosts",
}
"""The workloads that the first drill cannot cover."""


def pod_of(name: str) -> Document:
    more = {"initContainers": [container(INIT_IMAGE, name="init")]} if name == "with-init" else {}
    secrets = [{"name": name}] if name in WITH_SECRET else []
    return spec(IMAGES[name], command=SLEEP) | more | {"imagePullSecrets": secrets}


class Workloads:
    """Ten Deployments of one pod each."""

    def __init__(self, cluster: Cluster, images: Path) -> None:
        self._cluster = cluster
        self._images = images

    def set_password(self, name: str, password: str) -> None:
        login = (
            f"--docker-server={IMAGES[name].partition('/')[0]} --docker-username={USER} --docker-password={password}"
        )
        create = f"kubectl create secret docker-registry {name} {login} --dry-run=client --output json"
        self._cluster.shell(f"{create} | kubectl apply --filename -")

    def deploy(self, nodes: dict[str, Node]) -> None:
        for name, node in nodes.items():
            labels = {"drill": name}
            placed = pod_of(name) | {"restartPolicy": "Always", "nodeSelector": {"kubernetes.io/hostname": node.name}}
            template = {"metadata": {"labels": labels}, "spec": placed | {"terminationGracePeriodSeconds": 0}}
            deployment = {"selector": {"matchLabels": labels}, "template": template}
            self._cluster.create(
                {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": deployment}
            )
        self._cluster.shell(f"kubectl wait deployments {' '.join(nodes)} --for condition=Available --timeout 240s")

    def drill(self, options: str = "", *, fails: bool = False) -> dict[str, str]:
        """The step for each workload that would not start."""
        self._cluster.shell(f"{DRILL} --json {options} >report", fails=fails)
        workloads = json.loads((self._cluster.folder / "report").read_text())["workloads"]
        ours = {one["name"]: one for one in workloads if one["namespace"] == "default"}
        assert ours.keys() == IMAGES.keys()
        return {name: one["images"][0]["step"] for name, one in ours.items() if not one["starts"]}

    def failing_in(self, outage: Callable[[], AbstractContextManager[None]]) -> set[str]:
        """The workloads whose pods do not start on a new node."""
        preloaded, ends = [self._images / MACHINE_IMAGE], {"Running", "ErrImagePull", "ImagePullBackOff"}
        with outage(), self._cluster.new_node(TAINT, preloaded, serializeImagePulls=False) as node:
            pods = {name: Pod(self._cluster, node, pod_of(name)) for name in IMAGES}
            wait = self._cluster.wait_until
            return {name for name, pod in pods.items() if wait(pod.state, name, holds=ends.__contains__) != "Running"}


def test_drill(cluster: Cluster, peerd: Installation, upstreams: Upstreams, images: Path) -> None:
    workloads, (first, second, third) = Workloads(cluster, images), cluster.nodes
    for image in (*IMAGES.values(), INIT_IMAGE):
        upstreams.push(image)
    upstreams.rights[f"{USER}:{PASSWORD}"].append("drill/early")
    upstreams.rights[f"{USER}:old"] = ["drill/rotated"]
    for name in WITH_SECRET:
        workloads.set_password(name, "old" if name == "rotated" else PASSWORD)

    with cluster.new_node("", discards_layers=True) as discarding:
        workloads.deploy({"early-public": first, "early-private": second, "discarded": discarding})
        allow = f"--set-json 'peerd.upstream.allow=[\"{TOKEN_SERVER}\"]'"
        peerd.install_for_production(f"--set 'peerd.hosts={HOSTS}' {allow} {ALL_AT_ONCE}")
        later = {"with-init": discarding, "basic": first, "rotated": second, "cloud": third, "moved": third}
        workloads.deploy(later | {"unmirrored": first})
        with cluster.new_node(TAINT) as leaving:
            workloads.deploy({"lost": leaving})
        upstreams.rights[f"{USER}:new"] = upstreams.rights.pop(f"{USER}:old")
        workloads.set_password("rotated", "new")
        app_image("the next release").publish(images / "data", "drill/moved", "1")

        assert workloads.drill(fails=True) == STEPS
        for outage in (upstreams.outage, upstreams.rate_limiting, upstreams.dropping_packets):
            assert workloads.failing_in(outage) == STEPS.keys(), outage.__name__

        values = {"hosts": f"{HOSTS} docker.io", "upstream": {"credentialProvider": "eks"}}
        peerd.apply(json.dumps({"peerd": values}))
        assert workloads.drill("--fetch") == {}
        assert workloads.failing_in(upstreams.outage) == set()
    cluster.shell(f"kubectl delete deployments {' '.join(IMAGES)}; kubectl delete secrets {' '.join(WITH_SECRET)}")
