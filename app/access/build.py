"""Builds the objects of this package from the settings, and starts their background tasks."""

import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import override

from app.access.background.dry_run import DryRun, EndlessOutage
from app.access.background.node_login import NodeLogin
from app.access.background.public_images import PublicImages
from app.access.background.readiness import CheckedCopy, ClientRole, DryRunClient, DryRunClients, ReadinessCheck
from app.access.background.skipped_layers import SkippedParts
from app.access.checks.authorizer import Authorizer
from app.access.checks.content_access import ContentAccess
from app.access.checks.fallbacks import Fallbacks
from app.access.node_requests import send_for_node
from app.access.outages import OutageDetector
from app.access.records.check_cache import CheckCache
from app.access.records.cluster import ClusterFacts
from app.access.records.local import LocalFacts
from app.access.records.peers import Peers
from app.access.records.redirects import Redirects
from app.access.records.replication import Replication
from app.access.repositories import Repositories
from app.access.request import Kept
from app.access.rules.policy import POLICIES, AccessPolicy, Mode
from app.cache.advertised import KeyListener
from app.concurrency.tasks import Tasks
from app.containerd.store import ContainerdStore
from app.observability.content_labels import Labels
from app.observability.metrics import Metrics
from app.resolver.build import Core
from app.settings import Settings
from app.upstream.source import UpstreamSource


class AccessControl(DryRunClients):
    """Puts access checks in front of the core (the resolver, the downloader and the cache).

    Attributes:
        access: finds content for the node's local clients.
        pod_access: finds content for the clients of the pod listener (`--hub-addr`); None without `--pod-hosts`.
        own_access: finds content for preheats and for other nodes. It may use the node credential even with
            `--consent upstream`.
        facts: what this node and its peers know about access.
        store: the facts that this node stores.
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
        peers: Peers,
        listener: KeyListener,
        peer_delay: Callable[[], float],
        kept: Kept,
        metrics: Metrics,
        tasks: Tasks,
    ) -> None:
        repositories = Repositories({one.name: one.url for one in settings.registry})
        local = LocalFacts(
            core.cache,
            store.images,
            kept,
            repositories,
            is_listed=upstream.registries.is_trusted,
            knows_images=store.knows_images,
            listener=listener,
        )
        self.store = local.store
        replication = Replication(
            settings.node_name, self.store, kept, peers, tasks, interval_seconds=settings.keep_interval
        )
        self.facts = ClusterFacts(local, peers, replication, kept, core.blob_finder.fingerprints)
        tasks.keep_running(self.store.run, name="tidying facts")
        tasks.keep_running(self.store.sync, name="syncing facts")
        tasks.keep_running(replication.repeat_denials, name="repeating denials")
        redirects = Redirects(core.blob_finder.keys, local.vouches, tasks)
        upstream.on_redirect = redirects.note
        core.reader.verifier.follow_successes(redirects.blobs_changed)
        store.follow(lambda _change: redirects.blobs_changed())
        layout = core.cache.layout
        self.labels = Labels(layout, settings.consent, unsaved=core.cache.unsaved_documents.pop(layout.labels, None))

        self._core = core
        self._kept = kept
        self._metrics = metrics
        self._ttl_seconds = settings.verdict_seconds
        self._upstream = upstream
        self._repositories = repositories
        self._new_outages = partial(
            OutageDetector,
            upstream.hosts,
            upstream.probe,
            tasks=tasks,
            ttl_seconds=min(settings.name_seconds, settings.verdict_seconds),
            verdict_seconds=settings.verdict_seconds,
            peer_delay=peer_delay,
        )
        mode = Mode(settings.consent)
        configured = partial(replace, shares_imports=settings.air_gapped, checks_each_pull=settings.consent_ttl is None)
        policy = configured(POLICIES[mode])
        core.manifests.download = partial(send_for_node, upstream, upstream.manifest)
        if policy.guards_digests:
            core.manifests.origins = self.facts
        check_cache = CheckCache(time.monotonic)
        self.access = self.own_access = self._access_with(policy, check_cache, self._new_outages())
        if mode is Mode.UPSTREAM:
            own_policy = configured(POLICIES[Mode.AUTO])
            self.own_access = self._access_with(own_policy, CheckCache(time.monotonic), self.access.outages)
        # Pods get their own outage detector, so that they cannot use up its limits.
        self.pod_access = (
            self._access_with(policy.for_pods(), check_cache, self._new_outages()) if settings.pod_hosts else None
        )
        self.readiness = ReadinessCheck(policy, self.facts, self)
        self.login = NodeLogin(self.own_access.requests)
        has_credential = settings.registry_auth is not None or bool(upstream.providers)
        if mode is Mode.AUTO and settings.pull_through and has_credential:
            self.access.on_manifest = self.login.note_pull
            tasks.keep_running(self.login.follow_pulls, name="logins after pulls")
        if settings.keep_file is not None:
            tasks.keep_running(replication.run, name="facts for keepers")
            if has_credential:
                follow_passwords = partial(self.login.follow_passwords, settings.keep_interval)
                tasks.keep_running(follow_passwords, name="passwords of the node")
        self.skipped: SkippedParts | None = None
        if mode is Mode.AUTO and settings.pull_through:
            self.skipped = SkippedParts(self.access.requests, tasks)
            public_images = PublicImages(self.access.requests, self.skipped)
            store.follow(lambda _change: public_images.changed.set())
            tasks.keep_running(public_images.run, name="finding public images")

    @override
    def offline(self, role: ClientRole, copy: CheckedCopy) -> tuple[DryRunClient, DryRun]:
        core = self._core.knowing_only(copy.names)
        policy = role.policy(self.own_access.authorizer.policy)
        of_copy = partial(DryRun, is_online=copy.is_online, is_deleted=copy.is_deleted)
        access, dry_run = self._in_outage(of_copy, policy, self.facts, core)
        return DryRunClient(access, role.authorization, core), dry_run

    @override
    def online(self, role: ClientRole) -> DryRunClient:
        own = self.own_access.authorizer
        access = self._access_with(role.policy(own.policy), own.check_cache, self._new_outages())
        return DryRunClient(access, role.authorization)

    def on_new_node[F: Fallbacks](self, new_fallbacks: Callable[..., F]) -> tuple[ContentAccess, F]:
        """Return the `access` of a new node during an outage, and the `Fallbacks` that decide its requests."""
        own, core = self.facts, self._core
        # It knows neither this node's previous password, nor which copies this node has recently found.
        facts = ClusterFacts(own.local, own.peers, own.replication, self._kept, core.blob_finder.fingerprints)
        return self._in_outage(new_fallbacks, self.access.authorizer.policy, facts, core)

    def _in_outage[F: Fallbacks](
        self, new_fallbacks: Callable[..., F], policy: AccessPolicy, facts: ClusterFacts, core: Core
    ) -> tuple[ContentAccess, F]:
        common = policy, facts, CheckCache(time.monotonic), self._kept, self._metrics, 0.0
        authorizer = Authorizer(*common, EndlessOutage(), fallbacks := new_fallbacks(*common))
        return self._access_to(core, authorizer), fallbacks

    def _access_with(self, policy: AccessPolicy, check_cache: CheckCache, outages: OutageDetector) -> ContentAccess:
        common = policy, self.facts, check_cache, self._kept, self._metrics, self._ttl_seconds
        return self._access_to(self._core, Authorizer(*common, outages, Fallbacks(*common)))

    def _access_to(self, core: Core, authorizer: Authorizer) -> ContentAccess:
        common = self._upstream, self.labels, self._repositories
        return ContentAccess(authorizer, core.blob_finder, core.manifests, *common)
