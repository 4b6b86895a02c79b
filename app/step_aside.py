"""Lets containerd fetch a layer from the registry while this node is starved of CPU time.

With a tenth of a core, peerd moves about 7 MiB/s. containerd runs outside the pods, and gets much more. So the node
responds with 404 at containerd's first entry for it. If the registry fails, containerd comes back by the second entry.
"""

import time
from collections.abc import Awaitable, Callable

from cachetools import TTLCache

from app.access.checks.content_access import ContentAccess
from app.access.rules.decision import ANONYMOUS
from app.content.key import ContentKey
from app.content.location import BlobInRegistry
from app.errors import Starved
from app.pull_tracker.open_pull import OpenPull
from app.pull_tracker.watch import is_starved
from app.settings import Settings

BYTES_MIN = 4 << 20
"""Even a starved node sends a smaller layer about as soon as a distant registry does."""

FAILED_SECONDS, REGISTRIES_MAX = 3600.0, 64
"""How long a node leaves nothing to a registry from which containerd has come back without a layer."""


def may_step_aside(settings: Settings) -> bool:
    """Return whether the operator has neither limited nor forbidden traffic to registries."""
    is_limited = settings.download_limit or settings.cluster_upstream_limit
    return settings.pull_through and not (settings.air_gapped or is_limited)


class StepAside:
    """Decides which layers containerd fetches itself. `pulls_alone` says whether no other node needs a layer now."""

    def __init__(self, access: ContentAccess, pulls_alone: Callable[[BlobInRegistry], Awaitable[bool]]) -> None:
        self._access = access
        self._blob_finder = access.requests.context.blob_finder
        self._pulls_alone = pulls_alone
        self._failed = TTLCache[str, None](REGISTRIES_MAX, FAILED_SECONDS, time.monotonic)

    async def check(self, layer: BlobInRegistry, pull: OpenPull, *, asks_registry_next: bool) -> None:
        """Raise Starved if containerd should fetch a layer of its pull from the registry.

        The first request for a layer decides, so that a download that has begun is not abandoned.
        """
        if layer.digest in pull.is_left:
            if pull.is_left[layer.digest] and not asks_registry_next:
                self._failed[layer.host] = None
        elif self._is_costly(layer):
            is_slow = any(pull.is_left.values()) or is_starved(pull)
            is_possible = is_slow and asks_registry_next and self._can_containerd_fetch(layer, pull)
            pull.is_left[layer.digest] = is_possible and await self._pulls_alone(layer)
        if asks_registry_next and pull.is_left.get(layer.digest):
            raise Starved("this node is short of CPU time, so the registry sends this layer sooner")

    def _is_costly(self, layer: BlobInRegistry) -> bool:
        size = self._blob_finder.known_size(layer, layer.digest) or 0
        return size >= BYTES_MIN and not self._blob_finder.keys.is_whole_here(ContentKey.of_digest(layer.digest))

    def _can_containerd_fetch(self, layer: BlobInRegistry, pull: OpenPull) -> bool:
        """Return whether the registry is up, and has allowed this pull without the node credential."""
        authorizer = self._access.authorizer
        has_failed = layer.host in self._failed or authorizer.outages.hosts.get(layer.host).outage.error is not None
        if has_failed or pull.has_stale_tag or authorizer.spares_registry(layer):
            return False
        request, _ = self._access.requests.blob(layer)
        seconds = time.time() - pull.began_at + authorizer.ttl_seconds
        return any(authorizer.check_cache.is_fresh(request, one, seconds) for one in (request.client, ANONYMOUS))
