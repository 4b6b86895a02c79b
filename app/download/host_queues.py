"""Decides which fetch goes next. Each upstream host has its own queues, so that a slow host cannot block the others.

Fetches for pods have their own queues and connections. So pods and containerd compete only for bandwidth, as they would
without peerd.

A fetch that a client waits for goes first, and waits only if a connection limit is reached. Fetches that peers have
asked for come next. Among the rest, the queue alternates between two rules: take the oldest request (FIFO), and take a
request for the file whose download began first. With FIFO alone, all layers of an image would be complete at the same
time, so a client could not unpack the first layer while the others arrive. If the first file always went first, nodes
that start together would all look for the same few chunks. `python -m bench.swarm --lines layers` compares the
alternation with FIFO.

Some download servers respond with 503 or 429 while the same address has another connection. After such a response, the
transfers are capped for a while at the number that the host has accepted, and prefetching gives way to clients. But
busy object stores send the same statuses now and then, without having such a limit. So a client's fetch ignores the
cap, unless the host has refused a request for that same file. If a transfer succeeds while more than the capped number
are running, the cap ends.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from app.concurrency.backoff import backoff_seconds
from app.content.key import ContentKey
from app.content.requester import Requester
from app.content.source import Content, Demand
from app.download.parallelism import Parallelism
from app.errors import TooManyConnections, UpstreamUnavailable

PREFETCHES, PREFETCHES_MIN = 7, 4
"""How many prefetches of one host's content may run at once, whether they ask upstream or peers. A prefetch is a fetch
that no client waits for. The usual limit is PREFETCHES, and slow links lower it as far as PREFETCHES_MIN. The limit
rises if more connections to the host prove to be faster (`Parallelism`)."""

TRANSFERS_MAX = 64
"""At most this many transfers from one host run at once, even if clients are waiting. Each transfer occupies a thread,
so this keeps one host from using up the threads."""

NODE_TRANSFERS_MAX, POD_TRANSFERS_MAX = 256, 128
"""The maximum total number of upstream connections for the node's own clients, and for pods.

The limits bound the number of threads. A host gets another connection only if `connections of the host < free
connections`, so one host cannot take them all.
"""

CAP_SECONDS, CAP_SECONDS_MAX = 0.5, 30.0
"""The shortest and the longest time for which connections to a host are capped after the host has refused one.

The first cap is short, because the refusal may have had another reason. Each further cap lasts twice as long, until the
host accepts more connections than the cap.
"""

WAIT_SECONDS = 10.0
"""How many seconds a client's fetch waits for a connection if all connections to the host are held by slow readers.

