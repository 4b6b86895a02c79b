"""Keepers have the facts about what they keep, and a denial reaches every node that knows its grant."""

import asyncio

import pytest

from app.access.background.readiness import ClientGroup, Servable, Unservable
from app.access.records.principals import principal_in
from app.access.records.replication import KEEPERS_ASKED_MAX, RETRY_SECONDS
from app.access.records.store import now_ms
from app.access.rules.decision import ANONYMOUS, Identity
from app.access.rules.facts import PASSWORDS_MAX, PUBLIC
from app.content.digest import Digest
from app.errors import ContentUnknown, SourceLied, UpstreamDown, UpstreamUnavailable
from tests.access.authorizers import (
    ALICE,
    BOB,
    INTERVAL_SECONDS,
    LAYER,
    MANIFEST,
    OTHER_MANIFEST,
    SCOPE,
    SIZE,
    Authorizers,
    GatedNode,
    subject,
)
from tests.upstream.registry import basic

MONDAY, TUESDAY = (Identity(f"Basic {day}", is_node=True) for day in ("monday", "tuesday"))
TOKEN = Identity("Bearer for one pull")
PULL_SECRET = Identity(basic("team"))
OLD_LAYER = Digest.of(b"layer of an earlier version")


@pytest.fixture
def cluster(authorizers: Authorizers) -> Authorizers:
    authorizers.accept(ALICE, BOB, TOKEN, MONDAY)
    return authorizers


def known_to(node: GatedNode) -> set[str]:
    """The credentials on which a node has verdicts."""
    return {one.principal for one in node.store.of(SCOPE).all_verdicts()} - {PUBLIC}


def principals(*identities: Identity) -> set[str]:
    return {principal_in(SCOPE, one.secret) for one in identities}


# Grants


async def test_grant_outlasts_its_node_and_covers_what_is_kept_of_the_repository(cluster: Authorizers) -> None:
    cluster.keeper()
    assert await cluster.visit(ALICE, OTHER_MANIFEST)
    assert await cluster.in_outage(ALICE, BOB, ANONYMOUS) == [True, False, False]
    assert not await cluster.visit(ALICE, Digest.of(b"layer of another repository"))


async def test_facts_pass_to_the_next_keeper_before_it_is_ready(cluster: Authorizers) -> None:
    first = cluster.keeper()
    assert [await cluster.visit(one) for one in (ALICE, BOB)] == [True, True]
    witness = cluster.node()
    assert await witness.pulls(BOB)
    cluster.accept(ALICE)
    assert not await cluster.visit(BOB)
    second = cluster.node()
    assert await second.check() == Servable(ClientGroup.ACCEPTED)
    cluster.keepers = [second]
    await first.stop()
    assert await cluster.in_outage(ALICE, BOB) == [True, False]


async def test_further_keepers_get_the_facts_within_one_interval(cluster: Authorizers) -> None:
    *first, last = [cluster.keeper(MONDAY) for _ in range(KEEPERS_ASKED_MAX + 1)]
    assert await last.pulls()
    await asyncio.sleep(10 * INTERVAL_SECONDS)
    assert await cluster.visit(ALICE)
    await asyncio.sleep(INTERVAL_SECONDS + 1)
    for node in first:
        await node.stop()
    assert await cluster.in_outage(ALICE) == [True]


async def test_answers_from_before_the_listing_reach_the_keepers(cluster: Authorizers) -> None:
    cluster.registry.challenge = 'Basic realm="it"'
    refusing, granting = cluster.node(), cluster.node()
    assert [await granting.pulls(one) for one in (ALICE, BOB)] == [True, True]
    cluster.accept(ALICE)
    assert not await refusing.pulls(BOB)
    cluster.keeper()
    await asyncio.sleep(10)
    for node in (granting, refusing):
        await node.stop()
    assert await cluster.in_outage(ALICE, BOB) == [True, False]


async def test_credential_that_was_not_needed_opens_nothing(cluster: Authorizers) -> None:
    cluster.keeper()
    cluster.registry.anonymous_failure = UpstreamUnavailable("429")
    assert await cluster.visit(ALICE, OLD_LAYER)
    assert await cluster.in_outage(ALICE) == [False]


# Refusals


