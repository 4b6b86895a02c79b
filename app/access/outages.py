"""Decides how long to wait for upstream before a fallback, such as a stale tag, is served instead.

A lookup is the request to upstream within an access check. If a lookup is slow and there is a fallback, the node sends
a probe: a second request, without a credential. The fallback is then served in these cases:

- The probe gets no connection, or a 5xx. Upstream then counts as down.
- Upstream stays silent. A client can cause delays, so this is not enough for a fallback with `needs_outage`, unless
  the content is on the keep list.

After a fallback was served, the lookup continues in the background, so that the next client can use its result. A
lookup without a fallback is cancelled when its client disconnects.

A lookup at a registry takes several requests, so silence is measured from the last response. Once one request of a pull
has timed out, the pull's further requests for digests and for kept content wait only briefly. A pull here means all
requests with one credential in one repository, so a client cannot shorten the wait of clients with other credentials.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from cachetools import TTLCache

from app.access.rules.decision import Denied
from app.concurrency.single_flight import mark_retrieved
from app.concurrency.tasks import Tasks
from app.content.location import BlobInRegistry, FileAtUrl, Requested
from app.errors import PeerdError, UpstreamDown, UpstreamUnavailable, anew, without_frames
from app.response_outcome import ClientLeft, cause_of
from app.upstream.lookup_progress import LookupProgress, Probed, follow

SUSPICION_SECONDS = 1.0
"""If upstream has not responded after this time, the node looks for a fallback. If there is one, the node sends a probe
(a second request, without a credential) to find out whether the host is down."""

PROBE_SECONDS = 2.0
"""The timeout of the probe that tests whether a host is down. `SUSPICION_SECONDS + PROBE_SECONDS` is less than the
default `--mirror-timeout`, so that containerd still gets a fallback in time if packets to the registry are dropped."""

LATE_SUSPICION_SECONDS, LATE_LAYER_SECONDS = 7.0, 15.0
"""The longest wait for upstream, in seconds, before the node looks for a fallback. containerd waits longer for a layer.

The usual wait, `SUSPICION_SECONDS`, is extended while peers are slow. The delay then probably comes from those peers,
and a search for a fallback would add to their load. This limit keeps very slow peers from delaying the fallback
indefinitely.
"""

KNOWN_SUSPICION_SECONDS = 0.05
"""How many seconds to wait for upstream before looking for a fallback, if upstream was recently down or silent."""

KNOWN_PROBE_SECONDS = 0.5
"""The timeout in seconds for probing a host that was recently found down. It replaces the longer `PROBE_SECONDS`."""

KNOWN_SECONDS = 60.0
"""How long a node remembers that a host was down or silent. During this time, it serves fallbacks sooner. A response
from the host ends the time early."""

SILENT_SECONDS = 8.0
"""If a file server or a hub accepts the connection but does not respond, the fallback is served this long after the
client's request. huggingface_hub gives up after ten seconds."""

SILENT_IMAGE_SECONDS = 4.0
"""If a registry has sent no response for this long, the fallback is served. The time is less than the default
`--mirror-timeout`, after which peerd would fail the request."""

IMAGE_SECONDS_MAX = 20.0
"""If a slow registry keeps responding but the lookup is still unfinished after this time, the fallback is served.
containerd gives up after 30 s."""

ANONYMOUS_SECONDS = 2.0
"""How long a client with a credential waits for an anonymous request. After a 429, the node delays its anonymous
requests to that host, which should not hold up that client."""

REUSE_SECONDS = 5.0
"""After a fallback was served, an identical request gets that fallback for at most this long, without a new request to
upstream."""

REMEMBERED_MAX = 4096

BACKGROUND_MAX = 256
"""How many lookups may continue in the background after their clients have stopped waiting. Further lookups are
cancelled, so that they do not pile up while upstream hangs."""

BACKGROUND_SECONDS = 40.0
"""A lookup that continues in the background, without a waiting client, is cancelled after this time."""


class NoUsableResponse(Exception):
    """Upstream has neither authorized nor denied the request, so a fallback may be served.

    `error` is raised to the client if there is no fallback. `is_outage` says whether the failure proves that upstream
    is down.
    """

    def __init__(self, error: PeerdError, *, is_outage: bool) -> None:
        super().__init__(str(error))
        self.error = error
        self.is_outage = is_outage


