"""Fetches a chunk from one node, and from a second one in addition if the first is too slow.

The first node's bytes go directly to the sink. Those of the second node are kept in memory until they are complete and
verified; then the rest of the chunk is taken from them, from the byte that the first node has reached, and the first
request is aborted. If the first node finishes earlier, the second request is aborted. Upstream is never asked in
addition to a node. `hedging` decides whether a node is slow.

Only the first request may be for a run. If the second one wins, or a later chunk is slow, the run ends, and its missing
chunks are requested anew.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from app.content.byte_range import ByteRange
from app.content.source import RunSink, Sink, SourceKind
from app.errors import SourceError, SourceLied, SourceUnavailable, anew, without_frames
from app.swarm.client.peer_client import Declined, Lane, NodeStatus
from app.swarm.client.peers import BufferSink, ChunkRequest, Peers
from app.swarm.policy import Answer, hedging


@dataclass(slots=True, eq=False)
class _Runner:
    """One of the concurrent requests."""

    request: ChunkRequest
    lane: Lane
    buffer: BufferSink | None = None
    watch: hedging.Watch | None = None
    task: "asyncio.Task[SourceError | None] | None" = None
    chunks: int = 0
    arrived: int = 0

    def check(self, usual: float | None, timeout_min: float) -> hedging.Verdict:
        """Check the current chunk of the request. Time in which this node does not read does not count."""
        now, lane, request = time.perf_counter(), self.lane, self.request
        if not lane.began or lane.lock.locked():
            return hedging.Verdict.ON_TIME
        chunks = lane.received // len(request.chunk)
        if self.watch is None or chunks > self.chunks:
            began = now if chunks else lane.began
            self.watch, self.chunks = hedging.Watch(len(request.chunk), usual, began, request.answer_seconds), chunks
        if lane.checksum is None:
            return self.watch.check(None, now, timeout_min, request.wait_seconds)
        return self.watch.check(lane.received + lane.pending() - chunks * len(request.chunk), now, timeout_min)


@dataclass(slots=True)
class Race:
    """A request for a chunk, with its hedged requests.

    `span` is what to write to `sink`: all or the last part of the chunk, and the rest of a run.
    `another` returns the same request to another node that has the chunk, or None.
    """

    peers: Peers
    request: ChunkRequest
    another: Callable[[], ChunkRequest | None]
    span: ByteRange
    sink: Sink
    _problem: SourceError | None = None
    _hedges: int = 0
    _is_cut_short: bool = False
    _runners: list[_Runner] = field(default_factory=list)
    _one_ended: asyncio.Event = field(default_factory=asyncio.Event)
    _next_check: asyncio.TimerHandle | None = None

    async def run(self) -> None:
        """Return when at least the chunk is in the sink.

        Raises the error of the first request if the second did not succeed either.
        """
        winner = None
        async with asyncio.TaskGroup() as tasks:
            try:
                first = self._start(tasks, _Runner(self.request, Lane(self.sink)))
                usual = self.peers.ranking.usual_seconds(len(self.request.chunk))
                self._schedule_check(tasks, first, hedging.first_check_seconds(usual))
                while self._runners and winner is None:
                    await self._one_ended.wait()
                    self._one_ended.clear()
                    winner = first if self._is_cut_short else self._winner(first)
            finally:
                if self._next_check is not None:
                    self._next_check.cancel()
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
        due_at = time.perf_counter() + seconds
        self._next_check = asyncio.get_running_loop().call_later(seconds, self._check, tasks, first, due_at)

    def _check(self, tasks: asyncio.TaskGroup, first: _Runner, due_at: float) -> None:
        if (late := time.perf_counter() - due_at) > hedging.CHECK_SECONDS:
            self.peers.delays.add(late)
        try:
            self._hedge_if_slow(tasks, first)
        finally:
            intervals = (hedging.CHECK_SECONDS if one.watch is None else one.watch.interval for one in self._runners)
            self._schedule_check(tasks, first, min(intervals, default=hedging.CHECK_SECONDS))

    def _hedge_if_slow(self, tasks: asyncio.TaskGroup, first: _Runner) -> None:
        if self._check_runners(first) and len(self._runners) == 1 and self._hedges < hedging.HEDGES_MAX:
            request = self.another()
            if request is None:
                return
            self._hedges += 1
            self.peers.hedged()
            if first.chunks:
                self._is_cut_short = True
                self._one_ended.set()
            else:
                buffer = BufferSink()
                self._start(tasks, _Runner(request, Lane(buffer), buffer))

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

    def _check_runners(self, first: _Runner) -> bool:
        """Abort stalled requests. Returns whether the first one is still running but slow."""
        is_slow = False
        for runner in tuple(self._runners):
            if runner.task is None or runner.task.done():
                continue
            request = runner.request
            self._note_pace(runner)
            match runner.check(self.peers.ranking.usual_seconds(len(request.chunk)), self.peers.delays.timeout()):
                case hedging.Verdict.STALLED:
                    self.peers.stalled(request)
                    self._abort(runner)
                    self._runners.remove(runner)
                    self._one_ended.set()
                    if runner is first:
                        self._problem = SourceUnavailable("sent no data")
                case hedging.Verdict.SLOW:
                    if runner.watch is not None and not self._may_be_held(runner):
                        received = runner.lane.received % len(request.chunk) + runner.lane.pending()
                        self.peers.ranking.lags(request.member, received, runner.watch.waited)
                    is_slow |= runner is first
                case hedging.Verdict.ON_TIME:
                    pass
        return is_slow

    def _note_pace(self, runner: _Runner) -> None:
        before, runner.arrived = runner.arrived, runner.lane.received + runner.lane.pending()
        if 0 < before < runner.arrived:
            seconds = time.perf_counter() - runner.lane.began
            self.peers.delays.sending(runner.request.member.name, seconds * (1 << 20) / runner.arrived)

    def _may_be_held(self, runner: _Runner) -> bool:
        """Whether the node may still be waiting for the chunk itself, which does not make it a slow node."""
        request = runner.request
        if not request.wait_seconds or runner.lane.checksum is not None:
            return False
        return request.member.name in self.peers.bitfields.lacking(request.content, request.index)

    @staticmethod
    def _abort(runner: _Runner) -> None:
        """Abort a request. Its thread writes nothing more, and ends with the next byte or time-out.

        A cancelled task keeps its stack frames, one of which refers to the runner. Without removing this cycle, both
        and the sink's open file would remain until the next garbage collection.
        """
        runner.lane.close()
        if runner.task is not None:
            runner.task.cancel()
            runner.task = None

    def _take_over(self, first: _Runner, second: _Runner) -> None:
        """Write the part of the second request's data that the first one has not sent."""
        if second.buffer is None or second.buffer.checksum is None:
            raise SourceUnavailable("the second request has no data")
        with first.lane.lock:  # Its thread may have been writing when the lane was closed.
            checksum, written = first.lane.checksum, first.lane.written
        if checksum is None:
            self.sink.expect_checksum(second.buffer.checksum)
        elif checksum != second.buffer.checksum:
            raise SourceUnavailable(
                f"{first.request.member.name} and {second.request.member.name} sent different checksums"
            )
        skip = self.span.start - second.request.chunk.start + written
        self.sink.write(memoryview(second.buffer.data)[skip:])


