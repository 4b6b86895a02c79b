"""A *fill* is one chunk while it is being fetched: threads write its bytes, and clients read them as they arrive.

A fill has two positions: bytes up to `position` are written, and bytes up to `released` may be sent to clients. Bytes
from a trusted source (upstream) are released as they arrive, unless the chunk's checksum is already known. Bytes from a
peer are released when the whole chunk matches the checksum that the peer sent, so that no client receives data that was
corrupted on the way. A peer can also forge the checksum, which only the verification of the whole blob detects
(`digest_verification`).

A fill avoids overwriting bytes that clients were sent, because they may still be reading them. If a fill fails, the
next fill usually resumes after the released bytes. If the chunk's range of the file is not writable
(`Entry.is_writable`), the chunk passes through memory instead.
"""

import asyncio
import contextlib
import logging
import threading
import time
from collections.abc import Callable

from app.cache.entry import Entry
from app.cache.hashing import ChunkHash
from app.cache.memory_chunk import MemoryChunk
from app.cache.open_file import OpenFile, Slice, Storage
from app.content.byte_range import ByteRange
from app.content.location import Location
from app.content.source import Abandoned, Candidate, SourceKind
from app.errors import PeerdError, SourceLied, SourceUnavailable

log = logging.getLogger(__name__)

NOTIFY_BYTES = 512 << 10
NOTIFY_SECONDS = 0.02
"""Received bytes are passed on to clients once NOTIFY_BYTES have arrived or NOTIFY_SECONDS have passed.

Each notification costs a system call and a thread switch, so notifying more often would slow a fast download down
(`python -m bench.dataplane cold`). NOTIFY_SECONDS is for slow connections, where clients would otherwise wait long for
NOTIFY_BYTES to arrive.
"""


