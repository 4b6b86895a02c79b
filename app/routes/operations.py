"""Routes for operators, probes, the `peerd` commands and the web page."""

import asyncio
import json
from collections.abc import AsyncIterator

from fastapi import Request
from prometheus_client.exposition import choose_encoder
from starlette.responses import JSONResponse, PlainTextResponse, Response, StreamingResponse

from app.api.models import (
    ContentList,
    GoalList,
    ImageList,
    ItemList,
    MemberList,
    NodeCount,
    Preheat,
    PreheatRequest,
    Purge,
    SampleList,
    Savings,
    Status,
    TransferList,
)
from app.content.reference import Selection, parse_reference
from app.errors import TooManyJobs
from app.observability.metrics import value_of
from app.operations.loads import load_of
from app.operations.targets import parse_target
from app.routes.documents import content_of, images_of, members_of, preheat_of, purge_of, status_of, transfers_of
from app.routes.error_responses import problem
from app.routes.node import Node, node_of
from peerd_gossip import MemberState

EVENT_SECONDS = 1.0
RETRY_MILLISECONDS = 2000
"""How long a browser waits before it reconnects."""


async def get_health(_request: Request) -> Response:
    """Liveness: the event loop runs."""
    return PlainTextResponse("ok\n")


async def get_readiness(request: Request) -> Response:
    """Readiness. It does not require other nodes."""
    node = node_of(request)
    if node.state == "ready":
        return PlainTextResponse("ready\n")
    return problem(503, "Service Unavailable", f"the node is {node.state}", headers={"Retry-After": "1"})


async def get_metrics(request: Request, *, accept: str | None) -> Response:
    """Metrics, in Prometheus' text format or OpenMetrics."""
    node = node_of(request)
    _refresh_gauges(node)
    try:
        encode, media_type = choose_encoder(accept or "")
    except TypeError:  # The requested version is in quotes, or not a number.
        encode, media_type = choose_encoder("")
    return Response(encode(node.metrics.registry), media_type=media_type)


def _refresh_gauges(node: Node) -> None:
    """Update the metrics that are read from the node at each scrape, instead of being counted as things happen."""
    metrics = node.metrics
    metrics.cache_bytes.set(node.cache.used_bytes)
    metrics.cache_quota.set(node.cache.quota)
    metrics.cache_limit.set(node.cache.limit)
    metrics.cache_disk_full.set(node.cache.room.spare < 0)
    metrics.kept_bytes.set(node.cache.kept_bytes)
    node.goals.refresh(metrics)
    metrics.tasks.set(len(asyncio.all_tasks()))
    if node.certificates is not None:
        node.certificates.refresh()
        metrics.certificate_expiry.set(node.certificates.expires_at)
    seen = None if node.gossip is None else node.gossip.statistics()
    members = seen.members if seen else {MemberState.ALIVE: 1}
    for state in MemberState:
        metrics.members.labels(state.value).set(members.get(state, 0))
    if seen is None:
        return
    metrics.index_keys.set(seen.index_keys)
    for counter, value in (
        (metrics.gossip_bytes.labels("sent"), seen.bytes_sent),
        (metrics.gossip_bytes.labels("received"), seen.bytes_received),
        (metrics.gossip_deltas.labels("sent"), seen.deltas_sent),
        (metrics.gossip_deltas.labels("received"), seen.deltas_received),
        *((metrics.filters_refused.labels(reason), count) for reason, count in seen.refused.items()),
    ):
        counter.inc(max(0, value - value_of(counter)))


async def get_status(request: Request) -> Status:
    """The state of this node."""
    return status_of(node_of(request))


async def list_members(request: Request) -> MemberList:
    """The members of the cluster, this node first."""
    return await members_of(node_of(request))


async def get_savings(request: Request) -> Savings:
    """What the cluster has saved."""
    node = node_of(request)
    return await node.operations.loads.savings(load_of(node.cache, node.metrics))


