"""Enforces `--cluster-upstream-limit`: nodes book time in a shared schedule before they ask upstream for a chunk.

One node, the *scheduler*, has the schedule. Rendezvous hashing of a fixed key picks that node
(`app.swarm.policy.owners`). Time is booked on demand, so a node that fetches alone gets the whole limit, and idle nodes
use none of it.

If the scheduler fails, the nodes use the next node in the hash order, which needs no state from the previous scheduler.
Nodes book seconds and not bytes, so the scheduler need not know the limit.
"""

import logging
from collections.abc import Callable

from starlette.routing import Route

from app.download.bandwidth_limit import BOOKING_SECONDS_MAX, Booking, Scheduler
from app.errors import SourceError
from app.peer_rpc.calls import SCHEDULE, SCHEDULE_KEY
from app.peer_rpc.documents import BookedTime, WantedTime
from app.swarm.client import PeerClient
from app.swarm.policy import LiveMembers, Ranking

log = logging.getLogger(__name__)


ASKED_MAX = 8
"""How many nodes are tried as the scheduler for one booking. If all of them fail, this node books in its own schedule,
so that the download can continue."""

FAILED_SECONDS = 10.0
"""How long a node is skipped as the scheduler, after a request to book download time there has failed."""

WAIT_SECONDS_MAX = 600.0


class SharedSchedule:
    """Books download time with the one node that schedules for the whole cluster.

    `own` is this node's schedule. It is used if this node is the scheduler, or if no scheduler responds.
    """

    def __init__(
        self, live_members: Callable[[], LiveMembers], client: PeerClient, ranking: Ranking, own: Scheduler
    ) -> None:
        self._live_members = live_members
        self._client = client
        self._own = own
        self._ranking = ranking

    async def book(self, seconds: float, *, is_urgent: bool) -> Booking:
        """Book `seconds` of download time at the cluster's scheduler node, or locally if no scheduler responds.

        The candidates for scheduler are asked one at a time, because two that were asked at once would both book the
        time.
        """
        wanted = WantedTime(seconds, is_urgent)
        for _ in range(ASKED_MAX):
            live_members = self._live_members()
            scheduler = live_members.members.owner(SCHEDULE_KEY, zone=None, without=self._ranking.skipped("schedule"))
            if scheduler is None or scheduler == live_members.me:
                break
            try:
                booked = await SCHEDULE.send(self._client, scheduler, wanted)
                return Booking(min(booked.wait, WAIT_SECONDS_MAX), booked.granted)
            except SourceError as error:
                log.debug("%s does not keep the schedule of --cluster-upstream-limit: %s", scheduler.name, error)
                self._ranking.skip(scheduler, "schedule", FAILED_SECONDS)
        return await self._own.book(seconds, is_urgent=is_urgent)


def schedule_route(own: Scheduler) -> Route:
    """Return the route at which other nodes book time in this node's schedule."""

    async def book(wanted: WantedTime) -> BookedTime:
        booking = await own.book(min(wanted.seconds, BOOKING_SECONDS_MAX), is_urgent=wanted.urgent)
        return BookedTime(booking.wait_seconds, booking.is_granted)

    return SCHEDULE.served_by(book)
