"""Message exchanges between replicas, step by step, on a clock that the test advances."""

import random

import pytest

from peerd_gossip.filters.bloom import Bloom
from peerd_gossip.filters.index import FilterIndex
from peerd_gossip.formats import BUCKETS, MemberId
from peerd_gossip.limits import Limits
from peerd_gossip.replication import store
from peerd_gossip.replication.messages import (
    EPOCH_MAX,
    Answer,
    Delta,
    DigestMessage,
    FilterImage,
    Message,
    Rumours,
    Stamp,
    Versions,
    Want,
)
from peerd_gossip.replication.replicator import Replica, ReplicationEvent
from peerd_gossip.replication.store import FilterStore, image_of

ME, A, B, C = (MemberId(i) for i in (1, 2, 3, 4))
KEY = 0x0123456789ABCDEF
NO_PUSH_PULL = Limits(exchange_s=1e6, partner_s=1e6)
"""No regular push/pull, so that replicas only send messages that the test causes."""


class Node:
    """A replica with its index and a clock. `knows` is a filter that A has just sent."""

    def __init__(
        self, *live: MemberId, me: MemberId = ME, limits: Limits = NO_PUSH_PULL, knows: FilterImage | None = None
    ) -> None:
        self.now = 0.0
        self.index = FilterIndex()
        self.replica = Replica(me, store=FilterStore(me, self.index), now=0.0, rng=random.Random(1), limits=limits)
        self.replica.members_changed(set(live), now=0.0)
        for seconds in (1, 2, 3):  # let the rumours of the start run out
            self.now = seconds
            self.replica.messages_to_send(now=self.now)
        self.replica._next_exchange += 1e6
        if knows is not None:
            self.receive(A, Answer(filters=(knows,)))

    def receive(self, sender: MemberId, message: Message) -> list[tuple[MemberId, Message]]:
        self.replica.receive(message, sender, now=self.now)
        return self.output()

    def output(self, *, after: float = 0.0) -> list[tuple[MemberId, Message]]:
        self.now += after
        return self.replica.messages_to_send(now=self.now)


def filter_of(member: MemberId, *keys: int, epoch: int = 1, version: int = 0) -> FilterImage:
    return image_of(Stamp(member, epoch, version), keys, 10)


def test_announced_filter_is_requested_and_indexed() -> None:
    node = Node(A)
    assert node.receive(A, Rumours(haves=(Stamp(A, 1, 0),))) == [(A, Want((Stamp(A, 0, 0),)))]
    node.receive(A, Answer(filters=(filter_of(A, KEY),)))
    assert node.index.holders(KEY) == [A]
    assert node.replica.events() == [ReplicationEvent("learned", A)]


def test_filter_is_requested_from_another_member_only_after_a_time_out() -> None:
    node = Node(A, B)
    news = Rumours(haves=(Stamp(A, 1, 0),))
    assert (A, Want((Stamp(A, 0, 0),))) in node.receive(A, news)
    assert node.receive(B, news) == []
    node.now += NO_PUSH_PULL.want_s
    assert node.receive(B, news) == [(B, Want((Stamp(A, 0, 0),)))]


def test_request_is_answered_with_missing_deltas_or_the_whole_filter() -> None:
    node = Node(A)
    for key in range(3):
        node.replica.publisher.advertise([key])
        node.output(after=1)
    steps = tuple(Delta(Stamp(ME, 1, version), (version - 1,)) for version in (2, 3))
    assert node.receive(A, Want((Stamp(ME, 1, 1),))) == [(A, Answer(deltas=steps))]
    assert node.receive(A, Want((Stamp(ME, 0, 0),))) == [(A, Answer(filters=(filter_of(ME, 0, 1, 2, version=3),)))]
    assert node.receive(A, Want((Stamp(ME, 1, 3),))) == []
    assert node.receive(A, Want((Stamp(B, 0, 0),))) == []


def test_new_key_is_sent_at_once_and_repeated() -> None:
    node = Node(A)
    node.replica.publisher.advertise([KEY])
    label = (A, Rumours(deltas=(Delta(Stamp(ME, 1, 1), (KEY,)),)))
    assert node.output(after=10) == [label]
    assert node.output() == []
    between = NO_PUSH_PULL.interval_between(1)
    assert node.replica.next_deadline() == pytest.approx(node.now + between)
    assert node.output(after=between) == [label]
    assert node.output(after=between) == []


