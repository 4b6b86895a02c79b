"""Decides whether a registry's redirect proves that the file at a URL is a blob.

If it does, each client that may read the URL gets the cached blob (`app.resolver.file_keys`). But a registry can
redirect any digest to any URL. So two things must hold:

- The URL belongs to the blob (`is_store_of`). Otherwise a registry could replace another host's file with its own blob.
- The blob may be served for the registry. Otherwise a registry could read another host's blob through a URL of its own.
  At the first request for a blob, that is not known yet, so the redirect waits in memory until the bytes are verified.
"""

from collections.abc import Callable

from cachetools import LRUCache

from app.concurrency.tasks import Tasks
from app.content.digest import Digest
from app.content.location import BlobInRegistry
from app.content.source import Stat
from app.content.url_digest import is_store_of
from app.resolver.file_keys import FileKeys

WAITING_MAX = 1024
"""For how many blobs a redirect may wait. A forgotten one can cost a second download of the blob."""


class Redirects:
    """Passes proven redirects on to `keys`. `vouches` says whether this node's copy may be served for a host."""

    def __init__(self, keys: FileKeys, vouches: Callable[[Digest, str], bool], tasks: Tasks) -> None:
        self._keys = keys
        self._vouches = vouches
        self._tasks = tasks
        self._waiting: LRUCache[tuple[Digest, str], tuple[str, Stat]] = LRUCache(WAITING_MAX)

    async def note(self, blob: BlobInRegistry, url: str, stat: Stat) -> None:
        """Record that a registry has redirected a request for `blob` to `url`, whose response `stat` describes."""
        if not is_store_of(blob.registry, blob.digest, url):
            return
        if self._vouches(blob.digest, blob.host):
            await self._keys.note_redirect(blob.digest, url, stat)
        else:
            self._waiting[blob.digest, blob.host] = url, stat

    def blobs_changed(self) -> None:
        """Pass on the redirects whose blobs this node or its containerd has verified meanwhile."""
        for digest, host in [claim for claim in self._waiting if self._vouches(*claim)]:
            url, stat = self._waiting.pop((digest, host))
            self._tasks.create_task(self._keys.note_redirect(digest, url, stat), name=f"note the redirect of {digest}")
