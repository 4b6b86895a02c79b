"""When a member publishes a delta, and when a filter with a new epoch."""

import random

import pytest

from peerd_gossip.filters.bloom import capacity
from peerd_gossip.formats import MemberId
from peerd_gossip.replication.messages import DELTA_KEYS_MAX, Delta, FilterImage, Stamp
from peerd_gossip.replication.publisher import KEYS_MAX, Publisher

ME = MemberId(7)


def started(keys: int = 0) -> Publisher:
    publisher = Publisher(ME, 0.01)
    publisher.advertise(range(keys))
    publisher.publish()
    return publisher


def test_first_version_is_a_whole_filter() -> None:
    publisher = Publisher(ME, 0.01)
    first = publisher.publish()
    assert isinstance(first, FilterImage)
    assert (first.stamp, first.keys) == ((ME, 1, 0), 0)
    assert publisher.publish() is None


def test_key_added_and_removed_between_versions_is_not_published() -> None:
    publisher = started()
    publisher.advertise([1, 2])
    publisher.withdraw([1])
    assert publisher.publish() == Delta(Stamp(ME, 1, 1), added=(2,))
    publisher.withdraw([2])
    publisher.advertise([2])
    assert publisher.publish() is None


def test_repeated_keys_and_unknown_withdrawals_are_ignored() -> None:
    publisher = started(3)
    publisher.advertise([1, 2])
    publisher.withdraw([99])
    assert not publisher.pending


def test_overfull_filter_is_replaced_by_a_larger_one() -> None:
    publisher = started(80)
    full = capacity(10, 0.01)
    for key in range(80, full):
        publisher.advertise([key])
        assert isinstance(publisher.publish(), Delta)
    publisher.advertise([full])
    grown = publisher.publish()
    assert isinstance(grown, FilterImage)
    assert (grown.stamp, grown.keys, grown.size_log2) == (Stamp(ME, 2, 0), full + 1, 11)


def test_many_tombstones_cause_a_new_filter() -> None:
    publisher = started(1000)
    publisher.withdraw(range(200))
    assert publisher.publish() == Delta(Stamp(ME, 1, 1), withdrawn=tuple(range(200)))
    publisher.withdraw(range(200, 300))
    folded = publisher.publish()
    assert isinstance(folded, FilterImage)
    assert (folded.keys, folded.tombstones) == (700, ())


def test_filter_is_published_if_a_delta_would_be_larger() -> None:
    publisher = started()
    rng = random.Random(1)
    publisher.advertise(rng.getrandbits(64) for _ in range(60))
    assert isinstance(publisher.publish(), FilterImage)


def test_long_delta_is_split() -> None:
    publisher = started(100_000)
    publisher.withdraw(range(10_000))
    first, second = publisher.publish(), publisher.publish()
    assert isinstance(first, Delta)
    assert isinstance(second, Delta)
    assert len(first.withdrawn) == DELTA_KEYS_MAX
    assert (*first.withdrawn, *second.withdrawn) == tuple(range(10_000))
    assert second.stamp.version == first.stamp.version + 1


def test_keys_over_the_limit_are_advertised_when_there_is_room(caplog: pytest.LogCaptureFixture) -> None:
    publisher = started(KEYS_MAX)
    publisher.advertise([1 << 40, 1 << 41])
    assert not publisher.pending
    publisher.withdraw([1 << 40, 5])
    assert publisher.publish() == Delta(Stamp(ME, 1, 1), added=(1 << 41,), withdrawn=(5,))
    publisher.advertise([5])
    assert not publisher.pending
    assert len(caplog.records) == 1


def test_false_epoch_of_this_member_is_exceeded() -> None:
    publisher = started(3)
    publisher.refute(500)
    refuted = publisher.publish()
    assert isinstance(refuted, FilterImage)
    assert (refuted.stamp.epoch, refuted.keys) == (501, 3)
