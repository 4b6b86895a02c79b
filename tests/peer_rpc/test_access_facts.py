"""Which nodes are asked what upstream has answered about some content."""

import asyncio
from dataclasses import replace
from unittest.mock import Mock

import pytest

from app.access.records.peers import Question, Report
from app.access.records.store import keys_of
from app.access.rules.facts import PUBLIC, Contains, Outcome, Verdict, content_id
from app.cache import advertised
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.names import Name, Resolution
from app.peer_rpc.access_facts import access_routes
from app.peer_rpc.documents import FactsMessage
from app.swarm.client import ASKED_MAX
from app.swarm.policy.deadline import RESPONSE_SECONDS, RESPONSE_SECONDS_MIN
from app.swarm.policy.owners import chunk_hash
from tests.peer_rpc.peers import AskingNode, PeerRequest, fail, last_owner_first, sending, served_by, time_out
from tests.support import made
from tests.support.virtual_time import in_virtual_time
from tests.swarm.members import NAME, TAG, Gossip, members

QUESTION = Question(Name("ab" * 32), ContentKey("url:a"), "registry.test")
RESOLUTION = Resolution(1, Digest.of(b"x"))


async def test_peer_gets_the_whole_question_and_sends_its_whole_report() -> None:
    question = replace(QUESTION, is_for_outage=True)
    facts = Verdict(PUBLIC, Outcome.ALLOWED, 1), Contains("content", PUBLIC, 2, 1000, "host")
    peer = Mock()
    peer.local.report.return_value = Report(facts, is_kept=True, has_copy=True, is_vouched=True)
    report = await AskingNode(Gossip(members(2)), served_by(access_routes(peer))).facts.reports(question)
    peer.local.report.assert_called_once_with(question, is_for_peer=True)
    assert (report.is_kept, report.has_copy, report.is_vouched) == (True, True, True)
    assert [replace(one, date=0) for one in report.facts] == [replace(one, date=0) for one in facts]


async def test_one_message_asks_about_all_parts() -> None:
    first, vouched, foreign = (ContentKey.of_digest(Digest.of(name)) for name in (b"first", b"vouched", b"foreign"))
    peer = Mock()
    peer.local.report.side_effect = lambda asked, **_: Report(
        (Contains(content_id(asked.key), PUBLIC, 2, 1000, "host"),), is_vouched=asked.key != foreign
    )
    node = AskingNode(Gossip(members(2)), served_by(access_routes(peer)))
    report = await node.facts.first_report(replace(QUESTION, key=first, further=(vouched, foreign)))
    assert len(node.client.asked) == 1
    assert len(report.facts) == 3
    assert (report.is_vouched, report.further_vouched) == (True, (vouched,))


@pytest.mark.parametrize(
    ("delay", "thorough", "has_reports"),
    [
        pytest.param(0.1, False, True, id="a healthy cluster saves upstream a request"),
        pytest.param(2.0, False, False, id="an overloaded one is not asked for that"),
        pytest.param(2.0, True, True, id="but it is in an outage"),
    ],
)
async def test_overload_ends_only_optional_requests(delay: float, thorough: bool, has_reports: bool) -> None:
    node = AskingNode(Gossip(members(2)), sending(FactsMessage(QUESTION.scope.identity, 0, is_kept=True)))
    for _ in range(8):
        node.client.delays.add(delay)
    report = await (node.facts.reports if thorough else node.facts.first_report)(QUESTION)
    assert report.is_kept is has_reports


@pytest.mark.parametrize("or_owner", [True, False])
async def test_owner_is_asked_about_content_that_gossip_does_not_show_yet(or_owner: bool) -> None:
    _, owner, *_ = nodes = last_owner_first(4, QUESTION.key.text)
    node = AskingNode(Gossip(nodes, advertised={}), sending(FactsMessage(QUESTION.scope.identity, 0)))
    await node.facts.first_report(QUESTION, or_owner=or_owner)
    assert node.client.asked == ([owner] if or_owner else [])


