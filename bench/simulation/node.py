"""A simulated node: the decision code of a real node, with events and simulated links instead of threads and sockets.

`PeerSelector`, `Bitfields`, `Ranking`, `Delays`, `TransferWatch`, `Failovers`, `Parallelism` and `owner` are the real
code. This module replaces the parts of `fetching/flights.py`, `fetching/prefetch.py`, `swarm.py` and `peers.py` that
connect their decisions. `listener` is the answering side, and `names` resolves the tag.
"""

import asyncio
import math
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from itertools import groupby

from app.cache.advertised import KEY_RANGE_BYTES
from app.content.source import Demand
from app.download.host_queues import PREFETCHES, Queue, prefetches
from app.download.parallelism import Parallelism
from app.download.prefetch import busy_seconds
from app.download.range_sizes import length_if_alone, prefetch_choices, shard_of
from app.download.standalone_selector import next_in_order, next_ones
from app.swarm.client.peers import SILENT_SECONDS
from app.swarm.policy.bitfields import Bitfields
from app.swarm.policy.delays import Delays
from app.swarm.policy.download_rate import DownloadRate
from app.swarm.policy.failover import Failover, Failovers, holders_of, lease_coordinator, lease_name
from app.swarm.policy.owners import LiveMembers, Rendezvous
from app.swarm.policy.peer_selection import Ask, AskUpstream, PeerSelector, Postpone
from app.swarm.policy.ranking import FIRST_SHARE, Ranking
from app.swarm.policy.replies import PeerRole, Reply, ReplyKind
from app.swarm.policy.transfer_watch import CHECK_SECONDS, CHECK_SECONDS_MAX, RequestState, TransferWatch
from app.swarm.swarm import LEASES_AT_ONCE, LEASES_SECONDS
from bench.simulation.choices import Choices
from bench.simulation.flight import Flight, Holding, Request
from bench.simulation.interface import ClusterInterface
from bench.simulation.listener import Listener
from bench.simulation.names import Names
from bench.simulation.network import CHUNK_SIZE_BYTES, LATENCY_SECONDS, Downlink, SimulatedContent
from bench.simulation.processors import Process, Processors
from peerd_gossip import Member

CHUNKS_PER_KEY_RANGE = KEY_RANGE_BYTES // CHUNK_SIZE_BYTES


