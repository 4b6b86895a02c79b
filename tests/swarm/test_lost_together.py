"""If a whole rack or zone fails, a client waits little longer than for a single node."""

import asyncio
import random
import time
from collections.abc import Callable

import pytest

from app.content.key import ContentKey
from app.observability.metrics import Metrics
from app.swarm.client.peers import ASKED_MAX, Peers
from app.swarm.policy import Ask, Delays, Reply, ReplyKind
from app.swarm.policy.bitfields import Bitfields
from app.swarm.policy.ranking import ANSWER_SECONDS_MIN, SILENCE_SHARE, Ranking
from app.swarm.policy.watch import ANSWER_SECONDS, RequestState, Watch
from app.swarm.server.peer_listener import COMING_SECONDS
from peerd_gossip import Member
from tests.support.clock import Clock
from tests.swarm.members import Gossip, members
from tests.swarm.views import FakeView, seen_from, selector


def test_consecutive_silent_nodes_get_shorter_time_outs() -> None:
    ranking = Ranking(Clock(), random.Random(1))
    waited = 0.0
    for member in members(6):
        waited += ranking.answer_seconds()
        ranking.silent(member)
    assert waited < 2 * ANSWER_SECONDS
    ranking.served(members(7)[6])
    assert ranking.answer_seconds() == ANSWER_SECONDS


@pytest.mark.parametrize("usual", [None, 0.01])
@pytest.mark.parametrize(("count", "seconds"), [(1, 2.05), (3, 2.65)])
def test_frozen_holders_share_one_time_out(count: int, seconds: float, usual: float | None) -> None:
    me, *frozen = nodes = members(1 + count)
    by_name, clock = {one.name: one for one in frozen}, Clock()
    ranking, began = Ranking(clock, random.Random(1)), clock.now
    asking = selector(FakeView(seen_from(me, nodes), known=list(by_name)))
    while isinstance(step := asking.next(), Ask):
        watch = Watch(1 << 20, usual, clock.now, ranking.answer_seconds(asking.silent_seconds(step.member)))
        reply = None
        while reply is None:
            clock.now += watch.interval
            if (verdict := watch.check(None, clock.now)) is RequestState.STALLED:
                ranking.silent(by_name[step.member])
                reply = Reply()
            elif verdict is RequestState.SLOW and (other := asking.instead_of(step.member)):
                reply = Reply(ReplyKind.BUSY, [other], silent_seconds=watch.waited)
        asking.answered(step.member, reply)
        assert clock.now - began <= seconds


def test_parallel_requests_to_one_silent_node_count_once() -> None:
    ranking = Ranking(Clock(), random.Random(1))
    for _ in range(8):
        ranking.silent(members(1)[0])
    assert ranking.answer_seconds() == ANSWER_SECONDS * SILENCE_SHARE


def test_a_node_that_hashes_a_blob_answers_before_the_shortest_time_out() -> None:
    assert COMING_SECONDS < 0.7 * ANSWER_SECONDS_MIN


class Client:
    """All nodes except the last one that is asked are silent until the test is over."""

    delays = Delays(float)

    def __init__(self) -> None:
        self.asked: list[str] = []
        self.is_over = asyncio.Event()

    async def call(self, member: Member, _path: str, read: Callable[[bytes], object]) -> object:
        self.asked.append(member.name)
        if len(self.asked) < ASKED_MAX:
            await self.is_over.wait()
        return read(b'{"size": 3, "media_type": null}')


async def test_a_silent_node_does_not_delay_the_request_to_the_next() -> None:
    rng, client = random.Random(1), Client()
    peers = Peers(Gossip(members(9)), client, Ranking(time.monotonic, rng), Bitfields(rng), metrics=Metrics("node-0"))
    async with asyncio.timeout(15):
        assert await peers.find([ContentKey("url:test")]) is not None
    assert len(client.asked) == ASKED_MAX
