"""Builds all components of a node and connects them. They shut down in the reverse order."""

import logging
import random
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass
from functools import partial
from typing import Any

from starlette.routing import Route

from app import __version__
from app.cache.chunk_cache import ChunkCache
from app.cache.layout import Layout
from app.cache.table import NameTable
from app.calls.nodes import OtherNodes
from app.calls.notices import ReplacedNotifier, replaced_route
from app.calls.table import GOALS, ITEMS, LOAD, PROGRESS, PULL, PULLED, PURGE
from app.concurrency.tasks import Tasks
from app.concurrency.threads import Threads
from app.configured import certificates_of, opened_upstream
from app.consent import Access, Gate, Ledger, Mode, Outages, Records, StrictGate
from app.consent.kept import Kept
from app.consent.pulled import PulledImages
from app.containerd.mirrors import kept_mirrors
from app.containerd.store import ContainerdStore, SharedBlobs, store_for
from app.containerd.store.inventory import Change
from app.content.reference import ImageReference
from app.content.source import Asker, Catalogue, NoDelegate
from app.doctor.watch import watched_mirroring
from app.fetching.flights import Flights
from app.fetching.in_order import InOrder
from app.fetching.limit import Keeper, Limit, Limits, OwnSchedule
from app.fetching.paced import PacedUpstream
from app.fetching.pause import Pause
from app.fetching.prefetch import Prefetcher
from app.fetching.proofs import Proofs
from app.fetching.scattered import Scattered
from app.hub.hub import Hub, open_hubs
from app.keeping.facts import GossipFacts
from app.keeping.fetcher import Fetcher
from app.keeping.goal import GoalSource
from app.keeping.holdings import Holdings, parts_of, stored_holdings
from app.keeping.keeper import Keeper as GoalKeeper
from app.keeping.kept_list import KeptList, ReadLabels
from app.keeping.next_versions import NextVersions
from app.keeping.overview import Overview
from app.keeping.releases import Releases
from app.keeping.unpacking import LeasingUnpacker
from app.keeping.versions import KeptVersions
from app.observability.copies import NAMES, Copies
from app.observability.history import History
from app.observability.labels import Labels
from app.observability.metrics import Metrics
from app.observability.recent_errors import RecentErrors
from app.observability.request import RequestLog
from app.observability.transfers import Transfers
from app.operations.items import ClusterItems, Items
from app.operations.labelling import LabellingAccess
from app.operations.loads import Loads, reported_load_of
from app.operations.preheat import Preheats
from app.operations.puller import Puller
from app.operations.purge import Purger, Purges
from app.reading.known_sizes import KnownSizes
from app.reading.library import Library
from app.reading.manifests import Manifests
from app.reading.reader import Reader
from app.reading.replaced import Replaced
from app.reading.resolver import Resolver
from app.routes.error_responses import answer_error
from app.routes.node import Node
from app.routes.responses import MirrorTimeout, Shortcut
from app.server.for_clients import serve_clients
from app.server.for_peers import serve_peers
from app.server.handover import Handover, Inherited
from app.server.messages import App
from app.server.restricted import hubs_only, operations_only
from app.server.sockets import bound, listening
from app.settings import Settings
from app.swarm.advertiser import Advertiser
from app.swarm.client import PeerClient, Peers
from app.swarm.delegate import NameDelegate, NameRoutes
from app.swarm.guides import find_guide
from app.swarm.joining import joined
from app.swarm.policy import Admission, Bitfields, Leases, Ranking
from app.swarm.policy.ranking import FIRST_SHARE
from app.swarm.server import MembersOnly, PeerListener
from app.swarm.shared_schedule import SharedSchedule, schedule_route
from app.swarm.swarm import Swarm
from app.swarm.witnesses import NodeWitnesses, consent_route
from app.upstream import RegistryNames, UpstreamSource
from app.upstream.auth.credentials import CredentialFile
from peerd_gossip import Gossip, key_hash

log = logging.getLogger("peerd")

_RANDOM = random.Random()  # noqa: S311 -- for load balancing, not for secrets


