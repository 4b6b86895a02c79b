"""Decides how long to wait for upstream before a fallback, such as a stale tag, is served instead.

A lookup is the request to upstream within an access check. If a lookup is slow and there is a fallback, the node sends
a probe: a second request, without a credential. The fallback is served if the probe finds upstream down, or if the
lookup fails or reaches its time limit. The lookup then continues in the background, so that the next client can use its
result. A lookup without a fallback is cancelled when its client disconnects.

The host's record (`app.upstream.hosts`) saves later requests from waiting as long again. A client can delay the
responses to its own credential. So its timeout shortens the wait of other clients only if the probe is silent too.

containerd asks the registry itself before it accepts a stale tag, because it may have a route that this node lacks. The
record also says whether containerd has timed out there, so that not every pull has to. After that, and after a 429,
only the first request of a pull goes to the registry. The others would add to its load, or to the pod's wait.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from cachetools import TTLCache

from app.access.rules.decision import Denied
from app.concurrency.response_outcome import ClientLeft, cause_of
from app.concurrency.single_flight import mark_retrieved
from app.concurrency.tasks import Tasks
from app.content.location import BlobInRegistry, ManifestInRegistry, Requested
from app.errors import PeerdError, UpstreamLimited, UpstreamUnavailable, anew, without_frames
from app.upstream.hosts import Hosts, Outage, Probed, Unanswered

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
"""Replaces `PROBE_SECONDS` at a host that is known to be down, and for a digest at one that has been silent."""

CONTAINERD_TIMEOUT_SECONDS = 9.0
"""If containerd fails at a registry only after this time, it has timed out. Its shortest timeout is 10 s, for TLS."""

CONTAINERD_RETRY_SECONDS = 180.0
"""How long after its timeout containerd is sent to a silent registry again."""

MANIFEST_SECONDS = 20.0
"""How long a registry may take for a tag or manifest before the fallback is served. containerd gives up after 30 s."""

BLOB_SECONDS = 4.0
"""The same for a blob, which a running container may be waiting for."""

SILENT_SECONDS = 8.0
"""If a file server or a hub accepts the connection but does not respond, the fallback is served this long after the
client's request. huggingface_hub gives up after ten seconds."""


ANONYMOUS_SECONDS = 2.0
"""How long a client with a credential waits for an anonymous request. After a 429, the node delays its anonymous
requests to that host, which should not hold up that client."""

REUSE_SECONDS = 5.0
"""After a fallback was served, an identical request gets that fallback for at most this long, without a new request to
upstream."""

PULL_SECONDS = 30.0
"""How long the failure of one request may stand for the rest of its pull, unless verdicts last less long."""

