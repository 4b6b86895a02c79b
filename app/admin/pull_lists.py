"""Lists the image pulls of this node or of the whole cluster, with only the names that the client may see."""

import heapq
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from datetime import UTC, datetime
from functools import partial

from app.admin import rollouts
from app.admin.content_lists import CLUSTER_SECONDS, Items, missing_nodes, unanswered
from app.api import models
from app.concurrency.single_flight import SingleFlight
from app.content.digest import Digest
from app.content.reference import is_image
from app.observability.formats import reported_id
from app.observability.upstream_copies import UpstreamDownloads
from app.peer_rpc.calls import DOWNLOADS, IMAGE_BLOBS, PULLS, Call
from app.peer_rpc.documents import PARTS_MAX, BlobDownloads, BlobIds, Document, ImageDigest, NodePulls, PullsRequest
from app.peer_rpc.nodes import OtherNodes
from app.pull_tracker.record import Pull
from app.pull_tracker.tracker import RECORDS_MAX

CLUSTER_PULLS_MAX = 20_000
"""Limits the pulls that other nodes send for a cluster-wide list, so that a large cluster does not exhaust memory.

Each other node may send at most this number divided by the node count.
"""

COPIES_SECONDS = 5.0
"""How long each of the two rounds may take in which nodes that have just sent their pulls are asked for the copies."""


class PullLists:
    """Builds the lists of pulls for this node's clients and for other nodes.

    `records` returns this node's pulls, newest first. `items` knows which names clients may see.
    """

    def __init__(
        self,
        me: str,
        records: Callable[[], Sequence[Pull]],
        items: Items,
        downloads: UpstreamDownloads,
        others: OtherNodes,
    ) -> None:
        self._me = me
        self._records = records
        self._items = items
        self._downloads = downloads
        self._others = others
        self._asking: SingleFlight[tuple[int, str | None, bool], models.PullList] = SingleFlight()
        self._started_at = time.monotonic()

    async def for_client(
        self, limit: int, expected: Sequence[str] | None, image: str | None, *, has_key: bool
    ) -> models.PullList:
        """Return the list of pulls for a client of this node. With `image`, it has a summary of the rollout.

        If `expected` is None, the list covers only this node. Otherwise it covers the cluster, and reports the expected
        nodes that did not respond. Concurrent calls for the same list share the requests to the other nodes.
        """
        if expected is None:
            return await self._list(limit, (), (), image, has_key=has_key)
        ask = partial(self._list, limit, self._others.live(), expected, image, has_key=has_key)
        return await self._asking.ask((limit, image, has_key), ask)

    async def _list(
        self, limit: int, names: Collection[str], expected: Sequence[str], image: str | None, *, has_key: bool
    ) -> models.PullList:
        wanted = limit if image is None else max(limit, RECORDS_MAX)  # The summary does not depend on `limit`.
        share = max(1, min(wanted, CLUSTER_PULLS_MAX // (len(names) + 1)))
        request = PullsRequest(self._items.consent, share, image, has_key)
        responses = await self._ask(names, PULLS, request, CLUSTER_SECONDS)
        found = self._own(image, wanted, None, has_key=has_key)
        for name, response in responses.items():
            found += [one.model_copy(update={"node": name}) for one in response.pulls[:share]]
        newest = heapq.nlargest(limit, found, key=lambda one: one.started_at)
        missing = unanswered([*expected, *names], responses)
        # If a node sent its full share, and all of those pulls are used, it may have more pulls that belong here.
        for name, count in Counter(one.node for one in (newest if image is None else found)).items():
            if name != self._me and count == share < wanted:
                missing[name] = "truncated"
        rollout = None
        if image is not None and (pulls := rollouts.of_latest_rollout(found)):
            rollout = rollouts.summary(pulls)
            copies = await self._copies(rollout, pulls, responses, has_all_pulls=not missing)
            rollout = rollout.model_copy(update={"copies": copies})
        return models.PullList(
            pulls=newest,
            nodes=1 + len(responses),
            missing=missing_nodes(missing),
            private_names=has_key,
            now=datetime.now(UTC),
            rollout=rollout,
        )

    async def _copies(
        self, rollout: models.Rollout, pulls: Sequence[models.Pull], names: Collection[str], *, has_all_pulls: bool
    ) -> models.RolloutCopies | None:
        """Ask the nodes what the registry has sent during a rollout. Returns None if no node knows the image's blobs.

        Any node may have downloaded for its peers, without knowing for which image. So the nodes that have pulled are
        asked for the image's blobs first, which differ between platforms.
        """
        if (digest := Digest.if_valid(rollout.digest or "")) is None:
            return None
        image = ImageDigest(digest)
        pulling = {one.node for one in pulls} - {self._me}
        known = [await self.blobs_of(image), *(await self._ask(pulling, IMAGE_BLOBS, image, COPIES_SECONDS)).values()]
        blobs = BlobIds(tuple({blob for one in known for blob in one.blobs})[:PARTS_MAX])
        if not blobs.blobs:
            return None
        responses = await self._ask(names, DOWNLOADS, blobs, COPIES_SECONDS)
        since = int(rollout.started_at.timestamp())
        reported = [self.downloads_of(blobs), *responses.values()]
        downloads = [one for response in reported for one in response.downloads if one.at >= since]
        return rollouts.copies_of(pulls, downloads, is_complete=has_all_pulls and len(responses) == len(names))

    async def _ask[Asked: Document, Answered: Document](
        self, names: Collection[str], call: Call[Asked, Answered], request: Asked, seconds: float
    ) -> dict[str, Answered]:
        responses, _ = await self._others.ask_all(names, call, request, seconds)
        return responses

    async def blobs_of(self, image: ImageDigest) -> BlobIds:
        """Return the blobs of an image, for the platforms whose manifests this node has."""
        parts = await self._items.parts_of(str(image.digest))
        return BlobIds(tuple(map(reported_id, parts[:PARTS_MAX])))

    def downloads_of(self, request: BlobIds) -> BlobDownloads:
        """Return what registries have sent of these blobs to this node."""
        blobs = set(request.blobs)
        return BlobDownloads(tuple(one for one in self._downloads.of_registries() if one.blob in blobs))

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
        # A private name is not stored, but containerd knows it for as long as it has the image.
        in_containerd = self._items.containerd_names() if has_key and "" in names else {}
        pulls = (
            (one, one.image if one.image and one.image in shown else in_containerd.get(str(one.digest)))
            for one in records
        )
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
        stale_tag=pull.has_stale_tag,
        before_peerd=pull.is_before_peerd,
        started_at=datetime.fromtimestamp(pull.began_at, UTC),
        seconds=round(pull.seconds, 3),
        last_byte_seconds=None if pull.last_byte_seconds is None else round(pull.last_byte_seconds, 3),
        bytes=models.PullBytes(**pull.bytes._asdict()),
        waited_for=wait and models.PullWait(kind=wait.kind, name=wait.name, seconds=round(pull.waited_seconds, 3)),
    )
