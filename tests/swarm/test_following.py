"""Tests of a node that copies parts of a blob from another, which is still downloading it."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from app.cache import advertised
from app.content.source import Demand
from app.swarm.client import MemberCandidate
from tests.swarm.one_node import CONTENT, SwarmSetup

FOLLOWED = replace(CONTENT, location=None, is_following=True)


@pytest.fixture
def setup() -> Iterator[SwarmSetup]:
    with ThreadPoolExecutor(1) as executor:
        setup = SwarmSetup(executor)
        setup.gossip.others = setup.nodes[1:]
        yield setup


def test_follower_sends_no_bit_field_that_would_make_it_part_of_a_crowd(setup: SwarmSetup) -> None:
    setup.bitfields.learn(CONTENT.key.text, setup.nodes[1].name, 0b11)
    demand = Demand(awaited=True)
    demand.own_chunks = lambda: 0b01
    candidates = [next(setup.swarm.candidates(content, 1, demand)) for content in (CONTENT, FOLLOWED)]
    assert [bool(candidate.request.held) for candidate in candidates if isinstance(candidate, MemberCandidate)] == [
        True,
        False,
    ]


@pytest.mark.parametrize("key", [advertised.partial(CONTENT.key, 0), advertised.whole(CONTENT.key)])
def test_follower_asks_a_node_that_has_earlier_reported_to_lack_the_chunk(setup: SwarmSetup, key: str) -> None:
    for node in setup.gossip.others:
        setup.bitfields.learn(CONTENT.key.text, node.name, 0b01)
    setup.gossip.advertised = {key: setup.gossip.others}
    asked = {candidate.name for candidate in setup.swarm.candidates(FOLLOWED, 1, Demand(awaited=True))}
    assert asked == {node.name for node in setup.gossip.others}
