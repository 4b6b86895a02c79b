"""Builds a running node from the components of the other packages, and shuts them down in reverse order."""

import asyncio
import logging
import random
from collections.abc import AsyncIterator, Callable, Mapping
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass, replace
from functools import partial
from socket import socket

from app.access.build import AccessControl
from app.admin.build import Operations
from app.admin.node_stats import load_of
from app.cache.chunk_cache import ChunkCache
from app.cache.layout import Layout
from app.concurrency.tasks import Tasks
from app.concurrency.threads import Threads
from app.containerd.mirrors import NodeMirrors, registry_hosts, registry_tls, search_path
from app.containerd.store import ContainerdStore, SharedBlobs
from app.doctor.dns import WatchedDns
from app.doctor.health import Health
from app.doctor.helm_advice import HelmRelease
from app.doctor.registries import UnreachableRegistries
from app.hub.hub import open_hubs
from app.keep.build import Keeping
from app.keep.keep_list.watch import ReadLabels, read_goals
from app.keep.kept_copies import KeptCopies, parts_of, stored_kept_copies
from app.migrations import migrate
from app.observability.history import History
from app.observability.metrics import Metrics
from app.observability.recent_errors import RecentErrors
from app.observability.request_log import RequestLog
from app.observability.savings import SavingsCounter
from app.observability.transfers import Transfers
from app.observability.upstream_copies import UpstreamDownloads
from app.peer_rpc.advertisements import Advertisements
from app.peer_rpc.build import Cluster
from app.prepare.build import Preparing
from app.pull_tracker.watch import Pulls
from app.read_ahead import ReadAhead
from app.resolver.build import Core
from app.routes.error_responses import respond_with_error
from app.routes.node import NodeServices
from app.routes.pods import as_pod
from app.routes.responses.clients import falls_back
from app.routes.responses.fast_path import FastPath
from app.routes.responses.mirror_timeout import MirrorTimeout
from app.server.build import Listeners
from app.server.certificates import Certificates
from app.server.handover import Handover, Inherited
from app.server.messages import App
from app.server.restricted import monitoring_only, pods_only
from app.server.sockets import ListenError, bound, check_addresses, listening
from app.settings import Settings, SettingsError
from app.step_aside import StepAside, may_step_aside
from app.swarm.advertiser import Advertiser
from app.swarm.client import PeerClient
from app.swarm.first_requests import FirstRequests
from app.swarm.joining import joined, membership_of
from app.upstream import dns
from app.upstream.config import upstream_config
from app.upstream.policy.url import Resolve
from app.upstream.source import UpstreamSource
from peerd_gossip import Gossip

log = logging.getLogger("peerd")

_RANDOM = random.Random()  # noqa: S311 -- for load balancing, not for secrets


@asynccontextmanager
async def running(
    settings: Settings,
    environ: Mapping[str, str],
    application: Callable[[NodeServices], App],
    *,
    inherited: Inherited,
    handover: Handover,
    read_labels: ReadLabels | None = None,
) -> AsyncIterator[NodeServices]:
    """Run one node within the block.

    When the block ends, the node hands its listeners and cache over to a new peerd process, if such a process has asked
    to take over. The node then lets its running responses finish.

    `application` creates the API for `--http-addr`. The node listens on the `inherited` sockets, and on new sockets for
    all other addresses. `read_labels` is None outside Kubernetes.

    Raises:
        ListenError: a listener cannot be opened.
        CacheRefused, OSError: the cache folder is unusable.
        GossipError: the membership service cannot start.
        SettingsError: a file that an option names, or a proxy from the environment, is unusable.
    """
    async with AsyncExitStack() as stack:
        recent_errors = RecentErrors()
        stack.enter_context(recent_errors.listening())
        sockets = stack.enter_context(listening(settings, inherited))
        mirrors = await asyncio.to_thread(NodeMirrors, settings)
        listeners = Listeners(sockets, settings.drain_timeout, falls_back, mirrors.certificate.context)
        await stack.enter_async_context(listeners)
        base = await _open(settings, environ, sockets.get("peer"), stack)
        node, seen_by_pods, for_peers = await _build(
            settings, base, stack, recent_errors, read_labels, HelmRelease.of(environ)
        )
        node.listener_addresses |= bound(sockets)

        app = application(node)
        for_clients = _front(app, node)
        for_pods = as_pod(_front(app, seen_by_pods), seen_by_pods) if seen_by_pods else None
        stack.push_async_callback(listeners.drain)
        if for_peers is not None:
            await listeners.serve_peers(for_peers, base.certificates)
        hub = pods_only(for_clients, node.hubs, settings.hub_allow, for_pods)
        listeners.serve(http=for_clients, metrics=monitoring_only(app), hub=hub)

        # Do this only when the node can serve, because containerd reads `hosts.toml` at its next pull.
        await stack.enter_async_context(mirrors.watched(base.threads.disk))
        await stack.enter_async_context(node.health.watching())
        await stack.enter_async_context(node.pulls.watching())
        stack.enter_context(handover.offered(settings.cache_dir))
        node.state = "ready"
        yield node
        if handover.is_requested:
            await base.until_handover.aclose()
            base.cache.hand_over()
            handover.send(sockets.values())
        listeners.close(keeps_probes=not handover.is_done)


