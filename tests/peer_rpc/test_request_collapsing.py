"""Tests of which node asks a registry on behalf of the others, and how long they wait for it."""

import asyncio
import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import AsyncMock, Mock

import pytest
from pydantic import ValidationError

from app.access.rules.facts import PUBLIC, Contains, Outcome, Verdict
from app.cache.chunk_cache import ChunkCache
from app.cache.layout import Meta
from app.cache.small_content import store
from app.concurrency.threads import Threads
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.requester import Requester
from app.errors import BadRequest
from app.peer_rpc import request_collapsing
from app.peer_rpc.documents import Document, PartQuestion, location_fields
from app.peer_rpc.request_collapsing import CollapsingRoutes
from app.resolver.manifests import FoundManifest
from app.resolver.manifests import Manifests as RealManifests
from app.swarm.client.peer_client import Declined
from app.swarm.policy.replies import Reply, ReplyKind
from app.upstream.lookup_progress import LookupProgress, follow
from tests.peer_rpc.peers import AskingNode, PeerRequest, Respond, fail, last_owner_first, sending, served_by
from tests.support.virtual_time import in_virtual_time
from tests.swarm.members import Gossip

MANIFEST = ManifestInRegistry("reg.test", "team/app", Digest.of(b""), tag="v1", requester=Requester.NODE)
LAYER = BlobInRegistry("reg.test", "team/app", Digest.of(b""), requester=Requester.NODE)
NODES = last_owner_first(8, str(Digest.of(b"")))
OWNER = NODES[1]


def node_whose_peers(respond: Respond) -> AskingNode:
    return AskingNode(Gossip(NODES), respond)


@pytest.mark.parametrize(("delay", "asked"), [(0.1, 1), (2.0, 0)])
async def test_overloaded_nodes_are_asked_only_for_manifests(delay: float, asked: int) -> None:
    node = node_whose_peers(sending(Document()))
    for _ in range(8):
        node.client.delays.add(delay)
    await node.collapser.public_facts(MANIFEST)
    assert len(node.client.asked) == asked
    await node.collapser.manifest(MANIFEST)
    await node.collapser.public_facts(LAYER)
    assert len(node.client.asked) == asked + 2


@pytest.mark.parametrize("location", [MANIFEST, LAYER], ids=["manifest", "layer"])
async def test_owner_says_whether_a_digest_is_public(location: BlobInRegistry | ManifestInRegistry) -> None:
    facts = [Verdict(PUBLIC, Outcome.ALLOWED, 1), Contains("content", PUBLIC, 2, 1000, "host")]
    access = Mock(public_facts=AsyncMock(return_value=facts))
    node = node_whose_peers(served_by(CollapsingRoutes(float, Mock(), access, Mock()).routes))
    found = await node.collapser.public_facts(location)
    assert [replace(one, date=0) for one in found] == [replace(one, date=0) for one in facts]
    assert node.client.asked == [OWNER]
    access.public_facts.assert_awaited_once_with(location, alone=False)


async def test_the_next_owner_is_asked_for_manifests_while_the_first_is_silent() -> None:
    node = node_whose_peers(fail)
    for failed in (1, 2):
        assert await node.collapser.manifest(MANIFEST) is None
        assert len(node.client.asked) == len(node.ranking.skipped("names")) == failed, "another node each time"


@in_virtual_time
async def test_a_owner_that_waited_too_long_for_upstream_is_polled_less_for_a_while(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its connection to upstream may be broken.

    It is still asked, because upstream may be slow for all nodes, or have been slow only once.
    """
    now, asked, answers_after = 0.0, 0, 100
    monkeypatch.setattr(request_collapsing, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: now)

    async def wait_for_upstream(_request: PeerRequest) -> bytes:
        nonlocal asked, now
        asked += 1
        if asked > answers_after:
            return b"type\nmanifest"
        now += request_collapsing.ASK_AGAIN_SECONDS
        raise Declined(Reply(ReplyKind.COMING))

    names = node_whose_peers(wait_for_upstream).collapser
    follow(progress := LookupProgress(lambda: now))
    for began, times in ((0.0, 4), (10.0, 2), (30.0, 2), (35.0, 4)):
        now, asked = began, 0
        assert await names.manifest(MANIFEST) is None
        assert (asked, progress.peer_waited_at) == (times, began + times)
    asked, answers_after = 0, 1
    assert await names.manifest(MANIFEST) == (b"manifest", "type")


async def test_manifests_that_only_other_nodes_read_stay_in_the_cache(tmp_path: Path) -> None:
    now, data = 0.0, b"x" * 4000
    async with (
        Threads() as threads,
        ChunkCache(tmp_path, quota=1 << 20, chunk_size=4096, threads=threads, clock=lambda: now).open() as cache,
    ):
        entries = []
        for letter in "ab":
            now += 1
            entries.append(store(cache, Meta(ContentKey(f"url:{letter}"), len(data), 4096), data))

        class Manifests:
            async def find(self, *_: object) -> FoundManifest:
                return FoundManifest(Digest.of(data), "type", data, entries[0])

        now += 1
        routes = CollapsingRoutes(cache.clock, cast("RealManifests", Manifests()), Mock(), Mock())
        assert await node_whose_peers(served_by(routes.routes)).collapser.manifest(MANIFEST) == (data, "type")
        cache.evictor.quota = 5000
        cache.make_room(0)
        assert [entry.present for entry in entries] == [1, 0]


@pytest.mark.parametrize("location", [MANIFEST, LAYER], ids=["manifest", "layer"])
def test_a_location_survives_encoding(location: BlobInRegistry | ManifestInRegistry) -> None:
    fields = location_fields(location)
    decoded = PartQuestion.model_validate_json(json.dumps({**fields, "hops": 1, "unknown": 1})).location()
    assert decoded == location
    assert location_fields(decoded) == fields


@pytest.mark.parametrize(
    "text",
    ["[]", '{"hops": 0}', '{"hops": 0, "registry": "a", "repository": "b", "reference": "v1"}'],
)
def test_an_invalid_question_is_refused(text: str) -> None:
    with pytest.raises((ValidationError, BadRequest)):
        PartQuestion.model_validate_json(text).location()


@pytest.mark.parametrize(("usual_delay", "waited"), [(0, 4), (0.2, 6), (2, 8)])
@in_virtual_time
async def test_the_wait_for_an_overloaded_owner_is_limited(usual_delay: float, waited: int) -> None:
    clock = asyncio.get_running_loop().time
    node = node_whose_peers(lambda _request: asyncio.Event().wait())
    node.client.delays.add(usual_delay)
    began = clock()
    assert await node.collapser.manifest(MANIFEST) is None
    assert clock() - began == pytest.approx(waited)
    assert not node.ranking.skipped("names"), "it stays the home"


@in_virtual_time
async def test_a_silent_node_loses_only_its_names_and_only_until_it_rejoins() -> None:
    """In a crowd it may only be slow, and its chunks would then come from upstream again."""
    node = node_whose_peers(fail)
    await node.collapser.manifest(MANIFEST)
    ranking = node.ranking
    assert (ranking.skipped("names"), ranking.skipped("schedule"), ranking.failing()) == ({OWNER.name}, set(), set())
    ranking.rejoined(OWNER)
    assert not ranking.skipped("names")
