"""Builds the objects through which a node uses its peers as sources, and responds to their requests."""

import math
import random
import time
from collections.abc import Sequence
from functools import partial

from starlette.routing import Route

from app.access.build import AccessControl
from app.access.records.peers import NoPeers
from app.access.records.peers import Peers as AccessPeers
from app.cache import advertised
from app.concurrency.tasks import Tasks
from app.concurrency.threads import Threads
from app.containerd.store import ContainerdStore, SharedBlobs
from app.content.key import ContentKey
from app.content.location import BlobInRegistry
from app.download.bandwidth_limit import BandwidthLimit, BandwidthLimits, OwnSchedule, Scheduler
from app.download.standalone_selector import StandaloneSelector
from app.observability.metrics import Metrics
from app.peer_rpc.access_facts import FactsClient, access_routes
from app.peer_rpc.cluster_bandwidth import SharedSchedule, schedule_route
from app.peer_rpc.nodes import OtherNodes
from app.peer_rpc.replaced_files import replaced_route, tell_replaced
from app.peer_rpc.tag_answers import TagClient, tag_route
from app.peer_rpc.turns import Turns, turn_routes
from app.resolver.blobs import Sources
from app.resolver.build import Core
from app.server.messages import App
from app.settings import Settings
from app.swarm.access_traces import find_trace
from app.swarm.client import PeerClient, Peers
from app.swarm.policy import Admission, Bitfields, Leases, Ranking
from app.swarm.policy.ranking import FIRST_SHARE
from app.swarm.server import MembersOnly, PeerListener
from app.swarm.swarm import Swarm
from app.upstream.source import UpstreamSource
from peerd_gossip import Gossip


class Cluster:
    """This node's connection to the rest of the cluster.

    If `gossip` is None, the node runs alone, and `sources` has only containerd and upstream. Unlike the only member of
    a cluster, such a node has no TLS certificate, does not listen for gossip or for peers, and does not wait for other
    nodes after its start.
    """

    def __init__(
        self,
        settings: Settings,
        gossip: Gossip | None,
        client: PeerClient,
        store: ContainerdStore,
        shared: SharedBlobs,
        upstream: UpstreamSource,
        *,
        metrics: Metrics,
        tasks: Tasks,
        rng: random.Random,
    ) -> None:
        self.others = OtherNodes(gossip, client)
        self.access_peers: AccessPeers = NoPeers()
        self.peer_delay = client.delays.timeout
        self._gossip = gossip
        self._settings = settings
        self._shared = shared
        self._metrics = metrics
        self._leases = Leases()
        self._ranking = Ranking(time.monotonic, rng)
        self._bitfields = Bitfields(rng)
        self._schedule = OwnSchedule()
        download = BandwidthLimit(settings.download_limit, OwnSchedule(), tasks, waited=metrics.download_waited.inc)

        def limits(schedule: Scheduler) -> BandwidthLimits:
            waited = metrics.upstream_waited.inc
            return BandwidthLimits(
                download, BandwidthLimit(settings.cluster_upstream_limit, schedule, tasks, waited=waited)
            )

        if gossip is None:
            self.sources = Sources(upstream, StandaloneSelector([shared], upstream), [store], limits(self._schedule))
            return
        peers = Peers(gossip, client, self._ranking, self._bitfields, metrics=metrics, received=download.charge)
        self._peers = peers
        rates = (settings.download_limit, settings.cluster_upstream_limit)
        swarm = Swarm(
            peers,
            [shared],
            upstream,
            self._leases,
            chunk_size=settings.chunk_size,
            rng=rng,
            metrics=metrics,
            tasks=tasks,
            upstream_rate_max=min(rate or math.inf for rate in rates),
        )
        self._turns = Turns(swarm.live_members, gossip.member, client, self._ranking)
        self.access_peers = FactsClient(peers, swarm.live_members, client, self.others, self._turns)
        self.sources = Sources(
            upstream,
            swarm,
            [store, peers],
            limits(SharedSchedule(swarm.live_members, client, self._ranking, self._schedule)),
            self._turns,
            partial(tell_replaced, gossip, self.others, tasks),
            partial(find_trace, peers),
            TagClient(peers, self.others, rng),
        )

    async def pulls_alone(self, layer: BlobInRegistry) -> bool:
        """Return whether no other node is known to be pulling a layer, or to be about to."""
        if self._gossip is None:
            return True
        holders = self._peers.advertising([advertised.whole(ContentKey.of_digest(layer.digest))])
        return await self._turns.is_alone(layer, {one.name for one in holders})

    def listener(
        self,
        core: Core,
        access_control: AccessControl,
        threads: Threads,
        more: Sequence[Route],
    ) -> App | None:
        """Return the ASGI application for `--peer-addr`, or None if the node runs alone.

        `more` has the routes for the calls that other packages serve.
        """
        if (gossip := self._gossip) is None:
            return None

        def zone_of(name: str) -> str | None:
            member = gossip.member(name)
            return member.zone if member else None

        settings = self._settings
        downloader = core.reader.downloader
        listener = PeerListener(
            core.cache,
            downloader,
            core.resolver.for_peers,
            admission=Admission(
                uploads_max=settings.max_uploads,
                rate_max=settings.upload_limit,
                clock=time.monotonic,
                link_share=lambda: self._ranking.link_share() or (FIRST_SHARE if len(downloader) else 1.0),
            ),
            leases=self._leases,
            bitfields=self._bitfields,
            threads=threads,
            metrics=self._metrics,
            zone_of=zone_of,
            me=settings.node_name,
            zone=settings.zone or "",
            vouches=access_control.facts.local.vouches,
            store=self._shared,
            more=[
                *turn_routes(self._turns, core.manifests, access_control.facts.local),
                replaced_route(core.reader.replaced),
                tag_route(core.manifests.answers),
                *access_routes(access_control.facts),
                schedule_route(self._schedule),
                *more,
            ],
        )
        return MembersOnly(listener, lambda name: gossip.member(name) is not None, gossip.expect_member)