@asynccontextmanager
async def running(  # noqa: PLR0915 -- one statement for each component
    settings: Settings,
    environ: Mapping[str, str],
    application: Callable[[Node], App],
    *,
    inherited: Inherited,
    handover: Handover,
    read_labels: ReadLabels | None = None,
) -> AsyncIterator[Node]:
    """Run one node until it has drained or handed over. `application` creates the API for `--http-addr`.

    The node listens on `inherited` sockets, and on new ones for all other addresses. `read_labels` is None outside
    Kubernetes.

    Raises:
        ListenError: a listener cannot be opened.
        CacheRefused, OSError: the cache folder is unusable.
        GossipError: the membership service cannot start.
        SettingsError: a file that an option names, or a proxy from the environment, is unusable.
    """
    metrics, copies, recent_errors = Metrics(settings.node_name), Copies(NAMES[settings.consent]), RecentErrors()
    async with AsyncExitStack() as stack:
        stack.enter_context(recent_errors.listening())
        listeners = stack.enter_context(listening(settings, inherited))
        certificates = certificates_of(settings)
        _warn(settings, metrics)

        threads = await stack.enter_async_context(Threads())
        advertiser, held = Advertiser(), stored_holdings(Layout(settings.cache_dir))
        cache = await stack.enter_async_context(
            ChunkCache.open(
                settings.cache_dir,
                quota=settings.cache_size,
                min_free=settings.cache_min_free,
                chunk_size=settings.chunk_size,
                threads=threads,
                evicted=metrics.evicted.inc,
                corrupt=metrics.corrupt.labels("cache").inc,
                listener=advertiser.holder(),
                kept=frozenset(parts_of(held.values())),
            )
        )
        config, upstream = await stack.enter_async_context(
            opened_upstream(settings, environ, threads.upstream, on_refused=metrics.refused)
        )
        until_handover = await stack.enter_async_context(AsyncExitStack())
        peer = listeners.get("peer")
        gossip = await until_handover.enter_async_context(joined(settings, peer.getsockname()[1])) if peer else None
        tasks = await stack.enter_async_context(Tasks())

        def store_changed(change: Change) -> None:
            shared.changed(change)
            core.items.changed(change)
            core.pulled.changed()
            next_versions.changed(change)

        store = store_for(settings, threads.upstream, store_changed)
        shared: SharedBlobs = SharedBlobs(cache, store, advertiser.holder(), tasks=tasks)
        client = stack.enter_context(closing(PeerClient(settings.node_name, certificates, threads.peers)))
        registry_hosts = RegistryNames(config).origins()
        others = OtherNodes(gossip, client)
        kept = _kept(settings, gossip, advertiser, Holdings(cache, held), others, upstream)
        next_versions: NextVersions = NextVersions(settings.prepare, store.images, kept.list.facts, others, tasks=tasks)
        core: _Core = _core(
            settings,
            cache,
            store,
            shared,
            gossip,
            upstream,
            advertiser=advertiser,
            client=client,
            others=others,
            threads=threads,
            tasks=tasks,
            metrics=metrics,
            copies=copies,
            registry_hosts=registry_hosts,
            kept=kept,
        )
        await until_handover.enter_async_context(core.labels.stored(core.items.held))
        if gossip is not None:
            advertiser.connect(gossip)
        await stack.enter_async_context(store.running())

        purger = Purger(cache, core.resolver, threads=threads, registry_hosts=registry_hosts)
        puller = Puller(
            cache, core.own_access, core.hubs, registry_hosts=registry_hosts, is_announced=_announced_in(gossip)
        )
        # It ends before what it uses, and before a handover.
        keeping = await until_handover.enter_async_context(await stack.enter_async_context(Tasks()))
        transfers = Transfers(sent=lambda kind, count: metrics.served[kind].inc(count))
        unpacker = LeasingUnpacker(
            settings,
            cache,
            core.own_access,
            puller,
            kept.list.facts,
            is_pulled=next_versions.is_pulled,
            has_clients=lambda: bool(transfers),
        )
        goals = _keeping(
            settings,
            core,
            kept,
            puller,
            upstream,
            others,
            next_versions=next_versions,
            unpacker=unpacker,
            read_labels=read_labels,
            tasks=keeping,
        )
        preheats = Preheats(
            settings.node_name,
            settings.zone or "",
            puller,
            others,
            tasks=await stack.enter_async_context(Tasks()),
            rng=_RANDOM,
        )
        node = Node(
            settings=settings,
            version=__version__,
            cache=cache,
            access=core.access,
            hubs=core.hubs,
            purges=Purges(settings.node_name, purger, others),
            preheats=preheats,
            items=core.items,
            cluster_items=ClusterItems(core.items, others),
            goals=goals,
            copies=copies,
            history=History(metrics, tasks),
            loads=Loads(others, tasks=await stack.enter_async_context(Tasks())),
            recent_errors=recent_errors,
            transfers=transfers,
            shortcut=Shortcut(core.reader, transfers, metrics),
            mirror_timeout=MirrorTimeout(settings.mirror_timeout, client.delays.timeout),
            metrics=metrics,
            gossip=gossip,
            certificates=certificates,
            registry_hosts=registry_hosts,
            started_at=time.time(),
            state="starting",
            doors={
                **dict.fromkeys(("metrics", "hub", "peer")),
                "gossip": gossip.me.gossip_addr if gossip else None,
                **bound(listeners),
            },
        )
        app = application(node)
        logged = RequestLog(node.shortcut.in_front_of(app, answer_error), node=settings.node_name)
        for_peers = _peer_listener(
            node,
            core,
            threads,
            shared,
            [
                PURGE.served_by(purger.purge),
                PULL.served_by(preheats.accept),
                PROGRESS.served_by(lambda job: preheats.progress(job.id)),
                LOAD.served_by(lambda _: reported_load_of(cache, metrics, copies)),
                ITEMS.served_by(core.items.for_other_node),
                GOALS.served_by(goals.answer),
            ],
            next_versions=next_versions,
        )
        drained = partial(serve_clients, drain_seconds=settings.drain_timeout)
        opening = {  # Metrics first, so that this listener closes last.
            "metrics": partial(serve_clients, app=operations_only(app), drain_seconds=0.0),
            "peer": partial(serve_peers, app=for_peers, tls=certificates, drain_seconds=settings.drain_timeout),
            "hub": partial(drained, app=hubs_only(logged, core.hubs, settings.hub_allow)),
            "http": partial(drained, app=logged),
        }
        opened = {
            name: await stack.enter_async_context(open_one(f"--{name}-addr", listeners[name]))
            for name, open_one in opening.items()
            if name in listeners
        }
        # Last, when this node can serve: containerd reads the mirror files at its next pull.
        await stack.enter_async_context(kept_mirrors(settings, threads.disk))
        node.mirroring = await stack.enter_async_context(
            watched_mirroring(settings, threads.disk, metrics.set_mirror_faults)
        )
        stack.enter_context(handover.offered(settings.cache_dir))
        node.state = "ready"
        yield node
        if handover.is_requested:
            await until_handover.aclose()  # The next process needs the ports of gossip, and the saved labels.
            cache.hand_over()
            handover.send(listeners.values())
        # Probes are served until the end, unless the next process serves them. The other listeners share one drain
        # timeout.
        for name in opened.keys() - ({"metrics"} if not handover.is_done else set()):
            opened[name].close()