def _front(app: App, node: NodeServices) -> App:
    """Wrap `app` in the middleware for client requests, such as the request log and the fast path for cache hits."""
    front = node.fast_path.in_front_of(app, respond_with_error)
    if (gossip := node.gossip) is not None:
        front = FirstRequests(front, lambda: gossip.informed_at)
    return RequestLog(front, node=node.settings.node_name)


@dataclass(frozen=True, slots=True)
class _Base:
    """The resources that a node opens before it builds its components.

    `until_handover` is closed before a new peerd process takes over. Closing it frees the gossip ports and saves files,
    both of which the new process needs.
    """

    metrics: Metrics
    certificates: Certificates | None
    threads: Threads
    advertiser: Advertiser
    cache: ChunkCache
    kept_copies: KeptCopies
    dns: WatchedDns
    upstream: UpstreamSource
    gossip: Gossip | None
    until_handover: AsyncExitStack
    is_first_run: bool


async def _open(settings: Settings, environ: Mapping[str, str], peer: socket | None, stack: AsyncExitStack) -> _Base:
    """Open the cache and upstream, and join the cluster."""
    enter = stack.enter_async_context
    metrics = Metrics(settings.node_name)
    certificates = _certificates_of(settings)
    _warn(settings, metrics)
    threads = await enter(Threads())
    advertiser = Advertiser()
    layout = Layout(settings.cache_dir)
    is_first_run = layout.is_new()
    unsaved = await threads.disk(migrate, layout, partial(read_goals, settings.keep_file))
    stored = stored_kept_copies(layout, unsaved.pop(layout.kept, None))
    cache_keys = advertiser.store_keys()
    cache = await enter(
        ChunkCache(
            settings.cache_dir,
            quota=settings.cache_size,
            min_free=settings.cache_min_free,
            chunk_size=settings.chunk_size,
            threads=threads,
            evicted=metrics.evicted.inc,
            corrupt=metrics.corrupt.labels("cache").inc,
            listener=cache_keys,
            kept=frozenset(parts_of(stored.values())),
            unsaved_documents=unsaved,
        ).open()
    )
    dns = WatchedDns()
    upstream = await enter(
        opened_upstream(settings, environ, threads.upstream, on_refused=metrics.refused, resolve=dns.resolve)
    )
    until_handover = await enter(AsyncExitStack())
    gossip = await until_handover.enter_async_context(joined(settings, peer.getsockname()[1])) if peer else None
    kept_copies = KeptCopies(cache, stored, advertiser.store_keys())
    cache_keys.follow(kept_copies.note_cache_change)
    return _Base(
        metrics,
        certificates,
        threads,
        advertiser,
        cache,
        kept_copies,
        dns,
        upstream,
        gossip,
        until_handover,
        is_first_run,
    )


