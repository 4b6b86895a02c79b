"""Builds the objects of this package from the settings, and starts their background tasks."""

import time
from collections.abc import Callable, Mapping
from functools import partial

from app.access.background.dry_run import DryRun, OfflineAuthorizer
from app.access.background.node_login import NodeLogin
from app.access.background.public_images import PublicImages
from app.access.background.readiness import ClientRole, DryRunClient, ReadinessCheck
from app.access.background.skipped_layers import SkippedParts
from app.access.checks.authorizer import Authorizer
from app.access.checks.content_access import ContentAccess
from app.access.outages import OutageDetector
from app.access.records.check_cache import CheckCache
from app.access.records.cluster import ClusterRecords, PeerReports
from app.access.records.local import LocalRecords
from app.access.records.replication import AccessListReplication, ReplicaCalls
from app.access.repositories import Repositories
from app.access.request import Kept
from app.access.rules.policy import POLICIES, AccessPolicy, Mode
from app.cache.advertised import KeyListener
from app.concurrency.tasks import Tasks
from app.containerd.store import ContainerdStore
from app.content.names import Name, Resolution
from app.observability.content_labels import Labels
from app.observability.metrics import Metrics
from app.resolver.build import Core
from app.settings import Settings
from app.upstream import UpstreamSource


class AccessControl:
    """Puts access checks in front of the core (the resolver, the downloader and the cache).

    Attributes:
        access: finds content for the node's local clients.
        pod_access: finds content for the clients of the pod listener (`--hub-addr`); None without `--pod-hosts`.
        own_access: finds content for preheats and for other nodes. It may use the node credential even with
            `--consent upstream`.
        records: the access records that this node stores.
        replication: exchanges the access lists of kept content with other nodes.
        labels: stores the names that `peerd ls` shows for the content that clients were authorized to read.
        skipped: asks the registry whether the layers that containerd skips in a pull belong to the repository. It must
            be notified of the manifests and blobs that `access` has served. None unless the node has `--consent auto`
            and `--pull-through`.
        readiness: checks for `app.keep` which clients could get a kept copy in an outage.
        login: manages the node credential for `app.keep`.
    """

    def __init__(
        self,
        settings: Settings,
        core: Core,
        store: ContainerdStore,
        upstream: UpstreamSource,
        *,
        peer_reports: PeerReports | None,
        listener: KeyListener,
        replica_calls: ReplicaCalls,
        peer_delay: Callable[[], float],
        kept: Kept,
        metrics: Metrics,
        tasks: Tasks,
    ) -> None:
        self.records = LocalRecords(core.cache, store.images, kept, listener=listener)
        tasks.create_task(self.records.advertise_stored(), name="advertising access records")
        self.replication = AccessListReplication(
            settings.node_name, self.records, kept, replica_calls, interval_seconds=settings.keep_interval
        )
        layout = core.cache.layout
        self.labels = Labels(layout, settings.consent, unsaved=core.cache.unsaved_documents.pop(layout.labels, None))
        ttl = min(settings.tag_ttl, settings.consent_ttl)
        new_outages = partial(
            OutageDetector, upstream.probe, tasks=tasks, ttl_seconds=ttl, clock=time.monotonic, peer_delay=peer_delay
        )
        repositories = Repositories({one.name: one.url for one in settings.registry})

        cluster_records = ClusterRecords(self.records, peer_reports, self.replication, core.blob_finder.fingerprints)

        self._core = core
        self._new_outages = new_outages
        self._new_offline_authorizer = partial(
            OfflineAuthorizer, cluster_records=cluster_records, kept=kept, metrics=metrics
        )
        self._new_authorizer = partial(
            Authorizer,
            cluster_records=cluster_records,
            collapser=core.sources.collapser,
            metrics=metrics,
            clock=time.monotonic,
            kept=kept,
        )
        self._new_access = partial(ContentAccess, upstream=upstream, labels=self.labels, repositories=repositories)
        access_with = partial(self._access_with, ttl_seconds=settings.consent_ttl)

        mode = Mode(settings.consent)
        check_cache = self._own_check_cache = CheckCache(time.monotonic)
        self.access = self.own_access = access_with(POLICIES[mode], check_cache, new_outages())
        if mode is Mode.UPSTREAM:
            self._own_check_cache = CheckCache(time.monotonic)
            self.own_access = access_with(POLICIES[Mode.AUTO], self._own_check_cache, self.access.outages)
        # Pods get their own outage detector. A host may be down only for pods, for example if it requires a client
        # certificate.
        self.pod_access = (
            access_with(POLICIES[mode].for_pods(), check_cache, new_outages()) if settings.pod_hosts else None
        )
        self.readiness = ReadinessCheck(POLICIES[mode], cluster_records, kept, self)
        self.login = NodeLogin(self.own_access.requests)
        if mode is Mode.AUTO and settings.pull_through and upstream.providers:
            self.access.follow_manifests(self.login.note_pull)
            tasks.keep_running(self.login.follow_pulls, name="logins after pulls")
        if settings.keep_file is None:
            self.replication.retire_unlisted()
        else:
            tasks.keep_running(self.replication.run, name="access lists")
            if settings.registry_auth is not None or upstream.providers:
                follow_passwords = partial(self.login.follow_passwords, settings.keep_interval)
                tasks.keep_running(follow_passwords, name="passwords of the node")
        self.skipped: SkippedParts | None = None
        if mode is Mode.AUTO and settings.pull_through:
            self.skipped = SkippedParts(self.access.requests, store.images, tasks)
            public_images = PublicImages(self.records, store.images, self.access.learn, self.skipped.confirm_public)
            store.follow(lambda _change: public_images.changed())
            tasks.keep_running(public_images.run, name="finding public images")

    def offline(self, role: ClientRole, dry_run: DryRun, names: Mapping[Name, Resolution]) -> DryRunClient:
        """Return a client that simulates an outage, and knows only `names` and the access records in `dry_run`."""
        core = self._core.knowing_only(names)
        authorizer = self._new_offline_authorizer(role.policy(self.own_access.authorizer.policy), dry_run)
        return DryRunClient(self._new_access(authorizer, core.blob_finder, core.manifests), role.authorization, core)

    def online(self, role: ClientRole) -> DryRunClient:
        """Return a client that asks upstream for each request, even if an authorization is cached."""
        policy = role.policy(self.own_access.authorizer.policy)
        return DryRunClient(
            self._access_with(policy, self._own_check_cache, self._new_outages(), ttl_seconds=0.0), role.authorization
        )

    def _access_with(
        self, policy: AccessPolicy, check_cache: CheckCache, outages: OutageDetector, *, ttl_seconds: float
    ) -> ContentAccess:
        authorizer = self._new_authorizer(policy, check_cache=check_cache, outages=outages, ttl_seconds=ttl_seconds)
        return self._new_access(authorizer, self._core.blob_finder, self._core.manifests)