def with_frozen_holders(delay: float) -> AskingNode:
    """Three other nodes have everything and do not respond. `delay` is that of earlier responses."""
    node = AskingNode(Gossip(last_owner_first(4, str(TAG.reference))), time_out)
    node.client.delays.add(delay)
    return node


def now() -> float:
    return asyncio.get_running_loop().time()


@in_virtual_time
async def test_frozen_holders_cost_all_steps_of_a_cold_request_one_deadline() -> None:
    node = with_frozen_holders(delay=0.001)
    began = now()
    assert await node.facts.first_report(QUESTION) == Report()
    async with node.facts.first_check(replace(TAG, reference=Digest.of(b""))) as theirs:
        assert not theirs
    assert await node.peers.find([ContentKey("url:a")]) is None
    assert now() - began == pytest.approx(RESPONSE_SECONDS)
    assert len(node.ranking.failing()) == 3, "none is asked for the first chunk"


@in_virtual_time
async def test_late_holders_have_not_failed_while_all_responses_are_late() -> None:
    node = with_frozen_holders(delay=0.5)
    began = now()
    assert await node.facts.first_report(QUESTION) == Report()
    assert now() - began == pytest.approx(RESPONSE_SECONDS + RESPONSE_SECONDS_MIN)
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
    _, *holders = nodes = members(3)
    digest = Digest.parse(made.digest_of(b"layer"))
    question = replace(QUESTION, key=ContentKey.of_digest(digest))
    keys = {"verified": question.key, "apart": ContentKey.apart(digest, question.host)}
    advertising = {advertised.whole(keys[one]): holders for one in copies}
    advertising |= dict.fromkeys(keys_of(question.scope, content_id(question.key)), holders[:knowing])
    node = AskingNode(Gossip(nodes, advertising), fail)
    assert await node.facts.reports(question) == Report(has_copy=has_copy)


@pytest.mark.parametrize(("principal", "count"), [(PUBLIC, 10), ("a credential", ASKED_MAX)])
async def test_more_peers_are_asked_whether_content_is_public_than_about_a_credential(
    principal: str, count: int
) -> None:
    _, *others = nodes = members(11)
    subjects = principal, content_id(QUESTION.key)
    node = AskingNode(Gossip(nodes, {key: others for one in subjects for key in keys_of(QUESTION.scope, one)}), fail)
    await node.facts.reports_on(QUESTION, principal)
    assert len(set(node.client.asked)) == count


async def test_keepers_of_each_entry_are_asked_however_many_nodes_have_the_content() -> None:
    _, *others = nodes = members(200)
    node = AskingNode(Gossip(nodes), fail)
    names = [one.name for one in others]
    groups = [set(names[:3]), set(names[3:4]), set(names[:2]), set(names)]
    await node.facts.reports(QUESTION, groups=groups)
    asked = {one.name for one in node.client.asked}
    assert asked >= {*names[:2], names[3]}
    owners = {one.name for one in node.live_members.owners(chunk_hash("url:a", 0))}
    assert len(asked - owners) <= 8, "four witnesses, and at most four keepers"


@pytest.mark.parametrize("seed", range(4))
async def test_each_version_is_found_if_keepers_keep_different_ones(seed: int) -> None:
    _, *others = nodes = members(4)
    seen_at = dict(zip(others, (10.0, 30.0, 20.0), strict=True))

    async def respond(request: PeerRequest) -> bytes:
        return replace(RESOLUTION, seen_at=seen_at[request.member]).to_json()

    node = AskingNode(Gossip(nodes), respond, seed=seed)
    assert {one.seen_at for one in await node.peers.resolutions(NAME)} == {10.0, 20.0, 30.0}


async def test_only_keeper_is_asked_in_an_outage_although_it_has_just_failed() -> None:
    _, keeper = nodes = members(2)
    node = AskingNode(Gossip(nodes), sending(RESOLUTION))
    node.ranking.failed(keeper)
    assert (await node.peers.resolve(NAME), await node.peers.resolutions(NAME)) == (None, [RESOLUTION])