class Node:
    """One incarnation of a node."""

    def __init__(
        self,
        cluster: ClusterInterface,
        member: Member,
        members: Rendezvous,
        *,
        bytes_per_s: float,
        processors: Processors,
        rng: random.Random,
        holdings: dict[str, Holding] | None = None,
        choices: Choices,
    ) -> None:
        self.member = member
        self.alive = True
        self.without_power = False
        self.down = Downlink(bytes_per_s)
        self.holdings = {} if holdings is None else holdings
        self.bitfields = Bitfields(rng)
        self.ranking = Ranking(cluster.events.clock, rng)
        self.live_members = LiveMembers(member, members)
        self.knows_change = 0
        self.listener = Listener(
            member,
            self.holdings,
            cluster.events,
            bytes_per_s,
            self._progress,
            self._promise,
            self._fetch_for_others,
            lambda: self.ranking.link_share() or (FIRST_SHARE if self._flights else 1.0),
            choices,
        )
        self._choices = choices
        self._cluster = cluster
        self._events = cluster.events
        self._flights: dict[tuple[str, int], Flight] = {}
        self._is_checking = False
        self._process = Process(processors)
        self._delays = Delays(cluster.events.clock)
        self._download_rate = DownloadRate(cluster.events.clock)
        self._failovers = Failovers(cluster.events.clock, self._download_rate)
        self.names = Names(self, cluster, self._delays)
        self.requests = 0
        self.contacts: set[Node] = set()
        self._prefetches = 0
        self._prefetches_max = PREFETCHES
        self._queue: Queue[tuple[Holding, int]] = Queue()
        self._fetch_seconds = 0.0
        self._pulls = 0
        self._parallelism = Parallelism()
        self._for_upstream: Queue[Flight] = Queue()

    def __repr__(self) -> str:
        held = {name: holding.bits.bit_count() for name, holding in self.holdings.items()}
        return (
            f"<Node {self.member.name} {'alive' if self.alive else 'dead'} holds={held} flights={len(self._flights)}>"
        )

    # The client, which reads in order, and the prefetch

    def pull(self, content: SimulatedContent) -> None:
        """A client starts to read a blob from beginning to end."""
        holding = self.holdings.setdefault(content.name, Holding(content))
        self._pulls += 1
        holding.begun = self._pulls
        self._read(holding)
        for _ in range(PREFETCHES):
            self._work(holding)

    def _read(self, holding: Holding) -> None:
        if not self.alive:
            return
        lack = holding.content.every & ~holding.bits
        if not lack:
            self._cluster.pulled(self, holding.content)
            return
        first = (lack & -lack).bit_length() - 1
        self._join(holding, first, awaited=True).readers.append(partial(self._read, holding))

    def _work(self, holding: Holding, postponed: int = 0) -> None:
        """Fetch the next chunk. `postponed` is the number of consecutive chunks that were postponed."""
        if self.alive:
            share = (self.ranking.link_share() or FIRST_SHARE) if self._others(holding) else 1.0
            self._prefetches_max = prefetches(PREFETCHES, share)
            demand = Demand(awaited=False, file_order=holding.begun if self._choices.eldest else 0)
            self._queue.put((holding, postponed), demand, lambda: self._prefetches < self._prefetches_max)
            self._call_workers()

    def _call_workers(self) -> None:
        while self.alive and (waiting := self._queue.take()) is not None:
            self._prefetches += 1
            self._take(*waiting)

    def _take(self, holding: Holding, postponed: int) -> None:
        wanted = holding.content.every & ~(holding.bits | holding.pending)
        if not wanted:
            self._release()
            if (running := next((one for one in self._flights.values() if one.holding is holding), None)) is not None:
                running.waiters.append(lambda _landed: self._work(holding))
            return
        chunk = 0
        if self._choices.by_chance and (others := self._others(holding)):
            size = holding.content.chunks * CHUNK_SIZE_BYTES
            wanted = next_ones(wanted, 0, prefetch_choices(size, CHUNK_SIZE_BYTES, others=others, postponed=postponed))
            chunk = _piece_of(
                holding, self.bitfields.choose(holding.content.name, wanted, self.ranking.is_occupied)
            ).start
        flight = self._join(holding, next_in_order(wanted, chunk), awaited=False)
        flight.waiters.append(partial(self._worked, holding, postponed, self._events.now))

    def _worked(self, holding: Holding, postponed: int, began: float, landed: bool) -> None:
        if landed:
            self._fetch_seconds = self._events.now - began
            self._release()
            self._work(holding)
        else:
            pause = busy_seconds(postponed, self._fetch_seconds)
            self._events.after(pause, self._release)
            self._events.after(pause, self._work, holding, postponed + 1)

    def _release(self) -> None:
        self._prefetches -= 1
        self._call_workers()

    def _others(self, holding: Holding) -> int:
        return self.bitfields.crowd(holding.content.name, holding.content.every, "image", self._events.now)

    def _fetch_for_others(self, content: SimulatedContent, chunk: int) -> None:
        """Fetch a chunk as its home, if leases are disabled.

        It is not postponed, although no client here waits for it.
        """
        self._join(self.holdings.setdefault(content.name, Holding(content)), chunk, awaited=True)

    # Fetching

    def _join(self, holding: Holding, chunk: int, *, awaited: bool) -> Flight:
        name = holding.content.name
        flight = self._flights.get((name, chunk))
        if flight is not None:
            self._urge(flight, awaited=awaited)
            return flight
        length = length_if_alone(holding.content.chunks * CHUNK_SIZE_BYTES, CHUNK_SIZE_BYTES, may_expire=False)
        stop = chunk + 1
        if self._others(holding):
            length = min(length, _piece_of(holding, chunk).stop - chunk)
        while stop < min(chunk + length, holding.content.chunks) and not (holding.bits | holding.pending) >> stop & 1:
            stop += 1
        flight = Flight(
            holding, chunk, stop, Demand(awaited), is_probe=bool(self.live_members.cells) and not holding.bits
        )
        flight.selector = PeerSelector(
            _ClusterView(self, self._cluster, name),
            chunk,
            self._cluster.hash_of(name, _piece_of(holding, chunk).start),
            awaited=lambda: flight.demand.awaited,
            others=lambda: self._others(holding),
            is_occupied=self.ranking.is_occupied,
            timeout_min=self._delays.timeout,
        )
        for planned in range(chunk, stop):
            self._flights[name, planned] = flight
            holding.pending |= 1 << planned
        # Start it later, so that the caller can add its waiter first.
        self._events.after(0.0, self._take_step, flight)
        return flight

    def _urge(self, flight: Flight, *, awaited: bool) -> None:
        if awaited and not flight.demand.awaited:
            flight.demand.awaited = True
            self._call()

    def _promise(self, request: Request) -> Flight | None:
        """Return the run that another node may wait for."""
        chunk = request.flight.chunk
        flight = self._flights.get((request.flight.holding.content.name, chunk))
        if flight is None or not (chunk == flight.chunk or flight.is_in_progress):
            return None
        is_holder = self.listener.lease_holder(flight.holding.content.name, chunk) == request.asker.member.name
        may_be_cycle = request.role is PeerRole.OWNER and (is_holder or bool(request.without))
        if may_be_cycle and not (flight.is_at_upstream or flight.is_in_progress):
            return None
        flight.demand.has_raised_priority = True
        self._urge(flight, awaited=request.is_awaited)
        return flight

    def _keep_to_piece(self, flight: Flight) -> None:
        if (stop := _piece_of(flight.holding, flight.chunk).stop) < flight.stop and self._others(flight.holding):
            self._shorten(flight, stop)

    def _shorten(self, flight: Flight, stop: int) -> None:
        while flight.stop > stop:
            flight.stop -= 1
            del self._flights[flight.holding.content.name, flight.stop]
            flight.holding.pending &= ~(1 << flight.stop)

    def _take_step(self, flight: Flight) -> None:
        if not self.alive or flight.selector is None:
            return
        flight.failover = self._failover_for(flight)
        step = flight.selector.next() if flight.failover is None else AskUpstream()
        if isinstance(step, Postpone):
            self._end(flight, False)
        elif isinstance(step, Ask):
            self._events.after(step.delay, self._ask, flight, step)
        else:
            flight.is_at_upstream = True
            self._for_upstream.put(flight, flight.demand, partial(self._upstream_has_room, flight))
            self._call()

    def _upstream_has_room(self, flight: Flight) -> bool:
        return (
            flight.demand.awaited
            or not self._choices.window
            or self._parallelism.has_room(self._others(flight.holding))
        )

    def _call(self) -> None:
        while (flight := self._for_upstream.take()) is not None:
            self._parallelism.begin(self._events.now)
            self._keep_to_piece(flight)
            if flight.failover is not None:
                self._take_failover(flight, flight.failover)
                continue
            if flight.is_probe:
                self._shorten(flight, _piece_of(flight.holding, flight.chunk).stop)
            self._lease(flight, flight.chunk + 1)

    def _lease(self, flight: Flight, start: int) -> None:
        """Get the leases for the further chunks of a run, like `Swarm._lease`, and then ask upstream."""
        chunks = range(start, flight.stop)
        shards = [list(shard) for _, shard in groupby(chunks, partial(_piece_of, flight.holding))][:LEASES_AT_ONCE]
        if not shards:
            self._ask_upstream(flight)
            return

        def go_on(asking: asyncio.Future[list[int]]) -> None:
            refused = (stop for shard, stop in zip(shards, asking.result(), strict=True) if stop <= shard[-1])
            self._shorten(flight, next(refused, flight.stop))
            if self.alive:
                self._lease(flight, shards[-1][-1] + 1)

        asyncio.gather(*(self._lease_shard(flight, one[0], one[-1] + 1) for one in shards)).add_done_callback(go_on)

    async def _lease_shard(self, flight: Flight, start: int, stop: int) -> int:
        name = flight.holding.content.name
        shard = _piece_of(flight.holding, start)
        owners = self.live_members.owners(self._cluster.hash_of(name, shard.start), without=self.ranking.failing())
        with suppress(TimeoutError):
            async with asyncio.timeout(LEASES_SECONDS):
                for owner in (self._cluster.node(owner.name) for owner in owners if stop > start):
                    if owner is not self:
                        self._cluster.asked()
                        self.send(owner, (arrived := asyncio.Event()).set)
                        await arrived.wait()
                    stop = next((one for one in range(start, stop) if not owner._grants(name, one, self)), stop)
                    if owner is not self and owner.alive and name in owner.holdings and self._choices.bit_fields:
                        self.bitfields.learn(name, owner.member.name, owner.holdings[name].bits)
                    await asyncio.sleep(math.inf if owner.without_power else LATENCY_SECONDS)
                return stop
        return start

    def _grants(self, name: str, chunk: int, asker: Node) -> bool:
        if asker is self:
            return self.listener.lease_holder(name, chunk) is None
        holding = self.holdings.get(name)
        own = self._flights.get((name, chunk))
        is_here = (own and (own.chunk == chunk or own.is_in_progress)) or (holding and holding.bits >> chunk & 1)
        return self.alive and not is_here and self.listener.grants(name, chunk, asker.member)

    def _ask_upstream(self, flight: Flight) -> None:
        arrived = partial(self._process.after_chunk, self._from_upstream, flight)
        flight.from_upstream = self._cluster.upstream.send(
            flight.holding.content.name, flight.chunk, self.member.name, self.down, arrived
        )

    def _from_upstream(self, flight: Flight) -> None:
        if not self.alive:
            return
        self._cluster.upstream.ended(flight.holding.content.name, flight.chunk, self.member.name)
        self._cluster.carried(None, self.member)
        self._parallelism.received(CHUNK_SIZE_BYTES, self._events.now)
        if flight.failover is not None:
            flight.failover.count(CHUNK_SIZE_BYTES)
        if self._land(flight, goes_on=True):
            self._ask_upstream(flight)
        else:
            self._parallelism.end(self._events.now)
        self._call()

    def _land(self, flight: Flight, *, goes_on: bool) -> bool:
        """Cache the current chunk. Returns whether the run continues, which needs a source that `goes_on`."""
        holding = flight.holding
        content = flight.holding.content
        key_range = flight.chunk // CHUNKS_PER_KEY_RANGE
        if not holding.bits >> key_range * CHUNKS_PER_KEY_RANGE & ((1 << CHUNKS_PER_KEY_RANGE) - 1):
            self._cluster.advertise(self, f"{content.name}#{key_range}")
        holding.bits |= 1 << flight.chunk
        self._cluster.landed(content.name, flight.chunk)
        if holding.bits == content.every:
            self._cluster.advertise(self, content.name)
        del self._flights[content.name, flight.chunk]
        holding.pending &= ~(1 << flight.chunk)
        flight.chunk += 1
        if goes_on and flight.chunk < flight.stop:
            self._wake(flight)
            return True
        self._end(flight, True)
        return False

    def _end(self, flight: Flight, landed: bool) -> None:
        self._shorten(flight, flight.chunk)
        flight.selector = None
        self._wake(flight)
        for waiter in flight.waiters:
            waiter(landed)

    def _wake(self, flight: Flight) -> None:
        readers = flight.readers
        flight.readers = []
        for reader in readers:
            self._events.after(0.0, reader)

    def _progress(self, holding: Holding) -> int:
        """Return a number of bytes that grows while any chunk of the blob is arriving."""
        in_flight = sum(flight.received(self._events.now) for flight in self._runs() if flight.holding is holding)
        return holding.bits.bit_count() * CHUNK_SIZE_BYTES + in_flight

    def _runs(self) -> list[Flight]:
        return list(dict.fromkeys(self._flights.values()))

    # Detours, as in `app/swarm/failover.py`. Here, a run is judged only at its end.

    def _failover_for(self, flight: Flight) -> Failover | None:
        name = flight.holding.content.name
        return self._failovers.for_chunk(_ClusterView(self, self._cluster, name), name, flight.chunk)

    def _take_failover(self, flight: Flight, failover: Failover) -> None:
        began = self._events.now
        before = failover.received

        def end(_landed: bool) -> None:
            failover.judge(failover.received - before, self._events.now - began)
            failover.end()

        failover.begin()
        flight.waiters.append(end)
        self._ask_upstream(flight)

    def _leaves_for_failover(self, request: Request) -> bool:
        flight = request.flight
        content = flight.holding.content
        if not self._choices.failovers or request.server.holdings[content.name].bits != content.every:
            return False
        is_in_crowd = self._others(flight.holding) > 0
        self._download_rate.sending(
            request.server.member.name, is_hindered=is_in_crowd and self._delays.are_most_late()
        )
        if (failover := self._failover_for(flight)) is not None:
            return failover.leave_peer(self._events.now)
        view = _ClusterView(self, self._cluster, content.name)
        missing_bytes = (content.chunks - flight.holding.bits.bit_count()) * CHUNK_SIZE_BYTES
        holders = partial(holders_of, view, flight.chunk)
        if failover := self._failovers.propose(
            "upstream", content.name, holders, missing_bytes, is_in_crowd=is_in_crowd
        ):
            owner = self._cluster.node(lease_coordinator(view, content.name, flight.chunk).name)
            self.send(owner, partial(self._ask_for_failover, owner, content, failover))
        return False

    def _ask_for_failover(self, owner: Node, content: SimulatedContent, failover: Failover) -> None:
        if not owner.alive:
            return
        lease = self._failovers.lease(content.name)
        name = lease_name(content.name)
        same_zone = owner.member.zone == self.member.zone
        reply = owner.listener.leases.ask(name, 0, self.member.name, same_zone=same_zone, without=lease.without)
        if not reply.alternates:
            lease.granted(failover, self._events.now)
        elif (other := self._cluster.node(reply.alternates[0])).alive:
            bits = other.holdings[content.name].bits
            self.bitfields.learn(content.name, other.member.name, bits)
            lease.held_by(other.member.name, content.chunks - bits.bit_count(), self._events.now)
        else:
            lease.held_by(other.member.name, None, self._events.now)

    def _count(self, request: Request) -> None:
        received = request.received(self._events.now)
        self._download_rate.received(received - request.counted)
        request.counted = received

    # Requests to other nodes

    def _ask(self, flight: Flight, step: Ask) -> None:
        if self.alive and flight.selector is not None:
            without = flight.selector.without() if step.role is PeerRole.OWNER else frozenset()
            self._keep_to_piece(flight)
            self._cluster.asked()
            request = self._begin(flight, self._cluster.node(step.member), step.role, without)
            if request.server.without_power and request.server not in self.contacts:
                self._events.after(self.connect_in_vain(request.server), self.hear, request, ReplyKind.FAILED)
            else:
                self.send(request.server, partial(request.server._serve, request))

    def connect_in_vain(self, server: Node) -> float:
        """Return how long this node waits for a machine without power."""
        seconds = self._delays.connect_seconds(server.member.name)
        self._events.after(seconds, self._delays.connected, server.member.name, seconds)
        return seconds

    def send(self, server: Node, serve: Callable[[], None]) -> None:
        """Call `serve` when a request has reached the other node, and both have spent its CPU time."""
        server.requests += 1
        if server in self.contacts:
            self._process.after_request(self._events.after, LATENCY_SECONDS, server._process.after_request, serve)
        else:  # TCP and TLS take one round trip each.
            self.contacts.add(server)
            self._delays.connected(server.member.name, 2 * LATENCY_SECONDS)
            travel = partial(self._events.after, 5 * LATENCY_SECONDS, server._process.after_first_request, serve)
            self._process.after_request(self._process.after_handshake, travel)

    def _begin(self, flight: Flight, server: Node, role: PeerRole, without: frozenset[str] = frozenset()) -> Request:
        response_seconds = self.ranking.response_seconds(server.member)
        if flight.selector is not None:
            response_seconds = min(response_seconds, flight.selector.deadline.seconds_for(server.member.name))
        watch = TransferWatch(
            CHUNK_SIZE_BYTES, self.ranking.usual_seconds(CHUNK_SIZE_BYTES), self._events.now, response_seconds
        )
        request = Request(self, server, flight, role, self._events.now, without, watch)
        flight.request = request
        request.is_awaited = flight.demand.awaited
        self.ranking.begin(server.member)
        if not self._is_checking:
            self._is_checking = True
            self._events.after(CHECK_SECONDS, self._check_requests)
        return request

    def _check_requests(self) -> None:
        """Check all running requests in one event; see `MemberCandidate`, which checks each request separately."""
        self._is_checking = self.alive and bool(self._flights)
        if self._is_checking:
            for flight in self._runs():
                if flight.request is not None:
                    self._judge(flight.request)
            self._events.after(CHECK_SECONDS, self._check_requests)

    def _judge(self, request: Request) -> None:
        flight = request.flight
        received = request.received(self._events.now) or None  # The headers of a response arrive with its first piece.
        held = request.wait_seconds if received is None else 0.0
        self._count(request)
        if received == CHUNK_SIZE_BYTES and request.server.alive:  # It waits for this node's processors.
            return
        if received and request.watch.waited >= CHECK_SECONDS_MAX:
            self._delays.sending(request.server.member.name, request.watch.waited * CHUNK_SIZE_BYTES / received)
            if self._leaves_for_failover(request):
                self._is_over(request)
                self._go_on(request, Reply(ReplyKind.BUSY))
                return
        match request.watch.check(received, self._events.now, self._delays.timeout(), held):
            case RequestState.STALLED:
                self.ranking.silent(request.server.member)
                self.hear(request, ReplyKind.FAILED)
            case RequestState.SLOW:
                self.ranking.lags(request.server.member, request.received(self._events.now), request.watch.waited)
                selector = flight.selector if self._choices.leaving else None
                if selector is not None and (other := selector.instead_of(request.server.member.name)) is not None:
                    self._cluster.left()
                    self._is_over(request)
                    self._go_on(request, Reply(ReplyKind.BUSY, [other], silent_seconds=request.watch.silent))
            case RequestState.ON_TIME:
                pass

    def hear(
        self,
        request: Request,
        answer: ReplyKind,
        alternates: Sequence[str] = (),
        bits: int | None = None,
        received: int = 0,
    ) -> None:
        """Process a response without the chunk, or a failure."""
        if request.done:
            return
        self._is_over(request)
        member = request.server.member
        flight = request.flight
        name = flight.holding.content.name
        if answer is ReplyKind.FAILED:
            if self._events.now - request.sent_at >= SILENT_SECONDS:
                self.ranking.silent(member)
            else:
                self.ranking.failed(member)
            self.bitfields.forget(name, member.name)
            reply = Reply(answer, silent_seconds=request.watch.silent)
        else:
            self._delays.add(self._events.now - request.sent_at - request.held_seconds)
            self.ranking.served(member)
            if bits is not None:
                self.bitfields.learn(name, member.name, bits)
            elif answer is ReplyKind.LACKS:
                self.ranking.record_lack(member, name)
            reply = Reply(answer, alternates, received, request.held_seconds)
        self._go_on(request, reply)

    def _go_on(self, request: Request, reply: Reply) -> None:
        flight = request.flight
        if flight.selector is not None and flight.chunk > flight.selector.chunk:  # It succeeded with its first chunk.
            self._end(flight, True)
        elif flight.selector is not None:
            flight.selector.answered(request.server.member.name, reply)
            self._take_step(flight)

    def _is_over(self, request: Request) -> None:
        self._count(request)
        request.done = True
        request.flight.request = None
        request.server.listener.forget(request)
        self.ranking.end(request.server.member)

    def arrive(self, request: Request, bits: int | None) -> None:
        """The last byte of a chunk has arrived."""
        self._process.after_chunk(self._received, request, bits)

    def _received(self, request: Request, bits: int | None) -> None:
        if request.done or not self.alive:
            return
        self._is_over(request)
        server = request.server
        flight = request.flight
        self.ranking.served(server.member)
        self.ranking.sent(server.member, CHUNK_SIZE_BYTES, self._events.now - request.sent_at - request.held_seconds)
        self.bitfields.learn(flight.holding.content.name, server.member.name, bits or 0)
        self._cluster.carried(server.member, self.member)
        # Like a node that has declined requests, the sender ends a run with its piece.
        has_more = (bits or 0) >> flight.chunk + 1 & 1 and flight.chunk + 1 in _piece_of(flight.holding, flight.chunk)
        is_near = server.member.zone == self.member.zone
        if self._land(flight, goes_on=bool(has_more and is_near)):
            server._serve(self._begin(flight, server, PeerRole.HOLDER))

    def _serve(self, request: Request) -> None:
        if self.alive:
            theirs = request.flight.holding
            if (mine := self.holdings.get(theirs.content.name)) is not None and mine.pending:
                self.bitfields.learn(theirs.content.name, request.asker.member.name, theirs.bits)
            self.listener.receive(request)
        elif not self.without_power:  # Its machine refuses the connection.
            self._events.after(LATENCY_SECONDS, request.asker.hear, request, ReplyKind.FAILED)

    # Failure

    def die(self, *, without_power: bool) -> None:
        """Stop the node: if only the process is killed, requests are refused at once.

        Without power, they get no response.
        """
        self.alive = False
        self.without_power = without_power
        self.down.dead = True
        for name, chunk in self._flights:
            self._cluster.upstream.ended(name, chunk, self.member.name)
        self.listener.close(without_power=without_power)
        for holding in self.holdings.values():
            holding.pending = 0


