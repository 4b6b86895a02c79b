"""Routes for operators, probes, the `peerd` commands and the web page."""

import asyncio
import json
import time
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import UTC, datetime
from itertools import islice

import prometheus_client
from fastapi import Request
from prometheus_client.exposition import choose_encoder
from starlette.responses import JSONResponse, PlainTextResponse, Response, StreamingResponse

from app import __version__
from app.admin.node_stats import load_of, totals_document
from app.admin.preheat import Preheat
from app.admin.purge_targets import parse_target
from app.api import models
from app.cache.entry import Entry
from app.content.reference import FileSelection, parse_reference
from app.errors import TooManyJobs
from app.observability.metrics import value_of
from app.observability.upstream_copies import images_in
from app.peer_rpc.documents import Load
from app.peer_rpc.reports import ItemFilter
from app.routes.error_responses import problem
from app.routes.node import NodeServices, knows_key, node_of
from peerd_gossip import MemberState

IMAGES_SHOWN = 20
EVENT_SECONDS = 1.0
RETRY_MILLISECONDS = 2000
"""How long a browser waits before it reconnects to the event stream."""


async def get_health(_request: Request) -> Response:
    """Respond to the liveness probe with 200, which shows that the event loop is running."""
    return PlainTextResponse("ok\n")


async def get_readiness(request: Request) -> Response:
    """Respond to the readiness probe: 200 if this node is ready, otherwise 503.

    A node can be ready without any peer.
    """
    node = node_of(request)
    if node.state == "ready":
        return PlainTextResponse("ready\n")
    return problem(503, f"the node is {node.state}", headers={"Retry-After": "1"})


async def get_metrics(request: Request, *, accept: str | None) -> Response:
    """Respond with the metrics, in Prometheus' text format or in OpenMetrics, as `accept` selects."""
    node = node_of(request)
    _refresh_gauges(node)
    try:
        encode, media_type = choose_encoder(accept or "")
    except TypeError:  # The requested version is in quotes, or not a number.
        encode, media_type = choose_encoder("")
    return Response(encode(node.metrics.registry), media_type=media_type)


def _refresh_gauges(node: NodeServices) -> None:
    """Update the metrics that are read from the node at each scrape, instead of being counted as things happen."""
    metrics = node.metrics
    metrics.cache_bytes.set(node.cache.used_bytes)
    metrics.cache_quota.set(node.cache.quota)
    metrics.cache_limit.set(node.cache.limit)
    metrics.cache_disk_full.set(node.cache.capacity.spare < 0)
    metrics.kept_bytes.set(node.cache.kept_bytes)
    node.goals.refresh(metrics)
    findings = node.health.by_kind()
    metrics.set_findings(Counter((kind, one.verdict.value) for kind in findings for one in findings[kind]))
    load = _own_load(node)
    _raise_to(metrics.delivered, load.delivered)
    _raise_to(metrics.upstream_sent, load.upstream)
    metrics.prepared_unused.set(load.unused_prepared)
    metrics.tasks.set(len(asyncio.all_tasks()))
    if node.certificates is not None:
        node.certificates.refresh()
        metrics.certificate_expiry.set(node.certificates.in_use.expires_at)
        metrics.certificate_lifetime.set(node.certificates.in_use.lifetime)
    for state, count in _member_counts(node).items():
        metrics.members.labels(state).set(count)
    if node.gossip is None:
        return
    seen = node.gossip.statistics()
    metrics.index_keys.set(seen.index_keys)
    for counter, value in (
        (metrics.gossip_bytes.labels("sent"), seen.bytes_sent),
        (metrics.gossip_bytes.labels("received"), seen.bytes_received),
        (metrics.gossip_deltas.labels("sent"), seen.deltas_sent),
        (metrics.gossip_deltas.labels("received"), seen.deltas_received),
        *((metrics.filters_refused.labels(reason), count) for reason, count in seen.refused.items()),
    ):
        _raise_to(counter, value)


def _member_counts(node: NodeServices) -> dict[str, int]:
    states = [state for _, state in node.health.members()] or [MemberState.ALIVE]
    return {state.value: states.count(state) for state in MemberState}


def _raise_to(counter: prometheus_client.Counter, value: int) -> None:
    """Increase a counter to `value`. Prometheus counters cannot be set, and never decrease."""
    counter.inc(max(0, value - value_of(counter)))


