"""Which nodes are asked what upstream has answered about some content."""

import asyncio
import random
import time
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from app.access.records.peers import Question, Report
from app.access.records.store import keys_of
from app.access.rules.facts import content_id
from app.cache import advertised
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.names import Name, Resolution
from app.errors import SourceUnavailable
from app.observability.metrics import Metrics
from app.peer_rpc.access_facts import FactsClient
from app.peer_rpc.documents import FactsMessage
from app.peer_rpc.request_collapsing import PeerCollapser
from app.swarm.client import Peers
from app.swarm.policy import Bitfields, Delays, LiveMembers, Ranking
from app.swarm.policy.deadline import RESPONSE_SECONDS, RESPONSE_SECONDS_MIN
from app.swarm.policy.owners import chunk_hash
from peerd_gossip import key_hash
from tests.support import made
from tests.support.virtual_time import in_virtual_time
from tests.swarm.members import NAME, TAG, Gossip, members

QUESTION = Question(Name("ab" * 32), ContentKey("url:a"), "registry.test")


@pytest.mark.parametrize(
    ("delay", "thorough", "has_reports"),
    [
        pytest.param(0.1, False, True, id="a healthy cluster saves upstream a request"),
        pytest.param(2.0, False, False, id="an overloaded one is not asked for that"),
        pytest.param(2.0, True, True, id="but it is in an outage"),
    ],
)
async def test_overload_ends_only_optional_requests(delay: float, thorough: bool, has_reports: bool) -> None:
    me, keeper = members(2)
    client = Mock(
        delays=Delays(time.monotonic),
        call=AsyncMock(return_value=FactsMessage(QUESTION.scope.identity, 0, is_kept=True)),
    )
    for _ in range(8):
        client.delays.add(delay)
    peers = Mock(advertising=lambda *_: [keeper], best=lambda some, _: some, with_keepers=lambda chosen, *_: chosen)
    peers.ranking = Ranking(time.monotonic, random.Random(1))
    facts = FactsClient(peers, lambda: LiveMembers.of(me, [keeper]), client, Mock(), Mock())
    report = await (facts.reports if thorough else facts.first_report)(QUESTION)
    assert report.is_kept is has_reports


@pytest.mark.parametrize("or_owner", [True, False])
async def test_owner_is_asked_about_content_that_gossip_does_not_show_yet(or_owner: bool) -> None:
    first, *others = members(4)
    owner, *rest, me = LiveMembers.of(first, others).members.order(chunk_hash(QUESTION.key.text, 0), zone=None)
    client = Mock(delays=Delays(time.monotonic), call=AsyncMock(return_value=FactsMessage(QUESTION.scope.identity, 0)))
    peers = Mock(advertising=lambda *_: [], best=lambda some, _: some)
    peers.ranking = Ranking(time.monotonic, random.Random(1))
    facts = FactsClient(peers, lambda: LiveMembers.of(me, [owner, *rest]), client, Mock(), Mock())
    await facts.first_report(QUESTION, or_owner=or_owner)
    assert [call.args[0] for call in client.call.await_args_list] == ([owner] if or_owner else [])


class FrozenHolders:
    """A node, and three others that have everything and do not respond. `delay` is that of earlier responses."""

    def __init__(self, delay: float) -> None:
        self.clock = asyncio.get_running_loop().time
        self.delays = Delays(self.clock)
        self.delays.add(delay)
        first, *others = members(4)
        *holders, me = LiveMembers.of(first, others).members.order(chunk_hash(str(TAG.reference), 0), zone=None)
        live_members = LiveMembers.of(me, holders)
        rng = random.Random(1)
        self.ranking = Ranking(self.clock, rng)
        self.peers = Peers(Gossip([me, *holders]), self, self.ranking, Bitfields(rng), metrics=Metrics(me.name))
        self.collapser = PeerCollapser(lambda: live_members, self, self.ranking)
        self.facts = FactsClient(self.peers, lambda: live_members, self, Mock(), self.collapser)

    async def call(
        self, _member: object, _path: str, _read: object, _body: object = None, seconds: float = 1.0, **_options: bool
    ) -> None:
        await asyncio.sleep(max(seconds, self.delays.timeout()))
        raise SourceUnavailable("timed out")


