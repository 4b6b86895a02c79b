"""Lists the image pulls of this node or of the whole cluster, with only the names that the client may see."""

import heapq
import time
from collections import Counter
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial

from app.admin.content_lists import CLUSTER_SECONDS, Items, missing_nodes, unanswered
from app.api import models
from app.concurrency.single_flight import SingleFlight
from app.content.reference import is_image
from app.peer_rpc.calls import PULLS
from app.peer_rpc.documents import NodePulls, PullsRequest
from app.peer_rpc.nodes import OtherNodes
from app.pull_tracker.record import Pull

CLUSTER_PULLS_MAX = 20_000
"""Limits the pulls that other nodes send for a cluster-wide list, so that a large cluster does not exhaust memory.

Each other node may send at most this number divided by the node count.
"""


class PullLists:
    """Builds the lists of pulls for this node's clients and for other nodes.

    `records` returns this node's pulls, newest first. `items` knows which names clients may see.
    """

    def __init__(self, me: str, records: Callable[[], Sequence[Pull]], items: Items, others: OtherNodes) -> None:
        self._me = me
        self._records = records
        self._items = items
        self._others = others
        self._asking: SingleFlight[tuple[int, str | None, bool], models.PullList] = SingleFlight()
        self._started_at = time.monotonic()

    async def for_client(
        self, limit: int, expected: Sequence[str] | None, image: str | None, *, has_key: bool
    ) -> models.PullList:
        """Return the list of pulls for a client of this node.

        If `expected` is None, the list covers only this node. Otherwise it covers the cluster, and reports the expected
        nodes that did not respond. Concurrent calls for the same list share the requests to the other nodes.
        """
        if expected is not None:
            ask = partial(self._ask_all, limit, expected, image, has_key=has_key)
            return await self._asking.ask((limit, image, has_key), ask)
        pulls = self._own(image, limit, None, has_key=has_key)
        return models.PullList(pulls=pulls, nodes=1, missing=[], private_names=has_key, now=datetime.now(UTC))

    async def _ask_all(
        self, limit: int, expected: Sequence[str], image: str | None, *, has_key: bool
    ) -> models.PullList:
        names = self._others.live()
        share = max(1, min(limit, CLUSTER_PULLS_MAX // (len(names) + 1)))
        request = PullsRequest(self._items.consent, share, image, has_key)
        responses, _ = await self._others.ask_all(names, PULLS, request, CLUSTER_SECONDS)
        found = [(self._me, one) for one in self._own(image, limit, None, has_key=has_key)]
        found += [(name, one) for name, response in responses.items() for one in response.pulls[:share]]
        newest = heapq.nlargest(limit, found, key=lambda pair: pair[1].started_at)
        missing = unanswered([*expected, *names], responses)
        # If a node sent its full share, and all of those pulls are among the newest, it may have more pulls that belong
        # in the list.
        for name, count in Counter(name for name, _ in newest).items():
            if name != self._me and count == share < limit:
                missing[name] = "truncated"
        return models.PullList(
            pulls=[one.model_copy(update={"node": name}) for name, one in newest],
            nodes=1 + len(responses),
            missing=missing_nodes(missing),
            private_names=has_key,
            now=datetime.now(UTC),
        )

    def for_other_node(self, request: PullsRequest) -> NodePulls:
        """Return this node's pulls for a client of another node."""
        has_key = request.has_key and self._items.trusts_nodes
        pulls = self._own(request.image, request.limit, request.consent, has_key=has_key)
        return NodePulls(pulls, time.monotonic() - self._started_at)

    def _own(self, image: str | None, limit: int, consent: str | None, *, has_key: bool) -> list[models.Pull]:
        """Return this node's newest pulls, without the image names that the client may not see.

        `consent` is the `--consent` of the asking node, or None for a local client. The filter `image` is matched only
        against visible names, because a match would otherwise reveal a hidden name.
        """
        records = self._records()
        names = {one.image for one in records}
        shown = names if has_key else self._items.shown_names(names, consent)
        pulls = ((one, one.image if one.image in shown else None) for one in records)
        chosen = [(one, name) for one, name in pulls if image is None or is_image(image, name, str(one.digest or ""))]
        return [_document(one, self._me, name) for one, name in chosen[:limit]]


def _document(pull: Pull, node: str, name: str | None) -> models.Pull:
    wait = pull.waited_for
    return models.Pull(
        node=node,
        image=name,
        registry=pull.registry,
        digest=None if pull.digest is None else str(pull.digest),
        state=pull.state,
        error=pull.error,
        before_peerd=pull.is_before_peerd,
        started_at=datetime.fromtimestamp(pull.began_at, UTC),
        seconds=round(pull.seconds, 3),
        last_byte_seconds=None if pull.last_byte_seconds is None else round(pull.last_byte_seconds, 3),
        bytes=models.PullBytes(**pull.bytes._asdict()),
        waited_for=wait and models.PullWait(kind=wait.kind, name=wait.name, seconds=round(pull.waited_seconds, 3)),
    )