@dataclass(frozen=True, slots=True)
class Fallback[T]:
    """What a client can get if upstream gives no usable response, and under which conditions.

    Attributes:
        serve: returns the result, or raises the error that the client should get. Its argument is upstream's failure.
        needs_outage: whether the fallback may be served only if upstream is down, as when it accepts no connection or
            responds with a 5xx. If False, any failure is enough, such as a 429.
        silent_seconds: how long upstream may stay silent before the fallback is served. This applies if `needs_outage`
            is False, or if `is_kept` is True.
        is_reusable: whether the same request may get the fallback again for a few seconds, without a new lookup.
        is_kept: whether the fallback is content on the keep list. For such content, a silent upstream counts as down.
    """

    serve: Callable[[PeerdError], Awaitable[T]]
    silent_seconds: float = SILENT_SECONDS
    needs_outage: bool = False
    is_reusable: bool = True
    is_kept: bool = False


@dataclass(frozen=True, slots=True)
class PullStep:
    """Says to which pull a request belongs, so that after one timeout the pull's later requests wait only briefly.

    Attributes:
        pull: identifies the requests of one credential in one repository.
        is_first: whether the request begins a pull, as a request for a tag does. Such a request waits the full time,
            even if an earlier request of the same pull has timed out.
        has_digest: whether the content is requested by digest, so that its fallback cannot be stale.
        must_ask: whether upstream must be asked, even if the same request has just got a fallback.
    """

    pull: Hashable = None
    is_first: bool = False
    has_digest: bool = False
    must_ask: bool = False


ALONE: Final = PullStep(is_first=True)

type FindFallback[T] = Callable[[], Coroutine[Any, Any, Fallback[T] | Denied | None]]
"""Looks for a fallback. If there is none, it returns None, or a `Denied` with the reason."""


@dataclass(frozen=True, slots=True)
class _LookupWait:
    """A client's wait for one lookup."""

    request: Hashable
    location: Requested
    step: PullStep
    progress: LookupProgress
    began: float

    def deadline(self, silent_seconds: float, probed: Probed | None) -> float:
        """Return the time at which to stop waiting for upstream. A response from a registry can postpone this time.

        A peer may be asking upstream on this node's behalf. If upstream has responded to this node's own lookup or
        probe, the time spent waiting for that peer does not count as silence.
        """
        if isinstance(self.location, FileAtUrl):
            return self.began + silent_seconds
        last = max(self.began, self.progress.responded_at)
        if probed is Probed.UP or last > self.began:
            last = max(last, self.progress.peer_waited_at)
        return min(last + silent_seconds, self.began + IMAGE_SECONDS_MAX)