async def test_denial_outlasts_its_node_and_outranks_all_older_grants(cluster: Authorizers) -> None:
    keeper, witness, refusing = cluster.keeper(), cluster.node(), cluster.node()
    assert [await one.pulls(ALICE) for one in (keeper, witness)] == [True, True]
    cluster.accept()
    assert not await refusing.admits(MANIFEST, ALICE)
    await refusing.stop()  # At once.
    await keeper.stop()
    keeper.start()
    assert await cluster.in_outage(ALICE) == [False]
    assert [await one.pulls(ALICE) for one in (keeper, witness)] == [False, False]


async def test_later_acceptance_ends_a_denial_on_all_nodes(cluster: Authorizers) -> None:
    cluster.keeper()
    refusing = cluster.node()
    assert await cluster.visit(ALICE)
    cluster.accept()
    assert not await refusing.pulls(ALICE)
    cluster.accept(ALICE)
    assert await cluster.visit(ALICE)
    assert await cluster.in_outage(ALICE) == [True]
    assert await refusing.pulls(ALICE)


async def test_denial_ends_a_fresh_verdict_on_another_node(cluster: Authorizers) -> None:
    granting = cluster.node()
    assert [await granting.pulls(one) for one in (ALICE, BOB)] == [True, True]
    cluster.registry.sizes = {BOB: SIZE}
    assert not await cluster.visit(ALICE)
    assert [await granting.admits(LAYER, one) for one in (BOB, ALICE)] == [True, False]


@pytest.mark.parametrize("client", [ANONYMOUS, ALICE], ids=["made private", "revoked"])
async def test_denial_reaches_all_nodes_that_know_the_grant_although_nothing_is_kept(
    cluster: Authorizers, client: Identity
) -> None:
    *granting, bystander, refusing = [cluster.node() for _ in range(22)]
    cluster.accept(client)
    for node in granting:
        assert await node.pulls(client)
    cluster.accept()
    assert not await refusing.pulls(client)
    assert not bystander.store.of(SCOPE)
    for node in list(cluster.nodes):
        await node.stop()  # At once.
    cluster.begin_outage()
    for node in granting:
        node.start()
        assert not await node.pulls(client)
        await node.stop()


@pytest.mark.parametrize("client", [ANONYMOUS, ALICE], ids=["made private", "revoked"])
async def test_denial_reaches_a_node_that_was_down_although_nothing_is_kept(
    cluster: Authorizers, client: Identity
) -> None:
    granting, refusing = cluster.node(), cluster.node()
    cluster.accept(client)
    assert await granting.pulls(client)
    await granting.stop()
    cluster.accept()
    assert not await refusing.pulls(client)
    await refusing.restart()
    cluster.begin_outage()
    granting.start()
    await asyncio.sleep(RETRY_SECONDS + 1)
    cluster.sent.clear()
    await asyncio.sleep(10 * RETRY_SECONDS)
    assert not cluster.sent, "a denial that has arrived is not repeated"
    await refusing.stop()
    assert not await granting.pulls(client)


async def test_old_denial_does_not_end_a_later_grant(cluster: Authorizers) -> None:
    granting, refusing = cluster.node(), cluster.node()
    cluster.accept()
    assert not await refusing.pulls(ALICE)
    cluster.accept(ALICE)
    assert await granting.pulls(ALICE)
    await asyncio.sleep(RETRY_SECONDS + 1)
    cluster.sent.clear()
    await asyncio.sleep(10 * RETRY_SECONDS)
    assert not cluster.sent
    assert await cluster.in_outage(ALICE) == [True]


async def test_keeper_hears_of_a_denial_when_it_returns(cluster: Authorizers) -> None:
    keeper, refusing = cluster.keeper(), cluster.node()
    assert await cluster.visit(ALICE)
    await keeper.stop()
    cluster.accept()
    assert not await refusing.pulls(ALICE)
    await asyncio.sleep(2 * INTERVAL_SECONDS)
    keeper.start()
    await asyncio.sleep(2)
    await refusing.stop()
    assert await cluster.in_outage(ALICE) == [False]


async def test_only_keepers_store_the_grants_of_other_nodes(cluster: Authorizers) -> None:
    keeper, other = cluster.keeper(), cluster.node()
    assert await cluster.visit(ALICE)
    assert await other.pulls(BOB)
    await asyncio.sleep(5)
    assert [known_to(keeper), known_to(other)] == [principals(ALICE, BOB), principals(BOB)]


