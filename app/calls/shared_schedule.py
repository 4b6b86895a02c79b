"""The schedule of `--cluster-upstream-limit`, in which nodes book time before they ask upstream for a chunk.

One node keeps it: the home of a fixed key (`home`). A single node that fetches thus gets the whole limit, and idle
nodes cost nothing. If that node fails, or its version keeps no schedule, all nodes turn to the next in the same order,
which needs no state from it. Nodes book seconds and not bytes, so it need not know the limit.
"""

import asyncio
import logging
import math
from collections.abc import Callable

from starlette.routing import Route

from app.calls.documents import BookedTime, WantedTime
from app.calls.table import SCHEDULE, SCHEDULE_KEY
from app.errors import SourceError
from app.fetching.limit import BOOKING_SECONDS_MAX, Booking, Scheduler
from app.swarm.client import Declined, PeerClient
from app.swarm.policy import ReplyKind, Roster
from peerd_gossip import Member

log = logging.getLogger(__name__)


ASKED_MAX = 8
"""How many nodes may fail for one booking. It then goes to this node's own schedule, so that no pull fails."""

FAILED_SECONDS = 10.0
"""How long a scheduler that failed is not asked."""

WAIT_SECONDS_MAX = 600.0


class SharedSchedule:
    """A `Scheduler` for the cluster. `own` is the schedule that this node keeps, if it is its turn."""

    def __init__(self, roster: Callable[[], Roster], client: PeerClient, own: Scheduler) -> None:
        self._roster = roster
        self._client = client
        self._own = own
        self._skipped_until: dict[Member, float] = {}

    async def book(self, seconds: float, *, is_urgent: bool) -> Booking:
        """Book time with the first scheduler that answers, or in this node's own schedule."""
        loop = asyncio.get_running_loop()
        wanted = WantedTime(seconds, is_urgent)
        for _ in range(ASKED_MAX):
            if (scheduler := self._scheduler(loop.time())) is None:
                break
            try:
                booked = await SCHEDULE.send(self._client, scheduler, wanted)
                return Booking(min(booked.wait, WAIT_SECONDS_MAX), booked.granted)
            except SourceError as error:
                log.debug("%s does not keep the schedule of --cluster-upstream-limit: %s", scheduler.name, error)
                is_older = isinstance(error, Declined) and error.reply.answer is ReplyKind.LACKS
                self._skipped_until[scheduler] = math.inf if is_older else loop.time() + FAILED_SECONDS
        return await self._own.book(seconds, is_urgent=is_urgent)

    def _scheduler(self, now: float) -> Member | None:
        """The node to ask, or None if that is this one. A node that has restarted is another `Member`."""
        roster = self._roster()
        if self._skipped_until:
            alive = set(roster.members.members)
            self._skipped_until = {
                member: until for member, until in self._skipped_until.items() if until > now and member in alive
            }
        skipped = {member.name for member in self._skipped_until}
        scheduler = roster.members.home(SCHEDULE_KEY, zone=None, without=skipped)
        return None if scheduler == roster.me else scheduler


def schedule_route(own: Scheduler) -> Route:
    """The route at which other nodes book time in this node's schedule."""

    async def book(wanted: WantedTime) -> BookedTime:
        booking = await own.book(min(wanted.seconds, BOOKING_SECONDS_MAX), is_urgent=wanted.urgent)
        return BookedTime(booking.wait_seconds, booking.is_granted)

    return SCHEDULE.served_by(book)
