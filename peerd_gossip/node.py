"""`Gossip`, the library's main class, which connects the membership engine, replication and the transport."""

import asyncio
import dataclasses
import logging
import math
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from peerd_gossip._tasks import owned_tasks, sleep_until_set
from peerd_gossip.filters.index import FilterIndex, OnChange
from peerd_gossip.formats import MemberId
from peerd_gossip.limits import Limits
from peerd_gossip.member import Member, MembershipEvent, MemberState, join_address, split_address
from peerd_gossip.membership.interface import Discovery, Membership
from peerd_gossip.replication.messages import Greeting, Message
from peerd_gossip.replication.messages import Roster as RosterMessage
from peerd_gossip.replication.replicator import Replica
from peerd_gossip.replication.store import FilterStore
from peerd_gossip.roster import Roster
from peerd_gossip.transport.grpc_transport import GrpcTransport
from peerd_gossip.transport.tls import TlsFiles

log = logging.getLogger(__name__)

WATCH_QUEUE_MAX = 10_000
LEAVE_S_MAX = 1.5  # How long a leaving member may take to send its farewells.
PURGE_S = 60.0
FILTER_S = 2.0
"""How many seconds callers should wait for missing Bloom filters, counted from the last arrival of a member or filter.

A filter that takes longer probably belongs to a member that is dead or unreachable. The time is enough for Serf to
announce a new member (one second among a thousand members), and for several attempts to fetch its filter.
"""
NAMED_MAX = 20
"""The maximum number of simultaneous membership changes that get a log line each. More changes get one summary line.
Otherwise 3,000 starting nodes would together log nine million lines."""


@dataclass(frozen=True, slots=True)
class GossipConfig:
    """Configuration of a node.

    `bind` is the address of the gossip listener, `host:port`; port 0 selects a free port. If the port in
    `me.gossip_addr` is 0, it is replaced by the port that was bound. Without `tls` members do not authenticate each
    other, which is only safe on loopback.
    """

    me: Member
    bind: str
    tls: TlsFiles | None = None
    fp_rate: float = 0.01
    """The false-positive rate for which this member's filter is sized, from 0.0001 to 0.1. Dividing the rate by ten
    requires 1.5 to 1.7 times as many bits per key."""
    interval_s: float | None = None
    """Overrides `limits.interval_s`, the seconds between two rounds in which changes of filters are sent."""
    members_max: int = 5000
    index_bytes_max: int = 512 << 20
    limits: Limits = field(default_factory=Limits)


@dataclass(frozen=True, slots=True)
class GossipStatistics:
    """Counters since the start, and the current state."""

    bytes_sent: int
    bytes_received: int
    deltas_sent: int
    deltas_received: int
    filters_sent: int
    filters_received: int
    frames_dropped: int
    """Number of messages that were dropped because a member was unreachable or its send queue was full. The regular
    comparison of filter versions repairs the loss."""
    refused: dict[str, int]
    """Number of filters, messages and members that this node has refused, by reason."""
    index_keys: int
    """The total number of keys of all members, including this one, as the members report it."""
    index_bytes: int
    members: dict[MemberState, int]
    """Number of known members in each state, including this member."""
    missing: int
    """Number of live members whose filter has not arrived yet."""
    exchanged_with: frozenset[str]
    """Names of live members whose filter has arrived."""