@dataclass(frozen=True, slots=True)
class _Core:
    """The objects that find and read content, connected with each other.

    Attributes:
        access: for clients.
        own_access: for preheating and for other nodes. This node's own credentials always count there.
    """

    flights: Flights
    reader: Reader
    resolver: Resolver
    library: Library
    manifests: Manifests
    records: Records
    pulled: PulledImages
    access: Access
    own_access: Access
    hubs: Mapping[str, Hub]
    delegate: NameDelegate | NoDelegate
    leases: Leases
    ranking: Ranking
    bitfields: Bitfields
    schedule: Keeper
    labels: Labels
    items: Items


def _core(
    settings: Settings,
    cache: ChunkCache,
    store: ContainerdStore,
    shared: SharedBlobs,
    gossip: Gossip | None,
    upstream: UpstreamSource,
    *,
    advertiser: Advertiser,
    client: PeerClient,
    others: OtherNodes,
    threads: Threads,
    tasks: Tasks,
    metrics: Metrics,
    copies: Copies,
    registry_hosts: frozenset[str],
    kept: Kept,
) -> _Core:
    download = Limit(settings.download_limit, OwnSchedule(), tasks, waited=metrics.download_waited.inc)
    schedule = OwnSchedule()
    keeper: Keeper = schedule
    catalogues: list[Catalogue] = [store]
    asker: Asker = InOrder([shared], upstream)
    delegate: NameDelegate | NoDelegate = NoDelegate()
    leases, ranking, bitfields = Leases(), Ranking(time.monotonic, _RANDOM), Bitfields(_RANDOM)
    peers, announce, witnesses = None, None, None
    if gossip is not None:
        peers = Peers(
            gossip,
            client,
            ranking,
            bitfields,
            metrics=metrics,
            received=download.charge,
        )
        catalogues.append(peers)
        asker = swarm = Swarm(
            peers, [shared], upstream, leases, chunk_size=settings.chunk_size, rng=_RANDOM, metrics=metrics
        )
        delegate = NameDelegate(swarm.roster, client)
        announce = ReplacedNotifier(gossip, swarm.roster, others, tasks).tell
        witnesses = NodeWitnesses(peers, swarm.roster, client)
        keeper = SharedSchedule(swarm.roster, client, schedule)
    limits = Limits(download, Limit(settings.cluster_upstream_limit, keeper, tasks, waited=metrics.upstream_waited.inc))
    resolver = Resolver(
        NameTable(cache.layout),
        catalogues,
        ttl_seconds=settings.tag_ttl,
        credential_ttl_seconds=settings.consent_ttl,
        trusts_nodes=settings.trust_peer_tags,
        listener=advertiser.holder(),
    )
    replaced = Replaced(cache.clock, resolver.expire, announce)
    flights = Flights(
        cache,
        asker,
        tasks=tasks,
        tally=metrics,
        on_committed=lambda content, fill: proofs.follow(content, fill),  # noqa: PLW0108 -- each needs the other
        on_changed=replaced.changed,
        from_upstream=copies.record_upstream_bytes,
        limits=limits,
    )
    proofs: Proofs = Proofs(cache, flights, threads=threads, tasks=tasks)
    pause = Pause()
    guide = None if peers is None else partial(find_guide, peers)
    scattered = Scattered(flights, find_guide=guide, tasks=tasks, pause=pause)
    prefetcher = Prefetcher(
        cache, flights, asker, tasks=tasks, enabled=settings.prefetch, pause=pause, on_end=scattered.end
    )
    reader = Reader(cache, flights, proofs, prefetcher, scattered, replaced)
    parts = (cache, reader, resolver, catalogues, PacedUpstream(upstream, limits))
    sizes, through = KnownSizes(), settings.pull_through
    mode = Mode(settings.consent)
    library = Library(
        *parts,
        delegate=delegate,
        known_sizes=sizes,
        pull_through=through,
        count_received=metrics.count_received,
        checks_signatures=mode is not Mode.CLUSTER,
    )
    manifests = Manifests(*parts, delegate=delegate, known_sizes=sizes, pull_through=through)
    records = Records(cache, store.images)
    labels = Labels(cache.layout, settings.consent)
    outages = Outages(
        upstream.is_down,
        tasks=tasks,
        ttl_seconds=min(settings.tag_ttl, settings.consent_ttl),
        clock=time.monotonic,
        peer_delay=client.delays.timeout,
    )

    def gated(mode: Mode) -> Access:
        gate = (StrictGate if mode is Mode.UPSTREAM else Gate)(
            mode,
            Ledger(records, witnesses, library.fingerprints),
            outages,
            delegate=delegate,
            tally=metrics,
            ttl_seconds=settings.consent_ttl,
            clock=time.monotonic,
            kept=kept,
        )
        return LabellingAccess(labels, gate, outages, library, manifests, upstream, registry_hosts=registry_hosts)

    access = gated(mode)
    own_access = gated(Mode.AUTO) if mode is Mode.UPSTREAM else access

    pulled = PulledImages(records, store.images, access.learn)
    if mode is Mode.AUTO and through:
        tasks.create_task(pulled.run(), name="finding public images")
    hubs = open_hubs(settings.hub, upstream.hub_api, library, reader, catalogues, delegate, own_access, labels)
    items = Items(cache, store, labels, records, threads=threads)
    return _Core(
        flights,
        reader,
        resolver,
        library,
        manifests,
        records,
        pulled,
        access,
        own_access,
        hubs,
        delegate,
        leases,
        ranking,
        bitfields,
        schedule,
        labels,
        items,
    )


