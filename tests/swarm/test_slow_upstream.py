"""A registry that takes seconds to answer: the first node waits for it, and the others for that node."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from app.content.digest import Digest
from app.swarm.client.peer_client import CALL_SECONDS
from tests.conftest import Cluster
from tests.support.nodes import PATIENT
from tests.support.origin import Origin, manifest_file
from tests.upstream.conversation import Asked, Wire

TYPE = "application/vnd.oci.image.manifest.v1+json"
MANIFEST = json.dumps({"schemaVersion": 2, "mediaType": TYPE, "layers": []}).encode()
PATH = f"/v2/team/app/manifests/{Digest.of(MANIFEST)}"
UPSTREAM_SECONDS = CALL_SECONDS + 0.5


async def manifest(asked: Asked, wire: Wire) -> None:
    await asyncio.sleep(UPSTREAM_SECONDS)
    await manifest_file(MANIFEST)(asked, wire)


@pytest.mark.system
def test_slow_registry_sends_a_manifest_once_for_all_nodes(cluster: Cluster, origin: Origin) -> None:
    nodes = cluster(4, "--registry", f"reg.test={origin.url}", *PATIENT)
    origin.at(PATH, manifest)
    with ThreadPoolExecutor(len(nodes)) as clients:
        for reply in clients.map(lambda node: node.ask(f"{PATH}?ns=reg.test"), nodes):
            assert (reply.status, reply.body) == (200, MANIFEST)
    methods = [asked.method for asked in origin.asked_for(PATH)]
    assert len(methods) == len(nodes), "one for each pull"
    assert methods.count("GET") == 1
