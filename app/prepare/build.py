"""Creates the objects of this package, connects them, and starts their background tasks."""

import random
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from app.access.checks.content_access import ContentAccess
from app.cache import advertised
from app.cache.chunk_cache import ChunkCache
from app.concurrency.tasks import Tasks
from app.containerd.store import ContainerdStore
from app.containerd.store.api import ContainerdUnavailable
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.reference import ImageReference
from app.peer_rpc.advertisements import Advertisements
from app.peer_rpc.calls import PULLED, PULLING
from app.peer_rpc.documents import PulledImage
from app.peer_rpc.nodes import OtherNodes
from app.prepare.image_copy import PeerImages
from app.prepare.next_versions import NextVersions
from app.prepare.own_pulls import OwnPulls
from app.prepare.preparer import Preparer
from app.prepare.unpacking import Unpacker
from app.pull_tracker.watch import Pulls
from app.settings import Settings

SLOW_INTERVALS = 5
"""The longest pause before another attempt to unpack an image in advance, as a multiple of `--keep-interval`."""


class Preparing:
    """The part of a node that unpacks images before they are pulled.

    Create this object before `store` starts, so that the object sees every change of containerd's images. `has_clients`
    returns whether clients of this node are downloading.
    """

    def __init__(
        self,
        settings: Settings,
        cache: ChunkCache,
        store: ContainerdStore,
        advertisements: Advertisements,
        others: OtherNodes,
        access: ContentAccess,
        *,
        has_clients: Callable[[], bool],
        pulls: Pulls,
        tasks: Tasks,
        rng: random.Random,
    ) -> None:
        self._is_enabled = bool(settings.prepare)
        versions = NextVersions(
            settings.prepare, store.images, advertisements, others, has_container=store.has_container, tasks=tasks
        )
        store.follow(versions.changed)
        own_pulls = OwnPulls(
            versions,
            advertisements,
            store.has,
            # With `--consent upstream`, nodes have no records to show that a cached blob is part of a repository.
            is_followed=lambda name: settings.consent != "upstream" and store.rule.allows(name),
            tasks=tasks,
        )
        pulls.follow_work(own_pulls.update)

        def is_complete(digest: Digest) -> bool:
            key = ContentKey.of_digest(digest)
            entry = cache.get(key)
            return (entry is not None and entry.whole) or others.is_announced(advertised.whole(key))

        self.unpacker = Unpacker(
            settings,
            cache,
            PeerImages(access, advertisements, is_complete, versions.is_being_pulled),
            is_pulled=versions.is_pulled,
            has_clients=has_clients,
            pulling_since=lambda: own_pulls.since,
            on_written=pulls.prepared,
        )
        pause_seconds_max = settings.keep_interval * SLOW_INTERVALS
        self.preparer = Preparer(versions, self.unpacker, advertisements, pause_seconds_max=pause_seconds_max, rng=rng)

        async def receive(notice: PulledImage, *, is_tentative: bool) -> None:
            with suppress(ContainerdUnavailable):  # The next node that pulls the image sends a notice again.
                await versions.receive(ImageReference.parse(notice.image), is_tentative=is_tentative)
            self.preparer.wake()

        self.routes = [
            PULLING.served_by(partial(receive, is_tentative=True)),
            PULLED.served_by(partial(receive, is_tentative=False)),
        ]

    def start(self, tasks: Tasks) -> None:
        """Start the tasks that prepare images and manage their containerd leases, until `tasks` end."""
        tasks.create_task(self.unpacker.inherit(), name="inherited leases")
        tasks.keep_running(self.unpacker.run, name="leases of snapshots")
        if self._is_enabled:
            tasks.keep_running(self.preparer.run, name="prepared images")