@in_virtual_time
async def test_frozen_holders_cost_all_steps_of_a_cold_request_one_deadline() -> None:
    node = FrozenHolders(delay=0.001)
    began = node.clock()
    assert await node.facts.first_report(QUESTION) == Report()
    assert await node.facts.public_facts(TAG) is None
    assert await node.peers.find([ContentKey("url:a")]) is None
    assert node.clock() - began == pytest.approx(RESPONSE_SECONDS)
    assert len(node.ranking.failing()) == 3, "none is asked for the first chunk"


@in_virtual_time
async def test_late_holders_have_not_failed_while_all_responses_are_late() -> None:
    node = FrozenHolders(delay=0.5)
    began = node.clock()
    assert await node.facts.first_report(QUESTION) == Report()
    assert node.clock() - began == pytest.approx(RESPONSE_SECONDS + RESPONSE_SECONDS_MIN)
    assert not node.ranking.failing()


@pytest.mark.parametrize(
    ("knowing", "copies", "has_copy"),
    [
        pytest.param(2, ["verified"], False, id="all know it in this repository, and so check the host themselves"),
        pytest.param(1, ["verified"], True, id="one may have it from anywhere"),
        pytest.param(2, ["apart"], True, id="their copies are apart"),
        pytest.param(2, ["verified", "apart"], True, id="they have it from another host, and from this one apart"),
    ],
)
async def test_silent_holders_split_a_crowd_only_if_their_copy_may_be_foreign(
    knowing: int, copies: list[str], has_copy: bool
) -> None:
    me, *holders = nodes = members(3)
    digest = Digest.parse(made.digest_of(b"layer"))
    question = replace(QUESTION, key=ContentKey.of_digest(digest))
    keys = {"verified": question.key, "apart": ContentKey.apart(digest, question.host)}
    advertising = {key_hash(advertised.whole(keys[one])): holders for one in copies}
    advertising |= {key_hash(one): holders[:knowing] for one in keys_of(question.scope, content_id(question.key))}
    rng, gossip = random.Random(1), Gossip(nodes)
    gossip.holders = lambda key: advertising.get(key, [])
    client = Mock(call=AsyncMock(side_effect=SourceUnavailable("timed out")))
    peers = Peers(gossip, client, Ranking(float, rng), Bitfields(rng), metrics=Metrics(me.name))
    facts = FactsClient(peers, lambda: LiveMembers.of(me, holders), client, Mock(), Mock())
    assert await facts.reports(question) == Report(has_copy=has_copy)


async def test_keepers_of_each_entry_are_asked_however_many_nodes_have_the_content() -> None:
    me, *others = nodes = members(200)
    rng = random.Random(1)
    client = Mock(call=AsyncMock(side_effect=SourceUnavailable("it does not matter")))
    peers = Peers(Gossip(nodes), client, Ranking(float, rng), Bitfields(rng), metrics=Metrics(me.name))
    names = [one.name for one in others]
    groups = [set(names[:3]), set(names[3:4]), set(names[:2]), set(names)]
    await FactsClient(peers, lambda: LiveMembers.of(me, others), client, Mock(), Mock()).reports(
        QUESTION, groups=groups
    )
    asked = {call.args[0].name for call in client.call.call_args_list}
    assert asked >= {*names[:2], names[3]}
    owners = {one.name for one in LiveMembers.of(me, others).owners(chunk_hash("url:a", 0))}
    assert len(asked - owners) <= 8, "four witnesses, and at most four keepers"


@pytest.mark.parametrize("seed", range(4))
async def test_each_version_is_found_if_keepers_keep_different_ones(seed: int) -> None:
    me, *others = nodes = members(4)
    rng = random.Random(seed)
    kept = {one: Resolution(1, seen_at=seen_at) for one, seen_at in zip(others, (10.0, 30.0, 20.0), strict=True)}
    client = Mock(call=AsyncMock(side_effect=lambda member, *_: kept[member]))
    peers = Peers(Gossip(nodes), client, Ranking(float, rng), Bitfields(rng), metrics=Metrics(me.name))
    assert {one.seen_at for one in await peers.resolutions(NAME)} == {10.0, 20.0, 30.0}


async def test_only_keeper_is_asked_in_an_outage_although_it_has_just_failed() -> None:
    me, keeper = nodes = members(2)
    rng = random.Random(1)
    client = Mock(call=AsyncMock(return_value=Resolution(1)))
    peers = Peers(Gossip(nodes), client, Ranking(float, rng), Bitfields(rng), metrics=Metrics(me.name))
    peers.ranking.failed(keeper)
    assert (await peers.resolve(NAME), await peers.resolutions(NAME)) == (None, [Resolution(1)])
