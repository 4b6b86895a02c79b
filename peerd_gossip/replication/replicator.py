"""Replicates Bloom filters between members: decides what to send to whom, and when.

It does no I/O; clock and randomness are arguments.

Changes spread as rumours, and a regular comparison finds what rumours missed:

* **Rumours.** A member sends each change to a few partners, a few times, and members for which it is new do the same.
  After a few rounds nearly every member has it ("rumor mongering", Demers et al., "Epidemic algorithms for replicated
  database maintenance", 1987, section 1.4). A member sends a change at once if it has sent none recently. Otherwise it
  collects changes until its next round.
* **Push/pull.** At an interval, a member compares versions with one of a few others, which change over time
  (anti-entropy, section 1.3 there): it sends a DigestMessage, receives Versions for the buckets that differ, and then
  each side requests or receives what it lacks. This repairs lost rumours, and gives a new member all filters.

A filter with a given epoch and version is the same on every member, so versions alone show what is missing. Deltas are
applied in order. If a delta arrives early, it is stored, and the deltas before it are requested unless they arrive
soon. This module handles versions only; store.py has the contents of the filters.
"""

import random
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Literal, NamedTuple, assert_never

from cachetools import FIFOCache

from peerd_gossip.formats import MemberId
from peerd_gossip.limits import Limits
from peerd_gossip.replication.messages import (
    Answer,
    Delta,
    DigestMessage,
    FilterImage,
    Message,
    Rumours,
    Stamp,
    Versions,
    Want,
    keys_of,
)
from peerd_gossip.replication.publisher import Publisher
from peerd_gossip.replication.rumours import Partners, RumourQueue
from peerd_gossip.replication.store import Store
from peerd_gossip.replication.versions import VersionVector

UNANSWERED_MAX = 256


class ReplicationEvent(NamedTuple):
    """A change that replication reports about a member.

    `learned` means that the member's whole filter has arrived, `refused` that its filter is ignored for `reason`, and
    `departed` that the member has announced that it leaves.
    """

    kind: Literal["learned", "refused", "departed"]
    member: MemberId
    reason: str = ""


@dataclass(slots=True)
class Counters:
    """The numbers of deltas and filters that were sent and received.

    `from_unknown` counts the messages that were dropped because their sender was not a live member, or because they
    arrived after `leave`.
    """

    deltas_sent: int = 0
    deltas_received: int = 0
    filters_sent: int = 0
    filters_received: int = 0
    from_unknown: int = 0