class Fill:
    """One chunk that is being fetched. The event loop creates and finishes the fill, and threads write to it."""

    def __init__(
        self,
        entry: Entry,
        index: int,
        *,
        location: Location | None,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self.entry = entry
        self.index = index
        self.location = location
        self.span = entry.span(index)
        self.kind: SourceKind = SourceKind.UPSTREAM
        self.error: PeerdError | None = None
        self.done = False
        self.was_read = False
        self.waiting = 0
        self._loop = loop
        self._changed = asyncio.Event()
        self._is_notified = False
        self._has_reserved = False
        self.lock = threading.Lock()
        self.position = self.released = self._moved_at = self.span.start
        self.is_cached = True
        self.hash_released = ChunkHash()
        self.file: Storage  # A thread replaces it if the disk refuses the chunk.
        self._is_useless = False
        try:
            if not entry.is_writable(index):
                raise OSError("clients may still be reading the bytes that were there before")
            self.file = entry.file_of(index)
        except OSError as error:
            self.file = self._memory(error)
            self.is_cached = False
        else:
            if (begun := entry.begun.get(index)) is not None:
                self.position = self.released = begun.position
                self.hash_released = begun.hash.copy()
        # Both hashes are the same object until bytes are hashed that are not released yet.
        self._hash = self.hash_released

    def __repr__(self) -> str:
        state = "done" if self.done else f"failed: {self.error}" if self.error else "filling"
        return f"<Fill {self.entry.meta.key} chunk {self.index} {self.position - self.span.start}/{len(self.span)} {state}>"

    # For clients, on the event loop

    def slice(self, start: int, stop: int) -> Slice:
        """Return the bytes from blob offset `start` up to `stop`, which must be at most `released`."""
        return Slice(self.file, start, stop - start, self.kind)

    async def wait_beyond(self, position: int) -> None:
        """Wait until clients may read bytes after `position`, or the fill has ended. Counts as a waiting client."""
        # Count before checking `released`, because a thread that releases bytes reads `waiting` afterwards.
        self.waiting += 1
        try:
            while self.released <= position and not self.has_ended:
                await self._changed.wait()
        finally:
            self.waiting -= 1

    @property
    def has_ended(self) -> bool:
        """Whether the chunk is complete or its fetch has failed."""
        return self.done or self.error is not None

    async def ended(self) -> None:
        """Wait until the chunk is complete or its fetch has failed. Does not count as a client that waits."""
        while not self.has_ended:
            await self._changed.wait()

    def _notify(self) -> None:
        self._is_notified = False  # Reset this before waking the clients, so that later releases notify again.
        self._changed.set()
        self._changed.clear()

    # For `Downloader`, on the event loop

    def sink(self, candidate: Candidate) -> FillSink:
        """Return a sink that writes the bytes of one candidate to this fill, from `position` on."""
        self.kind = candidate.kind
        return FillSink(self, trusted=candidate.trusted, expected=self._verified_checksums())

    def _verified_checksums(self) -> list[bytes]:
        """Return `[checksum]` if the blob is verified and this chunk's checksum is known; otherwise return `[]`."""
        known = self.entry.checksum(self.index) if self.entry.verified else None
        return [known] if known else []

    @property
    def missing_bytes(self) -> int:
        """How many bytes of the chunk are not written yet.

        This can be 0 although the fill is not done, if its source failed after the last byte.
        """
        return self.span.stop - self.position

    def remaining(self) -> ByteRange:
        """Return the range of the bytes that are not written yet. At least one byte must be missing."""
        return ByteRange(self.position, self.span.stop)

    def complete(self, sink: FillSink) -> bytes:
        """Check the chunk and return its checksum.

        Raises:
            SourceUnavailable: bytes are missing.
            SourceLied: the checksum is wrong, or an untrusted source named none. Bytes that were not released are
                discarded.
        """
        if self.missing_bytes:
            raise SourceUnavailable(f"ended {self.missing_bytes} bytes before the end of chunk {self.index}")
        checksum = self._hash.digest()
        # The whole blob may have been verified since the sink was created.
        expected = [*sink.expected, *self._verified_checksums()]
        # Only bytes from trusted candidates are released before this point.
        is_trusted = sink.trusted or self.released == self.span.stop
        if any(checksum != want for want in expected) or not (is_trusted or expected):
            self._is_useless = True
            self.rewind()
            raise SourceLied(f"chunk {self.index} has a wrong checksum, or none to compare it with")
        return checksum

    def rewind(self) -> None:
        """Discard the bytes that clients may not read yet, because their source was wrong or did not finish."""
        self.position = self.released
        self._hash = self.hash_released

    def finish(self) -> None:
        """Mark the chunk as complete and correct, release all its bytes, and wake the waiting clients."""
        self.released = self.span.stop
        self.done = True
        self._notify()

    def fail(self, error: PeerdError) -> None:
        """End the fill with `error`, because the rest of the chunk will not arrive, and wake the waiting clients.

        This frees the disk space that was reserved for the missing bytes, because the cache does not count that space.
        Nothing is freed if another fetch has cached the chunk meanwhile.
        """
        self.error = error
        if self._has_reserved and not self.entry.has(self.index):
            # A thread may still be writing, and its bytes must not be erased. If the disk fails here,
            # the space is freed with the entry.
            with self.lock, contextlib.suppress(OSError):
                if isinstance(self.file, OpenFile):
                    self.file.punch(self.position, self.span.stop - self.position)
        self._notify()

    def left_in_file(self) -> tuple[int, ChunkHash | None] | None:
        """Return the end offset and the hash of the bytes that this incomplete chunk has left in the cache's data file.

        Only bytes that clients were allowed to read count. These bytes must not be overwritten, because clients may
        still be reading them. Returns None if there are no such bytes.

        The hash is None if the download cannot resume at the end offset, and must start the chunk again.
        """
        with self.lock:
            if not self.is_cached:
                return (self._moved_at, None) if self._moved_at > self.span.start else None
            if self.released == self.span.start:
                return None
            return self.released, None if self._is_useless else self.hash_released.copy()

    # For threads

    def take(self, data: bytes | memoryview, *, release: bool, is_due: bool) -> bool:
        """Append `data` to the chunk, and return whether the written bytes were released to clients.

        Only one thread at a time may call this. `release` says whether clients may be sent the bytes now. `is_due` says
        whether NOTIFY_SECONDS have passed since the last release.
        """
        after = self.position + len(data)
        if after > self.span.stop:
            raise SourceLied(f"sent more than the {len(self.span)} bytes of chunk {self.index}")
        try:
            self._write(data)
        except OSError as error:
            if not self.is_cached:
                raise SourceUnavailable(f"no room for chunk {self.index}: {error}") from error
            self._move_to_memory(error)
            self._write(data)
        shown = release and (is_due or after - self.released >= NOTIFY_BYTES or after == self.span.stop)
        if self._hash is self.hash_released and not shown:
            self._hash = self.hash_released.copy()
        self._hash.update(data)
        self.position = after
        if shown:
            self.release()
        return shown

    def release(self) -> None:
        """Let clients read all written bytes, and wake those that wait. The caller must hold `lock`."""
        self.hash_released = self._hash
        self.released = self.position
        if self.waiting and not self._is_notified:  # One notification is enough while the event loop is busy.
            self._is_notified = True
            self._loop.call_soon_threadsafe(self._notify)

    def _write(self, data: bytes | memoryview) -> None:
        if self.position == self.span.start and isinstance(self.file, OpenFile):
            self.file.reserve(self.position, len(self.span))
            self._has_reserved = True
        self.file.write(data, self.position)

    def _move_to_memory(self, error: OSError) -> None:
        count = self.position - self.span.start
        try:
            had = self.file.read(self.span.start, count)
            memory = self._memory(error)
            memory.write(had, self.span.start)
        except OSError as worse:
            raise SourceUnavailable(f"no room for chunk {self.index}: {worse}") from worse
        if len(had) != count:
            raise SourceUnavailable(f"chunk {self.index} can neither be written to disk nor read back: {error}")
        self.file = memory
        self.is_cached = False
        self._moved_at = self.released

    def _memory(self, error: OSError) -> MemoryChunk:
        """Log why the chunk cannot be written to disk, and return the memory to use instead."""
        log.warning("chunk %d of %s could not be written to disk: %s", self.index, self.entry.meta.key, error)
        return MemoryChunk(self.span)


class FillSink:
    """Writes the bytes of one candidate to a fill.

    The sink is closed when the transfer from that candidate ends. A thread that is still running can then no longer
    write.
    """

    def __init__(
        self,
        fill: Fill,
        *,
        trusted: bool,
        expected: list[bytes],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.expected = expected
        self.trusted = trusted
        self._fill = fill
        self._clock = clock
        self._shown = clock()
        self._closed = False

    def expect_checksum(self, checksum: bytes) -> None:
        """Add a checksum that the whole chunk must have."""
        self.expected.append(checksum)

    def write(self, data: bytes | memoryview) -> None:
        """Append the next bytes to the fill.

        Raises:
            Abandoned: the sink is closed.
            SourceLied: these are more bytes than the chunk has.
            SourceUnavailable: neither the disk nor memory can take the bytes.
        """
        now = self._clock()
        fill = self._fill
        with fill.lock:
            if self._closed:
                raise Abandoned
            release = self.trusted and not self.expected
            if fill.take(data, release=release, is_due=now - self._shown >= NOTIFY_SECONDS):
                self._shown = now

    def close(self) -> None:
        """Accept no more bytes. If the chunk is not done and the candidate is untrusted, discard the candidate's bytes.

        The bytes of a trusted candidate are retained even if the candidate did not finish. They are released to clients
        now, if the chunk has no expected checksum. If it has one, they are released only after the whole chunk is
        checked.
        """
        with self._fill.lock:
            if self._closed or self._fill.done:
                return
            self._closed = True
            if not self.trusted:
                self._fill.rewind()
            elif not self.expected:
                self._fill.release()
