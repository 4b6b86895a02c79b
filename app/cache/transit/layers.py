"""The layers in transit. Each has a task, which follows containerd's file and moves chunks as the package describes."""

import asyncio
import logging
import math
import os
import time
from collections import Counter
from collections.abc import Callable, Container, Iterable
from contextlib import ExitStack
from functools import partial
from itertools import accumulate, islice
from typing import Protocol

from app.cache.entry import Entry
from app.cache.evictor import EVICT_AHEAD
from app.cache.open_file import MemoryFile, OpenFile
from app.cache.transit import files
from app.cache.transit.window import window_bytes
from app.cache.usage import Usage
from app.concurrency.tasks import Tasks
from app.concurrency.threads import Threads
from app.errors import NotCached

log = logging.getLogger(__name__)

BUSY_POLL_SECONDS, IDLE_POLL_SECONDS = 0.03, 0.5
"""How often containerd's file is looked at while it may grow, and afterwards."""

STALL_SECONDS, READING_STALL_SECONDS = 5.0, 30.0
"""If containerd's file has not grown for the first time, its pull has ended. If a client still reads the layer, the
second applies: containerd may be waiting for a busy disk, which must not get more to write."""

CALM_SECONDS = 10.0
"""A deleted file is copied this long after its deletion and the node's last pull, so that the pod starts first."""

LISTING_SECONDS_MAX = 600.0
"""How long containerd may take to unpack and list an image. It may never do so, or the image may not be shared."""

SAME_PULL_SECONDS = 600.0
"""What was read this shortly before a layer may belong to the same image."""

RETRY_SECONDS = 60.0
"""The pause after the disk has refused the copy of kept content."""

FULL_SHARE = 0.85
"""The rest of the window is for one more run."""

STEP_CHUNKS = 8
"""How many chunks a thread hashes or copies in one call. containerd is busy if it has as many left to store."""


class Cache(Protocol):
    """What layers in transit need of their cache."""

    chunk_size: int
    clock: Callable[[], float]
    usage: Usage

    @property
    def limit(self) -> int:
        """The current limit, in bytes."""

    def commit(self, entry: Entry, index: int, checksum: bytes) -> None:
        """Record a chunk."""

    def drop(self, entry: Entry, chunks: range) -> None:
        """Remove chunks."""

    def make_room(self, count: int) -> None:
        """Evict until `count` more bytes fit."""


class _Layer:
    """One layer in transit. Creating it raises OSError.

    Attributes:
        data: the entry's data file. While it is open, the entry is not taken for one whose file is missing.
        in_window: the chunks that take space in `memory`. A reader may still need that after they have moved on.
        being_freed: those of them whose space a thread is freeing.
        file: containerd's latest file. None once that is deleted.
        opened: all files of containerd that the layer has not closed yet.
        stored: how many chunks that has.
        resumed_at: how many it had when it was opened.
        examined: how many of them were compared with ours.
        starts: how often containerd has begun, in a new file or in the same one.
        grew_at: when `file` was opened, or has last grown.
        deleted_at: when `file` was last found deleted.
        deleted_bytes: this layer's part of `Usage.deleted_bytes`.
        dropped_bytes: those of the entry at the last look.
        refusal: why the disk last refused a copy of kept content.
        retry_at: when that is tried again.
    """

    def __init__(self, entry: Entry, file: OpenFile, now: float) -> None:
        self.entry = entry
        self.data = entry.file()
        self.memory = MemoryFile("window")
        self.in_window: set[int] = set()
        self.being_freed: set[int] = set()
        self.dropped_bytes = entry.dropped_bytes
        self.deleted_at = -math.inf
        self.deleted_bytes = 0
        self.refusal: str | None = None
        self.retry_at = -math.inf
        self.starts = 0
        self.opened: set[OpenFile] = set()
        self.follow(file, now)

    def follow(self, file: OpenFile, now: float) -> None:
        """Begin with a new file of containerd."""
        self.file: OpenFile | None = file
        self.opened.add(file)
        self.stored = self.resumed_at = self.chunks_of(os.fstat(file.fileno()).st_size)
        self.grew_at = now
        self.start_again()

    def start_again(self) -> None:
        """Examine containerd's file from its beginning. What a thread is finding out about it no longer counts."""
        self.examined = 0
        self.starts += 1

    def chunks_of(self, size: int) -> int:
        """How many complete chunks a file of this size has."""
        meta = self.entry.meta
        return meta.chunks if size >= meta.size else size // meta.chunk_size

    def is_pulled(self, now: float) -> bool:
        """Whether containerd is storing the layer."""
        is_unfinished = self.file is not None and self.examined < self.entry.meta.chunks
        return is_unfinished and now - self.grew_at < (READING_STALL_SECONDS if self.entry.readers else STALL_SECONDS)

    def chunks_in(self, places: Container[OpenFile]) -> list[int]:
        """The complete chunks in these files."""
        return [index for index, file in self.entry.elsewhere.items() if file in places and self.entry.has(index)]

    def deleted_files(self) -> tuple[list[OpenFile], int]:
        """The deleted files that have chunks, and by how many bytes they exceed all chunks in containerd's files."""
        counts = Counter(self.entry.elsewhere.values())
        del counts[self.memory]
        sizes = {file: status.st_size for file in counts if not (status := os.fstat(file.fileno())).st_nlink}
        return list(sizes), max(0, sum(sizes.values()) - counts.total() * self.entry.meta.chunk_size)

    def take_unused(self) -> set[OpenFile]:
        """Remove and return the former files of containerd that have no chunks."""
        if former := self.opened - {self.file}:
            former.difference_update(self.entry.elsewhere.values())
            self.opened -= former
        return former

    def next_to_examine(self) -> range:
        """The next chunks of containerd's file. containerd can have a chunk a moment before its fetch has ended."""
        entry = self.entry
        chunks = range(self.examined, min(self.stored, self.examined + STEP_CHUNKS))
        in_flight = (index for index in chunks if entry.is_pinned(index) and not entry.has(index))
        return range(chunks.start, next(in_flight, chunks.stop))

    def may_move(self, index: int) -> bool:
        """Whether a chunk should be read from containerd's file, if that has the right bytes."""
        entry = self.entry
        if entry.has(index):
            return index in entry.elsewhere
        return entry.checksum(index) is not None and not (entry.is_pinned(index) or index in entry.begun)


