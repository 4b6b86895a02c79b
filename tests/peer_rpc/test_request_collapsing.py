"""Tests of which node asks a registry on behalf of the others, and how long they wait for it."""

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import Mock

import pytest
from pydantic import ValidationError

from app.cache.chunk_cache import ChunkCache
from app.cache.layout import Meta
from app.cache.small_content import store
from app.concurrency.threads import Threads
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.requester import Requester
from app.errors import BadRequest, SourceUnavailable
from app.peer_rpc import request_collapsing
from app.peer_rpc.documents import PartQuestion, location_fields
from app.peer_rpc.request_collapsing import CollapsingRoutes, PeerCollapser
from app.resolver.manifests import FoundManifest
from app.resolver.manifests import Manifests as RealManifests
from app.swarm.client.peer_client import Declined, PeerClient
from app.swarm.policy.delays import Delays
from app.swarm.policy.owners import LiveMembers, Rendezvous, chunk_hash
from app.swarm.policy.replies import Reply, ReplyKind
from app.upstream.lookup_progress import LookupProgress, follow
from peerd_gossip import Member
from tests.support.virtual_time import in_virtual_time
from tests.swarm.members import new_ranking

MANIFEST = ManifestInRegistry("reg.test", "team/app", Digest.of(b""), tag="v1", requester=Requester.NODE)
MEMBERS = Rendezvous(Member(f"node-{number}", 1, "127.0.0.1:1", "127.0.0.1:2") for number in range(8))
ORDER = MEMBERS.order(chunk_hash(str(MANIFEST.reference), 0), zone=None, first=8)


class Members:
    """Each node answers with its letter, or not at all if that is `-`."""

    def __init__(self, letters: str) -> None:
        self._letters = dict(zip((member.name for member in ORDER), letters, strict=False))
        self.asked = 0
        self.delays = Delays(float)

    async def call(
        self, member: Member, _path: str, read: Callable[[bytes], object], _question: bytes, **_: bool
    ) -> object:
        self.asked += 1
        letter = self._letters[member.name]
        if letter == "-":
            raise SourceUnavailable("its upstream does not respond")
        return read(letter.encode())


@pytest.mark.parametrize(("delay", "asked"), [(0.1, 1), (2.0, 0)])
async def test_overloaded_nodes_are_asked_only_for_manifests(delay: float, asked: int) -> None:
    members = Members("a" * 8)
    for _ in range(8):
        members.delays.add(delay)
    names = PeerCollapser(lambda: LiveMembers(ORDER[7], MEMBERS), cast("PeerClient", members), new_ranking())
    await names.public_facts(MANIFEST)
    assert members.asked == asked
    await names.manifest(MANIFEST)
    await names.public_facts(
        BlobInRegistry(MANIFEST.registry, MANIFEST.repository, Digest.of(b"layer"), requester=MANIFEST.requester)
    )
    assert members.asked == asked + 2


async def test_the_next_owner_is_asked_for_manifests_while_the_first_is_silent() -> None:
    members = Members("-" * 8)
    names = PeerCollapser(lambda: LiveMembers(ORDER[7], MEMBERS), cast("PeerClient", members), new_ranking())
    for failed in (1, 2):
        assert await names.manifest(MANIFEST) is None
        assert members.asked == len(names.ranking.skipped("names")) == failed, "another node each time"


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

    class Waiting:
        delays = Delays(float)

        async def call(self, _member: Member, _path: str, _read: object, _question: bytes, **_: bool) -> bytes:
            nonlocal asked, now
            asked += 1
            if asked > answers_after:
                return b"type\nmanifest"
            now += request_collapsing.ASK_AGAIN_SECONDS
            raise Declined(Reply(ReplyKind.COMING))

    names = PeerCollapser(lambda: LiveMembers(ORDER[7], MEMBERS), cast("PeerClient", Waiting()), new_ranking())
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
        question = PartQuestion(**location_fields(MANIFEST), hops=0)
        assert await routes._manifest(question) == b"type\n" + data
        cache.evictor.quota = 5000
        cache.make_room(0)
        assert [entry.present for entry in entries] == [1, 0]


@pytest.mark.parametrize(
    "location",
    [
        MANIFEST,
        BlobInRegistry("reg.test", "team/app", Digest.of(b""), requester=Requester.NODE),
    ],
    ids=str,
)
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
    client = SimpleNamespace(delays=Delays(clock), call=lambda *_, **_options: asyncio.Event().wait())
    client.delays.add(usual_delay)
    names, began = (
        PeerCollapser(lambda: LiveMembers(ORDER[7], MEMBERS), cast("PeerClient", client), new_ranking()),
        clock(),
    )
    assert await names.manifest(MANIFEST) is None
    assert clock() - began == pytest.approx(waited)
    assert not names.ranking.skipped("names"), "it stays the home"


@in_virtual_time
async def test_a_silent_node_loses_only_its_names_and_only_until_it_rejoins() -> None:
    """In a crowd it may only be slow, and its chunks would then come from upstream again."""
    ranking = new_ranking()
    await PeerCollapser(lambda: LiveMembers(ORDER[7], MEMBERS), cast("PeerClient", Members("-aaa")), ranking).manifest(
        MANIFEST
    )
    assert (ranking.skipped("names"), ranking.skipped("schedule"), ranking.failing()) == ({ORDER[0].name}, set(), set())
    ranking.rejoined(ORDER[0])
    assert not ranking.skipped("names")