@pytest.mark.parametrize(("others", "rounds"), [(1, 2), (7, 2), (24, 2), (25, 3), (199, 4), (999, 5), (2999, 5)])
def test_news_takes_a_second_in_a_cluster_of_any_size(others: int, rounds: int) -> None:
    """Each member with news sends it to 4 others, so each round multiplies the members that have it by 5."""
    assert 5**rounds > others or others > 1000
    assert rounds * Limits().interval_between(others) == pytest.approx(1.0)


def test_only_new_deltas_are_forwarded() -> None:
    node = Node(A, B, knows=filter_of(A))
    node.output(after=1), node.output(after=1)
    delta = Delta(Stamp(A, 1, 1), (KEY,))
    messages = node.receive(A, Rumours(deltas=(delta,)))
    assert (B, Rumours(deltas=(delta,))) in messages
    node.output(after=1)
    assert node.output(after=1) == []
    assert node.receive(B, Rumours(deltas=(delta,))) == []


def test_long_delta_is_announced_by_its_stamp() -> None:
    node = Node(A)
    node.replica.publisher.advertise(range(10))
    assert node.output(after=1) == [(A, Rumours(haves=(Stamp(ME, 1, 1),)))]


def test_reordered_deltas_are_applied_in_order() -> None:
    node = Node(A, knows=filter_of(A))
    first, second = Delta(Stamp(A, 1, 1), (KEY,)), Delta(Stamp(A, 1, 2), (), (KEY,))
    node.receive(A, Rumours(deltas=(second,)))
    assert node.replica.versions.get(A) == Stamp(A, 1, 0)
    node.receive(A, Rumours(deltas=(first,)))
    assert node.replica.versions.get(A) == Stamp(A, 1, 2)
    assert node.index.holders(KEY) == []


def test_missing_delta_is_requested() -> None:
    node = Node(A, knows=filter_of(A))
    node.output(after=1), node.output(after=1)
    assert node.receive(A, Rumours(deltas=(Delta(Stamp(A, 1, 2), (KEY,)),))) == []
    assert node.replica.next_deadline() == pytest.approx(node.now + NO_PUSH_PULL.early_s)
    assert node.output(after=NO_PUSH_PULL.early_s) == [(A, Want((Stamp(A, 1, 0),)))]


def test_delta_of_a_later_epoch_causes_a_request_for_the_filter() -> None:
    node = Node(A, knows=filter_of(A))
    node.output(after=1), node.output(after=1)
    assert node.receive(A, Rumours(deltas=(Delta(Stamp(A, 2, 5), (KEY,)),))) == [(A, Want((Stamp(A, 1, 0),)))]


def test_older_filter_is_ignored() -> None:
    node = Node(A, knows=filter_of(A, KEY, epoch=3, version=7))
    node.receive(A, Answer(filters=(filter_of(A, epoch=3, version=6), filter_of(A, epoch=2, version=9))))
    assert node.index.holders(KEY) == [A]
    assert node.replica.versions.get(A) == Stamp(A, 3, 7)


def test_push_pull_makes_versions_equal() -> None:
    """Digest, Versions, then each side sends and requests what differs."""
    node, other = Node(A, B, C), Node(ME, B, C, me=A)
    node.receive(B, Answer(filters=(filter_of(B, KEY, version=4),)))
    other.receive(C, Answer(filters=(filter_of(C, KEY),)))
    other.receive(B, Answer(filters=(filter_of(B, version=1),)))
    for one in (node, other):
        one.output(after=1), one.output(after=1)
    digest = DigestMessage(node.replica.versions.sums())
    [(to, versions)] = other.receive(ME, digest)
    assert to == ME
    assert isinstance(versions, Versions)
    assert set(versions.stamps) == {Stamp(A, 1, 0), Stamp(B, 1, 1), Stamp(C, 1, 0)}
    pending = [(A, message) for to, message in node.receive(A, versions) if to == A]
    kinds = set()
    while pending:
        to, message = pending.pop(0)
        kinds.add(type(message))
        sender, receiver = (A, node) if to == ME else (ME, other)
        pending += [(t, m) for t, m in receiver.receive(sender, message) if t in (ME, A)]
    assert kinds >= {Want, Answer}
    assert node.replica.versions == other.replica.versions
    assert set(node.index.holders(KEY)) == set(other.index.holders(KEY)) == {B, C}


