"""Decides how long to wait for upstream if something from memory could be served instead.

A slow upstream is not an absent one, and a client can cause both delays and 429s. So a request that takes long is only
given up if a second one, without a credential, gets no connection or a 5xx. It continues meanwhile, so that its answer
is known to the next client. A request without a fallback ends when its client leaves.

For kept content, silence is enough, and the further requests of that *pull* do not wait for it again. A pull is all
that one credential requests of one repository, so no client can shorten the wait of another.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Generic, TypeVar

from cachetools import TTLCache

from app.concurrency.single_flight import mark_retrieved
from app.concurrency.tasks import Tasks
from app.consent.rule import Denied
from app.content.location import Requested
from app.ending import ClientLeft, cause_of
from app.errors import PeerdError, UpstreamUnavailable, anew, without_frames

T = TypeVar("T")

SUSPICION_SECONDS = 1.0
"""How long to wait for an answer before the host is probed."""

PROBE_SECONDS = 2.0
"""How long to wait for the probe. Both times together are less than `--mirror-timeout`, so that pulls work if packets
to the registry are dropped."""

LATE_SUSPICION_SECONDS = 7.0
"""The first of these grows up to this while peers respond late. The answer then waits for them, and not for upstream.
The search for a fallback would connect to several more, from all nodes of a crowd at once."""

KNOWN_SUSPICION_SECONDS = 0.05
KNOWN_PROBE_SECONDS = 0.5
"""Both times for a host that has just been found down."""

KNOWN_SECONDS = 60.0
"""How long an outage counts as known, unless upstream answers."""

SILENT_SECONDS = 8.0
"""How long to wait for an upstream that accepts connections but does not answer. huggingface_hub gives up after ten."""

SILENT_IMAGE_SECONDS = 4.0
"""The same for tags and digests: less than `--mirror-timeout`."""

REUSE_SECONDS = 5.0
"""How long at most a fallback is served without asking upstream again."""

REMEMBERED_MAX = 4096

BACKGROUND_MAX = 256
"""How many requests continue without a client."""

BACKGROUND_SECONDS = 40.0
"""How long a request continues without a client. Only those to model hubs have a longer time-out."""


class NoAnswer(Exception):
    """Upstream has neither consented nor refused. `error` is for the client."""

    def __init__(self, error: PeerdError, *, is_outage: bool) -> None:
        super().__init__(str(error))
        self.error = error
        self.is_outage = is_outage


@dataclass(frozen=True, slots=True)
class Fallback(Generic[T]):
    """What can be served without upstream's answer.

    Attributes:
        serve: returns it; gets the reason, for the log.
        needs_outage: whether it may be served only during an outage, or after any failure.
        silent_seconds: after this time without an answer it is served too, unless it `needs_outage`.
        is_reusable: whether the same request may get it again for some seconds, without new evidence.
        is_kept: whether it is kept content, which is served after `silent_seconds` in any case.
    """

    serve: Callable[[PeerdError], Awaitable[T]]
    needs_outage: bool
    silent_seconds: float = SILENT_SECONDS
    is_reusable: bool = True
    is_kept: bool = False


@dataclass(frozen=True, slots=True)
class PullStep:
    """A request's place in a `pull`. The first one, for a tag, always gives upstream its full time."""

    pull: Hashable = None
    is_first: bool = False


ALONE: Final = PullStep(is_first=True)

FindFallback = Callable[[], Coroutine[Any, Any, Fallback[T] | Denied | None]]
"""Without a fallback, it may say why."""