_cached_piece_of = cache(shard_of)


def _piece_of(holding: Holding, chunk: int) -> range:
    return _cached_piece_of(chunk, holding.content.chunks * CHUNK_SIZE_BYTES, CHUNK_SIZE_BYTES)


@dataclass(frozen=True, slots=True)
class _ClusterView:
    """The `ClusterView` of a simulated node; corresponds to `swarm.py` on a real node."""

    node: Node
    cluster: ClusterInterface
    content: str

    def live_members(self) -> LiveMembers:
        return self.node.live_members

    def failing(self) -> frozenset[str]:
        return self.node.ranking.failing()

    def known_holders(self, chunk: int) -> Iterable[str]:
        return self.node.bitfields.holders(self.content, chunk)

    def whole_holders(self, chunk: int) -> Iterator[str]:
        return self._holders(chunk, self.content)

    def near_holders(self, chunk: int) -> Iterator[str]:
        return self._holders(chunk, f"{self.content}#{chunk // CHUNKS_PER_KEY_RANGE}")

    def keepers(self) -> list[str]:
        return []

    def lease_holder(self, chunk: int) -> str | None:
        return self.node.listener.lease_holder(self.content, chunk)

    def in_order(self, members: Iterable[str], *, across: bool) -> list[str]:
        found = map(self.cluster.member, members)
        order = self.node.ranking.order(found, self.content, zone=self.node.member.zone, across=across)
        return [member.name for member in order]

    def _holders(self, chunk: int, key: str) -> Iterator[str]:
        me = self.node.member.name
        lacking = self.node.bitfields.lacking(self.content, chunk)
        for name in self.cluster.holders(key):
            if name != me and name not in lacking:
                yield name
