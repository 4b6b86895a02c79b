"""Tests of `collapser`: which resolution of a tag a node accepts."""

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import AsyncMock, Mock

import pytest

from app.access.checks.content_access import ContentAccess
from app.cache.chunk_cache import ChunkCache
from app.cache.layout import Meta
from app.cache.small_content import store
from app.concurrency.threads import Threads
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import BlobInRegistry, FileAtUrl, HubRequest, ManifestInRegistry, Requested
from app.content.names import Resolution
from app.content.requester import Requester
from app.errors import SourceUnavailable
from app.peer_rpc import request_collapsing
from app.peer_rpc.calls import RESOLVE_PATH
from app.peer_rpc.documents import NameQuestion, location_fields
from app.peer_rpc.request_collapsing import CollapsingRoutes, PeerCollapser
from app.resolver.blobs import BlobFinder
from app.resolver.manifests import FoundManifest, by_digest
from app.resolver.manifests import Manifests as RealManifests
from app.swarm.client.peer_client import Declined, PeerClient
from app.swarm.policy.delays import NEXT_SECONDS, Delays
from app.swarm.policy.owners import LiveMembers, Rendezvous, chunk_hash
from app.swarm.policy.replies import Reply, ReplyKind
from app.upstream.lookup_progress import LookupProgress, follow
from peerd_gossip import Member
from tests.support.virtual_time import in_virtual_time
from tests.swarm.members import NAME, TAG, new_ranking

MEMBERS = Rendezvous(Member(f"node-{number}", 1, "127.0.0.1:1", "127.0.0.1:2") for number in range(8))
ORDER = MEMBERS.order(chunk_hash(NAME.identity, 0), zone=None, first=8)


class Members:
    """Each node answers with the digest of its letter, a capital one after a second, or not at all if it is `-`."""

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
        await asyncio.sleep(letter.isupper())
        return read(Resolution(3, Digest.of(letter.lower().encode())).to_json().encode())


@pytest.mark.parametrize(
    ("place", "letters", "accepted", "asked"),
    [
        pytest.param(7, "aaaa", "a", 2, id="the first two agree"),
        pytest.param(7, "xaaa", "a", 3, id="one has a wrong upstream"),
        pytest.param(7, "-aaa", "a", 3, id="one does not answer"),
        pytest.param(7, "xyaa", "a", 4, id="two have different wrong upstreams"),
        pytest.param(7, "abcd", None, 4, id="all differ"),
        pytest.param(7, "--aa", None, 2, id="the first two do not answer"),
        pytest.param(2, "xa", None, 2, id="the third in order asks only the first two, which disagree"),
        pytest.param(1, "x", None, 0, id="the second in order only asks its own upstream"),
        pytest.param(0, "", None, 0, id="so does the first"),
    ],
)
async def test_two_nodes_must_agree_on_a_resolution(place: int, letters: str, accepted: str | None, asked: int) -> None:
    members = Members(letters)
    names = PeerCollapser(lambda: LiveMembers(ORDER[place], MEMBERS), cast("PeerClient", members), new_ranking())
    resolution = await names.resolve(NAME, TAG)
    assert (resolution.digest if resolution else None) == (Digest.of(accepted.encode()) if accepted else None)
    assert members.asked == asked


@pytest.mark.parametrize(
    ("has_cells", "place", "letters", "is_accepted", "asked", "seconds"),
    [
        pytest.param(True, 7, "Aaaa", True, 3, NEXT_SECONDS, id="one is late"),
        pytest.param(True, 7, "Aaxy", True, 4, 1, id="its answer still counts"),
        pytest.param(True, 7, "AAaa", True, 2, 1, id="upstream is slow for both"),
        pytest.param(True, 2, "Ax", False, 2, NEXT_SECONDS, id="the third in order asks its own upstream"),
        pytest.param(False, 7, "Aaaa", True, 2, 1, id="a small cluster waits"),
    ],
)
@in_virtual_time
async def test_cells_do_not_wait_for_one_late_node(
    monkeypatch: pytest.MonkeyPatch,
    *,
    has_cells: bool,
    place: int,
    letters: str,
    is_accepted: bool,
    asked: int,
    seconds: float,
) -> None:
    monkeypatch.setattr(LiveMembers, "cells", [MEMBERS] * has_cells)
    members, clock = Members(letters), asyncio.get_running_loop().time
    names, began = (
        PeerCollapser(lambda: LiveMembers(ORDER[place], MEMBERS), cast("PeerClient", members), new_ranking()),
        clock(),
    )
    found = await names.resolve(NAME, TAG)
    assert (found and found.digest) == (Digest.of(b"a") if is_accepted else None)
    assert (members.asked, clock() - began) == (asked, pytest.approx(seconds))


