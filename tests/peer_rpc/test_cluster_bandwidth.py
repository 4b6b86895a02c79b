"""The limit for all nodes' traffic from upstream, in simulated clusters."""

import asyncio
from collections import Counter
from collections.abc import Callable

import httpx
import pytest
from starlette.routing import Router

from app.concurrency.tasks import Tasks
from app.download.bandwidth_limit import BandwidthLimit, OwnSchedule
from app.errors import SourceUnavailable
from app.peer_rpc import calls
from app.peer_rpc.calls import SCHEDULE_KEY
from app.peer_rpc.cluster_bandwidth import SharedSchedule, schedule_route
from app.swarm.client.peer_client import Declined
from app.swarm.policy.owners import LiveMembers, Rendezvous
from app.swarm.policy.replies import Reply, ReplyKind
from peerd_gossip import Member
from tests.download.limited import MIB, now, receive_many
from tests.support.virtual_time import in_virtual_time
from tests.swarm.members import members, new_ranking

RATE = 20 * MIB


async def post_to(schedule: OwnSchedule, body: bytes) -> httpx.Response:
    transport = httpx.ASGITransport(Router([schedule_route(schedule)]))
    async with httpx.AsyncClient(transport=transport, base_url="http://node.test") as client:
        return await client.post(calls.SCHEDULE.path, content=body)


class Cluster:
    """Nodes in the order in which they would keep the schedule."""

    def __init__(self, count: int, tasks: Tasks) -> None:
        self.members = Rendezvous(members(count))
        self.order = self.members.order(SCHEDULE_KEY, zone=None, first=count)
        self.schedules = {member: OwnSchedule() for member in self.order}
        self.dead: set[Member] = set()
        self.declining: set[Member] = set()
        self.asked: Counter[Member] = Counter()
        self._tasks = tasks

    def limit_of(self, me: Member) -> BandwidthLimit:
        return BandwidthLimit(
            RATE,
            SharedSchedule(lambda: LiveMembers(me, self.members), self, new_ranking(), self.schedules[me]),
            self._tasks,
        )

    async def call(self, member: Member, _path: str, read: Callable[[bytes], object], body: bytes, _: float) -> object:
        self.asked[member] += 1
        await asyncio.sleep(0.002)
        if member in self.dead:
            raise SourceUnavailable("connection refused")
        if member in self.declining:
            raise Declined(Reply(ReplyKind.LACKS))
        return read((await post_to(self.schedules[member], body)).content)

    async def rate(self, fetching: int, *, awaited: bool = True) -> float:
        """The rate at which the last nodes together receive 400 chunks."""
        began, limits = now(), map(self.limit_of, self.order[-fetching:])
        await asyncio.gather(*(receive_many(limit, 400 // fetching, awaited=awaited) for limit in limits))
        return 400 * MIB / (now() - began)


@pytest.mark.parametrize("awaited", [True, False])
@pytest.mark.parametrize("fetching", [1, 5, 100])
@in_virtual_time
async def test_nodes_that_fetch_share_the_whole_limit(fetching: int, awaited: bool) -> None:
    async with Tasks() as tasks:
        cluster = Cluster(1000, tasks)
        assert await cluster.rate(fetching, awaited=awaited) == pytest.approx(RATE, rel=0.1)
        assert cluster.asked.total() < 4 * 400


@in_virtual_time
async def test_next_node_takes_over_from_a_failed_keeper() -> None:
    async with Tasks() as tasks:
        cluster = Cluster(20, tasks)
        asyncio.get_running_loop().call_later(5, cluster.dead.add, cluster.order[0])
        assert await cluster.rate(5) == pytest.approx(RATE, rel=0.05)


@in_virtual_time
async def test_nodes_that_do_not_understand_the_request_are_skipped() -> None:
    async with Tasks() as tasks:
        cluster = Cluster(50, tasks)
        cluster.declining = set(cluster.order[:3])
        assert await cluster.rate(5) == pytest.approx(RATE, rel=0.1)


@in_virtual_time
async def test_client_goes_before_the_prefetching_of_other_nodes() -> None:
    async with Tasks() as tasks:
        cluster = Cluster(60, tasks)
        prefetching = asyncio.create_task(cluster.rate(50, awaited=False))
        await asyncio.sleep(2)
        assert await receive_many(cluster.limit_of(cluster.order[1]), 1, awaited=True, at_once=1) < 2.7
        await prefetching


@pytest.mark.parametrize(
    "body", [b"", b"[]", b'{"seconds": -1, "urgent": true}', b'{"seconds": NaN, "urgent": true}', b'{"seconds": 1}']
)
async def test_invalid_booking_is_refused(body: bytes) -> None:
    assert (await post_to(OwnSchedule(), body)).status_code == 400


async def test_one_booking_cannot_block_the_link_for_long() -> None:
    assert (await post_to(OwnSchedule(), b'{"seconds": 1e30, "urgent": true}')).json()["wait"] <= 10
