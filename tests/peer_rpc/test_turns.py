"""Which node of a crowd asks a registry, and how long the others wait for it."""

import asyncio
from collections import Counter
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from app.access.records.peers import Report
from app.access.rules.facts import PUBLIC, Contains, Outcome, Verdict
from app.concurrency.tasks import Tasks
from app.content.digest import Digest
from app.content.location import BlobInRegistry, FileAtUrl, ManifestInRegistry
from app.content.names import Name
from app.content.opening import Opening
from app.content.requester import Requester
from app.download.openings import Openings
from app.errors import ContentUnknown
from app.peer_rpc.calls import FIRST
from app.peer_rpc.documents import Part, Turn
from app.peer_rpc.turns import REMEMBERED_SECONDS, WAIT_SECONDS_MAX, turn_routes
from app.swarm.client import PeerUnreachable
from tests.content.core import no_limits
from tests.peer_rpc.peers import AskingNode, PeerRequest, Respond, fail, served_by
from tests.support.virtual_time import in_virtual_time
from tests.swarm.members import Gossip, members

MIB = 1 << 20
DATA = b"{}"
MANIFEST = ManifestInRegistry("reg.test", "team/app", Digest.of(DATA), requester=Requester.NODE)
LAYER = BlobInRegistry("reg.test", "team/app", Digest.of(b"layer"), requester=Requester.NODE)
FACTS = Verdict(PUBLIC, Outcome.ALLOWED, 1), Contains("content", PUBLIC, 2, 1000, "host")


def now() -> float:
    return asyncio.get_running_loop().time()


class Crowd:
    """Nodes whose calls reach each other's routes. `downloads` has the nodes that have asked the registry."""

    def __init__(self, count: int) -> None:
        everybody = members(count)
        self.names = [one.name for one in everybody]
        self.nodes = {
            me.name: AskingNode(Gossip([me, *(one for one in everybody if one != me)]), self._respond)
            for me in everybody
        }
        self.downloads: list[str] = []
        self.unreachable: set[str] = set()
        self.calls = Counter[str]()
        self._having: set[str] = set()

    async def _respond(self, request: PeerRequest) -> bytes:
        name = request.member.name
        if name in self.unreachable:
            raise PeerUnreachable("accepts no connection")

        async def find(location: ManifestInRegistry) -> SimpleNamespace:
            assert location.peers_only, "no node asks the registry for another"
            if name not in self._having:
                raise ContentUnknown("not here")
            return SimpleNamespace(media_type="type", data=DATA)

        self.calls[name] += 1
        facts = SimpleNamespace(report=lambda _question, **_: Report(FACTS if name in self._having else ()))
        return await served_by(turn_routes(self.nodes[name].turns, SimpleNamespace(find=find), facts))(request)

    async def get(self, name: str, seconds: float = 0.1, *, fails: bool = False) -> None:
        """Let a node get the manifest, from a registry that takes `seconds`."""
        async with self.nodes[name].turns.manifest(MANIFEST) as theirs:
            if theirs is None:
                self.downloads.append(name)
                await asyncio.sleep(seconds)
            else:
                assert theirs == (DATA, "type")
            if not fails:
                self._having.add(name)

    async def check(self, name: str, seconds: float = 0.1) -> list[object]:
        """Let a node find out whether the layer is public, and return the first node's facts without their dates."""
        async with self.nodes[name].turns.check(LAYER) as theirs:
            if not theirs:
                await asyncio.sleep(seconds)
            self._having.add(name)
        return [replace(one, date=0) for one in theirs or ()]


@pytest.mark.parametrize("first", range(4))
@in_virtual_time
async def test_the_node_that_needs_a_manifest_downloads_it_whoever_is_the_owner(first: int) -> None:
    crowd = Crowd(4)
    await crowd.get(crowd.names[first])
    await asyncio.gather(*map(crowd.get, crowd.names[:first] + crowd.names[first + 1 :]))
    assert crowd.downloads == [crowd.names[first]]


@pytest.mark.parametrize("count", [2, 8, 150])
@in_virtual_time
async def test_crowd_costs_one_download_and_no_node_hears_from_all(count: int) -> None:
    crowd = Crowd(count)
    await asyncio.gather(*map(crowd.get, crowd.names))
    assert len(crowd.downloads) == 1
    assert max(crowd.calls.values()) <= min(2 * count, 75)


