"""A registry that takes seconds to answer: one node waits for it on behalf of all, and says so."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor

import pytest
from cachetools import LRUCache
from starlette.requests import Request

from app.content.digest import Digest
from app.peer_rpc.request_collapsing import ASK_AGAIN_SECONDS, _answering
from app.swarm.client.peer_client import CALL_SECONDS
from tests.conftest import Cluster
from tests.support.nodes import PATIENT
from tests.support.origin import Origin, file
from tests.support.virtual_time import in_virtual_time
from tests.upstream.conversation import Asked, Wire

TYPE = "application/vnd.oci.image.manifest.v1+json"
MANIFEST = json.dumps({"schemaVersion": 2, "mediaType": TYPE, "layers": []}).encode()
PATH = f"/v2/team/app/manifests/{Digest.of(MANIFEST)}"
UPSTREAM_SECONDS = CALL_SECONDS + 0.5


async def manifest(asked: Asked, wire: Wire) -> None:
    await asyncio.sleep(UPSTREAM_SECONDS)
    await file(MANIFEST, Content_Type=TYPE, Docker_Content_Digest=str(Digest.of(MANIFEST)))(asked, wire)


@pytest.mark.system
def test_slow_registry_sends_a_manifest_once_for_all_nodes(cluster: Cluster, origin: Origin) -> None:
    nodes = cluster(4, "--registry", f"reg.test={origin.url}", *PATIENT)
    origin.at(PATH, manifest)
    with ThreadPoolExecutor(len(nodes)) as clients:
        for reply in clients.map(lambda node: node.ask(f"{PATH}?ns=reg.test"), nodes):
            assert (reply.status, reply.body) == (200, MANIFEST)
    methods = [asked.method for asked in origin.asked_for(PATH)]
    assert methods.count("HEAD") == len(nodes), "one for each pull"
    assert methods.count("GET") <= 2, "for its own client, and for all other nodes"


class Upstream:
    """Answers after some seconds, and counts its requests."""

    def __init__(self, seconds: float) -> None:
        self.asked = 0
        self._seconds = seconds

    async def answer(self, _question: object) -> bytes:
        self.asked += 1
        await asyncio.sleep(self._seconds)
        return b"answer"


def question() -> tuple[Request, bytes]:
    return Request({"type": "http"}), json.dumps({"registry": "reg.test", "repository": "team/app", "hops": 0}).encode()


@in_virtual_time
async def test_response_is_202_while_upstream_is_slow() -> None:
    upstream = Upstream(2.5 * ASK_AGAIN_SECONDS)
    handler = _answering(upstream.answer, LRUCache(1))
    for asked in (1, 2):
        statuses = [(await handler(*question())).status_code for _ in range(3)]
        assert statuses == [202, 202, 200]
        assert upstream.asked == asked