async def test_hash_of_a_mistyped_password_is_not_passed_on(cluster: Authorizers) -> None:
    keeper = cluster.keeper()
    assert not await cluster.visit(Identity("Basic alicw"), LAYER)
    assert {fact.principal for _, facts in cluster.sent for fact in facts} == {PUBLIC}
    assert not known_to(keeper)


async def test_denial_without_a_grant_in_an_unlisted_repository_is_sent_nowhere(cluster: Authorizers) -> None:
    """Clients can name any number of repositories."""
    cluster.keeper()
    assert not await cluster.node().pulls(Identity("Basic mallory"), repository="made/up")
    await asyncio.sleep(10)
    assert not cluster.sent


async def test_removed_entry_keeps_its_denials(cluster: Authorizers) -> None:
    keeper, witness = cluster.keeper(), cluster.node()
    assert await witness.pulls(BOB)
    await asyncio.sleep(1)
    await witness.stop()
    cluster.accept(ALICE)
    assert not await cluster.visit(BOB)
    cluster.keepers = None
    await asyncio.sleep(2)
    await keeper.restart()
    cluster.begin_outage()
    witness.start()
    assert not await witness.pulls(BOB)


async def test_page_is_a_denial_unless_keepers_get_one_too(cluster: Authorizers) -> None:
    keeper = cluster.keeper()
    assert await cluster.visit(ALICE)
    cluster.registry.failure = SourceLied("text/html")
    for keeper.kept.is_page in (True, False, None):
        assert await cluster.visit(ALICE) is bool(keeper.kept.is_page)


async def test_page_is_no_denial_if_maintenance_ends_before_keepers_check(cluster: Authorizers) -> None:
    keeper = cluster.keeper()
    assert await cluster.visit(ALICE)
    cluster.registry.failure = SourceLied("text/html")

    async def end_maintenance(_scope: object) -> bool:
        cluster.registry.failure = None
        return False

    keeper.kept.gets_page = end_maintenance
    assert await cluster.visit(ALICE)


async def test_page_for_the_keepers_password_is_an_outage_even_if_they_cannot_check(cluster: Authorizers) -> None:
    keeper = cluster.keeper(MONDAY)
    assert await keeper.pulls()
    assert await keeper.check(is_online=True) == Servable(ClientGroup.NODES)
    cluster.accept(TUESDAY)
    other = cluster.node(credential=TUESDAY)
    assert await other.pulls()
    cluster.accept()
    cluster.registry.failure = SourceLied("text/html")
    assert [await one.pulls() for one in (keeper, cluster.node(credential=MONDAY), other)] == [True, True, False]


# The nodes' own credential


async def test_keeper_passes_its_access_on_to_a_new_password(cluster: Authorizers) -> None:
    keeper = cluster.keeper(MONDAY)
    assert await keeper.pulls()
    assert await keeper.check(is_online=True) == Servable(ClientGroup.NODES)
    cluster.begin_outage()
    await keeper.stop()
    keeper.credential = TUESDAY
    keeper.start()
    following = asyncio.create_task(keeper.login.follow_passwords(INTERVAL_SECONDS))
    await asyncio.sleep(2)
    following.cancel()
    others = [cluster.node(credential=one) for one in (TUESDAY, Identity("Basic other", is_node=True), None)]
    assert [await one.pulls() for one in others] == [True, False, False]


async def test_password_that_another_node_saw_refused_is_closed_until_upstream_answers(cluster: Authorizers) -> None:
    keeper = cluster.keeper(MONDAY)
    assert await keeper.pulls()
    assert await keeper.check(is_online=True) == Servable(ClientGroup.NODES)
    for failure in (None, ContentUnknown("404")):
        ready = await keeper.check()
        assert not ready.has_lapsed
        await asyncio.sleep(5)
        cluster.registry.sizes = {}
        worker = cluster.node(credential=MONDAY)
        assert not await worker.pulls()
        await worker.stop()
        await asyncio.sleep(5)
        assert ready.has_lapsed
        assert isinstance(await keeper.check(), Unservable)
        cluster.registry.sizes = {MONDAY: SIZE}
        cluster.registry.failure = failure
        assert await keeper.check(is_online=failure is None, is_missing=failure is not None) == Servable(
            ClientGroup.NODES
        )
        cluster.registry.failure = UpstreamDown("no connection")
        assert await cluster.node(credential=MONDAY).pulls()
        cluster.registry.failure = None


