"""Fetches a chunk from one node, and from a second one in addition if the first is too slow.

The first node's bytes go directly to the sink. Those of the second node are kept in memory until they are complete and verified; then the
rest of the chunk is taken from them, from the byte that the first node has reached, and the first request is aborted. If the first node
finishes earlier, the second request is aborted. Upstream is never asked in addition to a node. `hedging` decides whether a node is slow.

Only the first request may be for a run. If the second one wins, the run ends, and its missing chunks are requested anew.
"""

import asyncio
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from app.cache.hashing import checksum_of
from app.content.byte_range import ByteRange
from app.content.key import ContentKey
from app.content.source import Abandoned, Sink
from app.errors import SourceError, SourceLied, SourceUnavailable, anew, without_frames
from app.swarm.policy import ANSWER_SECONDS, HEDGES_MAX, LOOK_SECONDS, Verdict, Watch, first_look_seconds
from peerd_gossip import Member


@dataclass(frozen=True, slots=True)
class ChunkRequest:
    """A request for a chunk to a node that may have it, or to the chunk's home; then `lease_without` has the failed nodes.

    `answer_seconds` is the time-out for the beginning of the response. If `chunk` is only a block, `block_of` is where its chunk begins.
    """

    member: Member
    key: ContentKey
    content: str
    chunk: ByteRange
    lease_without: frozenset[str] | None = None
    answer_seconds: float = ANSWER_SECONDS
    block_of: int | None = None


class Lane:
    """Passes the bytes of a request to a sink. After the request is aborted, the lane is closed and passes nothing more.

    Attributes:
        received: number of bytes that the thread has read.
        checksum: of the first chunk.
        pending: returns the number of bytes that have arrived since. The thread is only woken for many bytes at a time.
    """

    def __init__(self, sink: Sink) -> None:
        self.began = 0.0
        self.received = 0
        self.written = 0
        self.checksum: bytes | None = None
        self.pending: Callable[[], int] = int
        self._sink = sink
        self._closed = False
        self._lock = threading.Lock()

    def begin(self) -> None:
        """A thread has started the request."""
        self.began = time.perf_counter()

    def expect_checksum(self, checksum: bytes) -> None:
        """See `Sink`."""
        with self._lock:
            if self._closed:
                raise Abandoned
            self.checksum = self.checksum or checksum
            self._sink.expect_checksum(checksum)

    def count_received(self, count: int) -> None:
        """`count` more bytes have arrived and will be written. Raises Abandoned."""
        if self._closed:
            raise Abandoned
        self.received += count

    def write(self, data: bytes | memoryview) -> None:
        """See `Sink`."""
        with self._lock:
            if self._closed:
                raise Abandoned
            self._sink.write(data)
            self.written += len(data)

    def close(self) -> None:
        """Ignore all further bytes."""
        with self._lock:
            self._closed = True


class BufferSink:
    """A sink in memory."""

    def __init__(self) -> None:
        self.data = bytearray()
        self.checksum: bytes | None = None

    def expect_checksum(self, checksum: bytes) -> None:
        """See `Sink`."""
        self.checksum = checksum

    def is_right(self) -> bool:
        """Whether the whole chunk has arrived with the right checksum."""
        return checksum_of(self.data) == self.checksum

    def write(self, data: bytes | memoryview) -> None:
        """See `Sink`."""
        self.data += data


class Asking(Protocol):
    """The methods of `Peers` that are needed here."""

    async def ask(self, request: ChunkRequest, span: ByteRange, lane: Lane) -> None:
        """Let a node send a chunk. Raises SourceError."""

    def usual_seconds(self, size: int) -> float | None:
        """Return how long nodes usually take to send `size` bytes, or None."""

    def lags(self, request: ChunkRequest, size: int, seconds: float) -> None:
        """The node is slow."""

    def stalled(self, request: ChunkRequest) -> None:
        """The node sends nothing."""

    def sent_false_data(self, request: ChunkRequest) -> None:
        """The node sent wrong data."""

    def hedged(self) -> None:
        """Another node is asked in addition."""


@dataclass(slots=True, eq=False)
class _Runner:
    """One of the concurrent requests."""

    request: ChunkRequest
    lane: Lane
    size: int
    buffer: BufferSink | None = None
    watch: Watch | None = None
    task: "asyncio.Task[SourceError | None] | None" = None

    def look(self, usual: float | None) -> Verdict:
        """Check the request. Time before a thread started it does not count."""
        now = time.perf_counter()
        if not self.lane.began:
            return Verdict.GOING
        if self.watch is None:
            self.watch = Watch(self.size, usual, self.lane.began, self.request.answer_seconds)
        received = None if self.lane.checksum is None else self.lane.received + self.lane.pending()
        return self.watch.look(received, now)