async def get_status(request: Request) -> models.Status:
    """Return the status of this node: its cache, traffic, member counts, detected problems and recent errors."""
    node = node_of(request)
    settings = node.settings
    own = _own_load(node)
    load = _member_load_of(settings.node_name, own)
    asked = node.containerd_asked_at
    sizes = [blob.size for blob in node.store.blobs()]
    return models.Status(
        node=models.Node(
            name=settings.node_name,
            zone=settings.zone or None,
            version=__version__,
            state=node.state,
            membership="alone" if node.gossip is None else settings.membership,
            doors=models.Doors.model_validate(node.listener_addresses),
            started_at=datetime.fromtimestamp(node.started_at, UTC),
            uptime_seconds=round(time.time() - node.started_at, 3),
            containerd_asked_at=datetime.fromtimestamp(asked, UTC) if asked else None,
            containerd_fault=node.health.mirroring.faults.first,
            unmirrored=node.health.unmirrored_text(),
        ),
        cache=models.Cache(
            used_bytes=node.cache.used_bytes,
            quota_bytes=node.cache.quota,
            limit_bytes=node.cache.limit,
            min_free_bytes=node.cache.capacity.min_free,
            dir=str(node.cache.layout.root.absolute()),
            free_bytes=node.cache.capacity.disk.free,
            contents=len(node.cache),
            chunks=node.cache.chunks,
        ),
        containerd=models.ContainerdContent(blobs=len(sizes), size_bytes=sum(sizes)),
        bytes=models.Bytes(served=load.served, received=load.received, uploaded=load.uploaded),
        members=models.MemberCounts(**_member_counts(node), absent=node.health.absent_count()),
        transfers=len(node.transfers),
        saved_upstream_bytes=own.delivered - own.upstream,
        balance=load.balance,
        report=node.health.of_node(),
        recent_errors=node.recent_errors.newest_first(),
    )


async def list_members(request: Request) -> models.MemberList:
    """Return the cluster members that this node knows, including itself."""
    node = node_of(request)
    settings = node.settings
    gossip = node.gossip
    own = _member_load_of(settings.node_name, _own_load_with_totals(node))
    if gossip is None:
        alone = models.Member(
            name=settings.node_name,
            zone=settings.zone or None,
            state="alive",
            me=True,
            peer_address=None,
            gossip_address=None,
            version=__version__,
            keys=0,
            round_trip_seconds=None,
            load=own,
        )
        return models.MemberList(members=[alone], not_joined=[])
    members = []
    round_trips = await gossip.round_trips()
    for member, state in node.health.members():
        me = member.name == gossip.me.name
        known = node.operations.loads.of(member.name)
        members.append(
            models.Member(
                name=member.name,
                zone=member.zone or None,
                state=state.value,
                me=me,
                peer_address=member.peer_addr or None,
                gossip_address=member.gossip_addr or None,
                version=member.version or None,
                keys=gossip.keys_held_by(member),
                filter_version=gossip.filter_version(member),
                round_trip_seconds=round_trips.get(member.name),
                load=own if me else _member_load_of(member.name, known) if known is not None else None,
            )
        )
    return models.MemberList(members=members, not_joined=node.health.not_joined())


async def get_savings(request: Request) -> models.Savings:
    """Return how much traffic from upstream the whole cluster has saved."""
    node = node_of(request)
    members = [member.name for member, _ in node.health.members()]
    return await node.operations.loads.savings(node.settings.node_name, _own_load_with_totals(node), members)


async def get_findings(request: Request) -> models.Report:
    """Return the findings of all nodes, which are the problems that peerd has detected."""
    return await node_of(request).health.of_cluster()


async def list_items(
    request: Request,
    *,
    all_nodes: bool,
    image: str | None,
    search: str | None,
    x_peerd_key_proof: str | None,
    limit: int,
) -> models.ItemList:
    """Return the images, files and models on this node, or on all nodes."""
    node = node_of(request)
    has_key = await knows_key(node, x_peerd_key_proof)
    expected = _other_members(node) if all_nodes else None
    wanted = None if image is None and search is None else ItemFilter(image, search)
    return await node.operations.item_lists.for_client(limit, expected, wanted, has_key=has_key)


async def list_pulls(
    request: Request, *, all_nodes: bool, image: str | None, x_peerd_key_proof: str | None, limit: int
) -> models.PullList:
    """Return the image pulls on this node, or on all nodes."""
    node = node_of(request)
    has_key = await knows_key(node, x_peerd_key_proof)
    expected = _other_members(node) if all_nodes else None
    return await node.operations.pull_lists.for_client(limit, expected, image, has_key=has_key)


