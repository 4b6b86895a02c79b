"""How many requests upstream gets when many nodes with `--trust-peer-tags` resolve a tag at the same time."""

import asyncio
import json
import signal
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import pytest

from app.content.digest import Digest
from app.content.names import Name
from app.swarm.policy.owners import Rendezvous, chunk_hash
from peerd_gossip import Member
from tests.conftest import Cluster
from tests.support.nodes import Node
from tests.support.origin import Origin, file
from tests.upstream.conversation import Asked, Wire

pytestmark = pytest.mark.stress

NODES = 5
ASKED_MAX = 2
"""The tag's home asks upstream once for its own client, and once for all other nodes."""

AS_CONTAINERD = {"Cache-Control": "max-stale=0"}
"""For other clients, each node that has waited for a second also probes the registry, to find out whether it is
down."""

TYPE = "application/vnd.oci.image.manifest.v1+json"
MANIFEST = json.dumps({"schemaVersion": 2, "mediaType": TYPE, "layers": []}).encode()
DIGEST = str(Digest.of(MANIFEST, "sha256"))
REGISTRY, REPOSITORY = "reg.test", "team/app"


async def manifest(asked: Asked, wire: Wire) -> None:
    await asyncio.sleep(0.5)  # All nodes must send their request before the first response.
    await file(MANIFEST, Docker_Content_Digest=DIGEST, Content_Type=TYPE)(asked, wire)


@pytest.fixture(scope="module")
def nodes(cluster: Cluster, origin: Origin) -> list[Node]:
    origin.at(f"/v2/{REPOSITORY}/manifests/{DIGEST}", manifest)
    return cluster(NODES, "--registry", f"{REGISTRY}={origin.url}", "--trust-peer-tags", "--tag-ttl=30s")


def asked_for(tag: str, nodes: Sequence[Node], origin: Origin) -> int:
    """Request the manifest from all these nodes. Returns how many requests upstream has received."""
    path = f"/v2/{REPOSITORY}/manifests/{tag}"
    origin.at(path, manifest)
    with ThreadPoolExecutor(len(nodes)) as clients:
        for reply in clients.map(lambda node: node.ask(f"{path}?ns={REGISTRY}", headers=AS_CONTAINERD), nodes):
            assert (reply.status, reply.body) == (200, MANIFEST)
    return len(origin.asked_for(path))


def test_one_node_asks_upstream_for_all(nodes: list[Node], origin: Origin) -> None:
    assert asked_for("one", nodes, origin) <= ASKED_MAX


def test_another_node_asks_upstream_if_owner_is_dead(nodes: list[Node], origin: Origin) -> None:
    tag = "another"
    name = Name.of_tag(REGISTRY, REPOSITORY, tag)
    members = Rendezvous(Member(node.name, 1, f"{node.host}:1", f"{node.host}:2") for node in nodes)
    [owner, *_] = members.order(chunk_hash(name.identity, 0), zone=None)
    [dies] = [node for node in nodes if node.name == owner.name]
    dies.program.end(signal.SIGKILL)
    try:
        assert asked_for(tag, [node for node in nodes if node is not dies], origin) <= ASKED_MAX
    finally:
        dies.program.start_again()
