"""A pod starts by a pipelined pull, with the manual's entry, the production values and a pull secret."""

import json
from functools import partial

import pytest

from app.prepare.arriving_layers import SHORT_OF_CPU
from tests.e2e.cluster import Cluster
from tests.e2e.installation import ALL_AT_ONCE, TAINT, Installation
from tests.e2e.pods import Pod, spec
from tests.e2e.upstreams import Upstreams
from tests.prepare.manual import ENTRY
from tests.support.registry import PASSWORD, USER


def test_large_private_image_is_pipelined_on_a_new_node(
    cluster: Cluster, peerd: Installation, upstreams: Upstreams
) -> None:
    peerd.install_for_production(ALL_AT_ONCE)
    image = upstreams.push("public.ecr.aws/acme/large:1", 48 << 20)
    login = f"--docker-server=public.ecr.aws --docker-username={USER} --docker-password={PASSWORD}"
    cluster.shell(f"kubectl create secret docker-registry large {login}")
    private = spec(image.name, imagePullPolicy="Always") | {"imagePullSecrets": [{"name": "large"}]}

    with cluster.new_node(TAINT, containerd=ENTRY) as new:
        for node, is_pipelined in ((new, True), (cluster.nodes[0], False)):
            Pod(cluster, node, private).wait_for("Completed")
            (pull,) = cluster.wait_until(
                partial(complete_pulls, peerd, node.name, image.name), f"{node.name} has recorded the pull"
            )
            pod = peerd.pods()[node.name]["metadata"]["name"]
            if is_pipelined and SHORT_OF_CPU in cluster.shell(f"kubectl -n peerd-ns logs {pod}"):
                pytest.skip("this machine is so busy that peerd has rightly left the pull to containerd")
            assert pull["pipelined"] == is_pipelined
            doctor = cluster.shell(f"kubectl -n peerd-ns exec {pod} -- peerd doctor || true")
            assert f"pipelining: {'on' if is_pipelined else 'off'}: " in doctor
        assert "pipelined: " in peerd.run("pulls --cluster large")
        assert image.copies() == pytest.approx(1, abs=0.02)
        Pod(cluster, new, spec(image.name, imagePullPolicy="Always")).wait_for("ErrImagePull", "ImagePullBackOff")


def complete_pulls(peerd: Installation, node: str, image: str) -> list[dict[str, object]]:
    pulls = json.loads(peerd.run(f"pulls --cluster --json {image}"))["pulls"]
    return [one for one in pulls if (one["node"], one["state"]) == (node, "complete")]