def _kept(
    settings: Settings,
    gossip: Gossip | None,
    advertiser: Advertiser,
    holdings: Holdings,
    others: OtherNodes,
    upstream: UpstreamSource,
) -> KeptVersions:
    facts = GossipFacts(settings.node_name, gossip, advertiser.holder())
    kept = KeptList(facts, holdings, dict(settings.node_label), grace_seconds=settings.keep_grace)
    return KeptVersions(kept, others, upstream if settings.pull_through else None)


def _keeping(
    settings: Settings,
    core: _Core,
    versions: KeptVersions,
    puller: Puller,
    upstream: UpstreamSource,
    others: OtherNodes,
    *,
    next_versions: NextVersions,
    unpacker: LeasingUnpacker,
    read_labels: ReadLabels | None,
    tasks: Tasks,
) -> Overview:
    """Start to pursue this node's goals."""
    kept = versions.list
    sources: list[GoalSource] = [next_versions] if settings.prepare else []
    fetcher = Fetcher(
        puller,
        versions,
        core.own_access,
        core.hubs,
        upstream=upstream,
        pull_through=settings.pull_through,
        credentials=CredentialFile(settings.registry_auth),
    )
    if settings.keep_file is None:
        kept.holdings.give_up(set(kept.holdings))
    else:
        sources.append(kept)
        if read_labels is not None:
            tasks.create_task(kept.follow_labels(read_labels), name="labels of the node")
        tasks.create_task(kept.follow_file(settings.keep_file), name="list of kept content")
        tasks.create_task(kept.holdings.hash_regularly(), name="hashing kept content")
        releases = Releases(versions, fetcher.is_at_upstream, interval_seconds=settings.keep_interval, rng=_RANDOM)
        tasks.create_task(releases.run(), name="releases of kept content")
    keeper = GoalKeeper(
        sources,
        fetcher.fetch,
        kept.holdings,
        unpacker,
        kept.facts,
        interval_seconds=settings.keep_interval,
        rng=_RANDOM,
    )
    tasks.create_task(unpacker.run(), name="leases of snapshots")
    tasks.create_task(keeper.run(), name="goals")
    return Overview(keeper, versions, others, core.records, consent=Mode(settings.consent))


