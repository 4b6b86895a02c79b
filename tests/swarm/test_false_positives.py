"""A filter that matches keys which its node does not hold must hide neither what it holds, nor what others keep."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import takewhile

import pytest

from app.cache import advertised
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.names import Resolution
from app.content.source import Content, Demand, Stat
from app.swarm.client import ASKED_MAX, MemberCandidate
from app.swarm.protocol import BlobStat
from peerd_gossip import Member, key_hash
from tests.swarm.members import NAME, members
from tests.swarm.one_node import CONTENT, SIZE, SwarmSetup


@pytest.mark.parametrize("key_of", [ContentKey.of_unverified, ContentKey.of_private])
def test_holder_is_asked_for_the_key_with_the_host(key_of: Callable[[Digest, str], ContentKey]) -> None:
    """The bare digest would find neither private nor unverified content."""
    digest = Digest.of(b"{}")
    content = Content(key_of(digest, "hub.test"), digest, 2, Stat(2, None), None)
    with ThreadPoolExecutor(1) as executor:
        setup = SwarmSetup(executor)
        setup.gossip.others = [setup.nodes[1]]
        setup.gossip.advertised = None
        assert {candidate.request.key for candidate in setup.swarm.candidates(content, 0, Demand(awaited=True))} == {
            content.key
        }


@pytest.mark.parametrize("holder", [1, 2, 3])
def test_nodes_whose_bit_fields_lack_the_chunk_are_asked_last(holder: int) -> None:
    """The filters of all nodes match the whole blob."""
    with ThreadPoolExecutor(1) as executor:
        setup = SwarmSetup(executor)
        setup.gossip.others = setup.nodes[1:]
        setup.gossip.advertised = {advertised.whole(CONTENT.key): setup.gossip.others}
        for node in setup.gossip.others:
            if node != setup.nodes[holder]:
                setup.bitfields.learn(CONTENT.key.text, node.name, 0b10)
        assert setup.candidate(0, awaited=True).name == setup.nodes[holder].name


class LargeCluster(SwarmSetup):
    """Half of the filters match the content's key, and the others its mark. Only `holders` have it, and match both."""

    def __init__(self, executor: ThreadPoolExecutor) -> None:
        super().__init__(executor)
        self.gossip.others = members(1000)[1:]
        self.holders = [self.gossip.others[500]]
        self.asked: list[Member] = []
        marks = {
            key_hash(advertised.kept(text)) for text in (advertised.whole(CONTENT.key), advertised.name(NAME.identity))
        }
        with_key, with_mark = self.gossip.others[:500], self.gossip.others[501:]
        marks.add(key_hash(advertised.kept(advertised.partial(CONTENT.key, 0))))
        self.gossip.holders = lambda key: [*self.holders, *(with_mark if key in marks else with_key)]

    def answer_with(self, document: object) -> None:
        async def ask(member: Member, *_: object) -> object:
            self.asked.append(member)
            return document if member in self.holders else None

        self.peers.document = ask


@pytest.fixture
def cluster() -> Iterator[LargeCluster]:
    with ThreadPoolExecutor(1) as executor:
        yield LargeCluster(executor)


async def test_kept_blob_is_found_among_false_matches(cluster: LargeCluster) -> None:
    cluster.answer_with(BlobStat(size=SIZE))
    assert await cluster.peers.find([CONTENT.key]) == Stat(SIZE, None)


async def test_kept_name_is_found_among_false_matches(cluster: LargeCluster) -> None:
    resolution = Resolution(SIZE, Digest.of(b"{}"))
    cluster.answer_with(resolution)
    assert await cluster.peers.resolve(NAME) == resolution
    assert await cluster.peers.resolutions(NAME) == [resolution]


async def test_content_that_nobody_keeps_costs_no_further_request(cluster: LargeCluster) -> None:
    cluster.holders = []
    cluster.answer_with(None)
    assert await cluster.peers.find([CONTENT.key]) is None
    assert len(cluster.asked) == ASKED_MAX


def test_holder_is_asked_for_a_chunk_before_upstream_and_first_after_it(cluster: LargeCluster) -> None:
    candidates = cluster.swarm.candidates(CONTENT, 0, Demand(awaited=True))
    before_upstream = takewhile(lambda candidate: isinstance(candidate, MemberCandidate), candidates)
    (holder,) = cluster.holders
    assert holder in [candidate.request.member for candidate in before_upstream]
    assert next(candidates).request.member == holder