def _other_members(node: NodeServices) -> list[str] | None:
    """Return the names of the other nodes that have not left the cluster, or None if this node runs alone.

    A cluster-wide list of pulls or cached items should include all these nodes. If one of them does not answer, the
    list reports that node as missing.
    """
    if node.gossip is None:
        return None
    return [member.name for member, state in node.health.members()[1:] if state is not MemberState.LEFT]


async def list_goals(request: Request, *, reference: str | None, x_peerd_key_proof: str | None) -> models.GoalList:
    """Return the status of the content that is on the keep list, or that nodes unpack ahead of a pull.

    If `reference` is given, the list is limited to that reference.
    """
    node = node_of(request)
    has_key = await knows_key(node, x_peerd_key_proof)
    return await node.goals.of_cluster(None if reference is None else parse_reference(reference), has_key=has_key)


async def list_contents(request: Request, *, limit: int, after: str | None) -> models.ContentList:
    """Return a page of the cache's entries, sorted by key, that begins after the key `after`."""
    node = node_of(request)
    entries = sorted(node.cache, key=lambda entry: entry.meta.key.text)
    rest = [entry for entry in entries if after is None or entry.meta.key.text > after]
    shown = rest[:limit]
    return models.ContentList(
        contents=[_content_of(entry) for entry in shown],
        total=len(entries),
        next=shown[-1].meta.key.text if len(rest) > limit else None,
    )


async def list_transfers(request: Request) -> models.TransferList:
    """Return the current and recent transfers to this node's clients."""
    node = node_of(request)
    name_of = await node.operations.items.namer()
    now = node.transfers.clock()
    return models.TransferList(
        transfers=[
            models.Transfer(
                id=one.id,
                key=one.key,
                name=name_of(one.key),
                kind=one.kind,
                door="files" if one.kind == "file" else "mirror",
                state=one.state,
                closed_by_client=one.closed_by_client,
                done_bytes=one.done,
                total_bytes=one.total,
                source_bytes=models.BytesBySource(**{kind.value: count for kind, count in one.by_source.items()}),
                rate_bytes_per_second=round(one.rate(now), 1),
                started_at=datetime.fromtimestamp(one.started_at, UTC),
                correlation_id=one.correlation_id,
            )
            for one in node.transfers
        ]
    )


async def get_history(request: Request) -> models.SampleList:
    """Return samples of how many bytes this node has sent to clients over the last minutes."""
    return models.SampleList(samples=list(node_of(request).history))


async def list_images(request: Request) -> models.ImageList:
    """Return how many bytes of each recent image or file were downloaded from upstream.

    The counts include this node, and the peers that have reported their downloads to this node.
    """
    node = node_of(request)
    images = images_in([*node.copies.newest_first(), *node.operations.loads.from_upstream])
    return models.ImageList(members=1 + node.operations.loads.answered, images=list(islice(images, IMAGES_SHOWN)))


async def stream_events(request: Request) -> Response:
    """Respond with server-sent events for the status page.

    The stream begins with snapshots of the status, members, transfers and images. After that, each snapshot is sent
    again when it has changed, at most once a second.
    """
    node = node_of(request)

    async def events() -> AsyncIterator[str]:
        sent: dict[str, str] = {}
        yield f"retry: {RETRY_MILLISECONDS}\n\n"
        with node.operations.loads.watched():
            while request.method == "GET" and node.state != "draining":
                for name, snapshot in (
                    ("status", await get_status(request)),
                    ("members", await list_members(request)),
                    ("transfers", await list_transfers(request)),
                    ("images", await list_images(request)),
                ):
                    data = json.dumps(snapshot.model_dump(mode="json"), separators=(",", ":"))
                    if sent.get(name) != data:
                        sent[name] = data
                        yield f"event: {name}\ndata: {data}\n\n"
                await asyncio.sleep(EVENT_SECONDS)

    # By default, nginx would wait until events fill a buffer.
    headers = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
    return StreamingResponse(events(), media_type="text/event-stream", headers=headers)


async def start_preheat(request: Request, *, body: models.PreheatRequest, x_hub_authorization: str | None) -> Response:
    """Start a preheat, which makes nodes download content in advance, and respond with 202."""
    node = node_of(request)
    count = body.nodes.root if isinstance(body.nodes, models.NodeCount) else None
    selection = FileSelection(tuple(body.include or ()), tuple(body.exclude or ()))
    try:
        preheat = node.operations.preheats.start(body.references, count, selection, x_hub_authorization)
    except TooManyJobs as error:
        return problem(503, str(error), advice="wait until one of them has ended", headers={"Retry-After": "5"})
    headers = {"Location": f"/api/v1/preheat/{preheat.id}"}
    return JSONResponse(_preheat_of(preheat).model_dump(mode="json"), 202, headers)