@in_virtual_time
async def test_others_learn_what_the_first_node_has_found_public() -> None:
    crowd = Crowd(3)
    found = await asyncio.gather(*map(crowd.check, crowd.names))
    assert sorted(found, key=len) == [[], *[[replace(one, date=0) for one in FACTS]] * 2]


@in_virtual_time
async def test_nodes_that_have_met_for_a_manifest_are_not_alone_until_the_first_has_the_layer() -> None:
    crowd = Crowd(2)
    first, second = crowd.names
    await crowd.get(first)
    await crowd.get(second)
    assert [await crowd.nodes[name].turns.is_alone(LAYER, ()) for name in crowd.names] == [False, False]
    assert await crowd.nodes[second].turns.is_alone(LAYER, [first])


@in_virtual_time
async def test_nodes_that_have_met_begin_further_downloads_with_one_chunk_for_a_while() -> None:
    crowd = Crowd(2)
    first, second = (Openings(no_limits(Tasks()), crowd.nodes[name].turns, MIB) for name in crowd.names)

    async def range_of(openings: Openings, node: str, url: str) -> str | None:
        async with aclosing(Opening({}, reads_all=True)) as opening:
            file, name = FileAtUrl(url, requester=Requester.NODE, opening=opening), Name.of_url(url)
            await openings.join(file, name, crowd.nodes[node].turns.file(file.host, name), None)
            return opening.first_range and opening.first_range["Range"]

    on_first, on_second = (partial(range_of, *one) for one in zip((first, second), crowd.names, strict=True))
    short, long = f"bytes=0-{MIB - 1}", f"bytes=0-{8 * MIB - 1}"
    assert [await on_first("https://a.test/1"), await on_second("https://a.test/1")] == [long, None]
    assert [await on_first("https://a.test/2"), await on_second("https://a.test/3")] == [short, short]
    assert [await on_first("https://b.test/1"), await on_first("https://a.test/4?secret=x")] == [long, "bytes=0-"]
    await asyncio.sleep(REMEMBERED_SECONDS + 1)
    assert await on_first("https://a.test/5") == long


@in_virtual_time
async def test_nodes_that_have_met_for_a_manifest_are_a_crowd_in_its_repository() -> None:
    crowd = Crowd(2)
    turns = crowd.nodes[crowd.names[0]].turns
    await crowd.get(crowd.names[0])
    assert not turns.is_in_crowd(LAYER)
    await crowd.get(crowd.names[1])
    assert [turns.is_in_crowd(one) for one in (LAYER, replace(LAYER, repository="team/other"))] == [True, False]


@in_virtual_time
async def test_one_node_at_a_time_is_alone_with_a_layer() -> None:
    crowd = Crowd(3)
    first, *others = crowd.names
    assert [await crowd.nodes[name].turns.is_alone(LAYER, ()) for name in crowd.names] == [True, False, False]
    assert [await crowd.nodes[name].turns.is_alone(LAYER, [first]) for name in others] == [True, False]


@pytest.mark.parametrize(
    ("seconds", "fails", "downloads", "waited"),
    [
        pytest.param(3, False, 1, 3, id="slow"),
        pytest.param(60, False, 2, WAIT_SECONDS_MAX, id="hangs"),
        pytest.param(0.5, True, 2, 0.5, id="fails"),
    ],
)
@in_virtual_time
async def test_node_asks_itself_if_the_first_fails_or_takes_too_long(
    seconds: float, fails: bool, downloads: int, waited: float
) -> None:
    crowd = Crowd(3)
    first = asyncio.create_task(crowd.get(crowd.names[0], seconds, fails=fails))
    await asyncio.sleep(0.001)
    began = now()
    await crowd.get(crowd.names[1], 0)
    assert (len(crowd.downloads), now() - began) == (downloads, pytest.approx(waited, abs=1.01))
    await first


@in_virtual_time
async def test_wait_for_a_live_node_that_checks_a_layer_is_activity() -> None:
    crowd = Crowd(2)
    first, second = crowd.names
    checks = [asyncio.create_task(crowd.check(first, 3.5))]
    await asyncio.sleep(0.001)
    checks.append(asyncio.create_task(crowd.check(second)))
    seen = {name: set() for name in crowd.names}
    for _ in range(3):
        await asyncio.sleep(1.1)
        for name in crowd.names:
            seen[name].add(crowd.nodes[name].turns.activity(LAYER))
    assert (len(seen[first]), len(seen[second])) == (1, 3)
    await asyncio.gather(*checks)