async def list_items(request: Request, *, all_nodes: bool, limit: int) -> ItemList:
    """The images, files and models of this node, or of all nodes."""
    node = node_of(request)
    if not all_nodes or node.gossip is None:
        own = await node.operations.items.for_client(limit)
        return ItemList(items=own.items, total=own.total, nodes=1, missing=[])
    _, *others = node.gossip.members()
    expected = [member.name for member, state in others if state is not MemberState.LEFT]
    return await node.operations.cluster_items.for_client(limit, expected)


async def list_goals(request: Request, *, reference: str | None) -> GoalList:
    """What is kept or prepared in the cluster."""
    return await node_of(request).goals.of_cluster(None if reference is None else parse_reference(reference))


async def list_contents(request: Request, *, limit: int, after: str | None) -> ContentList:
    """What the cache contains, sorted by key."""
    node = node_of(request)
    entries = sorted(node.cache, key=lambda entry: entry.meta.key.text)
    rest = [entry for entry in entries if after is None or entry.meta.key.text > after]
    shown = rest[:limit]
    return ContentList(
        contents=[content_of(entry) for entry in shown],
        total=len(entries),
        next=shown[-1].meta.key.text if len(rest) > limit else None,
    )


async def list_transfers(request: Request) -> TransferList:
    """Current and recent transfers to clients."""
    return await transfers_of(node_of(request))


async def get_history(request: Request) -> SampleList:
    """The bytes sent to clients over the last minutes."""
    return SampleList(samples=list(node_of(request).history))


async def list_images(request: Request) -> ImageList:
    """How often upstream sent the same bytes, for each image."""
    return images_of(node_of(request))


async def stream_events(request: Request) -> Response:
    """Server-sent events: all snapshots at first, then those that have changed, at most once a second."""
    node = node_of(request)

    async def events() -> AsyncIterator[str]:
        sent: dict[str, str] = {}
        yield f"retry: {RETRY_MILLISECONDS}\n\n"
        with node.operations.loads.watched():
            while request.method == "GET" and node.state != "draining":
                for name, snapshot in (
                    ("status", status_of(node)),
                    ("members", await members_of(node)),
                    ("transfers", await transfers_of(node)),
                    ("images", images_of(node)),
                ):
                    data = json.dumps(snapshot.model_dump(mode="json"), separators=(",", ":"))
                    if sent.get(name) != data:
                        sent[name] = data
                        yield f"event: {name}\ndata: {data}\n\n"
                await asyncio.sleep(EVENT_SECONDS)

    # By default, nginx would wait until events fill a buffer.
    headers = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
    return StreamingResponse(events(), media_type="text/event-stream", headers=headers)


async def start_preheat(request: Request, *, body: PreheatRequest, x_hub_authorization: str | None) -> Response:
    """Start a preheat, which downloads content to nodes."""
    node = node_of(request)
    count = body.nodes.root if isinstance(body.nodes, NodeCount) else None
    selection = Selection(tuple(body.include or ()), tuple(body.exclude or ()))
    try:
        preheat = node.operations.preheats.start(body.references, count, selection, x_hub_authorization)
    except TooManyJobs as error:
        return problem(
            503,
            "Service Unavailable",
            str(error),
            advice="wait until one of them has ended",
            headers={"Retry-After": "5"},
        )
    headers = {"Location": f"/api/v1/preheat/{preheat.id}"}
    return JSONResponse(preheat_of(preheat).model_dump(mode="json"), 202, headers)


async def get_preheat(request: Request, *, id_: str) -> Preheat | Response:
    """The progress of a preheat."""
    preheat = node_of(request).operations.preheats.get(id_)
    if preheat is None:
        detail = f"no preheat {id_} on this node"
        return problem(404, "Not Found", detail, advice="ask the node that started it, at most an hour after its end")
    return preheat_of(preheat)


async def purge_content(request: Request, *, key: str, all_nodes: bool) -> Purge | Response:
    """Remove content from the cache of this node, or of all nodes."""
    target = str(parse_target(key))
    nodes = await node_of(request).operations.purges.purge(key, all_nodes=all_nodes)
    if not any(one.forgotten or one.error for one in nodes):
        where = "any node" if all_nodes else "this node"
        advice = None if all_nodes else "to remove it from all nodes, use all_nodes=true"
        return problem(404, "Not Found", f"{target} is not cached on {where}", advice=advice)
    return purge_of(target, nodes)