async def get_preheat(request: Request, *, id_: str) -> models.Preheat | Response:
    """Return the progress of a preheat, or a 404 if this node does not know it."""
    preheat = node_of(request).operations.preheats.get(id_)
    if preheat is None:
        detail = f"no preheat {id_} on this node"
        return problem(404, detail, advice="ask the node that started it, at most an hour after its end")
    return _preheat_of(preheat)


async def purge_content(
    request: Request, *, key: str, all_nodes: bool, x_peerd_key_proof: str | None
) -> models.Purge | Response:
    """Remove content from the cache of this node, or of all nodes. Kept content stays."""
    node = node_of(request)
    target = str(parse_target(key))
    if all_nodes and node.settings.tls is not None and not await knows_key(node, x_peerd_key_proof):
        return problem(
            403,
            "a purge on all nodes needs proof of this node's key",
            advice="run `peerd purge` in the peerd pod, or set PEERD_TLS_KEY to the node's --tls-key",
        )
    results, errors = await node.operations.purge(key, all_nodes=all_nodes)
    if not errors and not any(results.values()):
        if keeping := ", ".join(name for name, one in results.items() if one.is_kept):
            return problem(409, f"{target} is kept on {keeping}", advice="remove it from the keep list first")
        where = "any node" if all_nodes else "this node"
        advice = None if all_nodes else "to remove it from all nodes, use all_nodes=true"
        return problem(404, f"{target} is not cached on {where}", advice=advice)
    return models.Purge(
        target=target,
        forgotten_bytes=sum(one.freed for one in results.values()),
        forgotten_contents=sum(one.contents for one in results.values()),
        nodes=[
            models.PurgedNode(
                name=name,
                forgotten_bytes=one.freed,
                forgotten_contents=one.contents,
                kept=one.is_kept,
                error=str(errors[name]) if name in errors else None,
            )
            for name, one in results.items()
        ],
    )


def _own_load(node: NodeServices) -> Load:
    return load_of(node.cache, node.metrics, node.savings, node.pulls.served_bytes)


def _own_load_with_totals(node: NodeServices) -> Load:
    return replace(_own_load(node), totals=node.operations.reports.totals())


def _member_load_of(name: str, load: Load) -> models.MemberLoad:
    """Convert a node's cache and traffic figures to the API's model."""
    return models.MemberLoad(
        cache_used_bytes=load.cache_used,
        cache_quota_bytes=load.cache_quota,
        cache_limit_bytes=max(0, load.cache_quota - load.cache_shortfall),
        served=models.BytesBySource(
            cache=load.served_cache,
            containerd=load.served_containerd,
            peer=load.served_peer,
            upstream=load.served_upstream,
        ),
        received=models.ReceivedBytes(peer=load.received_peer, upstream=load.received_upstream),
        uploaded=load.uploaded,
        balance=models.Balance(
            delivered=load.delivered,
            repeated=load.repeated,
            prepared=load.unpacked,
            unused_prepared=load.unused_prepared,
            upstream=load.upstream,
            bypassed=load.bypassed,
        ),
        totals=totals_document(name, load.totals) if load.totals else None,
    )


def _content_of(entry: Entry) -> models.Content:
    """Convert a cache entry to the API's model."""
    meta = entry.meta
    read = entry.last_read_wall
    return models.Content(
        key=meta.key.text,
        kind=meta.kind,
        digest=str(meta.digest) if meta.digest else None,
        size_bytes=meta.size,
        held_bytes=entry.held_bytes,
        whole=entry.whole,
        verified=entry.verified,
        media_type=meta.media_type,
        source=meta.source,
        last_read_at=datetime.fromtimestamp(read, UTC) if read else None,
    )


def _preheat_of(preheat: Preheat) -> models.Preheat:
    """Convert the progress of a preheat to the API's model."""
    nodes = [(part.name, part.now) for part in preheat.nodes]
    has_failed = any(now.state == "failed" for _, now in nodes)
    return models.Preheat(
        id=preheat.id,
        references=preheat.shown,
        state=("failed" if has_failed else "finished") if preheat.ended else "running",
        started_at=datetime.fromtimestamp(preheat.started_at, UTC),
        finished_at=datetime.fromtimestamp(preheat.finished_at, UTC) if preheat.finished_at is not None else None,
        nodes=[
            models.PreheatNode(
                name=name,
                state=now.state,
                done_bytes=now.done,
                total_bytes=now.total,
                error=now.error,
                left_out=now.left_out,
            )
            for name, now in nodes
        ],
    )