def _warn(settings: Settings, metrics: Metrics) -> None:
    """Log settings that the operator may not have intended."""
    if settings.alone:
        log.warning("neither --tls-ca, --tls-cert and --tls-key nor --insecure-peers is given: this node runs alone")
    if not settings.http_addr.is_loopback:
        log.warning("other hosts can reach --http-addr %s, and read all that this node may read", settings.http_addr)
        metrics.node_door_exposed.set(1)


def _announced_in(gossip: Gossip | None) -> Callable[[str], bool]:
    """Return a function that tells whether another live node advertises a key."""
    return lambda text: gossip is not None and bool(gossip.holders(key_hash(text)))


def _peer_listener(
    node: Node,
    core: _Core,
    threads: Threads,
    store: SharedBlobs,
    instructions: Sequence[Route],
    *,
    next_versions: NextVersions,
) -> Callable[..., Any]:
    def zone_of(name: str) -> str | None:
        member = node.gossip.member(name) if node.gossip else None
        return member.zone if member else None

    names = []
    if isinstance(core.delegate, NameDelegate):
        names = NameRoutes(core.library, core.manifests, core.hubs.values(), core.own_access, core.delegate).routes
        names += [
            replaced_route(core.reader.replaced),
            PULLED.served_by(lambda notice: next_versions.receive(ImageReference.parse(notice.image))),
            consent_route(core.records),
        ]
    listener = PeerListener(
        node.cache,
        core.flights,
        core.resolver,
        admission=Admission(
            uploads_max=node.settings.max_uploads,
            rate_max=node.settings.upload_limit,
            clock=time.monotonic,
            link_share=lambda: core.ranking.link_share() or (FIRST_SHARE if len(core.flights) else 1.0),
        ),
        leases=core.leases,
        bitfields=core.bitfields,
        threads=threads,
        metrics=node.metrics,
        zone_of=zone_of,
        me=node.settings.node_name,
        zone=node.settings.zone or "",
        store=store,
        more=[*names, *instructions, schedule_route(core.schedule)],
    )
    return MembersOnly(listener, lambda name: zone_of(name) is not None)