def test_digest_of_an_equal_member_needs_no_answer() -> None:
    node, other = Node(A), Node(ME, me=A)
    node.receive(A, Answer(filters=(filter_of(A),)))
    other.receive(ME, Answer(filters=(filter_of(ME),)))
    node.output(after=1), node.output(after=1)
    assert node.receive(A, DigestMessage(other.replica.versions.sums())) == []


def test_new_member_spreads_its_requests() -> None:
    others = [MemberId(i) for i in range(10, 10 + 300)]
    node = Node(*others)
    node.output()
    stamps = tuple(Stamp(member, 1, 0) for member in others)
    [(to, want)] = [(to, m) for to, m in node.receive(others[0], Versions(2**64 - 1, stamps)) if isinstance(m, Want)]
    assert to == others[0]
    assert len(want.have) == NO_PUSH_PULL.want_filters
    [(to, more)] = [(to, m) for to, m in node.receive(others[1], Versions(2**64 - 1, stamps)) if isinstance(m, Want)]
    assert {s.member for s in more.have}.isdisjoint(s.member for s in want.have), (
        "the next member gets requests for other filters"
    )


def test_answer_is_split_into_a_limited_number_of_messages() -> None:
    limits = Limits(exchange_s=1e6, partner_s=1e6, answer_bytes=1000, answers=3)
    members = [MemberId(i) for i in range(10, 60)]
    node = Node(A, *members, limits=limits)
    node.receive(A, Answer(filters=tuple(filter_of(member, KEY) for member in members)))
    node.output(after=1)
    answers = [m for _, m in node.receive(A, Want(tuple(Stamp(m, 0, 0) for m in members))) if isinstance(m, Answer)]
    assert [len(answer.filters) for answer in answers] == [8, 8, 8], "128 bytes each"


def test_failed_member_leaves_the_index_until_it_returns() -> None:
    node = Node(A, B, knows=filter_of(A, KEY))
    node.replica.members_changed({B}, now=10)
    assert (node.index.holders(KEY), node.replica.versions.get(A)) == ([], None)
    node.replica.members_changed({A, B}, now=20)
    assert (node.index.holders(KEY), node.replica.versions.get(A)) == ([A], Stamp(A, 1, 0))


def test_filter_of_a_failed_member_is_deleted_after_a_while() -> None:
    node = Node(A, B, limits=Limits(), knows=filter_of(A, KEY))
    node.replica.members_changed({B}, now=10)
    node.replica._next_exchange = 0
    node.replica.messages_to_send(now=11 + Limits().away_s)
    node.replica.members_changed({A, B}, now=12 + Limits().away_s)
    assert node.index.holders(KEY) == []
    assert node.replica.missing == 2


