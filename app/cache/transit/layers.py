"""Manages all layers that containerd is pulling, and all files that are written behind their clients.

Each has a task, which follows containerd's file or the disk, and moves the chunks as the package's docstring describes.
"""

import asyncio
import logging
import math
import os
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import ExitStack, suppress
from functools import partial
from itertools import accumulate, filterfalse, islice, takewhile
from typing import Protocol
from weakref import WeakSet

from app.cache.entry import Entry
from app.cache.evictor import EVICT_AHEAD, Evictor
from app.cache.memory_chunk import MemoryChunk
from app.cache.open_file import OpenFile, Storage
from app.cache.transit import files
from app.cache.transit.layer import STEP_CHUNKS, Skippable, TransitLayer, WriteFailure
from app.cache.transit.states import (
    STALL_SECONDS,
    LayerState,
    Situation,
    StoreAttempt,
    TransitStep,
    WriteBehind,
    next_step,
)
from app.cache.transit.window import window_bytes
from app.cache.usage import Usage
from app.concurrency.tasks import Tasks
from app.concurrency.threads import Threads
from app.errors import NotCached

log = logging.getLogger(__name__)

LOOK_SECONDS = 0.5
"""The seconds between two rounds of a layer's task, which notices that containerd has stopped or deleted its file.

During a download, the progress of clients moves the chunks instead (`Transit.note_progress`).
"""

MOVES_MAX = 256
"""How many chunks move to containerd's file at a time. A resumed file may have thousands, and each takes
some of the event loop's time."""

SAME_PULL_SECONDS = 600.0
"""The longest expected time, in seconds, between reads of two layers in the same image pull.

When the cache evicts content to make room for a copy of a layer, it must spare the other layers of that pull. So it
counts only on evicting content that was last read at least this long before every layer that is being pulled.
"""

RETRY_SECONDS = 60.0
"""The seconds until a failed copy of a kept layer (listed in `peerd.keep`) to the cache's own file is tried again."""

FULL_SHARE = 0.85
"""The share of the write buffer at which prefetching pauses, if containerd is slower than the network.

The buffer holds fetched chunks in memory until containerd has stored them. The rest of the buffer leaves room for one
more range request, because chunks that do not fit would be written to disk twice.
"""

FILES_SHARE = 0.5
"""The share of the window at which the prefetching of files pauses, while their chunks are skipped.

The rest is for the range requests that their clients start, and for containerd's layers.
"""

LAG_SECONDS = 1.0
"""The disk lags if it needs longer than this to store the chunks of files that arrived during one round of their tasks.

The duration of the writes themselves would show that only after the unwritten chunks had filled the page cache.
"""


class TransitCache(Protocol):
    """The parts of the cache that `Transit` uses."""

    chunk_size: int
    clock: Callable[[], float]
    usage: Usage
    evictor: Evictor

    @property
    def content_limit(self) -> int:
        """The current limit for entries, in bytes."""

    def commit(self, entry: Entry, index: int, checksum: bytes) -> None:
        """Record that chunk `index` has been written completely, and that its bytes hash to `checksum`."""

    async def check(self, entry: Entry, index: int) -> bool:
        """Return whether chunk `index` is cached and correct. A wrong chunk is dropped. Raises OSError."""

    def drop(self, entry: Entry, chunks: range) -> None:
        """Remove chunks from an entry."""

    def make_room(self, count: int) -> None:
        """Run one step of eviction, so that `count` more bytes fit."""


