"""Notices when a listed file or model that was private has become public again.

When upstream denies an anonymous request, the node records the denial. In an outage, that record makes this node deny
the content to anonymous clients. Other nodes that ask this node for its records deny the content too. The record ends
when an anonymous request from this node succeeds, so this module repeats the request regularly. The module also
advertises the denial in gossip, so that other nodes do not report their copies as ready for anonymous clients.
"""

import asyncio
import logging

from app.access.records.local import LocalRecords
from app.errors import PeerdError
from app.keep.formats import AdvertisementKind
from app.keep.goal import Goal
from app.keep.kinds import KeepContext, content_of
from app.keep.reconciler import POLL_SECONDS

log = logging.getLogger(__name__)

ASK_SECONDS = 15.0
"""The timeout for repeating one denied anonymous request, so that a slow server cannot hold up the other rechecks."""


class PublicRecheck:
    """Advertises and rechecks this node's denials of anonymous requests for listed files and models.

    Both loops run until cancelled, also on a node that has no kept copy.
    """

    def __init__(self, context: KeepContext, records: LocalRecords, *, interval_seconds: float) -> None:
        self._context = context
        self._records = records
        self._list = context.versions.list
        self._interval_seconds = interval_seconds

    async def announce(self) -> None:
        """Advertise the listed URLs and model repositories for which this node denies anonymous requests.

        Images are left out: anonymous clients can still pull an image that was once public, even after a later denial.
        """
        seen = None
        while True:
            if (inputs := (self._list.revision, self._records.scope_revision)) != seen:
                seen = inputs
                scopes = (scope for scope, image in self._list.scopes.items() if image is None)
                denied = (scope for scope in scopes if self._records.get(scope).is_refused)
                self._list.advertisements.publish(
                    "closed", (AdvertisementKind.CLOSED.about(scope.identity) for scope in denied)
                )
            await self._list.has_entries.wait()
            await asyncio.sleep(POLL_SECONDS)

    async def ask_again(self) -> None:
        """At each interval, repeat the denied anonymous requests for content that may have become public.

        A request is repeated only if at least one node with a copy still serves the content to anonymous clients.
        Otherwise the request would probably be denied again, and servers may block a client after many denials.
        """
        while True:
            await asyncio.sleep(self._interval_seconds)
            for scope in [scope for scope, image in self._list.scopes.items() if image is None]:
                for goal in self._list.goals_in(scope):
                    if self._list.replicas(goal) - self._list.anonymous_denied_on(scope):
                        await self._recheck(goal)

    async def _recheck(self, goal: Goal) -> None:
        try:
            async with asyncio.timeout(ASK_SECONDS):
                await content_of(goal, self._context).recheck_public()
        except (PeerdError, OSError) as error:
            log.info("%s (kept) stays closed on this node: %s", goal.reference, str(error) or type(error).__name__)
