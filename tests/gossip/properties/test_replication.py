"""Replication with random changes and network faults.

Replicas that have exchanged everything are equal, and no lookup misses a key that a member holds.
"""

import random

import hypothesis.strategies as st
import pytest
from hypothesis import settings
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from peerd_gossip.filters.index import FilterIndex
from peerd_gossip.formats import MemberId
from peerd_gossip.replication.messages import Message, decode_frame, encode_frame
from peerd_gossip.replication.replicator import Replica
from peerd_gossip.replication.store import FilterStore
from tests.support.seeds import sized

pytestmark = pytest.mark.search

REPLICAS = 4
_RNG = random.Random(11)
UNIVERSE = [_RNG.getrandbits(64) for _ in range(300)]
replica_numbers = st.integers(0, REPLICAS - 1)
many = st.lists(st.sampled_from(UNIVERSE), unique=True, min_size=30, max_size=150)
few = st.lists(st.sampled_from(UNIVERSE), unique=True, max_size=6)


ROUND_S = 0.6
"""Longer than the usual time between two rounds in a cluster of this size."""


class Replicas(RuleBasedStateMachine):
    """Four replicas, and a network whose faults hypothesis chooses."""

    @initialize(seed=st.integers(0, 2**32))
    def start(self, seed: int) -> None:
        self.now = 0.0
        self.life = 0
        self.rng = random.Random(seed)
        self.in_flight: list[tuple[MemberId, MemberId, Message]] = []
        self.replicas: list[Replica] = []
        self.indexes: list[FilterIndex] = []
        self.held: list[set[int]] = []
        for _ in range(REPLICAS):
            replica, index = self._new_replica()
            self.replicas.append(replica)
            self.indexes.append(index)
            self.held.append(set())
        self._announce_members()

    def _new_replica(self) -> tuple[Replica, FilterIndex]:
        self.life += 1
        me, index = MemberId(1000 + self.life), FilterIndex()
        rng = random.Random(self.rng.random())
        return Replica(me, store=FilterStore(me, index), now=self.now, rng=rng), index

    def _announce_members(self) -> None:
        live = {replica.me for replica in self.replicas}
        for replica in self.replicas:
            replica.members_changed(live, now=self.now)

    def _send(self) -> None:
        for replica in self.replicas:
            for target, message in replica.messages_to_send(now=self.now):
                assert decode_frame(encode_frame(message)) == message, "every message can be encoded"
                self.in_flight.append((replica.me, target, message))

    def _deliver(self, sender: MemberId, target: MemberId, message: Message) -> None:
        for replica in self.replicas:
            if replica.me == target:
                replica.receive(message, sender, now=self.now)

    @rule(one=replica_numbers, keys=many)
    def add_many_keys(self, one: int, keys: list[int]) -> None:
        self._add(one, keys)

    @rule(one=replica_numbers, keys=few)
    def add_few_keys(self, one: int, keys: list[int]) -> None:
        self._add(one, keys)

    @rule(one=replica_numbers, count=st.integers(1, 60), seed=st.integers(0, 99))
    def withdraw_many_keys(self, one: int, count: int, seed: int) -> None:
        self._withdraw(one, count, seed)

    @rule(one=replica_numbers, count=st.integers(1, 3), seed=st.integers(0, 99))
    def withdraw_few_keys(self, one: int, count: int, seed: int) -> None:
        self._withdraw(one, count, seed)

    @rule(one=replica_numbers, count=st.integers(1, 3), seed=st.integers(0, 99))
    def withdraw_keys_and_add_them_again(self, one: int, count: int, seed: int) -> None:
        keys = self._withdraw(one, count, seed)
        self.now += ROUND_S
        self._send()
        self._add(one, keys)

    def _add(self, one: int, keys: list[int]) -> None:
        self.held[one] |= set(keys)
        self.replicas[one].publisher.advertise(keys)

    def _withdraw(self, one: int, count: int, seed: int) -> list[int]:
        held = sorted(self.held[one])
        keys = random.Random(seed).sample(held, min(count, len(held)))
        self.held[one] -= set(keys)
        self.replicas[one].publisher.withdraw(keys)
        return keys

    @rule(seconds=st.floats(0.01, 3))
    def advance_time(self, seconds: float) -> None:
        self.now += seconds
        self._send()

    @precondition(lambda self: self.in_flight)
    @rule(seed=st.integers(0, 99), loss=st.sampled_from([0, 0.1, 0.5]), twice=st.sampled_from([0, 0.3]))
    def deliver_some_messages(self, seed: int, loss: float, twice: float) -> None:
        """Process about half of all messages in flight, in random order; some are lost, and some will arrive again."""
        rng = random.Random(seed)
        rng.shuffle(self.in_flight)
        for _ in range(len(self.in_flight) // 2 + 1):
            message = self.in_flight.pop()
            if rng.random() < twice:
                self.in_flight.insert(0, message)
            if rng.random() >= loss:
                self._deliver(*message)

    @rule(one=replica_numbers)
    def restart_member(self, one: int) -> None:
        self.replicas[one], self.indexes[one] = self._new_replica()
        self.held[one] = set()
        self._announce_members()

    @rule(one=replica_numbers, other=replica_numbers)
    def interrupt_membership(self, one: int, other: int) -> None:
        if one != other:
            all_members = {replica.me for replica in self.replicas}
            self.replicas[one].members_changed(all_members - {self.replicas[other].me}, now=self.now)
            self.replicas[one].members_changed(all_members, now=self.now)

    @rule()
    def exchange_everything(self) -> None:
        for _ in range(200):
            self.now += ROUND_S
            self._send()
            while self.in_flight:
                self._deliver(*self.in_flight.pop(0))
                self._send()
            if all(replica.versions == self.replicas[0].versions for replica in self.replicas) and not any(
                replica.missing or replica.publisher.pending for replica in self.replicas
            ):
                break
        else:
            raise AssertionError(f"not equal after a minute without faults: {self.replicas}")
        self._check_lookups()
        self._check_filters()

    def _check_lookups(self) -> None:
        for one in range(REPLICAS):
            for other in range(REPLICAS):
                if one != other:
                    for key in self.held[other]:
                        assert self.replicas[other].me in self.indexes[one].holders(key)

    def _check_filters(self) -> None:
        for replica in self.replicas:
            copies = [bloom for index in self.indexes if (bloom := index.bloom(replica.me)) is not None]
            assert len(copies) == REPLICAS - 1
            assert all(bloom == copies[0] for bloom in copies)

    def teardown(self) -> None:
        if hasattr(self, "replicas"):
            self.exchange_everything()


TestReplicas = Replicas.TestCase
TestReplicas.settings = settings(max_examples=sized(15, soak=500), stateful_step_count=60, deadline=None)