class Transit:
    """The layers in transit of one cache. `window_chunks` is the size of the window, which they share."""

    def __init__(self, cache: Cache, threads: Threads, tasks: Tasks) -> None:
        self.window_chunks = window_bytes() // cache.chunk_size
        self._cache = cache
        self._threads = threads
        self._tasks = tasks
        self._layers: dict[Entry, _Layer] = {}
        self._copying: _Layer | None = None
        self._pulled_at = -math.inf

    def __len__(self) -> int:
        return len(self._layers)

    def is_useful(self, entry: Entry) -> bool:
        """Whether `begin` may save writes for a blob that containerd requests."""
        if entry.folder is None or entry.meta.kind == "manifest" or self._cache.usage.is_kept(entry):
            return False
        return entry in self._layers or (entry.meta.chunks > 1 and not entry.whole)

    def begin(self, entry: Entry, file: OpenFile) -> None:
        """Follow the `file` to which containerd writes a blob. It may call this for each of its ranges."""
        now = self._cache.clock()
        if (layer := self._layers.get(entry)) is not None:
            if layer.file is not None and os.path.sameopenfile(layer.file.fileno(), file.fileno()):
                self._look(layer)  # If it was truncated, the response must not be read from it.
                layer.grew_at = now
            else:
                layer.follow(file, now)
        elif self.is_useful(entry):
            try:
                if not files.are_on_one_disk(file, entry.file()):
                    return
                layer = self._layers[entry] = _Layer(entry, file, now)
            except OSError as error:
                log.debug("%s is written to the cache while containerd pulls it: %s", entry.meta.key, error)
            else:
                self._tasks.create_task(self._accompany(layer), name=f"transit of {entry.meta.key}")

    def place(self, entry: Entry, index: int) -> None:
        """Put a chunk whose fetch begins into the window, if containerd will store it and there is room."""
        layer = self._layers.get(entry)
        if layer is None or not self._is_pulled(layer):
            return
        has_room = index in layer.in_window or self._window_used() < self.window_chunks
        is_new = entry.is_writable(index) and index not in entry.begun and index not in layer.being_freed
        if has_room and is_new and index >= layer.examined:
            layer.in_window.add(index)
            entry.elsewhere[index] = layer.memory

    def is_pulled(self, entry: Entry) -> bool:
        """Whether containerd is storing this layer, so that its next chunks can pass through the window."""
        return (layer := self._layers.get(entry)) is not None and self._is_pulled(layer)

    def is_stored(self, entry: Entry) -> bool:
        """Whether containerd has all of this layer, and may still list it."""
        layer = self._layers.get(entry)
        return layer is not None and layer.file is not None and layer.stored == entry.meta.chunks

    def is_ahead(self, entry: Entry, planned: Callable[[Entry], int]) -> bool:
        """Whether prefetching should pause, because it would only overflow the window or fetch what containerd has.

        `planned` returns the bit set of an entry's chunks that runs will bring.
        """
        layer = self._layers.get(entry)
        if layer is None or not self._is_pulled(layer):
            return False
        if layer.examined < min(layer.resumed_at, layer.stored):
            return True
        next_chunks = range(layer.stored, min(layer.stored + STEP_CHUNKS, entry.meta.chunks))
        if not all(map(entry.has, next_chunks)):  # containerd waits for the network.
            return False
        coming = sum(planned(one).bit_count() for one in self._layers)
        return self._window_used() + coming >= FULL_SHARE * self.window_chunks

    async def wait_if_kept(self, entry: Entry) -> None:
        """Wait until all chunks of kept content are in its data file. Raises NotCached if the disk refuses them."""
        if (layer := self._layers.get(entry)) is None:
            return
        layer.refusal, layer.retry_at = None, -math.inf
        while entry.elsewhere and entry in self._layers and self._is_kept(layer):
            if layer.refusal is not None:
                raise NotCached(f"the cache's disk refused a copy of containerd's file: {layer.refusal}")
            await asyncio.sleep(BUSY_POLL_SECONDS)

    def _window_used(self) -> int:
        return sum(len(layer.in_window) for layer in self._layers.values())

    def _is_kept(self, layer: _Layer) -> bool:
        return self._cache.usage.is_kept(layer.entry)

    def _is_pulled(self, layer: _Layer) -> bool:
        return layer.is_pulled(self._cache.clock()) and not self._is_kept(layer)

    # The task of a layer

    async def _accompany(self, layer: _Layer) -> None:
        try:
            while not self._is_over(layer):
                self._look(layer)
                has_moved = await self._move_to_containerd(layer) or await self._move_to_data_file(layer)
                await self._free_window(layer)
                surplus = self._review_deleted(layer)
                await self._close(layer.take_unused())  # Their space counts until it is free.
                self._count_deleted(layer, surplus)
                if not has_moved:
                    is_busy = layer.in_window or self._is_pulled(layer)
                    await asyncio.sleep(BUSY_POLL_SECONDS if is_busy else IDLE_POLL_SECONDS)
        except Exception:
            log.exception("%s loses the chunks that are not in the cache's own file", layer.entry.meta.key)
        finally:
            del self._layers[layer.entry]
            self._cache.usage.deleted_bytes -= layer.deleted_bytes
            if self._copying is layer:
                self._copying = None
        await self._leave(layer)

    async def _leave(self, layer: _Layer) -> None:
        """Drop the chunks that are left in a layer's files, also those whose fetch is under way, and close these."""
        entry = layer.entry
        while True:
            left = [index for index, file in entry.elsewhere.items() if file is layer.memory or file in layer.opened]
            self._drop(layer, left)
            if not any(index in entry.elsewhere and entry.is_pinned(index) for index in left):
                break
            await asyncio.sleep(BUSY_POLL_SECONDS)
        layer.file = None
        await self._close(layer.opened)

    def _is_over(self, layer: _Layer) -> bool:
        entry = layer.entry
        if entry.folder is None:  # It was replaced by containerd's blob, deleted, or handed over.
            return not entry.is_in_use
        if entry.elsewhere or layer.in_window:
            return False
        may_go_on = layer.file is not None and (entry.readers or self._is_pulled(layer))
        return self._is_kept(layer) or not may_go_on

    def _look(self, layer: _Layer) -> None:
        """Note what containerd has done to its file."""
        if layer.file is None:
            return
        now = self._cache.clock()
        status = os.fstat(layer.file.fileno())
        stored = layer.chunks_of(status.st_size)
        if stored < layer.stored:  # containerd starts again in the same file.
            self._drop(layer, layer.chunks_in([layer.file]))
            layer.start_again()
        if stored != layer.stored:
            layer.stored = stored
            layer.grew_at = self._pulled_at = now
        if not status.st_nlink:
            layer.file = None
            layer.deleted_at = now

    async def _move_to_containerd(self, layer: _Layer) -> bool:
        """Examine the next chunks of containerd's file. Returns whether there may be more."""
        entry = layer.entry
        file, starts = layer.file, layer.starts
        if file is None or self._is_kept(layer) or not (chunks := layer.next_to_examine()):
            return False
        if candidates := list(filter(layer.may_move, chunks)):
            found = await self._threads.disk(files.checksums_in, file, list(map(entry.span, candidates)))
            if layer.starts != starts:
                return True
            for index, checksum in zip(candidates, found, strict=True):
                if checksum is not None and checksum == entry.checksum(index) and layer.may_move(index):
                    entry.elsewhere[index] = file
                    if not entry.has(index):
                        self._cache.commit(entry, index, checksum)
            self._cache.make_room(0)
        layer.examined = chunks.stop
        return len(chunks) == STEP_CHUNKS

    async def _move_to_data_file(self, layer: _Layer) -> bool:
        """Copy the next chunks that are due. Returns whether there were any."""
        entry = layer.entry
        if self._copying in (None, layer):
            self._copying = layer if self._is_copy_due(layer) and self._has_room_for_copy(layer) else None
        if entry.folder is None or self._is_pulled(layer):
            return False
        self._drop(layer, [index for index in layer.in_window if index in entry.begun and not entry.is_pinned(index)])
        if self._is_kept(layer):
            return await self._copy_kept(layer)
        if await self._copy(layer, (index for index in layer.in_window if entry.elsewhere.get(index) is layer.memory)):
            return True
        if self._copying is not layer:
            return False
        # Other programs get at least half of the disk's time, and their writes never queue behind many of ours.
        began = time.monotonic()
        has_copied = await self._copy(layer, entry.elsewhere, waits_for_disk=True)
        await asyncio.sleep(min(time.monotonic() - began, STALL_SECONDS))
        return has_copied

    def _is_copy_due(self, layer: _Layer) -> bool:
        """Whether the cache should copy containerd's file now."""
        now = self._cache.clock()
        if layer.entry.folder is None:
            return False
        is_calm = layer.file is None and now - max(layer.deleted_at, self._pulled_at) >= CALM_SECONDS
        return is_calm or now - layer.grew_at >= LISTING_SECONDS_MAX

    def _has_room_for_copy(self, layer: _Layer) -> bool:
        """Whether the rest of the copy would evict only content that is older than all pulls with layers in transit."""
        cache = self._cache
        rest = len(layer.entry.elsewhere) * cache.chunk_size
        lacking = cache.usage.disk_bytes + rest + EVICT_AHEAD * self._room() - cache.limit
        since = min(entry.last_read for entry in self._layers) - SAME_PULL_SECONDS
        older = (entry.held_bytes for entry in cache.usage.evictable if entry.last_read < since and not entry.readers)
        return any(freed >= lacking for freed in accumulate(older, initial=0))

    async def _copy_kept(self, layer: _Layer) -> bool:
        """Copy the next chunks of kept content. Those that cannot be written now wait: they may be the last copy."""
        entry = layer.entry
        if self._cache.clock() < layer.retry_at:
            return False
        for index in filter(entry.has, entry.elsewhere):
            entry.allow_overwriting(index)
        return await self._copy(layer, filter(entry.has_free_place, entry.elsewhere))

    async def _copy(self, layer: _Layer, chunks: Iterable[int], *, waits_for_disk: bool = False) -> bool:
        """Move the first complete ones of these chunks, and return whether there were any.

        If the disk refuses them, they are dropped, unless they are kept.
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
                await self._threads.disk(partial(files.copy, spans, layer.data, waits_for_disk=waits_for_disk))
            except OSError as error:
                log.warning("%d chunks of %s could not be written to disk: %s", len(spans), entry.meta.key, error)
                if self._is_kept(layer):
                    layer.refusal, layer.retry_at = str(error), self._cache.clock() + RETRY_SECONDS
                    entry.distrust(min(sources), max(sources) + 1)  # It may be containerd's file that is unreadable.
                else:
                    self._drop(layer, [index for index in sources if index in entry.elsewhere])
            else:
                for index, file in sources.items():
                    if entry.elsewhere.get(index) is file:
                        entry.bring_home(index)
        return True

    async def _free_window(self, layer: _Layer) -> None:
        entry = layer.entry
        gone = (index for index in layer.in_window if entry.elsewhere.get(index) is not layer.memory)
        layer.being_freed = {index for index in gone if not entry.is_pinned(index)}
        if layer.being_freed:
            await self._threads.disk(files.free, layer.memory, list(map(entry.span, layer.being_freed)))
            layer.in_window -= layer.being_freed
            layer.being_freed.clear()

    def _review_deleted(self, layer: _Layer) -> int:
        """Give up deleted files if the cache needs their space. Returns what the others take beyond their chunks."""
        entry = layer.entry
        was_evicted = entry.dropped_bytes != layer.dropped_bytes
        layer.dropped_bytes = entry.dropped_bytes
        deleted, surplus = layer.deleted_files()
        if deleted and not self._is_kept(layer) and (was_evicted or entry.held_bytes + surplus > self._room()):
            self._drop(layer, layer.chunks_in(deleted))
            return 0
        return surplus

    async def _close(self, unused: set[OpenFile]) -> None:
        """Let a thread drop the last references. Closing a deleted file frees its space, which can take seconds."""
        if unused:
            await self._threads.disk(unused.clear)

    def _count_deleted(self, layer: _Layer, surplus: int) -> None:
        self._cache.usage.deleted_bytes += surplus - layer.deleted_bytes
        layer.deleted_bytes = surplus
        if surplus:
            self._cache.make_room(0)

    def _room(self) -> int:
        return self._cache.limit - self._cache.usage.kept_disk_bytes

    def _drop(self, layer: _Layer, chunks: Iterable[int]) -> None:
        for index in chunks:
            self._cache.drop(layer.entry, range(index, index + 1))