A response that advances only as fast as its client reads may last for hours. So the waiting fetch then fails with
`UpstreamUnavailable`.
"""


def prefetches(most: int, link_share: float) -> int:
    """Return how many prefetches may run at once: `most`, scaled down on slow links (`SourceSelector.link_share`)."""
    return max(PREFETCHES_MIN, round(most * link_share))


@dataclass(slots=True, eq=False)
class _QueueItem[Waiter]:
    waiter: Waiter
    demand: Demand
    has_room: Callable[[], bool]


class Queue[Waiter]:
    """A priority queue of fetches that wait to begin. It does no I/O.

    Fetches that a client waits for go first, then fetches with a raised priority, then the rest.
    """

    def __init__(self) -> None:
        self._items: list[_QueueItem[Waiter]] = []
        self._is_eldest_next = True

    @property
    def is_awaited(self) -> bool:
        """Whether a client waits for any of the queued fetches."""
        return any(item.demand.has_client for item in self._items)

    def put(self, waiter: Waiter, demand: Demand, has_room: Callable[[], bool]) -> None:
        """Add a waiter, which may begin when `has_room` returns True."""
        self._items.append(_QueueItem(waiter, demand, has_room))

    def remove(self, waiter: Waiter) -> None:
        """Remove a waiter, if it is still in the queue."""
        self._items = [item for item in self._items if item.waiter is not waiter]

    def take(self) -> Waiter | None:
        """Remove and return the waiter that goes next; None if no waiter may begin now."""
        ready = [item for item in self._items if item.has_room()]
        if not ready:
            return None
        self._is_eldest_next = not self._is_eldest_next
        item = min(ready, key=lambda one: self._rank(one.demand))
        self._items.remove(item)
        return item.waiter

    def _rank(self, demand: Demand) -> tuple[bool, bool, int]:
        """Return the sort key of a waiting fetch. The fetch with the lowest key goes first."""
        file_order = demand.file_order if self._is_eldest_next else 0
        return not demand.has_client, not demand.has_raised_priority, file_order


@dataclass(slots=True)
class _RequesterPool:
    """The upstream hosts that one requester (the node, or all pods) uses, and their shared budget of connections."""

    requester: Requester
    free: int
    hosts: WeakValueDictionary[str, Host] = field(default_factory=WeakValueDictionary)


class Host:
    """Schedules the fetches of one upstream host's content for one requester: the node, or all pods.

    Only the event loop may use this object.
    """

    def __init__(self, pool: _RequesterPool | None = None) -> None:
        self._pool = pool or _RequesterPool(Requester.NODE, NODE_TRANSFERS_MAX)
        self.parallelism = Parallelism()
        self._prefetches = 0
        self._cap = TRANSFERS_MAX
        self._caps_in_a_row = 0
        self._uncapping: asyncio.TimerHandle | None = None
        self._refused: set[ContentKey] = set()
        self._running: dict[Demand, Callable[[], None]] = {}
        self._for_prefetch: Queue[asyncio.Future[None]] = Queue()
        self._for_connection: Queue[asyncio.Future[None]] = Queue()

    def prefetch(
        self, demand: Demand, number: int, link_share: Callable[[], float] = lambda: 1.0
    ) -> AbstractAsyncContextManager[None]:
        """Return a context manager that waits for one of the host's prefetch slots, and holds it within the block.

        A prefetch needs a slot whether its bytes come from upstream or from a peer. Several workers prefetch one file,
        and `number` is the calling worker's index. Only the first PREFETCHES workers get slots, unless more connections
        to the host have proved to be faster.
        """

        def has_room() -> bool:
            most = max(PREFETCHES, self.parallelism.size - 1)
            return number < most and self._prefetches < prefetches(most, link_share())

        return self._turn(self._for_prefetch, demand, has_room)

    @asynccontextmanager
    async def connection(
        self, key: ContentKey, demand: Demand, others: Callable[[], int], give_way: Callable[[], None], *, is_due: bool
    ) -> AsyncIterator[None]:
        """Wait until a transfer from upstream may begin, and hold its connection slot within the block.

        Args:
            key: the content that is fetched.
            demand: who needs the bytes, and how urgently.
            others: returns how many other nodes fetch the same blob.
            give_way: ends the transfer. It is called if a waiting client needs the connection.
            is_due: whether the transfer may exceed the number of connections that `Parallelism` recommends for the
                host.

        Raises:
            UpstreamUnavailable: a client has waited for WAIT_SECONDS, and all connections are held by responses that
                advance only as fast as their clients read.
        """
        parallelism = self.parallelism

        def has_room() -> bool:
            is_capped = self._uncapping is not None and (key in self._refused or not demand.awaited)
            cap = min(self._cap if is_capped else TRANSFERS_MAX, self._pool.free)
            if self._pool.requester is Requester.POD and demand.awaited and not is_capped and demand.has_local_client():
                return True  # containerd has joined a pod's fetch, and must not wait behind other pods.
            return parallelism.running < cap and (is_due or demand.awaited or parallelism.has_room(others()))

        async with self._turn(self._for_connection, demand, has_room):
            self._running[demand] = give_way
            at_once = parallelism.running
            try:
                yield
            except TooManyConnections:
                self._limit(key)
                raise
            finally:
                del self._running[demand]
            if min(at_once, parallelism.running) > self._cap:
                self._cap = TRANSFERS_MAX
                self._caps_in_a_row = 0
                self._uncap()

    def _limit(self, key: ContentKey) -> None:
        if self._uncapping is None:
            seconds = backoff_seconds(self._caps_in_a_row, first=CAP_SECONDS, longest=CAP_SECONDS_MAX)
            self._uncapping = asyncio.get_running_loop().call_later(seconds, self._uncap)
            self._cap = TRANSFERS_MAX
            self._caps_in_a_row += 1
        self._cap = max(1, min(self._cap, self.parallelism.running - 1))
        self._refused.add(key)

    def _uncap(self) -> None:
        if self._uncapping is not None:
            self._uncapping.cancel()
        self._uncapping = None
        self._refused.clear()
        self.start_queued()

    def received(self, count: int) -> None:
        """Record that a transfer from upstream has received `count` more bytes, which may raise the parallelism."""
        size = self.parallelism.size
        self.parallelism.received(count, time.monotonic())
        if self.parallelism.size > size:
            self.start_queued()

    def is_slow(self, bytes_per_s: float) -> bool:
        """Return whether a connection with this speed should be replaced by a new one."""
        return self.parallelism.is_slow(bytes_per_s, self._prefetches + 1)

    def start_queued(self) -> None:
        """Start all queued fetches that may begin now. Call this when a fetch has become more urgent."""
        for queue in (self._for_connection, self._for_prefetch):
            while (called := queue.take()) is not None:
                self._count(queue, 1)
                called.set_result(None)
        if self._for_connection.is_awaited:  # Only a limit on connections makes a client wait here.
            self._free_a_connection()

    def _free_a_connection(self) -> None:
        """End one transfer that no client waits for, if there is such a transfer."""
        for demand, give_way in self._running.items():
            if not demand.has_client:
                give_way()
                return

    @asynccontextmanager
    async def _turn(
        self, queue: Queue[asyncio.Future[None]], demand: Demand, has_room: Callable[[], bool]
    ) -> AsyncIterator[None]:
        called = asyncio.get_running_loop().create_future()
        queue.put(called, demand, has_room)
        try:
            self.start_queued()
            while not called.done():
                await asyncio.wait([called], timeout=WAIT_SECONDS)
                if demand.awaited and not called.done() and all(other.is_paced for other in self._running):
                    raise UpstreamUnavailable(
                        "other clients use all connections of this node to upstream", retry_after_seconds=WAIT_SECONDS
                    )
            yield
        finally:
            if called.done():
                self._count(queue, -1)
                for host in dict.fromkeys((self, *self._pool.hosts.values())):
                    host.start_queued()
            else:
                queue.remove(called)

    def _count(self, queue: Queue[asyncio.Future[None]], change: int) -> None:
        if queue is self._for_prefetch:
            self._prefetches += change
            return
        self._pool.free -= change
        if change > 0:
            self.parallelism.begin(time.monotonic())
        else:
            self.parallelism.end(time.monotonic())


class Hosts:
    """The `Host` objects of all content that is being fetched.

    An idle host is forgotten, together with the number of connections that was learned for it. The next download must
    begin with few connections again, because many nodes may start it at the same time.
    """

    def __init__(self) -> None:
        pools = _RequesterPool(Requester.NODE, NODE_TRANSFERS_MAX), _RequesterPool(Requester.POD, POD_TRANSFERS_MAX)
        self._pools = {pool.requester: pool for pool in pools}

    def of(self, content: Content) -> Host:
        """Return the `Host` for this content. The caller must hold the reference for as long as it fetches."""
        name = "" if content.location is None else content.location.host
        pool = self._pools[content.requester]
        return pool.hosts.get(name) or pool.hosts.setdefault(name, Host(pool))