class Outages:
    """Races requests to upstream against their fallbacks.

    Args:
        is_down: whether the upstream of a location has an outage, found out within the given seconds.
        tasks: owns the requests.
        ttl_seconds: limits the reuse of a fallback.
        clock: in seconds.
        peer_delay: how many seconds a live peer may currently need to respond.
    """

    def __init__(
        self,
        is_down: Callable[[Requested, float], Awaitable[bool]],
        *,
        tasks: Tasks,
        ttl_seconds: float,
        clock: Callable[[], float],
        peer_delay: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._peer_delay = peer_delay
        self._is_down = is_down
        self._tasks = tasks
        self._clock = clock
        self._down_hosts: TTLCache[str, bool] = TTLCache(REMEMBERED_MAX, KNOWN_SECONDS, clock)
        # Requests that recently timed out, and whether that was an outage.
        self._hung: TTLCache[Hashable, bool] = TTLCache(REMEMBERED_MAX, KNOWN_SECONDS, clock)
        self._served: TTLCache[Hashable, tuple[Fallback[Any], PeerdError]] = TTLCache(
            REMEMBERED_MAX, min(REUSE_SECONDS, ttl_seconds), clock
        )
        self._silent_pulls: TTLCache[Hashable, None] = TTLCache(REMEMBERED_MAX, KNOWN_SECONDS, clock)
        self._activity: TTLCache[Hashable, float] = TTLCache(REMEMBERED_MAX, KNOWN_SECONDS, clock)
        self._without_client = 0

    def activity(self, pull: Hashable) -> object:
        """A value that changes while a pull comes closer to kept content, so that its client has a reason to wait."""
        return self._activity.get(pull)

    async def answer(
        self,
        request: Hashable,
        location: Requested,
        ask: Callable[[], Awaitable[T]],
        find_fallback: FindFallback[T],
        step: PullStep = ALONE,
    ) -> T:
        """The result of `ask`, or else of its fallback.

        `request` identifies what is asked, with the credential. `ask` raises NoAnswer if a fallback may be served;
        without one, the error within it is raised.
        """
        fallback: Fallback[T] | None
        if (served := self._served.get(request)) is not None:
            fallback, reason = served
        else:
            asking = asyncio.get_running_loop().create_task(self._ask(request, location, ask), name=f"ask {location}")
            asking.add_done_callback(mark_retrieved)
            began = self._clock()
            fallback = None
            try:
                fallback = await self._fallback_if_late(asking, location, find_fallback, step)
                if fallback is None or not await self._gives_up(asking, request, location, fallback, began, step):
                    return await asyncio.shield(asking)
                reason = UpstreamUnavailable(f"{location.host} does not answer")
            except asyncio.CancelledError as error:
                if fallback is None and isinstance(cause_of(error), ClientLeft):
                    asking.cancel()
                raise
            except NoAnswer as failure:
                reason = without_frames(without_frames(failure).error)
                fallback = await self._after_failure(failure, location, find_fallback, step)
            finally:
                self._continue(asking)
            if fallback.is_reusable:
                self._served[request] = (fallback, reason)
                # It refers to the client's credential, and cachetools deletes expired entries only at the next write.
                asyncio.get_running_loop().call_later(self._served.ttl + 0.1, self._served.expire)
        return await fallback.serve(reason)

    async def _after_failure(
        self, failure: NoAnswer, location: Requested, find_fallback: FindFallback[T], step: PullStep
    ) -> Fallback[T]:
        """The fallback that may be served. Raises the error within `failure`."""
        found = await find_fallback()
        if isinstance(found, Denied):
            raise _explained(failure.error, found) from None
        if found is None or (
            found.needs_outage and not (failure.is_outage or await self._is_out(location, found, step))
        ):
            raise anew(failure.error) from None
        return found

    async def _is_out(self, location: Requested, fallback: Fallback[T], step: PullStep) -> bool:
        """After a failure that shows no outage. In the pause after a 429, only a probe can find upstream silent."""
        if not fallback.is_kept:
            return await self._probe(location)
        self._activity[step.pull] = self._clock()
        try:
            async with asyncio.timeout(fallback.silent_seconds):
                return await self._is_down(location, BACKGROUND_SECONDS)
        except TimeoutError:
            return True
        finally:
            self._activity[step.pull] = self._clock()

    async def _ask(self, request: Hashable, location: Requested, ask: Callable[[], Awaitable[T]]) -> T:
        began = self._clock()
        try:
            value = await ask()
        except NoAnswer as failure:
            if self._clock() - began >= SILENT_SECONDS:
                self._hung[request] = failure.is_outage
            raise
        except asyncio.CancelledError:
            if self._clock() - began >= BACKGROUND_SECONDS:
                self._hung[request] = False
            raise
        except PeerdError:
            self._answered(request, location)
            raise
        self._answered(request, location)
        return value

    def _answered(self, request: Hashable, location: Requested) -> None:
        self._down_hosts.pop(location.host, None)
        self._hung.pop(request, None)
        self._served.pop(request, None)

    async def _fallback_if_late(
        self,
        asking: asyncio.Task[T],
        location: Requested,
        find_fallback: FindFallback[T],
        step: PullStep,
    ) -> Fallback[T] | None:
        """The fallback, if there is one and `asking` takes suspiciously long."""
        is_known = self._down_hosts.get(location.host) or self._is_silent(step)
        seconds = min(SUSPICION_SECONDS + self._peer_delay(), LATE_SUSPICION_SECONDS)
        await asyncio.wait({asking}, timeout=KNOWN_SUSPICION_SECONDS if is_known else seconds)
        found = None if asking.done() else await _unless_done(asking, find_fallback())
        return found if isinstance(found, Fallback) else None

    async def _gives_up(
        self,
        asking: asyncio.Task[T],
        request: Hashable,
        location: Requested,
        fallback: Fallback[T],
        began: float,
        step: PullStep,
    ) -> bool:
        """Whether the fallback is to be served before `asking` ends."""
        if fallback.is_kept:
            await self._wait_briefly(asking, location, began, fallback.silent_seconds, step)
            return not asking.done()
        # A server that accepts connections and hangs is only known to be down after a request has timed out.
        was_outage = None if self._down_hosts.get(location.host) else self._hung.get(request)
        if fallback.needs_outage:
            if not (was_outage or await self._probe(location)):
                return False
        elif was_outage is None and not await self._probe(location):
            await asyncio.wait({asking}, timeout=began + fallback.silent_seconds - self._clock())
        return not asking.done()

    def _is_silent(self, step: PullStep) -> bool:
        return not step.is_first and step.pull in self._silent_pulls

    async def _wait_briefly(
        self, asking: asyncio.Task[T], location: Requested, began: float, silent_seconds: float, step: PullStep
    ) -> None:
        """Return when `asking` has ended, or upstream is found down or silent."""
        self._activity[step.pull] = self._clock()
        is_silent = self._is_silent(step)
        if is_silent or not await _unless_done(asking, self._probe(location)):
            seconds = KNOWN_PROBE_SECONDS if is_silent else silent_seconds
            await asyncio.wait({asking}, timeout=began + seconds - self._clock())
            if not asking.done():
                self._silent_pulls[step.pull] = None
                asking.add_done_callback(partial(self._end_silence, step.pull))
        self._activity[step.pull] = self._clock()

    def _end_silence(self, pull: Hashable, asking: asyncio.Task[T]) -> None:
        if not (asking.cancelled() or isinstance(asking.exception(), NoAnswer)):
            self._silent_pulls.pop(pull, None)

    async def _probe(self, location: Requested) -> bool:
        seconds = KNOWN_PROBE_SECONDS if self._down_hosts.get(location.host) else PROBE_SECONDS
        if is_down := await self._is_down(location, seconds):
            self._down_hosts[location.host] = is_down
        else:
            self._down_hosts.pop(location.host, None)
        return is_down

    def _continue(self, asking: asyncio.Task[T]) -> None:
        """Let a request for which no client waits any more come to its end, unless there are too many."""

        async def wait() -> None:
            await asyncio.wait({asking}, timeout=BACKGROUND_SECONDS)

        def ended(asking: asyncio.Task[T], _waiting: object) -> None:
            self._without_client -= 1
            asking.cancel()

        if asking.done() or self._without_client >= BACKGROUND_MAX:
            asking.cancel()
            return
        self._without_client += 1
        self._tasks.create_task(wait(), name=asking.get_name()).add_done_callback(partial(ended, asking))


def _explained(error: PeerdError, denied: Denied) -> PeerdError:
    copy = anew(error)
    copy.args = (f"{error}; {denied}",)
    return copy


async def _unless_done(asking: asyncio.Task[Any], search: Coroutine[Any, Any, T]) -> T | None:
    """The result of `search`, or None as soon as `asking` has ended. A search may wait long for overloaded nodes."""
    searching = asyncio.get_running_loop().create_task(search, name="find a fallback")
    searching.add_done_callback(mark_retrieved)
    try:
        await asyncio.wait({asking, searching}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        searching.cancel()
    return None if asking.done() else searching.result()