async def _build(
    settings: Settings,
    base: _Base,
    stack: AsyncExitStack,
    recent_errors: RecentErrors,
    read_labels: ReadLabels | None,
    release: HelmRelease | None,
) -> tuple[NodeServices, NodeServices | None, App | None]:
    """Build the node's components, starting with the sources of content.

    Returns three values:

    - The services for local clients.
    - The services for pods, or None if the node serves no pods.
    - The application that serves other nodes, or None if the node serves no peers.
    """
    cache = base.cache
    upstream = base.upstream
    gossip = base.gossip
    metrics = base.metrics
    threads = base.threads
    tasks = await stack.enter_async_context(Tasks())
    copies = UpstreamDownloads(settings.consent)
    transfers = Transfers(sent=lambda kind, count: metrics.served[kind].inc(count))

    # Sources: containerd, other nodes and upstream
    store = ContainerdStore(settings, threads.upstream, metrics.set_unmirrored)
    shared = SharedBlobs(cache, store, base.advertiser.store_keys(), tasks=tasks)
    store.follow(shared.changed)
    client = stack.enter_context(closing(PeerClient(settings.node_name, base.certificates, threads.peers)))
    cluster = Cluster(settings, gossip, client, store, shared, upstream, metrics=metrics, tasks=tasks, rng=_RANDOM)

    # What the node reports about itself
    savings = SavingsCounter(settings, copies)
    health = Health(
        settings,
        release,
        store,
        cluster.others,
        gossip=gossip,
        cache=cache,
        dns=base.dns,
        registries=UnreachableRegistries(
            upstream.hosts, lambda one: upstream.registries.is_trusted(one) and not settings.air_gapped
        ),
        metrics=metrics,
        disk=threads.disk,
    )
    health.follow_providers(upstream.providers.faults)
    pulls = Pulls(store, metrics, is_first_run=base.is_first_run)
    pulls.follow(health.pulled)
    pulls.follow_starvation(client.delays.starved)
    pulls.follow_work(lambda at_work: cache.transit.note_pulls(one.entries.values() for one in at_work))

    # Reading content, and the access checks in front of it
    core = Core(
        settings,
        cache,
        cluster.sources,
        names=base.advertiser.store_keys(),
        counter=metrics,
        from_upstream=savings.from_upstream,
        on_chunk_committed=pulls.chunk_committed,
        threads=threads,
        tasks=tasks,
    )
    store.follow(lambda _change: core.reader.verifier.catch_up())
    advertisements = Advertisements(settings.node_name, gossip, base.advertiser.store_keys())
    keeping = Keeping(settings, base.kept_copies, advertisements, cluster.others, upstream, core)
    access_control = AccessControl(
        settings,
        core,
        store,
        upstream,
        peers=cluster.access_peers,
        listener=base.advertiser.store_keys(),
        peer_delay=cluster.peer_delay,
        kept=keeping.repositories,
        metrics=metrics,
        tasks=tasks,
    )
    read_ahead = None if access_control.skipped is None else ReadAhead(access_control.access, store, pulls, tasks)
    hubs = open_hubs(
        settings.hub,
        upstream.hub_api,
        core,
        access_control.own_access,
        access_control.labels,
        ttl_seconds=settings.model_seconds,
    )
    preparing = Preparing(
        settings,
        cache,
        store,
        advertisements,
        cluster.others,
        access_control.own_access,
        has_clients=lambda: bool(transfers),
        pulls=pulls,
        tasks=tasks,
        rng=_RANDOM,
    )

    # Background work. It ends before the components that it uses. The work for kept content also ends before a
    # handover.
    operation_tasks = Tasks()
    keeping_tasks = Tasks()
    operations = Operations(
        settings,
        core,
        access_control,
        hubs,
        store,
        cluster.others,
        pulls=pulls,
        downloads=copies,
        prepared=preparing.unpacker.unpacked_digests,
        load=partial(load_of, cache, metrics, savings, pulls.served_bytes),
        threads=threads,
        tasks=operation_tasks,
        rng=_RANDOM,
    )
    await base.until_handover.enter_async_context(access_control.labels.stored(operations.items.local_ids))
    await base.until_handover.enter_async_context(operations.reports.stored())
    if gossip is not None:
        base.advertiser.connect(gossip)
    await stack.enter_async_context(store.running())
    await base.until_handover.enter_async_context(await stack.enter_async_context(keeping_tasks))
    await stack.enter_async_context(operation_tasks)
    preparing.start(keeping_tasks)
    goals = keeping.start(
        access_control, operations.puller, preparing, read_labels=read_labels, tasks=keeping_tasks, rng=_RANDOM
    )
    health.follow_keeping(goals.faults)

    node = NodeServices(
        settings=settings,
        cache=cache,
        store=store,
        access=access_control.access,
        skipped=access_control.skipped,
        read_ahead=read_ahead,
        step_aside=StepAside(access_control.access, cluster.pulls_alone) if may_step_aside(settings) else None,
        prefetcher=core.reader.prefetcher,
        hubs=hubs,
        operations=operations,
        goals=goals,
        pulls=pulls,
        health=health,
        savings=savings,
        copies=copies,
        history=History(metrics, tasks),
        recent_errors=recent_errors,
        transfers=transfers,
        fast_path=FastPath(core.reader, transfers, metrics),
        mirror_timeout=MirrorTimeout(settings.mirror_timeout, cluster.peer_delay),
        metrics=metrics,
        gossip=gossip,
        certificates=base.certificates,
        listener_addresses={
            "metrics": None,
            "hub": None,
            "peer": None,
            "gossip": gossip.me.gossip_addr if gossip else None,
        },
    )
    calls = [*operations.routes, *keeping.routes, *preparing.routes, *health.routes]
    seen_by_pods = None
    if access_control.pod_access is not None:
        fast_path = FastPath(core.reader, transfers, metrics)
        seen_by_pods = replace(
            node, access=access_control.pod_access, skipped=None, read_ahead=None, step_aside=None, fast_path=fast_path
        )
    return node, seen_by_pods, cluster.listener(core, access_control, threads, calls)