@in_virtual_time
async def test_unreachable_owner_is_replaced() -> None:
    crowd = Crowd(8)
    await asyncio.gather(*map(crowd.get, crowd.names))
    (owner, _), *_ = crowd.calls.most_common()
    crowd = Crowd(8)
    crowd.unreachable.add(owner)
    await asyncio.gather(*(crowd.get(name) for name in crowd.names if name != owner))
    assert len(crowd.downloads) == 1


@in_virtual_time
async def test_owner_forgets_the_first_node() -> None:
    turns = Crowd(1).nodes["node-0"].turns
    assert [turns.first(Turn("topic", name)).node for name in "ab"] == ["a", "a"]
    await asyncio.sleep(REMEMBERED_SECONDS + 1)
    assert turns.first(Turn("topic", "b")).node == "b"


def with_other_owner(respond: Respond) -> AskingNode:
    """One of many nodes, which owns neither MANIFEST nor LAYER."""
    return AskingNode(Gossip(members(40)), respond)


async def has_no_result(node: AskingNode) -> bool:
    async with node.turns.manifest(MANIFEST) as theirs:
        return theirs is None


@pytest.mark.parametrize(("delay", "asked"), [(0.1, 1), (2.0, 0)])
async def test_overloaded_nodes_are_not_asked_whether_a_manifest_is_public(delay: float, asked: int) -> None:
    node = with_other_owner(fail)
    for _ in range(8):
        node.client.delays.add(delay)
    async with node.turns.check(MANIFEST):
        assert len(node.client.asked) == asked
    async with node.turns.manifest(MANIFEST), node.turns.check(LAYER):
        assert len(node.client.asked) == asked + 2


@pytest.mark.parametrize(("usual_delay", "waited"), [(0, 4), (0.2, 6), (2, 8)])
@in_virtual_time
async def test_the_wait_for_an_overloaded_owner_is_limited(usual_delay: float, waited: int) -> None:
    node = with_other_owner(lambda _request: asyncio.Event().wait())
    node.client.delays.add(usual_delay)
    began = now()
    assert await has_no_result(node)
    assert now() - began == pytest.approx(waited)
    assert not node.ranking.skipped("names"), "it stays the owner"


@in_virtual_time
async def test_silent_owner_is_skipped_only_for_turns_and_only_until_it_rejoins() -> None:
    """In a crowd it may only be slow, and its chunks would then come from upstream again."""
    node = with_other_owner(fail)
    assert [await has_no_result(node) for _ in range(2)] == [True, True]
    ranking, owners = node.ranking, set(node.client.asked)
    assert len(owners) == 2, "another node each time"
    assert ranking.skipped("names") == {one.name for one in owners}
    assert (ranking.skipped("schedule"), ranking.failing()) == (set(), set())
    for one in owners:
        ranking.rejoined(one)
    assert not ranking.skipped("names")


async def test_peer_of_the_last_release_is_no_obstacle() -> None:
    node = with_other_owner(served_by([]))
    assert await has_no_result(node)
    assert not node.ranking.skipped("names")


async def test_no_credential_is_sent() -> None:
    sent = []

    async def respond(request: PeerRequest) -> bytes:
        sent.append(request.body)
        return Turn("topic", "node-1").to_json() if request.path == FIRST.path else b"type\n" + DATA

    async with with_other_owner(respond).turns.manifest(replace(MANIFEST, authorization="Basic secret")) as theirs:
        assert theirs == (DATA, "type")
    assert (len(sent), b"secret" in b"".join(sent)) == (2, False)


@pytest.mark.parametrize("location", [MANIFEST, LAYER], ids=["manifest", "layer"])
def test_location_survives_encoding(location: BlobInRegistry | ManifestInRegistry) -> None:
    assert Part.from_json(Part.of(location).to_json()).location() == location


@pytest.mark.parametrize("text", [b"[]", b'{"registry": "a", "repository": "b", "digest": "v1", "is_manifest": true}'])
def test_invalid_part_is_refused(text: bytes) -> None:
    with pytest.raises(ValueError, match=r"."):
        Part.from_json(text)