@dataclass(slots=True)
class PeerOffer:
    """A node that may have the chunk, or the chunk's home, which may grant a lease.

    `another` returns a node that can be asked in addition. The chunks before `run_stop` may be requested too. After a
    failed `fetch`, `answer`, `alternates` and `status` contain the node's answer.
    """

    peers: Peers
    request: ChunkRequest
    another: Callable[[], ChunkRequest | None]
    delay: float = 0.0
    run_stop: int = 0
    answer: Answer = Answer.FAILED
    alternates: Sequence[str] = ()
    status: NodeStatus = field(default_factory=lambda: NodeStatus(None, None, 0))

    kind = SourceKind.PEER
    trusted = False  # The chunk must have the right checksum first.

    @property
    def name(self) -> str:
        """The node's name."""
        return self.request.member.name

    async def fetch(self, span: ByteRange, sink: Sink) -> None:
        """Write `span` to `sink`, or a longer run if that is allowed. Raises SourceError."""
        if self.delay:
            await asyncio.sleep(self.delay)
        if self.run_stop and isinstance(sink, RunSink):
            span = sink.extend(self.run_stop)
        try:
            await Race(self.peers, self.request, self.another, span, sink).run()
        except Declined as declined:
            self.answer, self.alternates, self.status = declined.answer, declined.alternates, declined.status
            raise