async def check_options(settings: Settings, environ: Mapping[str, str]) -> None:
    """Check the options without starting a node.

    Raises the error with which the node would fail to start: ListenError, GossipError or SettingsError.
    """
    check_addresses(settings)
    _certificates_of(settings)
    if not settings.alone:
        membership_of(settings)
    with ThreadPoolExecutor(1) as unused:
        async with opened_upstream(settings, environ, unused, on_refused=lambda _reason: None):
            pass


def _certificates_of(settings: Settings) -> Certificates | None:
    """Load this node's certificate and the cluster's CA; return None without TLS. Raises ListenError."""
    if settings.tls is None:
        return None
    try:
        return Certificates(settings.tls)
    except (OSError, ValueError) as error:
        raise ListenError(f"--tls-ca, --tls-cert and --tls-key cannot be used: {error}") from error


@asynccontextmanager
async def opened_upstream(
    settings: Settings,
    environ: Mapping[str, str],
    executor: Executor,
    *,
    on_refused: Callable[[str], None],
    resolve: Resolve = dns.resolve,
) -> AsyncIterator[UpstreamSource]:
    """Open the upstream source for this block; arguments as for `UpstreamSource.open`.

    Raises SettingsError on entry.
    """
    async with AsyncExitStack() as stack:
        try:
            config = replace(
                upstream_config(settings, environ),
                registry_tls=lambda name, host, port: registry_tls(search_path(settings), name, host, port),
                registry_hosts=lambda name: registry_hosts(search_path(settings), name, settings.http_addr),
            )
            source = await stack.enter_async_context(
                UpstreamSource.open(config, executor, on_refused=on_refused, resolve=resolve)
            )
        except ValueError as error:
            raise SettingsError(str(error)) from error
        yield source


def _warn(settings: Settings, metrics: Metrics) -> None:
    """Log settings that the operator may not have intended."""
    if settings.alone:
        log.warning("neither --tls-ca, --tls-cert and --tls-key nor --insecure-peers is given: this node runs alone")
    if not settings.http_addr.is_loopback:
        log.warning("other hosts can reach --http-addr %s, and read all that this node may read", settings.http_addr)
        metrics.node_door_exposed.set(1)