def test_member_may_return_with_an_older_filter_any_number_of_times(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its filter then comes from a member that lags behind, and the same deltas follow again."""
    monkeypatch.setattr(store, "LOG_KEYS_MAX", 100)
    filters, delta = FilterStore(ME, FilterIndex()), Delta(Stamp(A, 1, 1), added=(2,))
    for _ in range(100):
        filters.learn([filter_of(A, KEY)])
        filters.apply(delta)
    assert filters.since(Stamp(A, 1, 0), delta.stamp) == [delta]


def test_farewell_is_final_and_forwarded() -> None:
    node = Node(A, B, knows=filter_of(A, KEY))
    node.output(after=1), node.output(after=1)
    farewell = Delta(Stamp(A, 1, 1), farewell=True)
    assert node.receive(A, Rumours(deltas=(farewell,))) == [(B, Rumours(deltas=(farewell,)))]
    assert ReplicationEvent("departed", A) in node.replica.events()
    assert node.index.holders(KEY) == []
    node.replica.members_changed({A, B}, now=node.now)  # a membership engine that has not noticed yet
    node.receive(B, Answer(filters=(filter_of(A, KEY),)))
    assert node.index.holders(KEY) == []


def test_leaving_member_sends_a_farewell_and_nothing_else() -> None:
    node = Node(A, B)
    node.replica.leave()
    assert sorted(node.output()) == [(to, Rumours(deltas=(Delta(Stamp(ME, 1, 1), farewell=True),))) for to in (A, B)]
    assert node.receive(A, Want((Stamp(ME, 0, 0),))) == []


def test_message_from_an_unknown_sender_is_dropped() -> None:
    node = Node(A)
    assert node.receive(B, Answer(filters=(filter_of(A, KEY),))) == []
    assert node.index.holders(KEY) == []
    assert node.replica.counters.from_unknown == 1


def test_new_member_that_asked_too_early_gets_a_push_pull_in_a_large_cluster() -> None:
    others = [MemberId(number) for number in range(100, 1100)]
    node = Node(*others)
    assert node.receive(A, DigestMessage(node.replica.versions.sums())) == []
    node.replica.members_changed({*others, A, B}, now=node.now)
    assert [(member, type(message)) for member, message in node.output()] == [(A, DigestMessage)]


def test_false_version_of_this_member_is_exceeded() -> None:
    node = Node(A)
    node.replica.publisher.advertise([KEY])
    node.output(after=1), node.output(after=1)
    messages = node.receive(A, Rumours(haves=(Stamp(ME, 700, 3),))) + node.output(after=1)
    assert messages == [(A, Rumours(haves=(Stamp(ME, 701, 0),)))]
    assert node.receive(A, Rumours(haves=(Stamp(ME, EPOCH_MAX, 3),))) + node.output(after=1) == [
        (A, Rumours(haves=(Stamp(ME, 701, 0),)))
    ], "an epoch at the limit is ignored; the only output is the second round of the previous rumour"


def test_overfull_filter_is_ignored_until_a_new_one_arrives() -> None:
    node = Node(A, B)
    liar = FilterImage(Stamp(A, 1, 0), 10, 10**6, b"\xff" * 128)
    node.receive(A, Answer(filters=(liar,)))
    assert node.replica.events() == [ReplicationEvent("refused", A, "claims_everything")]
    assert node.index.holders(KEY) == []
    node.output(after=1), node.output(after=1)
    assert node.receive(B, Rumours(haves=(Stamp(A, 1, 0),))) == [], "it is not requested again"
    node.receive(A, Rumours(deltas=(Delta(Stamp(A, 1, 1), (KEY,)),)))
    assert node.index.holders(KEY) == [], "a later delta does not make it valid"
    node.receive(A, Answer(filters=(filter_of(A, KEY, epoch=2),)))
    assert node.index.holders(KEY) == [A]


def test_filters_grow_and_shrink_without_losing_keys() -> None:
    node, other = Node(A), Node(ME, me=A)
    rng = random.Random(4)
    keys = [rng.getrandbits(64) for _ in range(3000)]
    for step in range(0, 3000, 500):
        node.replica.publisher.advertise(keys[step : step + 500])
        for to, message in node.output(after=1):
            for _, want in other.receive(ME, message):
                for _, found in node.receive(to, want):
                    other.receive(ME, found)
    assert all(other.index.holders(key) == [ME] for key in keys)
    node.replica.publisher.withdraw(keys[100:])
    for _, message in node.output(after=1):
        for _, want in other.receive(ME, message):
            for _, found in node.receive(A, want):
                other.receive(ME, found)
    bloom = other.index.bloom(ME)
    assert isinstance(bloom, Bloom)
    assert (bloom.size_log2, bloom.keys) == (11, 100)


def test_checksum_of_one_bucket_changes_per_member() -> None:
    node = Node(A)
    before = node.replica.versions.sums()
    node.receive(A, Answer(filters=(filter_of(A),)))
    after = node.replica.versions.sums()
    assert [place for place in range(BUCKETS) if before[place] != after[place]] == [A % BUCKETS]


@pytest.mark.parametrize(("late_s", "rest_s"), [(0.01, 0.0), (0.2, 4.0), (3600.0, 10.0)])
def test_rounds_are_rarer_while_timers_are_late(late_s: float, rest_s: float) -> None:
    node = Node(A)
    node.now += 10
    node.replica.publisher.advertise([KEY])
    assert node.replica.messages_to_send(now=node.now, late_s=late_s), "the round that is due is not postponed"
    assert node.replica.next_deadline() == pytest.approx(node.now + NO_PUSH_PULL.interval_between(1) + rest_s)


@pytest.mark.parametrize(("members", "changed", "times"), [(24, 3, 1), (24, 4, 4), (200, 20, 1), (200, 25, 4)])
def test_rounds_are_rarer_while_a_crowd_has_news(members: int, changed: int, times: int) -> None:
    others = [MemberId(A + number) for number in range(members)]
    node = Node(*others)
    node.receive(A, Answer(filters=tuple(map(filter_of, others))))
    node.now += 10
    node.receive(A, Rumours(deltas=tuple(Delta(Stamp(member, 1, 1), (KEY,)) for member in others[:changed])))
    assert node.replica.next_deadline() == pytest.approx(node.now + times * NO_PUSH_PULL.interval_between(members))
