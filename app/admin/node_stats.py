"""Collects the cache size and traffic of the other nodes, by polling them only while a client wants the values.

The values are not part of gossip, because regular updates between a thousand nodes would cause too much traffic.
"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial

from app.admin.content_lists import CLUSTER_SECONDS
from app.api.models import ClusterTotals, NodeTotals, Savings
from app.cache.chunk_cache import ChunkCache
from app.concurrency.single_flight import SingleFlight
from app.concurrency.tasks import Tasks
from app.observability.formats import Totals
from app.observability.metrics import Metrics, value_of
from app.observability.savings import SavingsCounter
from app.observability.upstream_copies import Received, combined
from app.peer_rpc.calls import LOAD
from app.peer_rpc.documents import Document, Load
from app.peer_rpc.nodes import OtherNodes
from app.pull_tracker.served_bytes import ServedBytes

POLL_SECONDS = 2.0
REQUESTS_PER_SECOND = 50
"""How many requests per second this node may send, on average, to poll the status of other nodes.

In a large cluster, the node pauses for longer than POLL_SECONDS between polls to stay below this rate.
"""


def load_of(cache: ChunkCache, metrics: Metrics, savings: SavingsCounter, served_bytes: ServedBytes) -> Load:
    """Return the cache size of this node, and the traffic counters of this process."""
    served = {f"served_{kind.value}": value_of(counter) for kind, counter in metrics.served.items()}
    received = {f"received_{kind.value}": value_of(counter) for kind, counter in metrics.received.items()}
    return Load(
        cache.used_bytes,
        cache.quota,
        **served,
        **received,
        from_upstream=(),
        totals=None,
        uploaded=value_of(metrics.uploaded),
        unpacked=served_bytes.prepared_bytes,
        selftest=savings.selftest_bytes,
        bypassed=value_of(metrics.bypassed),
        repeated=served_bytes.repeated_bytes,
        unused_prepared=served_bytes.unused_prepared_bytes,
        cache_shortfall=max(0, cache.quota - cache.limit),
    )


def totals_document(name: str, totals: Totals) -> NodeTotals:
    """Return a node's totals as the API shows them."""
    return NodeTotals(
        node=name,
        since=datetime.fromtimestamp(totals.since, UTC),
        delivered_bytes=totals.delivered,
        upstream_bytes=totals.upstream,
        bypassed_bytes=totals.bypassed,
        unused_prepared_bytes=totals.unused_prepared,
    )


def _cluster_totals(loads: Mapping[str, Load], members: Iterable[str]) -> ClusterTotals:
    nodes = [totals_document(name, load.totals) for name, load in sorted(loads.items()) if load.totals]
    delivered = sum(one.delivered_bytes for one in nodes)
    upstream = sum(one.upstream_bytes for one in nodes)
    return ClusterTotals(
        nodes=nodes,
        not_counted=sorted({*members, *loads} - {one.node for one in nodes}),
        delivered_bytes=delivered,
        upstream_bytes=upstream,
        bypassed_bytes=sum(one.bypassed_bytes for one in nodes),
        unused_prepared_bytes=sum(one.unused_prepared_bytes for one in nodes),
        saved_share=1 - upstream / delivered if delivered else None,
    )


class NodeStats:
    """Polls the other nodes for their cache size and traffic, and holds the latest values.

    Attributes:
        answered: how many nodes responded to the last poll.
        from_upstream: what upstream has recently sent to these nodes, combined by blob.
    """

    def __init__(self, others: OtherNodes, *, tasks: Tasks) -> None:
        self._others = others
        self._tasks = tasks
        self._watchers = 0
        self._is_polling = False
        self._loads: dict[str, Load] = {}
        self.from_upstream: list[Received] = []
        self.answered = 0
        self._summing: SingleFlight[None, Savings] = SingleFlight()

    async def savings(self, me: str, own: Load, members: Iterable[str]) -> Savings:
        """Ask all nodes now, and return the cluster's savings, including this node's values in `own`.

        `members` names all known nodes, also those that have stopped. Concurrent calls share the same requests.
        """
        return await self._summing.ask(None, partial(self._sum, me, own, members))

    async def _sum(self, me: str, own: Load, members: Iterable[str]) -> Savings:
        responses, _ = await self._others.ask_all(names := self._others.live(), LOAD, Document(), CLUSTER_SECONDS)
        loads = [own, *responses.values()]
        delivered = sum(one.delivered for one in loads)
        upstream = sum(one.upstream for one in loads)
        return Savings(
            nodes=len(loads),
            unanswered=sorted(names.keys() - responses),
            served_bytes=sum(one.served for one in loads),
            delivered_bytes=delivered,
            unused_prepared_bytes=sum(one.unused_prepared for one in loads),
            upstream_bytes=upstream,
            bypassed_bytes=sum(one.bypassed for one in loads),
            saved_share=1 - upstream / delivered if delivered else None,
            totals=_cluster_totals({me: own, **responses}, members),
        )

    def of(self, name: str) -> Load | None:
        """Return the latest values of a node, or None if it did not respond or was not asked."""
        return self._loads.get(name)

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Poll the other nodes regularly within this block. Concurrent blocks share one polling task."""
        self._watchers += 1
        if not self._is_polling:
            self._is_polling = True
            self._tasks.create_task(self._poll(), name="poll loads")
        try:
            yield
        finally:
            self._watchers -= 1

    async def _poll(self) -> None:
        try:
            while self._watchers:
                names = self._others.live()
                self._loads, _ = await self._others.ask_all(names, LOAD, Document())
                # Combine the records once per poll, in a thread: for a thousand nodes this takes a while.
                records = [one for load in self._loads.values() for one in load.from_upstream]
                self.from_upstream = await asyncio.to_thread(combined, records)
                self.answered = len(self._loads)
                await asyncio.sleep(max(POLL_SECONDS, len(names) / REQUESTS_PER_SECOND))
        finally:
            self._is_polling = False
            self._loads = {}
            self.from_upstream = []
            self.answered = 0