class Transit:
    """Tracks the layers that containerd is pulling, so that their chunks are not written to disk twice.

    `window_chunks` is how many chunks fit into the window: the memory, shared by all layers, for fetched chunks that
    containerd has not stored yet.
    """

    def __init__(self, cache: TransitCache, threads: Threads, tasks: Tasks) -> None:
        self.window_chunks = window_bytes() // cache.chunk_size
        self._cache = cache
        self._threads = threads
        self._tasks = tasks
        self._layers: dict[Entry, TransitLayer] = {}
        self._window: WeakSet[MemoryChunk] = WeakSet()  # A chunk counts until its last reader has finished.
        self._copying: TransitLayer | None = None
        self._pulled_at = -math.inf
        self._file_read_at = -math.inf
        self._syncing: asyncio.Task[None] | None = None

    def __len__(self) -> int:
        return len(self._layers)

    def is_useful(self, entry: Entry) -> bool:
        """Return whether tracking containerd's download of this blob (`begin`) may avoid writing it to disk twice."""
        if entry.folder is None or entry.meta.kind == "manifest" or self._cache.usage.is_kept(entry):
            return False
        return entry in self._layers or (entry.meta.chunks > 1 and not entry.whole)

    def begin(self, entry: Entry, file: OpenFile) -> None:
        """Start tracking the `file` to which containerd writes a blob, if that may avoid writing the blob twice.

        This may be called again for each range of the blob that containerd requests.
        """
        now = self._cache.clock()
        if (layer := self._layers.get(entry)) is not None:
            if layer.file is not None and os.path.sameopenfile(layer.file.fileno(), file.fileno()):
                layer.attempt.grew_at = now
            else:
                layer.follow(file, now)
        elif self.is_useful(entry):
            try:
                if files.is_other_disk_short(file, entry.file(), self._cache.evictor.min_free):
                    return
                self._add(entry).follow(file, now)
            except OSError as error:
                log.debug("%s is written to the cache while containerd pulls it: %s", entry.meta.key, error)
        # The response must not be read from a file that containerd has truncated, nor fetch what a resumed file has.
        self.note_progress(entry)

    def _add(self, entry: Entry) -> TransitLayer:
        layer = self._layers[entry] = TransitLayer(entry, self._cache.clock())
        self._tasks.create_task(self._manage_layer(layer), name=f"transit of {entry.meta.key}")
        return layer

    def note_progress(self, entry: Entry, skippable: Skippable | None = None) -> None:
        """Free the memory of the chunks that containerd has stored, or that need not be written now.

        Call this when a client has advanced or left. With `skippable`, the entry may be written behind that client,
        until the next call without it.
        """
        if skippable is not None and entry not in self._layers and self.is_useful(entry):
            with suppress(OSError):  # The fetches meet the same error, and report it.
                self._add(entry).behind = WriteBehind(read_at=self._cache.clock())
        if (layer := self._layers.get(entry)) is None:
            return
        if layer.behind is None:
            with suppress(OSError):  # The layer's task gets this error too, and handles it.
                self._look(layer)
        else:
            self._skip_passed(layer, layer.behind, skippable)

    def _skip_passed(self, layer: TransitLayer, behind: WriteBehind, skippable: Skippable | None) -> None:
        """Drop the chunks in the window that the file's client has passed, if the disk lags.

        A complete entry drops nothing, because peers and finished pre-pulls rely on it.
        """
        entry = layer.entry
        behind.read_at = self._file_read_at = self._cache.clock()
        behind.may_skip = skippable is not None and not entry.whole
        if skippable is None or not self._is_pulled(layer):
            return
        layer.refetch = skippable.fetch
        for index in [index for index in entry.elsewhere if index < skippable.stop]:
            if entry.has(index) and not entry.is_pinned(index):
                self._drop(layer, [index])
                entry.skipped_bytes += len(entry.span(index))
                behind.skipped |= 1 << index

    def skipped(self, entry: Entry) -> int:
        """Return the bit set of the entry's chunks that were left unwritten, and that will be fetched again later."""
        return 0 if (layer := self._layers.get(entry)) is None else layer.skipped

    def note_pulls(self, pulls: Iterable[Iterable[Entry]]) -> None:
        """Record which pulls are downloading or unpacking now. Each item of `pulls` has the entries of one pull.

        Call this often, for as long as any pull is active.
        """
        for entries in pulls:
            self._pulled_at = self._cache.clock()
            for entry in entries:
                if (layer := self._layers.get(entry)) is not None:
                    layer.attempt.pulled_at = self._pulled_at

    def place(self, entry: Entry, index: int) -> None:
        """Make a new fetch write chunk `index` to memory instead of the data file, if it need not be written now.

        That is so if containerd will soon store the chunk, or if the chunk will be skipped.

        Nothing is done if the memory for such chunks (`window_chunks`) is used up.
        """
        layer = self._layers.get(entry)
        if layer is None or not self._is_pulled(layer):
            return
        is_new = entry.is_writable(index) and index not in entry.begun
        if is_new and index >= layer.attempt.stored and len(self._window) < self.window_chunks:
            chunk = entry.elsewhere[index] = MemoryChunk(entry.span(index))
            self._window.add(chunk)

    def is_pulled(self, entry: Entry) -> bool:
        """Return whether containerd is storing this layer now, so that new chunks need not be written to the data file.

        The result is false for kept content (listed in `peerd.keep`), which needs the cache's own copy.
        """
        return (layer := self._layers.get(entry)) is not None and layer.behind is None and self._is_pulled(layer)

    def is_stored(self, entry: Entry) -> bool:
        """Return whether containerd's file has all of this layer, and has not been deleted.

        The cache may then need no copy of its own: once containerd lists the image and peerd shares it, the layer is
        served from containerd's file (`ChunkCache.adopt`).
        """
        layer = self._layers.get(entry)
        return layer is not None and layer.file is not None and layer.attempt.stored == entry.meta.chunks

    def is_ahead(self, entry: Entry, planned: Callable[[Entry], int]) -> bool:
        """Return whether prefetching of an entry should pause, because its chunks go to the window.

        A layer pauses if containerd is slower than the network, and the window is nearly full. A file pauses at
        `FILES_SHARE` of the window.

        `planned` returns the bit set of an entry's chunks that range fetches are going to deliver.
        """
        layer = self._layers.get(entry)
        if layer is None or not self._is_pulled(layer):
            return False
        next_chunks = range(layer.attempt.stored, min(layer.attempt.stored + STEP_CHUNKS, entry.meta.chunks))
        if layer.behind is None and not all(map(entry.has, next_chunks)):  # containerd waits for the network.
            return False
        coming = sum(planned(one.entry).bit_count() for one in self._layers.values() if self._is_pulled(one))
        return len(self._window) + coming >= (FULL_SHARE if layer.behind is None else FILES_SHARE) * self.window_chunks

    async def wait_if_kept(self, entry: Entry) -> None:
        """If the entry is kept content, wait until all its cached chunks are in its own data file.

        Raises NotCached if the disk refuses the copy.
        """
        if (layer := self._layers.get(entry)) is None:
            return
        layer.refusal = None
        while entry.elsewhere and entry in self._layers and self._is_kept(layer):
            if layer.refusal is not None:
                raise NotCached(f"the cache's disk refused a copy of containerd's file: {layer.refusal.reason}")
            await asyncio.sleep(LOOK_SECONDS)

    def _is_kept(self, layer: TransitLayer) -> bool:
        return self._cache.usage.is_kept(layer.entry)

    def _is_pulled(self, layer: TransitLayer) -> bool:
        return self._state(layer) is LayerState.PULLING and not self._is_kept(layer)

    def _state(self, layer: TransitLayer) -> LayerState:
        has_readers = bool(layer.entry.readers)
        if layer.behind is not None:
            active_at = max(self._pulled_at, self._file_read_at)
            return layer.behind.state(self._cache.clock(), any_pulled_at=active_at, has_readers=has_readers)
        return layer.attempt.state(self._cache.clock(), any_pulled_at=self._pulled_at, has_readers=has_readers)

    # The task of a layer

    async def _manage_layer(self, layer: TransitLayer) -> None:
        try:
            while True:
                self._look(layer)
                self._drop_broken_off(layer)
                self._review_turn(layer)
                step = next_step(self._situation(layer))
                if step is TransitStep.END:
                    break
                has_more = await self._take(step, layer)
                surplus = await self._review_deleted(layer)
                await self._close(layer.take_unused())  # The space of these files counts until they are closed.
                self._count_deleted(layer, surplus)
                if not has_more:
                    await asyncio.sleep(LOOK_SECONDS)
        except Exception:
            log.exception("%s loses the chunks that are not in the cache's own file", layer.entry.meta.key)
        finally:
            del self._layers[layer.entry]
            self._cache.usage.deleted_bytes -= layer.deleted_bytes
            if self._copying is layer:
                self._copying = None
        await self._leave(layer)

    def _situation(self, layer: TransitLayer) -> Situation:
        entry = layer.entry
        return Situation(
            state=self._state(layer),
            is_kept=self._is_kept(layer),
            is_removed=entry.folder is None,
            is_in_use=entry.is_in_use,
            may_resume=(layer.file is not None or layer.behind is not None) and bool(entry.readers),
            holds_bytes=bool(entry.elsewhere),
            has_chunks_in_window=bool(layer.chunks_in_window()),
            has_skipped=bool(layer.skipped),
            has_turn=self._copying is layer,
            was_refused=layer.refusal is not None and self._cache.clock() < layer.refusal.retry_at,
        )

    async def _take(self, step: TransitStep, layer: TransitLayer) -> bool:
        """Take a step. Returns whether the next one should follow without a pause."""
        match step:
            case TransitStep.TIME_DISK:
                return await self._time_disk(layer)
            case TransitStep.REFETCH:
                return await _slowly(self._refetch(layer))
            case TransitStep.COPY_WINDOW:
                return await self._copy(layer, layer.chunks_in_window())
            case TransitStep.COPY_SLOWLY:
                return await _slowly(self._copy(layer, layer.entry.elsewhere, waits_for_disk=True))
            case TransitStep.COPY_KEPT:
                return await self._copy_kept(layer)
            case TransitStep.WAIT | TransitStep.END:
                return False

    async def _leave(self, layer: TransitLayer) -> None:
        """Drop the chunks that are still in memory or in containerd's files, and close these files.

        If some of these chunks are still being fetched, this waits for the fetches, and then drops their chunks too.
        """
        entry = layer.entry
        # The entry may get a new layer meanwhile, whose chunks must stay.
        own: WeakSet[Storage] = WeakSet(entry.elsewhere.values())
        while True:
            left = [index for index, file in entry.elsewhere.items() if file in own]
            self._drop(layer, left)
            if not any(index in entry.elsewhere and entry.is_pinned(index) for index in left):
                break
            await asyncio.sleep(LOOK_SECONDS)
        layer.file = None
        await self._close(layer.opened)

    def _look(self, layer: TransitLayer) -> None:
        """Check whether containerd has extended, truncated or deleted its file, and update the layer accordingly."""
        if layer.file is None:
            return
        now = self._cache.clock()
        status = os.fstat(layer.file.fileno())
        stored = layer.chunks_of(status.st_size)
        if stored < layer.attempt.stored:  # containerd starts again in the same file.
            self._drop(layer, layer.chunks_in([layer.file]))
            layer.attempt = StoreAttempt(chunks=layer.attempt.chunks, grew_at=now, pulled_at=layer.attempt.pulled_at)
        attempt = layer.attempt
        if stored > attempt.stored:
            attempt.unmoved.update(range(attempt.stored, stored))
            attempt.stored = stored
            attempt.grew_at = now
        if not self._is_kept(layer):
            self._move_stored(layer, layer.file)
        if not status.st_nlink:
            layer.file = None
            attempt.deleted_at = now

    def _move_stored(self, layer: TransitLayer, file: OpenFile) -> None:
        """Serve the chunks that containerd has stored from its `file`, which frees their memory.

        The file may have other bytes, so each chunk is hashed before its next use, as after a restart. A pinned chunk
        moves later, because its user relies on an earlier check, or its fetch has not ended.
        """
        entry = layer.entry
        for index in list(islice(filterfalse(entry.is_pinned, layer.attempt.unmoved), MOVES_MAX)):
            layer.attempt.unmoved.remove(index)
            if layer.may_move(index):
                entry.elsewhere[index] = file
                if not entry.has(index) and (checksum := entry.checksum(index)) is not None:
                    self._cache.commit(entry, index, checksum)
                    self._cache.make_room(0)
                entry.distrust(index, index + 1)

    async def _time_disk(self, layer: TransitLayer) -> bool:
        """Wait for one round and for a sync of the files, and record if the disk lags. Returns True.

        All files share one sync, because they share the disk, and so that they occupy only one thread.
        """
        if self._syncing is None or self._syncing.done():
            self._syncing = self._tasks.create_task(self._sync_files(), name="speed of the cache's disk")
        _, unfinished = await asyncio.wait([self._syncing], timeout=LOOK_SECONDS + LAG_SECONDS)
        if unfinished and layer.behind is not None:
            log.info("the cache's disk is slower than the download of %s", layer.entry.meta.key)
            layer.behind.has_disk_lagged = True
        return True

    async def _sync_files(self) -> None:
        await asyncio.sleep(LOOK_SECONDS)
        written = [layer.data for layer in self._layers.values() if self._state(layer) is LayerState.WRITING]
        await self._threads.disk(files.sync, written)

    async def _refetch(self, layer: TransitLayer) -> bool:
        """Fetch the next skipped chunks from peers, and sync the data file. Returns whether a chunk has arrived."""
        behind = layer.behind
        skipped = layer.skipped
        if behind is None or layer.refetch is None:
            return False
        first = (skipped & -skipped).bit_length() - 1
        chunks = list(takewhile(lambda index: skipped >> index & 1, range(first, first + STEP_CHUNKS)))
        await layer.refetch(range(first, first + len(chunks)))
        if not layer.entry.has(first):
            behind.note_failure(self._cache.clock())
            return False
        behind.failures = 0
        behind.skipped &= ~layer.entry.bits  # A chunk that is evicted from now on must not be fetched once more.
        await self._threads.disk(files.sync, [layer.data])
        return True

    def _drop_broken_off(self, layer: TransitLayer) -> None:
        """Drop the layer's partly fetched chunks from memory, if containerd has stopped pulling the layer.

        Pinned chunks stay.
        """
        entry = layer.entry
        if entry.folder is not None and not self._is_pulled(layer):
            begun = (index for index in entry.begun if index in entry.elsewhere)
            self._drop(layer, [index for index in begun if not entry.is_pinned(index)])

    def _review_turn(self, layer: TransitLayer) -> None:
        """Decide whether the cache may make its own copy of this layer now. It makes only one copy at a time.

        The skipped chunks of a file need no further room: they evict what they would have evicted at their first fetch.
        """
        if self._copying in (None, layer):
            is_due = layer.entry.folder is not None and self._state(layer) is LayerState.ABANDONED
            self._copying = layer if is_due and (layer.skipped or self._has_room_for_copy(layer)) else None

    def _has_room_for_copy(self, layer: TransitLayer) -> bool:
        """Return whether evicting only old content would make enough room to copy the rest of the layer to the cache.

        Content is old if it cannot belong to a current pull: its last read was more than `SAME_PULL_SECONDS` earlier
        than the last read of each tracked layer.
        """
        cache = self._cache
        rest = len(layer.entry.elsewhere) * cache.chunk_size
        lacking = cache.usage.disk_bytes + rest + EVICT_AHEAD * self._capacity() - cache.content_limit
        since = min(entry.last_read for entry in self._layers) - SAME_PULL_SECONDS
        older = (entry.held_bytes for entry in cache.usage.evictable if entry.last_read < since and not entry.readers)
        return any(freed >= lacking for freed in accumulate(older, initial=0))

    async def _copy_kept(self, layer: TransitLayer) -> bool:
        """Copy the next chunks of kept content to the data file, and return whether there were any.

        If a chunk's position in the data file is not writable yet, the chunk is skipped. It is not dropped, because it
        may be the last copy.
        """
        entry = layer.entry
        for index in filter(entry.has, entry.elsewhere):
            entry.allow_overwriting(index)
        return await self._copy(layer, filter(entry.has_free_place, entry.elsewhere))

    async def _copy(self, layer: TransitLayer, chunks: Iterable[int], *, waits_for_disk: bool = False) -> bool:
        """Move up to `STEP_CHUNKS` complete `chunks` to the data file, and return whether there were any.

        A chunk is dropped if it is wrong, or its position in the data file is not writable. If the copy fails, the
        chunks are dropped too, except those of kept content (listed in `peerd.keep`), which are tried again later.
        """
        entry = layer.entry
        sources = {index: entry.elsewhere[index] for index in islice(filter(entry.has, chunks), STEP_CHUNKS)}
        if not sources:
            return False
        if taken := [index for index in sources if not entry.has_free_place(index)]:
            self._drop(layer, taken)
            return True
        spans = [(file, entry.span(index)) for index, file in sources.items()]
        with ExitStack() as pins:
            for index in sources:
                pins.enter_context(entry.pinned(index, index + 1))
            try:
                if not all([await self._cache.check(entry, index) for index in sources]):
                    return True
                await self._threads.disk(partial(files.copy, spans, layer.data, waits_for_disk=waits_for_disk))
            except OSError as error:
                log.warning("%d chunks of %s could not be written to disk: %s", len(spans), entry.meta.key, error)
                if self._is_kept(layer):
                    layer.refusal = WriteFailure(str(error), self._cache.clock() + RETRY_SECONDS)
                    entry.distrust(min(sources), max(sources) + 1)  # It may be containerd's file that is unreadable.
                else:
                    self._drop(layer, [index for index in sources if index in entry.elsewhere])
            else:
                for index, file in sources.items():
                    if entry.elsewhere.get(index) is file:
                        entry.move_to_data_file(index)
        return True

    async def _review_deleted(self, layer: TransitLayer) -> int:
        """Drop the layer's chunks in files that containerd has deleted, if the disk space of those files is needed.

        Returns how many bytes the deleted files still take on disk in addition to their cached chunks, or 0 if the
        chunks were dropped.
        """
        entry = layer.entry
        was_evicted = entry.dropped_bytes != layer.dropped_bytes
        layer.dropped_bytes = entry.dropped_bytes
        deleted, surplus = layer.deleted_files()
        if not deleted:
            return 0
        is_short = await self._threads.disk(
            files.is_other_disk_short, deleted[0], layer.data, self._cache.evictor.min_free
        )
        if not self._is_kept(layer) and (is_short or was_evicted or entry.held_bytes + surplus > self._capacity()):
            self._drop(layer, layer.chunks_in(deleted))
            return 0
        return surplus

    async def _close(self, unused: set[OpenFile]) -> None:
        """Close the `unused` files in a thread, by dropping the last references to them.

        Closing a deleted file frees its space, which can take seconds.
        """
        if unused:
            await self._threads.disk(unused.clear)

    def _count_deleted(self, layer: TransitLayer, surplus: int) -> None:
        self._cache.usage.deleted_bytes += surplus - layer.deleted_bytes
        layer.deleted_bytes = surplus
        if surplus:
            self._cache.make_room(0)

    def _capacity(self) -> int:
        return self._cache.content_limit - self._cache.usage.kept_disk_bytes

    def _drop(self, layer: TransitLayer, chunks: Iterable[int]) -> None:
        for index in chunks:
            self._cache.drop(layer.entry, range(index, index + 1))


async def _slowly(step: Awaitable[bool]) -> bool:
    """Take a step that writes a few chunks and syncs them, then pause, and return the step's result.

    The pause is as long as the step took, up to `STALL_SECONDS`, to leave half of the disk's time to other programs.
    Without the sync, unwritten data would pile up, and other programs' writes would have to wait behind it.
    """
    began = time.monotonic()
    has_more = await step
    await asyncio.sleep(min(time.monotonic() - began, STALL_SECONDS))
    return has_more