class Gossip:
    """A running member of the cluster, which advertises keys and finds their holders. `Gossip.running` creates it."""

    def __init__(
        self, config: GossipConfig, membership: Membership, clock: Callable[[], float], rng: random.Random
    ) -> None:
        self._membership = membership
        self._discovery = membership if isinstance(membership, Discovery) else None
        self._clock = clock
        self._transport = GrpcTransport(self, config.tls)
        self._index = FilterIndex(bytes_max=config.index_bytes_max)
        self._roster = Roster(config.me, members_max=config.members_max)
        limits = config.limits
        store = FilterStore(config.me.id, self._index)
        if config.interval_s is not None:
            limits = dataclasses.replace(limits, interval_s=config.interval_s)
        self._replica = Replica(config.me.id, store=store, now=clock(), rng=rng, limits=limits, fp_rate=config.fp_rate)
        self._refused: Counter[str] = Counter()  # filters, by reason
        self._watchers: set[asyncio.Queue[MembershipEvent]] = set()
        self._wake = asyncio.Event()
        self._changes: list[MembershipEvent] = []  # not yet passed to replication or logged
        self._filters_due_until = clock()
        self._left = False
        self._is_displaced = False

    @classmethod
    @asynccontextmanager
    async def running(
        cls,
        config: GossipConfig,
        membership: Membership,
        *,
        clock: Callable[[], float] = time.monotonic,
        rng: random.Random | None = None,
    ) -> AsyncIterator[Gossip]:
        """Run a member within this block. At its end, the member stops without telling the others; see `leave`.

        Raises:
            GossipUnavailable: the gossip listener cannot start.
            MembershipError: the membership engine cannot start.
        """
        gossip = cls(config, membership, clock, rng or random.Random())  # noqa: S311  no secret depends on it
        async with gossip._transport.running(config.bind, gossip._bound), owned_tasks() as tasks:
            tasks.start(gossip._drive(), name="gossip")
            async with membership.running(gossip.me, gossip._transport, gossip._report):
                yield gossip

    @property
    def me(self) -> Member:
        """This member, with the port to which its gossip listener is bound."""
        return self._roster.me

    @property
    def informed_at(self) -> float:
        """The time until which a caller should wait before relying on `holders`, which may be incomplete until then.

        The time is in the future during the first search for members, and while the filters of live members are
        arriving. After that, it is minus infinity. It may change whenever a member or a filter arrives. The clock is
        the one that was passed to `running`.
        """
        self._apply_changes()
        searching_until = -math.inf if self._discovery is None else self._discovery.searching_until
        return max(searching_until, self._filters_due_until if self._replica.missing else -math.inf)

    @property
    def is_alone(self) -> bool:
        """Whether no other member is alive, although the addresses to join have been resolved and searched."""
        return (self._discovery is None or self._discovery.has_searched_list) and not self._roster.live()

    def expect_member(self, name: str) -> None:
        """Start looking for the member `name`. Call this when an unknown node contacts the application."""
        if self._discovery is not None:
            self._discovery.expect_member(name)

    def advertise(self, keys: Iterable[int]) -> None:
        """Add keys that this member holds. This does no I/O; a background task announces the change."""
        self._replica.publisher.advertise(keys)
        self._wake.set()

    def withdraw(self, keys: Iterable[int]) -> None:
        """Remove keys that this member no longer holds. This does no I/O; a background task announces the change."""
        self._replica.publisher.withdraw(keys)
        self._wake.set()

    def holders(self, key: int) -> list[Member]:
        """Return the other live members that may hold the key, in no particular order.

        This reads only memory, and takes microseconds.
        """
        found = (self._roster.by_id(member) for member in self._index.holders(key))
        return [member for member in found if member is not None]

    def follow_holders(self, on_change: OnChange) -> None:
        """Call `on_change` whenever the result of `holders` may have changed, other than by a false positive.

        The callback receives the keys that a member has added or withdrawn. It receives None if any key may be
        affected, as when a member joins or fails. It must return quickly, and replaces any earlier callback.
        """
        self._index.on_change = on_change

    def members(self) -> list[tuple[Member, MemberState]]:
        """Return all known members with their state, including this one and those that failed or left recently."""
        return self._roster.members()

    def keys_held_by(self, member: Member) -> int:
        """Return how many keys the member says it holds, or 0 if this node does not have its filter."""
        if member.id == self.me.id:
            return len(self._replica.publisher.keys)
        bloom = self._index.bloom(member.id)
        return bloom.keys if bloom is not None else 0

    def filter_version(self, member: Member) -> str | None:
        """Return the version of the member's filter as a string that can be compared between nodes.

        Return None if the filter has not arrived yet, or if `member` is this member and has unpublished changes.
        """
        stamp = self._replica.versions.get(member.id)
        if stamp is None or (member.id == self.me.id and self._replica.publisher.pending):
            return None
        return f"{member.life}.{stamp.epoch}.{stamp.version}"

    def member(self, name: str) -> Member | None:
        """Return the latest incarnation of the member with this name, alive or not. None if the name is unknown."""
        return self._roster.get(name)

    async def round_trips(self) -> Mapping[str, float]:
        """Return the round-trip times to members in seconds, by name, if the engine measures them.

        May take a few seconds.
        """
        return await self._membership.round_trips()

    async def watch(self) -> AsyncIterator[MembershipEvent]:
        """Yield membership events. Members that are already alive come first, as if they had just joined.

        A consumer that falls 10,000 events behind loses the oldest ones; `members` returns the current state.
        """
        queue: asyncio.Queue[MembershipEvent] = asyncio.Queue(WATCH_QUEUE_MAX)
        for member, state in self._roster.members()[1:]:
            if state is MemberState.ALIVE and not queue.full():
                queue.put_nowait(MembershipEvent(member, state))
        self._watchers.add(queue)
        try:
            while True:
                yield await queue.get()
        finally:
            self._watchers.discard(queue)

    def statistics(self) -> GossipStatistics:
        """Return counters and the current state."""
        replication = self._replica.counters
        transport = self._transport.counters
        states = [state for _, state in self._roster.members()]
        refused = self._refused + transport.refused + Counter(member=self._roster.refused)
        exchanged = (self._roster.by_id(stamp.member) for stamp in self._replica.versions)
        return GossipStatistics(
            bytes_sent=transport.bytes_sent,
            bytes_received=transport.bytes_received,
            deltas_sent=replication.deltas_sent,
            deltas_received=replication.deltas_received,
            filters_sent=replication.filters_sent,
            filters_received=replication.filters_received,
            frames_dropped=transport.frames_dropped,
            refused=dict(refused),
            index_keys=self._index.keys + len(self._replica.publisher.keys),
            index_bytes=self._index.bytes_used,
            members={state: states.count(state) for state in MemberState},
            missing=self._replica.missing,
            exchanged_with=frozenset(member.name for member in exchanged if member is not None),
        )

    async def leave(self) -> None:
        """Tell the other members that this member leaves, so that they remove it from their index at once.

        No changes of keys are sent afterwards, but members that have not been told yet may still send requests. The
        call usually ends within three seconds. It takes at most the membership engine's timeout for leaving, plus
        LEAVE_S_MAX.
        """
        if self._left:
            return
        self._left = True
        self._replica.leave()
        self._wake.set()
        await self._membership.leave()
        try:
            async with asyncio.timeout(LEAVE_S_MAX):
                await asyncio.sleep(0)  # Let `_drive` queue the farewells.
                await self._transport.finish()
        except TimeoutError:
            log.info("could not tell all members that this node leaves; they will notice")

    # Callbacks of the transport (grpc_transport.MessageHandler)

    def on_message(self, message: Message, sender: MemberId) -> None:
        """Pass a member's message to the `Replica`, which updates this node's copies of the filters."""
        if (member := self._roster.by_id(sender)) is not None:
            self._membership.is_still_here(member)
        self._apply_changes()
        self._replica.receive(message, sender, now=self._clock())
        self._wake.set()

    def on_greeting(self, greeting: Greeting) -> RosterMessage:
        """Record that a node is present or is leaving, and return all known members, with this member first."""
        if greeting.leaving:
            self._report(greeting.member, MemberState.LEFT, final=True)
        else:
            self._membership.heard_from(greeting.member)
        members = self._roster.members()
        return tuple(members if not self._left else [(self.me, MemberState.LEFT), *members[1:]])

    def on_hello(self, member: Member) -> None:
        """Tell the membership engine about a member that has opened a stream."""
        self._membership.heard_from(member)

    # The driver

    def _bound(self, port: int) -> Member:
        """Return this member, after replacing port 0 in its gossip address with the port that was bound."""
        host, configured_port = split_address(self.me.gossip_addr)
        if configured_port == 0:
            self._roster.me = dataclasses.replace(self.me, gossip_addr=join_address(host, port))
        return self.me

    async def _drive(self) -> None:
        """Run the main loop: send the messages that are due, handle events, and wait for a deadline or a change."""
        purge_at = self._clock() + PURGE_S
        due_at = math.inf
        while True:
            self._wake.clear()
            self._apply_changes()
            now = self._clock()
            for target, message in self._replica.messages_to_send(now=now, late_s=now - due_at):
                member = self._roster.by_id(target)
                if member is not None:
                    self._transport.send(member, message)
            self._handle_events()
            if now >= purge_at:
                self._roster.purge(now=now)
                purge_at = now + PURGE_S
            due_at = max(self._replica.next_deadline(), self._clock() + 0.001)
            await sleep_until_set(self._wake, due_at - self._clock())

    def _handle_events(self) -> None:
        for event in self._replica.events():
            member = self._roster.by_id(event.member)
            name = member.name if member else f"{event.member:016x}"
            if event.kind == "learned":
                log.debug("received the filter of %s", name)
                self._filters_due_until = self._clock() + FILTER_S
            elif event.kind == "refused":
                self._refused[event.reason] += 1
                log.warning(
                    "ignoring the filter of %s (%s): it gets no requests until it sends a new filter",
                    name,
                    event.reason,
                )
            elif member is not None:
                self._report(member, MemberState.LEFT, final=True)

    def _report(self, member: Member, state: MemberState, *, final: bool = False) -> None:
        """Record a member's state, which the membership engine or the member itself has reported.

        `final` says that the member has announced its departure, so that this incarnation will not return.
        """
        if member.name == self.me.name and member.life > self.me.life and state is MemberState.ALIVE:
            self._note_namesake(member)
        events = self._roster.report(member, state, now=self._clock(), final=final)
        if not events:
            return
        for event in events:
            if event.state is MemberState.ALIVE:
                self._filters_due_until = self._clock() + FILTER_S
            else:
                self._transport.disconnect(event.member.id)
            if event.state is MemberState.LEFT:
                self._transport.expect_silence(event.member)
            if final or self._roster.get(event.member.name) != event.member:
                self._replica.forget(event.member.id)  # this incarnation has ended
            for queue in self._watchers:
                if queue.full():
                    queue.get_nowait()
                queue.put_nowait(event)
        self._changes.extend(events)
        self._index.on_change(None)  # `holders` returns only live members.
        self._wake.set()

    def _note_namesake(self, member: Member) -> None:
        """Warn once that another node has this node's name, and has started later.

        A node on the same host causes no warning, because it is probably the process that replaces this process.
        """
        host, _ = split_address(member.gossip_addr)
        if not self._is_displaced and host != split_address(self.me.gossip_addr)[0]:
            self._is_displaced = True
            log.warning(
                "the node at %s is also named %s and started later, so others ignore this node: give each its own name",
                host,
                member.name,
            )

    def _apply_changes(self) -> None:
        """Tell the `Replica` which members are alive after the collected membership changes, and log the changes.

        Changes are collected first, because the `Replica` processes the whole member list for each call.
        """
        if self._changes:
            changes, self._changes = self._changes, []
            _log_changes(changes)
            self._replica.members_changed(self._roster.live(), now=self._clock())


def _log_changes(changes: Sequence[MembershipEvent]) -> None:
    many = len(changes) > NAMED_MAX
    for event in changes:
        member = event.member
        state = event.state.value
        log.log(logging.DEBUG if many else logging.INFO, "member %s at %s: %s", member.name, member.gossip_addr, state)
    if many:
        states = Counter(event.state.value for event in changes)
        log.info(
            "%d members at once: %s", len(changes), ", ".join(f"{count} {state}" for state, count in states.items())
        )