@dataclass(slots=True)
class Race:
    """See the module. `span` is what to write to `sink`: all or the last part of the chunk, and the rest of a run.

    `another` returns the same request to another node that has the chunk, or None.
    """

    peers: Asking
    request: ChunkRequest
    another: Callable[[], ChunkRequest | None]
    span: ByteRange
    sink: Sink
    _problem: SourceError | None = None
    _hedges: int = 0
    _runners: list[_Runner] = field(default_factory=list)
    _one_ended: asyncio.Event = field(default_factory=asyncio.Event)
    _next_look: asyncio.TimerHandle | None = None

    async def run(self) -> None:
        """Return when at least the chunk is in the sink. Raises the error of the first request if the second did not succeed either."""
        winner = None
        async with asyncio.TaskGroup() as tasks:
            try:
                first = self._start(
                    tasks, _Runner(self.request, Lane(self.sink), self.span.stop - self.request.chunk.start)
                )
                usual = self.peers.usual_seconds(first.size)
                self._schedule_check(tasks, first, first_look_seconds(usual))
                while self._runners and winner is None:
                    await self._one_ended.wait()
                    self._one_ended.clear()
                    winner = self._winner(first)
            finally:
                if self._next_look is not None:
                    self._next_look.cancel()
                for runner in self._runners:
                    self._abort(runner)
        if winner is None:
            raise anew(self._problem or SourceUnavailable("no node responded"))
        if winner is not first:
            try:
                await asyncio.to_thread(self._take_over, first, winner)
            except SourceLied:  # The second node's bytes were verified.
                self.peers.sent_false_data(first.request)
                raise

    def _start(self, tasks: asyncio.TaskGroup, runner: _Runner) -> _Runner:
        runner.task = tasks.create_task(self._ask(runner), name=f"ask {runner.request.member.name}")
        runner.task.add_done_callback(lambda _: self._one_ended.set())
        self._runners.append(runner)
        return runner

    def _schedule_check(self, tasks: asyncio.TaskGroup, first: _Runner, seconds: float) -> None:
        """Use a timer, because a task that wakes up for each check would cost as much as the request itself."""
        self._next_look = asyncio.get_running_loop().call_later(seconds, self._check, tasks, first)

    def _check(self, tasks: asyncio.TaskGroup, first: _Runner) -> None:
        try:
            self._hedge_if_slow(tasks, first)
        finally:
            intervals = (LOOK_SECONDS if one.watch is None else one.watch.interval for one in self._runners)
            self._schedule_check(tasks, first, min(intervals, default=LOOK_SECONDS))

    def _hedge_if_slow(self, tasks: asyncio.TaskGroup, first: _Runner) -> None:
        if self._judge(first) and len(self._runners) == 1 and self._hedges < HEDGES_MAX:
            request = self.another()
            if request is not None:
                self._hedges += 1
                self.peers.hedged()
                buffer = BufferSink()
                self._start(tasks, _Runner(request, Lane(buffer), len(request.chunk), buffer))

    async def _ask(self, runner: _Runner) -> SourceError | None:
        """Run a request; returns its error, if any."""
        # The second request needs the whole chunk, because its bytes are verified separately.
        span = self.span if runner.buffer is None else runner.request.chunk
        try:
            await self.peers.ask(runner.request, span, runner.lane)
        except SourceError as error:
            without_frames(error)
            return error
        if runner.buffer is not None and not await asyncio.to_thread(runner.buffer.is_right):
            self.peers.sent_false_data(runner.request)
            return SourceLied("sent a chunk with a wrong checksum")
        return None

    def _winner(self, first: _Runner) -> _Runner | None:
        """Return the request that has completed, and remove failed ones."""
        for runner in tuple(self._runners):
            if runner.task is not None and runner.task.done():
                error = runner.task.result()
                if error is None:
                    return runner
                self._runners.remove(runner)
                if runner is first:
                    self._problem = error
        return None

    def _judge(self, first: _Runner) -> bool:
        """Abort stalled requests. Returns whether the first one is still running but slow."""
        is_slow = False
        for runner in tuple(self._runners):
            if runner.task is None or runner.task.done():
                continue
            request = runner.request
            match runner.look(self.peers.usual_seconds(runner.size)):
                case Verdict.STALLED:
                    self.peers.stalled(request)
                    self._abort(runner)
                    self._runners.remove(runner)
                    self._one_ended.set()
                    if runner is first:
                        self._problem = SourceUnavailable("sent no data")
                case Verdict.SLOW:
                    if runner.watch is not None:
                        self.peers.lags(request, runner.lane.received + runner.lane.pending(), runner.watch.waited)
                    is_slow |= runner is first
                case Verdict.GOING:
                    pass
        return is_slow

    @staticmethod
    def _abort(runner: _Runner) -> None:
        """Abort a request. Its thread writes nothing more, and ends with the next byte or time-out.

        A cancelled task keeps its stack frames, one of which refers to the runner. Without removing this cycle, both and the sink's open
        file would remain until the next garbage collection.
        """
        runner.lane.close()
        if runner.task is not None:
            runner.task.cancel()
            runner.task = None

    def _take_over(self, first: _Runner, second: _Runner) -> None:
        """Write the part of the second request's data that the first one has not sent."""
        if second.buffer is None or second.buffer.checksum is None:
            raise SourceUnavailable("the second request has no data")
        if first.lane.checksum is None:
            self.sink.expect_checksum(second.buffer.checksum)
        elif first.lane.checksum != second.buffer.checksum:
            raise SourceUnavailable(
                f"{first.request.member.name} and {second.request.member.name} sent different checksums"
            )
        skip = self.span.start - second.request.chunk.start + first.lane.written
        self.sink.write(memoryview(second.buffer.data)[skip:])