@pytest.mark.parametrize(("age_ms", "is_refused"), [(500, False), (1500, True)])
async def test_repeated_404_ends_only_an_earlier_denial(cluster: Authorizers, age_ms: int, is_refused: bool) -> None:
    keeper = cluster.keeper(MONDAY)
    assert await keeper.pulls()
    cluster.accept()
    assert not await keeper.pulls()
    await asyncio.sleep(1)
    await keeper.facts.record_login(subject(MANIFEST), MONDAY, now_ms() - age_ms)
    assert isinstance(await keeper.check(), Unservable) is is_refused


# Ready for whom


@pytest.mark.parametrize("is_listed_first", [True, False])
@pytest.mark.parametrize(
    ("client", "challenge", "expected"),
    [
        pytest.param(ANONYMOUS, "Basic", ClientGroup.EVERYBODY, id="public"),
        pytest.param(MONDAY, "Bearer", ClientGroup.NODES, id="the nodes' password"),
        pytest.param(PULL_SECRET, "Basic", ClientGroup.ACCEPTED, id="a pod's password"),
        pytest.param(PULL_SECRET, "Bearer", ClientGroup.ACCEPTED, id="a pod's password for a token server"),
        pytest.param(TOKEN, "Bearer", None, id="a token for one pull"),
    ],
)
async def test_client_group_of_a_rescued_image(
    cluster: Authorizers, client: Identity, challenge: str, expected: ClientGroup | None, is_listed_first: bool
) -> None:
    cluster.registry.challenge = f'{challenge} realm="it"'
    cluster.accept(client)
    cluster.keepers = [] if is_listed_first else None
    worker = cluster.node(credential=client if client.is_node else None)
    assert await worker.pulls(ANONYMOUS if client.is_node else client)
    cluster.registry.failure = ContentUnknown("404")
    secured = await cluster.keeper(MONDAY).check(is_missing=True)
    assert (secured.client_group if isinstance(secured, Servable) else None) is expected


async def test_passwords_of_a_cloud_do_not_push_out_a_pull_secret(cluster: Authorizers) -> None:
    of_cloud = [Identity(basic("AWS", str(number))) for number in range(PASSWORDS_MAX + 1)]
    cluster.accept(PULL_SECRET, *of_cloud)
    cluster.keeper()
    for identity in (PULL_SECRET, *of_cloud):
        assert await cluster.visit(identity)
    assert await cluster.in_outage(PULL_SECRET, of_cloud[0], of_cloud[-1]) == [True, False, True]


async def test_copy_is_closed_once_all_its_credentials_are_refused(cluster: Authorizers) -> None:
    keeper = cluster.keeper()
    assert [await cluster.visit(one) for one in (ALICE, BOB)] == [True, True]
    cluster.accept()
    assert not await cluster.visit(ALICE)
    assert await keeper.check() == Servable(ClientGroup.ACCEPTED)
    assert not await cluster.visit(BOB)
    assert isinstance(await keeper.check(), Unservable)


async def test_facts_pass_from_keeper_to_keeper_within_an_outage(cluster: Authorizers) -> None:
    cluster.accept(ANONYMOUS)
    source = cluster.node()
    assert await source.pulls()
    cluster.begin_outage()
    for _ in range(2):
        keeper = cluster.keeper()
        assert await keeper.check() == Servable(ClientGroup.EVERYBODY)
        await source.stop()
        source = keeper
    assert await cluster.in_outage(ANONYMOUS) == [True]


async def test_public_copy_lapses_when_another_node_sees_it_denied(cluster: Authorizers) -> None:
    keeper = cluster.keeper()
    cluster.accept(ANONYMOUS)
    ready = await keeper.check(is_online=True)
    assert (ready, ready.has_lapsed) == (Servable(ClientGroup.EVERYBODY), False)
    cluster.accept()
    assert not await cluster.visit(ANONYMOUS)
    assert ready.has_lapsed