class Replica:
    """The replication state of one member, as a state machine without I/O.

    The caller reports messages and membership changes, sends what `messages_to_send` returns, and calls that method
    again by `next_deadline`.

    Attributes:
        publisher: this member's keys. Changes of the keys are sent to other members in the next round of gossip.
        versions: the current version of every known filter. Callers must not change this object.
    """

    def __init__(
        self,
        me: MemberId,
        *,
        store: Store,
        now: float,
        rng: random.Random,
        limits: Limits | None = None,
        fp_rate: float = 0.01,
    ) -> None:
        self.me = me
        self.counters = Counters()
        self._limits = limits or Limits()
        self._store = store
        self._rng = rng
        self.publisher = Publisher(me, fp_rate)
        self.versions = VersionVector()
        self._live: dict[MemberId, int] = {}  # other members, with their position in `_others`
        self._others: list[MemberId] = []
        self._missing: set[MemberId] = set()  # live members without a filter here
        self._ignored: set[MemberId] = set()  # live members whose filter is ignored; their versions are still tracked
        # Members that are not live: their last stamp, and how long to keep it.
        self._hidden: dict[MemberId, tuple[Stamp, float]] = {}
        self._departed = FIFOCache[MemberId, None](max(self._limits.departed, 1))
        # members whose messages arrived before they counted as live
        self._unanswered = FIFOCache[MemberId, None](UNANSWERED_MAX)
        self._partners = Partners(self._limits.partners, rng)
        self._rumours = RumourQueue(self._limits.rounds)
        # Early deltas, with their sender and the time until which they wait.
        self._early: dict[Stamp, tuple[Delta, MemberId, float]] = {}
        self._wanted: dict[MemberId, float] = {}  # members whose data was requested, and until when to wait for it
        self._outbox: list[tuple[MemberId, Message]] = []
        self._events: list[ReplicationEvent] = []
        self._next_round = now
        self._next_exchange = now + rng.random() * self._limits.exchange_s
        self._soon_s = self._limits.exchange_soon_s  # between push/pulls while filters are missing
        self._next_partner = now + self._limits.partner_s
        self._leaving = False
        self._publish()

    def leave(self) -> None:
        """Queue a goodbye for the members to which this member sends changes. No changes are sent afterwards."""
        self._leaving = True
        stamp = self.publisher.stamp
        farewell = Delta(Stamp(self.me, stamp.epoch, stamp.version + 1), farewell=True)
        self._outbox += [(member, Rumours(deltas=(farewell,))) for member in self._partners]

    # Calls by membership

    def members_changed(self, live: Collection[MemberId], *, now: float) -> None:
        """Set which members are alive. `live` may include this member.

        The filter of a member that is no longer alive is excluded from lookups, but stored for `Limits.away_s` in case
        the member returns.
        """
        members = set(live).difference([self.me], self._departed)
        gone = self._live.keys() - members
        joined = members - self._live.keys()
        if not gone and not joined:
            return
        for member in sorted(gone):
            if (stamp := self._remove(member)) is not None:
                self._store.hide(member)
                self._hidden[member] = (stamp, now + self._limits.away_s)
        for member in sorted(joined):
            self._show(member)
        self._others = sorted(members)
        self._live = {member: place for place, member in enumerate(self._others)}
        self._partners.keep(self._live, self._others)
        for member in sorted(joined):
            # A few members start a push/pull with a new member at once, and spread the news. In a small cluster, all
            # members do. So does a member that has dropped an early message of the new member, because the new member
            # waits for its first filters.
            if self._rng.random() < 8 / len(self._others) or member in self._unanswered:
                self._unanswered.pop(member, None)
                self._outbox.append((member, DigestMessage(self.versions.sums())))
        if joined:
            self._soon_s = self._limits.exchange_soon_s
            self._next_exchange = min(self._next_exchange, now + self._soon_s * (1 + self._rng.random()))

    def forget(self, member: MemberId) -> None:
        """Delete all data about a member whose process has ended for good, and ignore later messages about it."""
        self._remove(member)
        self._hidden.pop(member, None)
        self._store.forget(member)
        self._departed[member] = None
        place = self._live.pop(member, None)
        if place is None:
            return
        last = self._others.pop()
        if last != member:
            self._others[place] = last
            self._live[last] = place
        self._partners.keep(self._live, self._others)

    def _remove(self, member: MemberId) -> Stamp | None:
        """Stop tracking a member. Return the version of its filter, or None if that filter is not stored."""
        stamp = self.versions.remove(member)
        is_ignored = member in self._ignored
        self._missing.discard(member)
        self._ignored.discard(member)
        self._wanted.pop(member, None)
        self._rumours.forget(member)
        return None if is_ignored else stamp

    def _show(self, member: MemberId) -> None:
        """Restore the stored filter of a member that has become alive, or else record that its filter is missing."""
        hidden = self._hidden.pop(member, None)
        if hidden is not None and self._store.show(member):
            self.versions.set(hidden[0])
        else:
            self._missing.add(member)

    # Messages

    def receive(self, message: Message, sender: MemberId, *, now: float) -> None:
        """Handle a message of another member.

        The message is counted and dropped if its sender is not a live member, or if this member is leaving.
        """
        if sender not in self._live or self._leaving:
            self.counters.from_unknown += 1
            self._unanswered[sender] = None
            return
        match message:
            case Rumours(deltas, haves):
                for delta in deltas:
                    self._receive_delta(delta, sender, now)
                self._request(sender, haves, now)
            case DigestMessage(buckets):
                differing = self.versions.differing(buckets)
                if differing:
                    self._outbox.append((sender, Versions(differing, tuple(self.versions.within(differing)))))
            case Versions(buckets, stamps):
                self._compare(sender, buckets, stamps, now)
            case Want(have):
                self._answer(sender, have)
            case Answer(deltas, filters):
                self._receive_filters(filters)
                for delta in deltas:
                    self._receive_delta(delta, sender, now)
            case _:
                assert_never(message)

    def _receive_delta(self, delta: Delta, sender: MemberId, now: float) -> None:
        """Handle a change (a delta) of a member's filter.

        * If the delta says that the member leaves, the member is removed.
        * If the delta is old, it is dropped.
        * If this node lacks the filter, or the member has rebuilt it (a new epoch), the whole filter is requested.
        * If the delta is the next version, it is applied.
        * If earlier deltas are missing, the delta is stored for a short time, to wait for them.
        """
        stamp = delta.stamp
        self.counters.deltas_received += 1
        if delta.farewell and stamp.member in self._live:
            self.forget(stamp.member)
            self._rumours.add(delta)
            self._events.append(ReplicationEvent("departed", stamp.member))
            return
        if not self._is_newer(stamp):
            return
        mine = self.versions.get(stamp.member)
        if mine is None or stamp.epoch != mine.epoch:
            self._request(sender, (stamp,), now)
        elif stamp.version == mine.version + 1:
            self._apply(delta)
            self._apply_early(stamp)
        elif len(self._early) < self._limits.early_deltas:
            self._early.setdefault(stamp, (delta, sender, now + self._limits.early_s))

    def _apply(self, delta: Delta) -> None:
        member = delta.stamp.member
        if member not in self._ignored:
            reason = self._store.apply(delta)
            if reason is not None:
                self._ignore(member, reason)
        self.versions.set(delta.stamp)
        self._wanted.pop(member, None)
        self._rumours.add(delta)

    def _apply_early(self, stamp: Stamp) -> None:
        """Apply the deltas that arrived too early and now follow the version `stamp` without a gap."""
        while self._early:
            stamp = stamp._replace(version=stamp.version + 1)
            early = self._early.pop(stamp, None)
            if early is None:
                return
            self._apply(early[0])

    def _receive_filters(self, filters: tuple[FilterImage, ...]) -> None:
        """Store each of the received filters that is newer than this member's copy of it."""
        catching_up = len(self._missing) > self._limits.partners
        newer = {image.stamp.member: image for image in filters if self._is_newer(image.stamp)}
        refused = self._store.learn(list(newer.values()))
        for member, image in newer.items():
            self.counters.filters_received += 1
            self.versions.set(image.stamp)
            self._missing.discard(member)
            self._wanted.pop(member, None)
            self._ignored.discard(member)
            if member in refused:
                self._ignore(member, refused[member])
            else:
                self._events.append(ReplicationEvent("learned", member))
            if not catching_up:  # While this member catches up, the others have the filter already.
                self._rumours.add_stamp(image.stamp)
            self._apply_early(image.stamp)
        if newer:
            self._soon_s = self._limits.exchange_soon_s  # Their sender may have more.

    def _ignore(self, member: MemberId, reason: str) -> None:
        self._ignored.add(member)
        self._events.append(ReplicationEvent("refused", member, reason))

    def _is_newer(self, stamp: Stamp) -> bool:
        """Return whether `stamp` belongs to another live member, and is newer than this node's copy of its filter.

        Side effect: if `stamp` claims a newer version of this member's own filter, the claim is false. This member then
        overrides it by publishing its filter again with an even higher version.
        """
        mine = self.versions.get(stamp.member)
        if mine is not None and stamp <= mine:
            return False
        if stamp.member == self.me:  # only this member creates its versions, so this one is false
            self.publisher.refute(stamp.epoch)
            return False
        return stamp.member in self._live

    def _compare(self, sender: MemberId, buckets: int, stamps: tuple[Stamp, ...], now: float) -> None:
        """Compare the sender's filter versions with ours. Request what we lack, and send what the sender lacks."""
        self._request(sender, stamps, now)
        theirs = {stamp.member: stamp for stamp in stamps}
        mine = self.versions.within(buckets)
        self._answer(sender, [theirs[one.member] for one in mine if one.member in theirs])
        # Send only the stamps, because the sender may not know these members. If it does, it requests their filters.
        if lacking := tuple(one for one in mine if one.member not in theirs):
            self._outbox.append((sender, Rumours(haves=lacking)))

    def _request(self, sender: MemberId, stamps: Iterable[Stamp], now: float) -> None:
        """Ask the sender for the versions in `stamps` that this node lacks, unless they were requested recently."""
        have: list[Stamp] = []
        filters = 0
        for stamp in stamps:
            member = stamp.member
            if not self._is_newer(stamp) or self._wanted.get(member, now) > now:
                continue
            mine = self.versions.get(member)
            if mine is None or mine.epoch != stamp.epoch:
                if filters == self._limits.want_filters:
                    continue
                filters += 1
            self._wanted[member] = now + self._limits.want_s
            have.append(mine or Stamp(member, 0, 0))
        if have:
            self._outbox.append((sender, Want(tuple(have))))

    def _answer(self, sender: MemberId, have: Iterable[Stamp]) -> None:
        """Send the filter data that is newer than the versions in `have`, in at most `Limits.answers` messages."""
        for answer in islice(self._answers_to(have), self._limits.answers):
            self.counters.deltas_sent += len(answer.deltas)
            self.counters.filters_sent += len(answer.filters)
            self._outbox.append((sender, answer))

    def _answers_to(self, have: Iterable[Stamp]) -> Iterator[Answer]:
        """Yield messages of limited size with the filter data that is newer than the versions in `have`.

        A filter's changes (deltas) are sent if they are still stored and not too large. Otherwise the whole filter is
        sent.
        """
        deltas: list[Delta] = []
        filters: list[FilterImage] = []
        size = 0
        for stamp in have:
            mine = self.versions.get(stamp.member)
            if mine is None or mine <= stamp:
                continue
            steps = self._store.since(stamp, mine)
            if steps is not None and 8 * keys_of(steps) <= self._limits.answer_bytes:
                deltas += steps
                size += 8 * keys_of(steps) + 32 * len(steps)
            elif (image := self._store.image(mine)) is not None:
                filters.append(image)
                size += len(image.bits) + 8 * len(image.tombstones)
            if size >= self._limits.answer_bytes:
                yield Answer(tuple(deltas), tuple(filters))
                deltas = []
                filters = []
                size = 0
        if size:
            yield Answer(tuple(deltas), tuple(filters))

    # Output

    def messages_to_send(self, *, now: float, late_s: float = 0.0) -> list[tuple[MemberId, Message]]:
        """Return all messages to send now, with their receivers. `late_s` is the time since `next_deadline`."""
        if not self._leaving:
            rest_s = self._limits.rest_after(late_s)
            self._request_missing(now)
            if now >= self._next_round and (self.publisher.pending or self._rumours):
                self._round(now)
                self._next_round += rest_s
            if now >= self._next_exchange:
                self._exchange(now)
                self._next_exchange += rest_s
            if now >= self._next_partner:
                self._partners.change(self._others)
                self._next_partner = now + self._jittered(self._limits.partner_s)
        out = self._outbox
        self._outbox = []
        return out

    def next_deadline(self) -> float:
        """Return when to call `messages_to_send` again if nothing happens before."""
        deadline = min(self._next_exchange, self._next_partner)
        if self.publisher.pending or self._rumours:
            deadline = min(deadline, self._next_round)
        if self._early:
            deadline = min(deadline, next(iter(self._early.values()))[2])
        return deadline

    def events(self) -> list[ReplicationEvent]:
        """Return the events since the last call."""
        events = self._events
        self._events = []
        return events

    @property
    def missing(self) -> int:
        """Number of live members whose filter is missing."""
        return len(self._missing)

    def _publish(self) -> None:
        match self.publisher.publish():
            case Delta() as delta:
                self._store.apply(delta)
                self.versions.set(delta.stamp)
                self._rumours.add(delta)
            case FilterImage() as image:
                self._store.learn([image])
                self.versions.set(image.stamp)
                self._rumours.add_stamp(image.stamp)

    def _round(self, now: float) -> None:
        """Run a round of gossip: publish this member's changes, and send the queued changes to a few other members."""
        self._publish()
        interval = self._limits.interval_between(len(self._others))
        partners = self._partners.sample(self._limits.fanout)
        rumours = self._rumours.take(self._limits.message_bytes)
        for partner in partners:
            self.counters.deltas_sent += len(rumours.deltas)
            self._outbox.append((partner, rumours))
        changed = {delta.stamp.member for delta in rumours.deltas} | {stamp.member for stamp in rumours.haves}
        if self._rumours.backlog_bytes_min > self._limits.message_bytes:
            interval /= 4  # more news than one message holds: under load, rounds are more frequent
        elif self._limits.is_crowd(len(changed), len(self._others)):
            interval *= 4
        self._next_round = now + interval

    def _exchange(self, now: float) -> None:
        """Start to compare filter versions with one other member.

        While filters are missing, any live member may be chosen. Otherwise the choice is among this member's newest
        partners (the members to which it sends changes).
        """
        if self._others:
            among = self._others if self._missing else self._partners.newest(self._limits.exchange_partners)
            self._outbox.append((self._rng.choice(among), DigestMessage(self.versions.sums())))
        pause = self._limits.exchange_s
        if self._missing:
            pause = min(pause, self._soon_s)
            self._soon_s *= 1.5  # Back off, because a member may be alive while its gossip listener is unreachable.
        self._next_exchange = now + self._jittered(pause)
        for member in [member for member, (_, until) in self._hidden.items() if until <= now]:
            del self._hidden[member]
            self._store.forget(member)

    def _jittered(self, seconds: float) -> float:
        """Return `seconds` changed at random by up to a quarter, so that members do not act in step."""
        return seconds * (0.75 + self._rng.random() / 2)

    def _request_missing(self, now: float) -> None:
        """For each delta that arrived out of order and has waited for `Limits.early_s`, request the missing deltas."""
        while self._early:
            stamp, (_, sender, until) = next(iter(self._early.items()))
            if until > now:
                return
            del self._early[stamp]
            if sender in self._live:
                self._request(sender, (stamp,), now)
