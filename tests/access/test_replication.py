"""The holders of a kept repository hold its access too. Gates with real records, in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from app.access.background.readiness import ClientGroup, Servable, Unservable
from app.access.formats import principal_in
from app.access.records.replication import REPLICAS_ASKED_MAX
from app.access.rules.decision import ANONYMOUS, Identity
from app.access.rules.policy import Mode
from app.cache.chunk_cache import ChunkCache
from app.concurrency.tasks import Tasks
from app.content.digest import Digest
from app.errors import ContentUnknown, SourceLied, UpstreamDown, UpstreamUnavailable
from app.response_date import ResponseDate
from tests.access.authorizers import (
    ALICE,
    BOB,
    INTERVAL_SECONDS,
    LAYER,
    MANIFEST,
    SCOPE,
    SIZE,
    TTL_SECONDS,
    Authorizers,
    GatedNode,
    _Blob,
    subject,
)
from tests.support.virtual_time import VirtualLoop
from tests.upstream.registry import basic

MONDAY, TUESDAY = (Identity(f"Basic {day}", is_node=True) for day in ("monday", "tuesday"))
TOKEN = Identity("Bearer for one pull")
PULL_SECRET = Identity(basic("team"))
OLD_LAYER = Digest.of(b"layer of an earlier version")


class PlainFingerprints:
    async def of(self, secret: str, _host: str, **_: object) -> str:
        return secret


@dataclass
class Cluster(Authorizers):
    """Its nodes exchange their lists by themselves."""

    loops: dict[GatedNode, asyncio.Task[None]] = field(default_factory=dict)

    def clock(self) -> float:
        return self.now + asyncio.get_running_loop().time()

    async def node(self, mode: Mode = Mode.AUTO, credential: Identity | None = None) -> GatedNode:
        self.started += 1
        cache = ChunkCache(self.folder / str(self.started), quota=1 << 20, chunk_size=4096, threads=self.threads)
        node = GatedNode(self, cache, mode)
        node.credential = credential
        self.start(node)
        return node

    async def replica(self, credential: Identity | None = None) -> GatedNode:
        node = await self.node(credential=credential)
        self.replicas = [*(self.replicas or ()), node]
        return node

    def start(self, node: GatedNode) -> None:
        node.restart()
        self.nodes.append(node)
        self.loops[node] = self.tasks.create_task(node.replicas.run(), name="lists")

    def remove(self, *nodes: GatedNode) -> None:
        for node in nodes:
            self.loops.pop(node).cancel()
            self.nodes.remove(node)
            self.replicas = self.replicas and [one for one in self.replicas if one is not node]

    def accept(self, *identities: Identity) -> None:
        """Upstream accepts only these from now on, and all remembered consent has expired."""
        self.now += TTL_SECONDS
        self.registry.sizes = dict.fromkeys(identities, SIZE)
        self.registry.failure = None

    async def visit(self, client: Identity, digest: Digest = LAYER) -> bool:
        """Send a request to a new node, which is deleted a moment later."""
        node = await self.node()
        is_admitted = await node.admits(digest, client)
        await asyncio.sleep(0.1)
        self.remove(node)
        return is_admitted

    async def in_outage(self, *clients: Identity) -> list[bool]:
        self.begin_outage()
        return [await self.visit(one) for one in clients]


def in_cluster(test: Callable[..., Awaitable[None]]) -> Callable[[Path], None]:
    async def play(folder: Path) -> None:
        async with Tasks() as tasks:
            fingerprints: Any = PlainFingerprints()
            cluster = Cluster(folder, Mock(), Mock(), tasks, fingerprints=fingerprints)
            cluster.accept(ALICE, BOB, TOKEN, MONDAY)
            with patch("time.time", cluster.clock):
                await test(cluster)

    def run(tmp_path: Path) -> None:
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            runner.run(play(tmp_path))

    return run


async def pulls(node: GatedNode, client: Identity = ANONYMOUS) -> bool:
    return all([await node.admits(one, client) for one in (MANIFEST, LAYER)])


# Grants


@in_cluster
async def test_grant_outlasts_its_node_and_covers_what_is_kept_of_the_repository(cluster: Cluster) -> None:
    await cluster.replica()
    assert await cluster.visit(ALICE, OLD_LAYER)
    assert await cluster.in_outage(ALICE, BOB, ANONYMOUS) == [True, False, False]
    assert not await cluster.visit(ALICE, Digest.of(b"layer of another repository"))


@in_cluster
async def test_list_passes_to_the_next_replica_before_it_is_ready(cluster: Cluster) -> None:
    first = await cluster.replica()
    assert [await cluster.visit(one) for one in (ALICE, BOB)] == [True, True]
    witness = await cluster.node()
    assert await witness.admits(LAYER, BOB)
    cluster.accept(ALICE)
    assert not await cluster.visit(BOB)
    second = await cluster.node()
    assert await second.check() == Servable(ClientGroup.ACCEPTED)
    cluster.replicas = [second]
    cluster.remove(first)
    assert await cluster.in_outage(ALICE, BOB) == [True, False]


@in_cluster
async def test_further_replicas_get_the_list_within_one_interval(cluster: Cluster) -> None:
    *first, last = [await cluster.replica(MONDAY) for _ in range(REPLICAS_ASKED_MAX + 1)]
    assert await pulls(last)
    await asyncio.sleep(10 * INTERVAL_SECONDS)
    assert await cluster.visit(ALICE)
    await asyncio.sleep(INTERVAL_SECONDS + 1)
    cluster.remove(*first)
    assert await cluster.in_outage(ALICE) == [True]


@in_cluster
async def test_answers_from_before_the_listing_reach_the_replicas(cluster: Cluster) -> None:
    cluster.registry.challenge = 'Basic realm="it"'
    refusing, granting = await cluster.node(), await cluster.node()
    assert [await granting.admits(LAYER, one) for one in (ALICE, BOB)] == [True, True]
    cluster.accept(ALICE)
    assert not await refusing.admits(LAYER, BOB)
    await cluster.replica()
    await asyncio.sleep(10)
    cluster.remove(granting, refusing)
    assert await cluster.in_outage(ALICE, BOB) == [True, False]


@in_cluster
async def test_credential_that_was_not_needed_opens_nothing(cluster: Cluster) -> None:
    await cluster.replica()
    ask = _Blob.ask

    async def limited(blob: _Blob, identity: Identity) -> object:
        if identity == ANONYMOUS:
            raise UpstreamUnavailable("429")
        return await ask(blob, identity)

    with patch.object(_Blob, "ask", limited):
        assert await cluster.visit(ALICE, OLD_LAYER)
    assert await cluster.in_outage(ALICE) == [False]


# Refusals


@in_cluster
async def test_denial_outlasts_its_node_and_outranks_all_older_grants(cluster: Cluster) -> None:
    replica, witness, refusing = await cluster.replica(), await cluster.node(), await cluster.node()
    assert [await one.admits(LAYER, ALICE) for one in (replica, witness)] == [True, True]
    cluster.accept()
    assert not await refusing.admits(MANIFEST, ALICE)
    cluster.remove(refusing)  # At once.
    cluster.remove(replica)
    cluster.start(replica)
    cluster.replicas = [replica]
    assert await cluster.in_outage(ALICE) == [False]
    assert [await one.admits(LAYER, ALICE) for one in (replica, witness)] == [False, False]


@in_cluster
async def test_later_acceptance_ends_a_denial_except_on_the_node_that_saw_it(cluster: Cluster) -> None:
    await cluster.replica()
    refusing = await cluster.node()
    assert await cluster.visit(ALICE)
    cluster.accept()
    assert not await refusing.admits(LAYER, ALICE)
    cluster.accept(ALICE)
    assert await cluster.visit(ALICE)
    assert await cluster.in_outage(ALICE) == [True]
    assert not await refusing.admits(LAYER, ALICE)


@in_cluster
async def test_remembered_consent_does_not_end_a_later_denial(cluster: Cluster) -> None:
    await cluster.replica()
    granting = await cluster.node()
    assert await granting.admits(LAYER, ALICE)
    await asyncio.sleep(5)
    cluster.registry.sizes = {BOB: SIZE}
    assert not await cluster.visit(ALICE)
    await asyncio.sleep(5)
    assert [await granting.admits(LAYER, one) for one in (BOB, ALICE)] == [True, True]
    await asyncio.sleep(5)
    assert await cluster.in_outage(ALICE) == [False]


@in_cluster
async def test_holder_hears_of_a_denial_when_it_returns(cluster: Cluster) -> None:
    replica, refusing = await cluster.replica(), await cluster.node()
    assert await cluster.visit(ALICE)
    cluster.remove(replica)
    cluster.accept()
    assert not await refusing.admits(LAYER, ALICE)
    await asyncio.sleep(1000)
    cluster.start(replica)
    cluster.replicas = [replica]
    await asyncio.sleep(2)
    cluster.remove(refusing)
    assert await cluster.in_outage(ALICE) == [False]


@in_cluster
async def test_only_replicas_store_the_grants_of_other_nodes(cluster: Cluster) -> None:
    replica, other = await cluster.replica(), await cluster.node()
    assert await cluster.visit(ALICE)
    assert await other.admits(LAYER, BOB)
    await asyncio.sleep(5)
    accepted = [one.records.lists.get(SCOPE).accepted() for one in (replica, other)]
    alice, bob = (principal_in(SCOPE, one.secret) for one in (ALICE, BOB))
    assert accepted == [{alice, bob}, {bob}]


@in_cluster
async def test_hash_of_a_mistyped_password_is_not_passed_on(cluster: Cluster) -> None:
    replica = await cluster.replica()
    node = await cluster.node()
    with patch.object(cluster, "exchange", wraps=cluster.exchange) as exchange:
        assert not await node.admits(LAYER, Identity("Basic alicw"))
    assert [call.args[2].texts() for call in exchange.call_args_list] == [[]]
    assert not replica.records.lists.get(SCOPE)


@in_cluster
async def test_denial_for_an_unlisted_repository_is_not_queued_for_exchange(cluster: Cluster) -> None:
    """Clients can name any number of repositories, and the queue is cleaned only while the keep list is complete."""
    node = await cluster.node()
    with patch.object(node.kept, "is_list_complete", return_value=False):
        assert not await node.admits(LAYER, Identity("Basic mallory"))
        assert not node.replicas._news


@in_cluster
async def test_removed_entry_loses_its_grants_and_keeps_its_denials(cluster: Cluster) -> None:
    replica, witness = await cluster.replica(), await cluster.node()
    assert [await cluster.visit(ALICE), await witness.admits(LAYER, BOB)] == [True, True]
    cluster.accept(ALICE)
    assert not await cluster.visit(BOB)
    cluster.replicas = None
    await asyncio.sleep(2)
    cluster.replicas = [replica]
    await asyncio.sleep(2)
    assert await cluster.in_outage(ALICE, BOB) == [False, False]


@in_cluster
async def test_page_is_a_denial_unless_holders_get_one_too(cluster: Cluster) -> None:
    replica = await cluster.replica()
    assert await cluster.visit(ALICE)
    cluster.registry.failure = SourceLied("text/html")
    for replica.kept.is_page in (True, False, None):
        assert await cluster.visit(ALICE) is bool(replica.kept.is_page)


@in_cluster
async def test_page_is_no_denial_if_maintenance_ends_before_holders_check(cluster: Cluster) -> None:
    replica = await cluster.replica()
    assert await cluster.visit(ALICE)
    cluster.registry.failure = SourceLied("text/html")

    async def end_maintenance(_scope: object) -> bool:
        cluster.registry.failure = None
        return False

    replica.kept.gets_page = end_maintenance
    assert await cluster.visit(ALICE)


@in_cluster
async def test_page_for_the_replicas_password_is_an_outage_even_if_they_cannot_check(cluster: Cluster) -> None:
    replica = await cluster.replica(MONDAY)
    assert await pulls(replica)
    assert await replica.check(is_online=True) == Servable(ClientGroup.NODES)
    cluster.accept(TUESDAY)
    other = await cluster.node(credential=TUESDAY)
    assert await pulls(other)
    cluster.accept()
    cluster.registry.failure = SourceLied("text/html")
    assert [await pulls(one) for one in (replica, await cluster.node(credential=MONDAY), other)] == [True, True, False]


# The nodes' own credential


@in_cluster
async def test_replica_passes_its_access_on_to_a_new_password(cluster: Cluster) -> None:
    replica = await cluster.replica(MONDAY)
    assert await pulls(replica)
    assert await replica.check(is_online=True) == Servable(ClientGroup.NODES)
    cluster.begin_outage()
    cluster.remove(replica)
    replica.credential = TUESDAY
    cluster.start(replica)
    cluster.replicas = [replica]
    cluster.tasks.create_task(replica.login.follow_passwords(INTERVAL_SECONDS), name="passwords")
    await asyncio.sleep(2)
    others = [await cluster.node(credential=one) for one in (TUESDAY, Identity("Basic other", is_node=True), None)]
    assert [await pulls(one) for one in others] == [True, False, False]


@in_cluster
async def test_password_that_another_node_saw_refused_is_closed_until_upstream_answers(cluster: Cluster) -> None:
    replica = await cluster.replica(MONDAY)
    assert await pulls(replica)
    assert await replica.check(is_online=True) == Servable(ClientGroup.NODES)
    for failure in (None, ContentUnknown("404")):
        ready = await replica.check()
        assert not ready.has_lapsed
        await asyncio.sleep(5)
        cluster.registry.sizes = {}
        worker = await cluster.node(credential=MONDAY)
        assert not await pulls(worker)
        cluster.remove(worker)
        await asyncio.sleep(5)
        assert ready.has_lapsed
        assert isinstance(await replica.check(), Unservable)
        cluster.registry.sizes = {MONDAY: SIZE}
        cluster.registry.failure = failure
        assert await replica.check(is_online=failure is None, is_missing=failure is not None) == Servable(
            ClientGroup.NODES
        )
        cluster.registry.failure = UpstreamDown("no connection")
        assert await pulls(await cluster.node(credential=MONDAY))
        cluster.registry.failure = None


@pytest.mark.parametrize(("age_seconds", "is_refused"), [(0.5, False), (1.5, True)])
def test_repeated_404_ends_only_an_earlier_denial(tmp_path: Path, age_seconds: float, is_refused: bool) -> None:
    async def play(cluster: Cluster) -> None:
        replica = await cluster.replica(MONDAY)
        assert await pulls(replica)
        cluster.accept()
        assert not await pulls(replica)
        await asyncio.sleep(1)
        await replica.cluster_records.record_login(subject(MANIFEST), MONDAY, ResponseDate.ago(age_seconds))
        assert isinstance(await replica.check(), Unservable) is is_refused

    in_cluster(play)(tmp_path)


# Ready for whom


@pytest.mark.parametrize("is_listed_first", [True, False])
@pytest.mark.parametrize(
    ("client", "challenge", "expected"),
    [
        pytest.param(ANONYMOUS, "Basic", ClientGroup.EVERYBODY, id="public"),
        pytest.param(MONDAY, "Bearer", ClientGroup.NODES, id="the nodes' password"),
        pytest.param(ALICE, "Basic", ClientGroup.ACCEPTED, id="a pod's password"),
        pytest.param(PULL_SECRET, "Bearer", ClientGroup.ACCEPTED, id="a pod's password for a token server"),
        pytest.param(TOKEN, "Bearer", None, id="a token for one pull"),
    ],
)
def test_client_group_of_a_rescued_image(
    tmp_path: Path, client: Identity, challenge: str, expected: ClientGroup | None, is_listed_first: bool
) -> None:
    async def play(cluster: Cluster) -> None:
        cluster.registry.challenge = f'{challenge} realm="it"'
        cluster.accept(client)
        cluster.replicas = [] if is_listed_first else None
        worker = await cluster.node(credential=client if client.is_node else None)
        assert await pulls(worker, ANONYMOUS if client.is_node else client)
        cluster.registry.failure = ContentUnknown("404")
        secured = await (await cluster.replica(MONDAY)).check(is_missing=True)
        assert (secured.client_group if isinstance(secured, Servable) else None) is expected

    in_cluster(play)(tmp_path)


@in_cluster
async def test_passwords_of_a_cloud_do_not_push_out_a_pull_secret(cluster: Cluster) -> None:
    of_cloud = [Identity(basic("AWS", str(number))) for number in range(6)]
    cluster.accept(PULL_SECRET, *of_cloud)
    await cluster.replica()
    with patch.multiple("app.access.rules.access_list", LIST_MAX=4, USERS_MAX=2):
        for identity in (PULL_SECRET, *of_cloud):
            assert await cluster.visit(identity)
        cluster.begin_outage()
        assert [await cluster.visit(one) for one in (PULL_SECRET, of_cloud[0], of_cloud[-1])] == [True, False, True]


@in_cluster
async def test_copy_is_closed_once_all_its_credentials_are_refused(cluster: Cluster) -> None:
    replica = await cluster.replica()
    assert [await cluster.visit(one) for one in (ALICE, BOB)] == [True, True]
    cluster.accept()
    assert not await cluster.visit(ALICE)
    assert await replica.check() == Servable(ClientGroup.ACCEPTED)
    assert not await cluster.visit(BOB)
    assert isinstance(await replica.check(), Unservable)


@in_cluster
async def test_kept_copy_has_its_grants_after_all_tables_are_gone(cluster: Cluster) -> None:
    cluster.accept(ANONYMOUS)
    source = await cluster.node()
    assert await pulls(source)
    cluster.begin_outage()
    for _ in range(2):
        replica = await cluster.replica()
        assert await replica.check() == Servable(ClientGroup.EVERYBODY)
        assert not list(replica.cache.layout.access_records())
        cluster.remove(source)
        source = replica
    assert await cluster.in_outage(ANONYMOUS) == [True]
