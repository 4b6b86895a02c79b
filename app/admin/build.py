"""Creates the objects for purges, preheats, lists and drills, and the routes by which other nodes call them."""

import random
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

from app.access.build import AccessControl
from app.admin.content_lists import ItemLists, Items
from app.admin.node_stats import NodeStats
from app.admin.preheat import Preheats
from app.admin.pull_lists import PullLists
from app.admin.purge import Purger
from app.admin.stored_reports import StoredReports
from app.concurrency.tasks import Tasks
from app.concurrency.threads import Threads
from app.containerd.store import ContainerdStore
from app.drill.copies import Copies
from app.drill.new_node import OnNewNode
from app.drill.registry_check import RegistryCheck
from app.drill.simulation import Simulation
from app.hub.hub import Hub
from app.observability.upstream_copies import UpstreamDownloads
from app.peer_rpc.calls import DOWNLOADS, HELD, IMAGE_BLOBS, ITEMS, LOAD, PROGRESS, PULL, PULLS, PURGE
from app.peer_rpc.documents import Load
from app.peer_rpc.nodes import OtherNodes
from app.pull_tracker.watch import Pulls
from app.puller import Puller
from app.resolver.build import Core
from app.settings import Settings


class Operations:
    """The operations that an operator can start on this node or on all nodes.

    `routes` has the handlers for the requests of other nodes, such as a request to purge an image here too.
    """

    def __init__(
        self,
        settings: Settings,
        core: Core,
        access_control: AccessControl,
        hubs: Mapping[str, Hub],
        store: ContainerdStore,
        others: OtherNodes,
        *,
        pulls: Pulls,
        downloads: UpstreamDownloads,
        prepared: Callable[[], set[str]],
        load: Callable[[], Load],
        threads: Threads,
        tasks: Tasks,
        rng: random.Random,
    ) -> None:
        me = settings.node_name
        access = access_control.own_access
        hosts = access_control.access.registry_hosts
        purger = Purger(core.cache, core.resolver, access_control.store, threads=threads, registry_hosts=hosts)
        self.purge = partial(purger.purge_nodes, me=me, others=others)
        self.puller = Puller(
            core.cache,
            access,
            hubs,
            registry_hosts=hosts,
            is_announced=others.is_announced,
            renew_login=access_control.login.renew,
        )
        self.preheats = Preheats(me, settings.zone or "", self.puller, others, tasks=tasks, rng=rng)
        self.items = Items(
            core.cache,
            store,
            access_control.labels,
            access_control.store,
            threads=threads,
            prepared=prepared,
            trusts_nodes=settings.tls is not None,
        )
        store.follow(self.items.changed)
        self.item_lists = ItemLists(me, self.items, others)
        self.pull_lists = PullLists(me, pulls.records, self.items, downloads, others)
        self.reports = StoredReports(core.cache.layout, load, pulls, downloads, self.items.shown_names)
        self.loads = NodeStats(others, tasks=tasks)
        copies = Copies(core.cache, access_control.facts.local, others)
        self.simulation = Simulation(settings, partial(access_control.on_new_node, OnNewNode), copies)
        self.registry_check = RegistryCheck(
            access_control.access, access_control.login, self.simulation, copies, self.puller.download
        )
        self.routes = [
            HELD.served_by(copies.held),
            PURGE.served_by(purger.purge),
            PULL.served_by(self.preheats.accept),
            PROGRESS.served_by(lambda job: self.preheats.progress(job.id)),
            LOAD.served_by(lambda _: replace(load(), from_upstream=downloads.reported(), totals=self.reports.totals())),
            ITEMS.served_by(self.items.for_other_node),
            PULLS.served_by(self.pull_lists.for_other_node),
            IMAGE_BLOBS.served_by(self.pull_lists.blobs_of),
            DOWNLOADS.served_by(self.pull_lists.downloads_of),
        ]