@pytest.mark.parametrize(
    ("has_cells", "size", "is_held", "is_enclosed"),
    [
        pytest.param(True, 2000, True, True, id="a large zone"),
        pytest.param(False, 2000, True, False, id="a small zone"),
        pytest.param(True, request_collapsing.ENCLOSED_BYTES_MAX + 1, True, False, id="a large manifest"),
        pytest.param(True, 2000, False, False, id="an evicted manifest"),
    ],
)
async def test_the_manifest_comes_with_the_resolution(
    monkeypatch: pytest.MonkeyPatch, *, has_cells: bool, size: int, is_held: bool, is_enclosed: bool
) -> None:
    monkeypatch.setattr(LiveMembers, "cells", [MEMBERS] * has_cells)
    digest = Digest.of(data := b"\n" * size)
    manifests = AsyncMock()
    manifests.resolve.return_value = Resolution(size, digest)
    manifests.find.side_effect = 2 * [FoundManifest(digest, "type", data, Mock()) if is_held else SourceUnavailable("")]
    routes = CollapsingRoutes(Mock(), manifests, (), Mock(), Mock())

    async def call(_member: Member, path: str, read: Callable[[bytes], object], question: bytes, **_: bool) -> object:
        if path != RESOLVE_PATH:
            raise SourceUnavailable("the manifest's home is dead")
        return read(await routes._resolve(NameQuestion.model_validate_json(question)))

    names = PeerCollapser(lambda: LiveMembers(ORDER[7], MEMBERS), Mock(call=call, delays=Delays(float)), new_ranking())
    assert await names.resolve(NAME, TAG) == Resolution(size, digest)
    assert await names.manifest(by_digest(TAG, digest)) == ((data, "type") if is_enclosed else None)


@pytest.mark.parametrize(("delay", "asked"), [(0.1, 3), (2.0, 0)])
async def test_overloaded_nodes_are_asked_only_for_manifests(delay: float, asked: int) -> None:
    members = Members("a" * 8)
    for _ in range(8):
        members.delays.add(delay)
    names = PeerCollapser(lambda: LiveMembers(ORDER[7], MEMBERS), cast("PeerClient", members), new_ranking())
    await names.resolve(NAME, TAG)
    await names.public_facts(TAG)
    assert members.asked == asked
    await names.manifest(TAG)
    await names.public_facts(BlobInRegistry(TAG.registry, TAG.repository, Digest.of(b"layer"), requester=TAG.requester))
    assert members.asked == asked + 2


async def test_a_silent_node_is_not_asked_again_soon() -> None:
    """It may hang while its Serf agent still answers, and each request would take two seconds."""
    members = Members("-aaa")
    names = PeerCollapser(lambda: LiveMembers(ORDER[7], MEMBERS), cast("PeerClient", members), new_ranking())
    for asked in (3, 2):
        members.asked = 0
        assert await names.resolve(NAME, TAG) is not None
        assert members.asked == asked


async def test_the_next_owner_is_asked_for_manifests_while_the_first_is_silent() -> None:
    members = Members("-" * 8)
    names = PeerCollapser(lambda: LiveMembers(ORDER[7], MEMBERS), cast("PeerClient", members), new_ranking())
    for failed in (1, 2):
        assert await names.manifest(TAG) is None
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
        assert await names.manifest(TAG) is None
        assert (asked, progress.peer_waited_at) == (times, began + times)
    asked, answers_after = 0, 1
    assert await names.manifest(TAG) == (b"manifest", "type")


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
        blob_finder = cast("BlobFinder", SimpleNamespace(cache=cache))
        routes = CollapsingRoutes(
            blob_finder,
            cast("RealManifests", Manifests()),
            (),
            cast("ContentAccess", None),
            cast("PeerCollapser", None),
        )
        question = NameQuestion(registry="reg.test", repository="team/app", reference="v1", hops=0)
        assert await routes._manifest(question) == b"type\n" + data
        cache.evictor.quota = 5000
        cache.make_room(0)
        assert [entry.present for entry in entries] == [1, 0]


@pytest.mark.parametrize(
    "location",
    [
        TAG,
        ManifestInRegistry("reg.test", "team/app", Digest.of(b""), tag="v1", requester=Requester.NODE),
        BlobInRegistry("reg.test", "team/app", Digest.of(b""), requester=Requester.NODE),
        FileAtUrl("https://files.test/a?sig=1", requester=Requester.NODE),
        FileAtUrl("https://files.test/a", Digest.of(b""), requester=Requester.NODE),
        HubRequest("https://hub.test", "api/models/a/b", "listing"),
    ],
    ids=str,
)
def test_a_location_survives_encoding(location: Requested | HubRequest) -> None:
    fields = location_fields(location)
    decoded = NameQuestion.model_validate_json(json.dumps({**fields, "hops": 1, "unknown": 1})).location()
    assert decoded == location
    assert location_fields(decoded) == fields


@pytest.mark.parametrize(
    "text",
    ["[]", '{"file_url": "a"}', '{"hops": 0}', '{"hops": 0, "file_url": 1}', '{"hops": 0, "hub": "a", "target": "b"}'],
)
def test_an_invalid_question_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"validation error|incomplete"):
        NameQuestion.model_validate_json(text).location()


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
    assert await names.manifest(TAG) is None
    assert clock() - began == pytest.approx(waited)
    assert not names.ranking.skipped("names"), "it stays the home"


@in_virtual_time
async def test_a_silent_node_loses_only_its_names_and_only_until_it_rejoins() -> None:
    """In a crowd it may only be slow, and its chunks would then come from upstream again."""
    ranking = new_ranking()
    await PeerCollapser(lambda: LiveMembers(ORDER[7], MEMBERS), cast("PeerClient", Members("-aaa")), ranking).resolve(
        NAME, TAG
    )
    assert (ranking.skipped("names"), ranking.skipped("schedule"), ranking.failing()) == ({ORDER[0].name}, set(), set())
    ranking.rejoined(ORDER[0])
    assert not ranking.skipped("names")