SERVED_MAX = 4096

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
        silent_seconds: the time limit of the lookup.
        is_reusable: whether the same request may get the fallback again for a few seconds, without a new lookup.
        accepts_silence: with `needs_outage`, whether a silent probe or the time limit is enough too.
    """

    serve: Callable[[PeerdError], Awaitable[T]]
    silent_seconds: float = SILENT_SECONDS
    needs_outage: bool = False
    is_reusable: bool = True
    accepts_silence: bool = False


@dataclass(frozen=True, slots=True)
class Waiter:
    """Describes the client that waits for a lookup.

    Attributes:
        client: identifies the credential at a registry. For a file or model, it also identifies the URL or repository.
        request: identifies the request together with its credential, if its fallback may be reused.
        has_digest: whether the content is requested by digest, so that its fallback cannot be stale.
        continues_pull: whether the request belongs to a pull for which the registry has been asked already.
    """

    client: Hashable
    request: Hashable | None = None
    has_digest: bool = False
    continues_pull: bool = False


type FindFallback[T] = Callable[[], Coroutine[Any, Any, Fallback[T] | Denied | None]]
"""Looks for a fallback. If there is none, it returns None, or a `Denied` with the reason."""


@dataclass(eq=False, repr=False)
class OutageDetector:
    """Runs lookups at upstream, and serves their fallbacks if upstream fails or is too slow.

    Attributes:
        hosts: the records of how each host is doing.
        probe: tests whether the upstream of a location is down, with a timeout in seconds.
        tasks: owns the lookups that continue in the background.
        ttl_seconds: how long a fallback may be reused for identical requests. `REUSE_SECONDS` limits this time.
        verdict_seconds: how long a verdict is fresh. No failure stands for a pull's later requests for longer.
        peer_delay: returns how many seconds a live peer may currently need to respond.
    """

    hosts: Hosts
    probe: Callable[[Requested, float], Awaitable[Probed]]
    tasks: Tasks
    ttl_seconds: float
    verdict_seconds: float = math.inf
    peer_delay: Callable[[], float] = lambda: 0.0

    def __post_init__(self) -> None:
        self._clock, reuse_seconds = self.hosts.clock, min(REUSE_SECONDS, self.ttl_seconds)
        self._served = TTLCache[Hashable, tuple[Fallback[Any], PeerdError]](SERVED_MAX, reuse_seconds, self._clock)
        self._with_fallback = Counter[Hashable]()
        self._background: set[asyncio.Task[Any]] = set()

    def activity(self, client: Hashable) -> object:
        """Return a value that keeps changing while a request of the client waits with a fallback at hand.

        That wait has its own limit, so the caller should extend its timeout.
        """
        return self._clock() if client in self._with_fallback else None

    def note_containerd_left(self, location: Requested) -> None:
        """Record that containerd's first attempt for a tag has failed, so that it now asks the registry itself."""
        self._kept_outage(location).containerd_left_at = self._clock()

    def note_containerd_returned(self, location: Requested) -> None:
        """Record that containerd has failed at the registry too.

        Only the duration tells a timeout from a refusal. It counts from the latest departure, so that concurrent pulls
        can hide a timeout, but never feign one.
        """
        outage, now = self._outage(location), self._clock()
        if now - outage.containerd_left_at >= CONTAINERD_TIMEOUT_SECONDS:
            outage.containerd_timed_out_at = now

    def has_containerd_timed_out(self, location: Requested) -> bool:
        """Return whether containerd has recently timed out at a registry that has not responded to this node since."""
        return self._clock() < self._outage(location).containerd_timed_out_at + CONTAINERD_RETRY_SECONDS

    def failure_of_pull(self, client: Hashable, location: Requested) -> PeerdError | None:
        """Return the failure that stands for the rest of a client's pull, or None if the host should be asked."""
        earlier = self._outage(location).of(client)
        return earlier.of_pull if self._clock() <= earlier.pull_ends_at else None

    async def result_or_fallback[T](
        self, waiter: Waiter, location: Requested, ask: Callable[[], Awaitable[T]], find_fallback: FindFallback[T]
    ) -> T:
        """Return the result of the lookup `ask`, or of its fallback if upstream fails or is too slow.

        `ask` raises NoUsableResponse if a fallback may be served. If there is no fallback, the error inside that
        exception is raised.
        """
        fallback: Fallback[T] | None
        if (served := self._served.get(waiter.request)) is not None:
            fallback, reason = served
        elif (spared := await self._without_asking(waiter, location, find_fallback)) is not None:
            fallback, reason = spared
        else:
            began, lookup = self._clock(), self._ask(waiter, location, ask)
            asking = asyncio.get_running_loop().create_task(lookup, name=f"ask {location}")
            asking.add_done_callback(mark_retrieved)
            fallback = None
            try:
                if (fallback := await self._fallback_if_late(waiter, location, asking, find_fallback)) is not None:
                    with self._waiting_with_fallback(waiter.client):
                        gives_up = await self._gives_up(waiter, location, asking, fallback, began)
                if fallback is None or not gives_up:
                    return await asyncio.shield(asking)
                reason = UpstreamUnavailable(f"{location.host} does not answer")
                if self.has_containerd_timed_out(location):
                    self._spare_rest_of_pull(waiter, location, anew(reason))
            except asyncio.CancelledError as error:
                if fallback is None and isinstance(cause_of(error), ClientLeft):
                    asking.cancel()
                raise
            except NoUsableResponse as failure:
                reason = without_frames(without_frames(failure).error)
                with self._waiting_with_fallback(waiter.client):
                    fallback = await self._after_failure(waiter, location, failure, find_fallback)
            finally:
                self._continue(asking)
            if fallback.is_reusable and waiter.request is not None:
                self._served[waiter.request] = (fallback, reason)
                # Delete the entry when it expires, because it refers to the client's credential. cachetools alone would
                # delete it only at the next write.
                asyncio.get_running_loop().call_later(self._served.ttl + 0.1, self._served.expire)
        return await fallback.serve(reason)

    async def _without_asking[T](
        self, waiter: Waiter, location: Requested, find_fallback: FindFallback[T]
    ) -> tuple[Fallback[T], PeerdError] | None:
        """Return the fallback, and the reason for it, if an earlier failure stands for this request; otherwise None.

        Without a fallback, that failure is raised for a manifest. A blob is tried, as Docker Hub limits only manifests.
        """
        if not waiter.continues_pull:  # The failure of the client's last pull must not be taken for that of this one.
            self._outage(location).of(waiter.client).of_pull = None
        if (failure := self.failure_of_pull(waiter.client, location)) is None:
            return None
        reason, found = anew(failure), await find_fallback()
        if isinstance(found, Fallback):
            return None if found.needs_outage else (found, reason)
        if isinstance(location, ManifestInRegistry):
            raise _explained(reason, found)
        return None

    async def _ask[T](self, waiter: Waiter, location: Requested, ask: Callable[[], Awaitable[T]]) -> T:
        """Run a lookup. Record how it has failed, or else stop reusing the fallback of its request."""
        began = self._clock()
        try:
            value = await ask()
        except NoUsableResponse as failure:
            if isinstance(failure.error, UpstreamLimited):
                self._spare_rest_of_pull(waiter, location, UpstreamLimited(f"{location.host} keeps answering 429"))
            if self._clock() - began > PROBE_SECONDS:
                self._note_wait(waiter, location, math.inf if failure.is_outage else BACKGROUND_SECONDS)
            raise
        except asyncio.CancelledError:
            if self._clock() - began >= BACKGROUND_SECONDS:
                self._note_wait(waiter, location, BACKGROUND_SECONDS)
            raise
        except PeerdError:
            self._served.pop(waiter.request, None)
            raise
        self._served.pop(waiter.request, None)
        return value

    async def _fallback_if_late[T](
        self, waiter: Waiter, location: Requested, asking: asyncio.Task[T], find_fallback: FindFallback[T]
    ) -> Fallback[T] | None:
        """Wait briefly for the lookup `asking`. If it is still running then, return its fallback, if there is one."""
        seconds_max = LATE_LAYER_SECONDS if isinstance(location, BlobInRegistry) else LATE_SUSPICION_SECONDS
        seconds = min(SUSPICION_SECONDS + self.peer_delay(), seconds_max)
        is_suspect = _is_suspect(self._outage(location), waiter)
        await asyncio.wait({asking}, timeout=KNOWN_SUSPICION_SECONDS if is_suspect else seconds)
        found = None if asking.done() else await _unless_done(asking, find_fallback())
        return found if isinstance(found, Fallback) else None

    async def _gives_up[T](
        self, waiter: Waiter, location: Requested, asking: asyncio.Task[T], fallback: Fallback[T], began: float
    ) -> bool:
        """Probe upstream and wait, then return whether to stop waiting for `asking` and serve the fallback."""
        outage, seconds = self._kept_outage(location), fallback.silent_seconds
        needs_proof = fallback.needs_outage and not fallback.accepts_silence
        if outage.of(waiter.client).waited_seconds >= (math.inf if needs_proof else seconds):
            await asyncio.wait({asking}, timeout=began + _probe_seconds(outage, waiter) - self._clock())
            return not asking.done()
        await _unless_done(asking, self._probe(waiter, location))
        if not outage.is_down(seconds):
            await asyncio.wait({asking}, timeout=began + seconds - self._clock())
            if not asking.done():
                self._note_wait(waiter, location, seconds)
                outage = self._outage(location)  # A response to another request may have ended the earlier one.
        return not asking.done() and (outage.is_down(seconds) or not needs_proof)

    async def _after_failure[T](
        self, waiter: Waiter, location: Requested, failure: NoUsableResponse, find_fallback: FindFallback[T]
    ) -> Fallback[T]:
        """Return the fallback after a failed lookup. If none may be served, raise the error inside `failure`."""
        found = await find_fallback()
        if not isinstance(found, Fallback):
            raise _explained(failure.error, found) from None
        if found.needs_outage and not failure.is_outage:
            if isinstance(failure.error, UpstreamLimited) and failure.error.was_sent:
                raise anew(failure.error) from None
            # After a 429, the node pauses its ordinary requests, and only a probe shows that the host now hangs.
            outage = await self._probe(waiter, location)
            if not outage.is_down(0.0 if found.accepts_silence else found.silent_seconds):
                raise anew(failure.error) from None
        return found

    async def _probe(self, waiter: Waiter, location: Requested) -> Outage:
        outage = self._kept_outage(location)
        outage.probed = await self.probe(location, _probe_seconds(outage, waiter))
        return outage

    def _outage(self, location: Requested) -> Outage:
        return self.hosts.get(location.host, location.requester).outage

    def _kept_outage(self, location: Requested) -> Outage:
        return self.hosts.keep(location.host, location.requester).outage

    def _note_wait(self, waiter: Waiter, location: Requested, seconds: float) -> None:
        """Record that a lookup has got no response within `seconds`."""
        earlier = self._kept_outage(location).clients.setdefault(waiter.client, Unanswered())
        earlier.waited_seconds = max(seconds, earlier.waited_seconds)

    def _spare_rest_of_pull(self, waiter: Waiter, location: Requested, failure: PeerdError) -> None:
        """Let a lookup's failure stand for the client's next requests, unless they begin a new pull."""
        earlier = self._kept_outage(location).clients.setdefault(waiter.client, Unanswered())
        earlier.of_pull, earlier.pull_ends_at = failure, self._clock() + min(PULL_SECONDS, self.verdict_seconds)

    @contextmanager
    def _waiting_with_fallback(self, client: Hashable) -> Iterator[None]:
        self._with_fallback[client] += 1
        try:
            yield
        finally:
            self._with_fallback -= Counter([client])  # This also deletes the key at zero.

    def _continue[T](self, asking: asyncio.Task[T]) -> None:
        """Let a lookup finish in the background, or cancel it if too many are already doing so."""
        if asking.done() or len(self._background) >= BACKGROUND_MAX:
            asking.cancel()
            return
        waiting = self.tasks.create_task(asyncio.wait({asking}, timeout=BACKGROUND_SECONDS), name=asking.get_name())
        self._background.add(waiting)
        waiting.add_done_callback(self._background.discard)
        waiting.add_done_callback(lambda _: asking.cancel())


def _is_suspect(outage: Outage, waiter: Waiter) -> bool:
    """Return whether a lookup will probably get no response."""
    return outage.of(waiter.client).waited_seconds > 0 or outage.is_down(BLOB_SECONDS)


def _probe_seconds(outage: Outage, waiter: Waiter) -> float:
    """Return how long to wait for a sign that the host has recovered."""
    is_brief = outage.probed is Probed.DOWN or (waiter.has_digest and _is_suspect(outage, waiter))
    return KNOWN_PROBE_SECONDS if is_brief else PROBE_SECONDS


def _explained(error: PeerdError, denied: Denied | None) -> PeerdError:
    copy = anew(error)
    if denied is not None:
        copy.args = (f"{error}; {denied}",)
        copy.why_not_served = str(denied)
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
