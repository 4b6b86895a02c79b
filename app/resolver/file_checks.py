"""Hashes cached files whose URL has a digest in its path, so that a damaged copy is noticed and replaced.

A mismatch does not prove damage, because a path may contain a digest that is not that of the file. So clients do not
wait for the check. `app.resolver.file_keys` uses its result to decide whether the file is fetched again.
"""

import logging
import weakref
from contextlib import suppress
from functools import partial

from app.cache.chunk_cache import ChunkCache
from app.cache.entry import Entry
from app.cache.hashing import updated
from app.cache.open_file import Slice
from app.concurrency.single_flight import SingleFlight
from app.concurrency.tasks import Tasks
from app.concurrency.threads import Threads
from app.content.digest import Digest
from app.content.location import FileAtUrl
from app.content.source import Content, SourceKind, Upstream
from app.content.url_digest import digest_in_path
from app.errors import PeerdError, UpstreamDenied, UpstreamRejected
from app.resolver.file_keys import FileKeys

log = logging.getLogger(__name__)


class FileChecks:
    """Hashes complete files whose URL has a digest in its path, in the background, and tells `FileKeys` the result."""

    def __init__(
        self, cache: ChunkCache, keys: FileKeys, upstream: Upstream, *, threads: Threads, tasks: Tasks
    ) -> None:
        self._cache = cache
        self._keys = keys
        self._upstream = upstream
        self._threads = threads
        self._tasks = tasks
        self._checks: SingleFlight[Entry, None] = SingleFlight()
        self._digests: weakref.WeakKeyDictionary[Entry, Digest] = weakref.WeakKeyDictionary()
        self._unfinished: weakref.WeakSet[Entry] = weakref.WeakSet()

    def received(self, content: Content, entry: Entry) -> None:
        """Start the check if the chunk that was just cached has completed the file."""
        if entry.whole:
            self._digests.pop(entry, None)
            self._start(content, entry)

    def opened(self, content: Content, entry: Entry) -> None:
        """Start hashing a complete file that a client is about to read, unless the file has already been checked.

        A complete file can be unchecked if its check was interrupted by an error, or if an earlier process cached it.
        """
        if entry.whole and (entry in self._unfinished or not self._keys.has_digest(content.key)):
            self._start(content, entry)

    def _start(self, content: Content, entry: Entry) -> None:
        location = content.location
        if content.digest is not None or content.stat.encoding is not None or not isinstance(location, FileAtUrl):
            return
        named = digest_in_path(location.url)
        if named is not None:
            check = partial(self._check, location, entry, named)
            self._checks.start(entry, lambda: self._tasks.create_task(check(), name=f"check {content.key}"))

    async def _check(self, location: FileAtUrl, entry: Entry, named: Digest) -> None:
        self._unfinished.add(entry)
        try:
            found = self._digests.get(entry) or await self._digest_of(entry, named)
            if found is None:
                return
            self._digests[entry] = found
            if found != named:
                # Give the copy up only if upstream responds. Otherwise it may be the only copy of a file whose path
                # merely looks like that of a blob.
                # A denial only means that this client's signature has expired.
                with suppress(UpstreamDenied, UpstreamRejected):
                    await self._upstream.stat(location)
                log.warning("%s hashes to %s; it is fetched again, unless its last copy did too", location, found)
            await self._keys.note_digest(entry.meta.key, found, entry.meta.size, entry.meta.validator)
            self._unfinished.discard(entry)
        except (PeerdError, OSError) as error:
            log.debug("the check of %s is repeated at its next read: %s", location, error)

    async def _digest_of(self, entry: Entry, named: Digest) -> Digest | None:
        """Hash a cached file with the algorithm of `named`. Return None if a chunk was evicted or is corrupt."""
        running = named.hasher()
        for index in range(entry.meta.chunks):
            with entry.pinned(index, index + 1):
                if not await self._cache.check(entry, index):
                    return None
                span = entry.span(index)
                chunk = Slice(entry.file(), span.start, len(span), SourceKind.CACHE)
                running = await self._threads.disk(updated, running, [chunk])
        return Digest(named.algorithm, running.hexdigest())
