"""Builds what keeps and prepares content."""

import random
from collections.abc import Callable
from functools import partial

from starlette.routing import Route

from app.cache import advertised
from app.cache.chunk_cache import ChunkCache
from app.calls.documents import PulledImage
from app.calls.nodes import OtherNodes
from app.calls.table import GOALS, PULLED, PULLING
from app.concurrency.tasks import Tasks
from app.consent.build import Consent
from app.containerd.store import ContainerdStore
from app.containerd.store.snapshots import Snapshots
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.manifest_document import BlobDescriptor
from app.content.reference import ImageReference
from app.keeping.facts import Facts
from app.keeping.fetcher import Fetcher
from app.keeping.goal import GoalSource
from app.keeping.holdings import Holdings
from app.keeping.image_copy import Copies
from app.keeping.keeper import Keeper
from app.keeping.kept_list import KeptList, ReadLabels
from app.keeping.next_versions import NextVersions
from app.keeping.overview import Overview
from app.keeping.own_pulls import OwnPulls
from app.keeping.releases import Releases
from app.keeping.unpacking import Unpacker
from app.keeping.versions import KeptVersions
from app.operations.puller import Puller
from app.reading.build import Core
from app.settings import Settings
from app.upstream import UpstreamSource


class Keeping:
    """It is built in two steps: the gate needs `versions`, and downloads need the gate."""

    def __init__(
        self,
        settings: Settings,
        holdings: Holdings,
        facts: Facts,
        store: ContainerdStore,
        others: OtherNodes,
        upstream: UpstreamSource,
        core: Core,
        *,
        tasks: Tasks,
    ) -> None:
        self._settings = settings
        self._others = others
        self._upstream = upstream
        kept = KeptList(facts, holdings, dict(settings.node_label), grace_seconds=settings.keep_grace)
        self.versions = KeptVersions(kept, others, upstream, core.manifests)
        holdings.follow_names(core.resolver.set_kept)
        self._next = NextVersions(settings.prepare, store.images, facts, others, tasks=tasks)
        store.follow(self._next.changed)
        self.own_pulls = OwnPulls(
            self._next,
            facts,
            partial(Snapshots, settings.containerd_socket, settings.containerd_namespace),
            # With that consent, nodes have no records to show that a blob in a cache is a part of a repository.
            is_followed=lambda name: settings.consent != "upstream" and store.rule.allows(name),
            tasks=tasks,
        )
        self.routes: list[Route] = []

    def start(
        self,
        cache: ChunkCache,
        consent: Consent,
        puller: Puller,
        *,
        has_clients: Callable[[], bool],
        on_written: Callable[[BlobDescriptor], None],
        read_labels: ReadLabels | None,
        tasks: Tasks,
        rng: random.Random,
    ) -> Overview:
        """Pursue this node's goals until `tasks` end."""
        settings = self._settings
        kept = self.versions.list
        access = consent.own_access
        sources: list[GoalSource] = [self._next] if settings.prepare else []
        fetcher = Fetcher(settings, puller, self.versions, access, self._upstream)
        if settings.keep_file is None:
            kept.holdings.give_up(set(kept.holdings))
        else:
            sources.append(kept)
            if read_labels is not None:
                tasks.create_task(kept.follow_labels(read_labels), name="labels of the node")
            tasks.keep_running(partial(kept.follow_file, settings.keep_file), name="list of kept content")
            tasks.keep_running(kept.holdings.hash_regularly, name="hashing kept content")
            if settings.registry_auth is not None:
                follow_passwords = partial(fetcher.follow_passwords, settings.keep_interval)
                tasks.keep_running(follow_passwords, name="passwords of the node")
            releases = Releases(self.versions, fetcher.is_at_upstream, interval_seconds=settings.keep_interval, rng=rng)
            tasks.keep_running(releases.run, name="releases of kept content")

        def is_complete(digest: Digest) -> bool:
            key = ContentKey.of_digest(digest)
            entry = cache.get(key)
            return (entry is not None and entry.whole) or self._others.is_announced(advertised.whole(key))

        unpacker = Unpacker(
            settings,
            cache,
            Copies(access, kept.facts, is_complete, self._next.is_being_pulled),
            is_pulled=self._next.is_pulled,
            has_clients=has_clients,
            on_written=on_written,
        )
        keeper = Keeper(
            sources,
            fetcher.fetch,
            kept.holdings,
            unpacker,
            kept.facts,
            is_refused=fetcher.is_refused,
            interval_seconds=settings.keep_interval,
            rng=rng,
        )
        tasks.create_task(unpacker.run(), name="leases of snapshots")
        tasks.create_task(keeper.run(), name="goals")
        overview = Overview(keeper, self.versions, self._others, consent.records, consent=settings.consent)

        def receive(notice: PulledImage, *, is_tentative: bool) -> None:
            self._next.receive(ImageReference.parse(notice.image), is_tentative=is_tentative)
            keeper.wake()

        self.routes += [
            GOALS.served_by(overview.answer),
            PULLING.served_by(partial(receive, is_tentative=True)),
            PULLED.served_by(partial(receive, is_tentative=False)),
        ]
        return overview