class OutageDetector:
    """Runs lookups at upstream, and serves their fallbacks if upstream fails or is too slow.

    Args:
        probe: tests whether the upstream of a location is down, with a timeout in seconds.
        tasks: owns the lookups that continue in the background.
        ttl_seconds: how long a fallback may be reused for identical requests. `REUSE_SECONDS` limits this time.
        clock: returns the current time in seconds.
        peer_delay: returns how many seconds a live peer may currently need to respond.
    """

    def __init__(
        self,
        probe: Callable[[Requested, float], Awaitable[Probed]],
        *,
        tasks: Tasks,
        ttl_seconds: float,
        clock: Callable[[], float],
        peer_delay: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._peer_delay = peer_delay
        self._send_probe = probe
        self._tasks = tasks
        self._clock = clock
        self._down_hosts: TTLCache[str, bool] = TTLCache(REMEMBERED_MAX, KNOWN_SECONDS, clock)
        # Hosts at which a request has recently timed out, and which have not responded since.
        self._hanging_hosts: TTLCache[str, None] = TTLCache(REMEMBERED_MAX, KNOWN_SECONDS, clock)
        # Requests that recently timed out, and whether that was an outage.
        self._hung: TTLCache[Hashable, bool] = TTLCache(REMEMBERED_MAX, KNOWN_SECONDS, clock)
        self._served: TTLCache[Hashable, tuple[Fallback[Any], PeerdError]] = TTLCache(
            REMEMBERED_MAX, min(REUSE_SECONDS, ttl_seconds), clock
        )
        self._silent_pulls: TTLCache[Hashable, None] = TTLCache(REMEMBERED_MAX, KNOWN_SECONDS, clock)
        self._activity: TTLCache[Hashable, float] = TTLCache(REMEMBERED_MAX, KNOWN_SECONDS, clock)
        self._progress: TTLCache[Hashable, LookupProgress] = TTLCache(REMEMBERED_MAX, KNOWN_SECONDS, clock)
        self._without_client = 0

    def activity(self, pull: Hashable) -> object:
        """Return a value that changes whenever one of the pull's requests probes upstream or begins to wait for it.

        The caller can use this to extend its own timeout while the value keeps changing.
        """
        return self._activity.get(pull)

    def peer_waited_at(self, pull: Hashable) -> float:
        """Return when a peer last reported that it is still asking upstream for the pull; minus infinity if never."""
        progress = self._progress.get(pull)
        return -math.inf if progress is None else progress.peer_waited_at

    async def result_or_fallback[T](
        self,
        request: Hashable,
        location: Requested,
        ask: Callable[[], Awaitable[T]],
        find_fallback: FindFallback[T],
        step: PullStep = ALONE,
    ) -> T:
        """Return the result of the lookup `ask`, or of its fallback if upstream fails or is too slow.

        `request` identifies the request together with its credential. `ask` raises NoUsableResponse if a fallback may
        be served. If there is no fallback, the error inside that exception is raised.
        """
        fallback: Fallback[T] | None
        if not step.must_ask and (served := self._served.get(request)) is not None:
            fallback, reason = served
        else:
            # All requests of a pull share one progress object, because a lookup that joins an identical lookup sends no
            # request of its own.
            progress = self._progress[step.pull] = self._progress.get(step.pull) or LookupProgress(self._clock)
            lookup = self._ask(request, location, ask, progress)
            asking = asyncio.get_running_loop().create_task(lookup, name=f"ask {location}")
            asking.add_done_callback(mark_retrieved)
            wait = _LookupWait(request, location, step, progress, began=self._clock())
            fallback = None
            try:
                fallback = await self._fallback_if_late(asking, find_fallback, wait)
                if fallback is None or not await self._gives_up(asking, fallback, wait):
                    return await asyncio.shield(asking)
                reason = UpstreamUnavailable(f"{location.host} does not answer")
            except asyncio.CancelledError as error:
                if fallback is None and isinstance(cause_of(error), ClientLeft):
                    asking.cancel()
                raise
            except NoUsableResponse as failure:
                reason = without_frames(without_frames(failure).error)
                fallback = await self._after_failure(failure, location, find_fallback, step)
            finally:
                self._continue(asking)
            if fallback.is_reusable and not step.must_ask:
                self._served[request] = (fallback, reason)
                # Delete the entry when it expires, because it refers to the client's credential. cachetools alone would
                # delete it only at the next write.
                asyncio.get_running_loop().call_later(self._served.ttl + 0.1, self._served.expire)
        return await fallback.serve(reason)

    async def _after_failure[T](
        self, failure: NoUsableResponse, location: Requested, find_fallback: FindFallback[T], step: PullStep
    ) -> Fallback[T]:
        """Return the fallback after a failed lookup. If none may be served, raise the error inside `failure`."""
        found = await find_fallback()
        if isinstance(found, Denied):
            raise _explained(failure.error, found) from None
        if found is None or (
            found.needs_outage and not (failure.is_outage or await self._is_upstream_down(location, found, step))
        ):
            raise anew(failure.error) from None
        return found

    async def _is_upstream_down[T](self, location: Requested, fallback: Fallback[T], step: PullStep) -> bool:
        """Probe upstream after a request has failed with an ambiguous error, and return whether upstream is down.

        For content on the keep list, a probe that times out also means that upstream is down. Without the probe, the
        node would not notice such silence after a 429, because it then pauses its ordinary requests.
        """
        if not fallback.is_kept:
            return await self._is_down_or_hanging(location)
        self._activity[step.pull] = self._clock()
        try:
            async with asyncio.timeout(fallback.silent_seconds):
                return await self._send_probe(location, BACKGROUND_SECONDS) is Probed.DOWN
        except TimeoutError:
            return True
        finally:
            self._activity[step.pull] = self._clock()

    async def _is_down_or_hanging(self, location: Requested) -> bool:
        """Probe upstream, and return whether it is down.

        A silent probe alone shows only that upstream is slow, and a timeout alone may be due to one client's
        credential. Both together show that upstream hangs for all clients.
        """
        probed = await self._probe(location)
        return probed is Probed.DOWN or (probed is Probed.SILENT and location.host in self._hanging_hosts)

    async def _ask[T](
        self, request: Hashable, location: Requested, ask: Callable[[], Awaitable[T]], progress: LookupProgress
    ) -> T:
        def answered() -> None:
            # Without a response from upstream itself, the host may still be down. The result may have come from peers,
            # as for a public layer.
            if progress.responded_at >= began:
                self._down_hosts.pop(location.host, None)
                self._hanging_hosts.pop(location.host, None)
            self._hung.pop(request, None)
            self._served.pop(request, None)

        follow(progress)
        began = self._clock()
        try:
            value = await ask()
        except NoUsableResponse as failure:
            if self._clock() - began >= SILENT_SECONDS:
                self._hung[request] = failure.is_outage
                if isinstance(failure.error, UpstreamDown):
                    self._hanging_hosts[location.host] = None
            raise
        except asyncio.CancelledError:
            if self._clock() - began >= BACKGROUND_SECONDS:
                self._hung[request] = False
            raise
        except PeerdError:
            answered()
            raise
        answered()
        return value

    async def _fallback_if_late[T](
        self, asking: asyncio.Task[T], find_fallback: FindFallback[T], wait: _LookupWait
    ) -> Fallback[T] | None:
        """Wait briefly for `asking`, the request to upstream. If it is still running then, look for a fallback.

        Return the fallback, or None if `asking` has ended or there is no fallback.
        """
        location, step = wait.location, wait.step
        has_hung = step.has_digest and wait.request in self._hung
        is_known = self._down_hosts.get(location.host) or self._is_silent(step) or has_hung
        seconds_max = LATE_LAYER_SECONDS if isinstance(location, BlobInRegistry) else LATE_SUSPICION_SECONDS
        seconds = min(SUSPICION_SECONDS + self._peer_delay(), seconds_max)
        await asyncio.wait({asking}, timeout=KNOWN_SUSPICION_SECONDS if is_known else seconds)
        found = None if asking.done() else await _unless_done(asking, find_fallback())
        return found if isinstance(found, Fallback) else None

    async def _gives_up[T](self, asking: asyncio.Task[T], fallback: Fallback[T], wait: _LookupWait) -> bool:
        """Probe upstream and wait, then return whether to stop waiting for `asking` and serve the fallback."""
        location, step = wait.location, wait.step
        was_down = self._down_hosts.get(location.host)
        # A server that accepts connections and hangs is only known to be down after a request has timed out.
        was_outage = None if was_down or fallback.is_kept else self._hung.get(wait.request)
        if fallback.needs_outage and not fallback.is_kept:
            is_outage = was_outage or await _unless_done(asking, self._is_down_or_hanging(location))
            return bool(is_outage) and not asking.done()
        is_silent = self._is_silent(step) and (step.has_digest or fallback.is_kept) and not was_down
        if is_silent or was_outage is not None:  # Upstream may have recovered.
            await self._wait_until(asking, lambda: wait.began + KNOWN_PROBE_SECONDS, step.pull)
        else:
            self._activity[step.pull] = self._clock()
            if (probed := await _unless_done(asking, self._probe(location))) is not Probed.DOWN:
                await self._wait_until(asking, partial(wait.deadline, fallback.silent_seconds, probed), step.pull)
            self._activity[step.pull] = self._clock()
        return not asking.done()

    async def _wait_until[T](self, asking: asyncio.Task[T], deadline: Callable[[], float], pull: Hashable) -> None:
        """Wait until `asking` has ended or the deadline has passed. The deadline may move during the wait."""
        reached = -math.inf
        while not asking.done() and deadline() > reached:
            reached = deadline()
            self._activity[pull] = self._clock()
            await asyncio.wait({asking}, timeout=reached - self._clock())
        self._note_silence(pull, asking)

    def _is_silent(self, step: PullStep) -> bool:
        return not step.is_first and step.pull in self._silent_pulls

    def _note_silence[T](self, pull: Hashable, asking: asyncio.Task[T]) -> None:
        """Remember that a request of this pull has timed out, so that its later requests wait only briefly.

        The timeout is forgotten if the lookup `asking` later ends with an authorization or a denial.
        """

        def end_silence(asking: asyncio.Task[T]) -> None:
            if _has_definite_result(asking):
                self._silent_pulls.pop(pull, None)

        if not _has_definite_result(asking):
            self._silent_pulls[pull] = None
            asking.add_done_callback(end_silence)

    async def _probe(self, location: Requested) -> Probed:
        seconds = KNOWN_PROBE_SECONDS if self._down_hosts.get(location.host) else PROBE_SECONDS
        if (probed := await self._send_probe(location, seconds)) is Probed.DOWN:
            self._down_hosts[location.host] = True
        else:
            self._down_hosts.pop(location.host, None)
        if probed is Probed.UP:
            self._hanging_hosts.pop(location.host, None)
        return probed

    def _continue[T](self, asking: asyncio.Task[T]) -> None:
        """Let a lookup finish in the background, or cancel it if too many are already doing so."""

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


def _has_definite_result(asking: asyncio.Task[Any]) -> bool:
    """Return whether a lookup has ended with a definite result, such as an authorization or a denial."""
    return asking.done() and not asking.cancelled() and not isinstance(asking.exception(), NoUsableResponse)


def _explained(error: PeerdError, denied: Denied) -> PeerdError:
    copy = anew(error)
    copy.args = (f"{error}; {denied}",)
    return copy


async def _unless_done[T](asking: asyncio.Task[Any], search: Coroutine[Any, Any, T]) -> T | None:
    """Return the result of `search`, or None as soon as the lookup `asking` has ended.

    A search may wait a long time for overloaded peers, and must not delay a lookup that has finished.
    """
    searching = asyncio.get_running_loop().create_task(search, name="find a fallback")
    searching.add_done_callback(mark_retrieved)
    try:
        await asyncio.wait({asking, searching}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        searching.cancel()
    return None if asking.done() else searching.result()
