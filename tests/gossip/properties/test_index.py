"""The index returns the same holders as a search through all filters, after any sequence of changes."""

import random
from collections.abc import Iterable

import hypothesis.strategies as st
import pytest
from hypothesis import settings
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from peerd_gossip.filters.bloom import Bloom
from peerd_gossip.filters.index import FilterIndex
from peerd_gossip.filters.rows import FRESH_MAX, RowTable
from peerd_gossip.formats import MemberId, probes
from tests.gossip.filters import may_hold
from tests.support.seeds import sized

EXAMPLES = sized(12, soak=600)

_RNG = random.Random(5)
UNIVERSE = [_RNG.getrandbits(64) for _ in range(60)]
MEMBERS = [MemberId(i) for i in range(40)]
members = st.sampled_from(MEMBERS)
keys = st.lists(st.sampled_from(UNIVERSE), unique=True, max_size=20)
sizes = st.sampled_from([10, 11, 13])


class IndexMachine(RuleBasedStateMachine):
    """Compares the index with a set of keys and a separate filter for each member."""

    @initialize()
    def start(self) -> None:
        self.index = FilterIndex()
        self.held: dict[MemberId, set[int]] = {}
        self.blooms: dict[MemberId, Bloom] = {}
        self.unchanged: dict[int, set[MemberId]] = {}
        self.index.on_change = self.note_change

    def note_change(self, changed: Iterable[int] | None) -> None:
        for key in UNIVERSE if changed is None else changed:
            self.unchanged.pop(key, None)

    @invariant()
    def each_change_of_a_key_is_reported(self) -> None:
        for key in UNIVERSE:
            holders = {member for member, held in self.held.items() if key in held}
            assert self.unchanged.setdefault(key, holders) == holders

    @rule(member=members, keys=keys, size=sizes)
    def add_filter(self, member: MemberId, keys: list[int], size: int) -> None:
        self.held[member] = set(keys)
        self.blooms[member] = Bloom.of(keys, size)
        assert self.index.put([(member, Bloom.of(keys, size))]) == {}

    @rule(size=sizes, seed=st.integers(0, 1000), count=st.integers(1, len(MEMBERS)))
    def add_many_filters(self, size: int, seed: int, count: int) -> None:
        rng = random.Random(seed)
        filters = []
        for member in rng.sample(MEMBERS, count):
            keys = rng.sample(UNIVERSE, rng.randrange(20))
            self.held[member] = set(keys)
            self.blooms[member] = Bloom.of(keys, size)
            filters.append((member, Bloom.of(keys, size)))
        assert self.index.put(filters) == {}

    @rule(member=members, keys=keys, split=st.integers(0, 20))
    def apply_delta(self, member: MemberId, keys: list[int], split: int) -> None:
        if member in self.held:
            added = tuple(key for key in keys[:split] if key not in self.held[member])
            withdrawn = tuple(key for key in keys[split:] if key in self.held[member])
            self.held[member] |= set(added)
            self.held[member] -= set(withdrawn)
            self.blooms[member].apply(added, withdrawn)
            assert self.index.apply(member, added, withdrawn) is None

    @rule(member=members)
    def remove_member(self, member: MemberId) -> None:
        self.held.pop(member, None)
        self.blooms.pop(member, None)
        self.index.drop(member)

    @invariant()
    def holders_match_the_filters(self) -> None:
        for key in UNIVERSE[::12]:
            found = self.index.holders(key)
            assert len(found) == len(set(found))
            assert set(found) == {member for member, bloom in self.blooms.items() if may_hold(bloom, key)}
            assert set(found) >= {member for member, held in self.held.items() if key in held}

    @invariant()
    def counts_match(self) -> None:
        assert self.index.keys == sum(map(len, self.held.values()))
        assert len(self.index) == len(self.held)


TestIndex = pytest.mark.search(IndexMachine.TestCase)
TestIndex.settings = settings(max_examples=EXAMPLES, stateful_step_count=40, deadline=None)


class RowTableMachine(RuleBasedStateMachine):
    """A table whose passes advance only a hundred rows at a time, so that every change happens during a pass."""

    @initialize()
    def start(self) -> None:
        self.table = RowTable(10, rows_at_once=100)
        self.blooms: dict[MemberId, Bloom] = {}

    @rule(some=st.lists(members, unique=True, min_size=1, max_size=FRESH_MAX + 3), seed=st.integers(0, 1000))
    def add_filters(self, some: list[MemberId], seed: int) -> None:
        rng = random.Random(seed)
        new = {member: Bloom.of(rng.sample(UNIVERSE, rng.randrange(20)), 10) for member in some}
        self.blooms |= new
        self.table.put(new.items())

    @rule(member=members, keys=keys)
    def set_bits(self, member: MemberId, keys: list[int]) -> None:
        if member in self.blooms:
            self.table.add(member, self.blooms[member].apply(keys, ()))

    @rule(member=members)
    def remove_member(self, member: MemberId) -> None:
        self.blooms.pop(member, None)
        self.table.drop(member)

    @invariant()
    def holders_match_the_filters(self) -> None:
        for key in UNIVERSE[::12]:
            found = self.table.find(probes(key))
            assert sorted(found) == sorted(member for member, bloom in self.blooms.items() if may_hold(bloom, key))

    @invariant()
    def few_filters_are_fresh_outside_a_pass(self) -> None:
        assert self.table._pass is not None or len(self.table._fresh) <= FRESH_MAX


TestRowTable = pytest.mark.search(RowTableMachine.TestCase)
TestRowTable.settings = settings(max_examples=EXAMPLES, stateful_step_count=50, deadline=None)


def test_pass_over_distant_lanes() -> None:
    """Free slots can be anywhere, so the fresh filters of one pass may belong to several lanes of eight slots."""
    rng = random.Random(1)
    table = RowTable(10)
    blooms = {MemberId(i): Bloom.of([rng.getrandbits(64) for _ in range(20)], 10) for i in range(300)}
    table.put(blooms.items())
    for i in (3, 4, 40, 41, 130, 260, 299):
        table.drop(MemberId(i))
        del blooms[MemberId(i)]
    for generation in range(1, 4):
        new = {MemberId(1000 * generation + i): Bloom.of([rng.getrandbits(64)], 10) for i in range(FRESH_MAX + 1)}
        table.put(new.items())
        blooms |= new
    for _ in range(2000):
        key = rng.getrandbits(64)
        assert sorted(table.find(probes(key))) == sorted(m for m, bloom in blooms.items() if may_hold(bloom, key))


def test_overfull_filter_is_set_aside() -> None:
    index = FilterIndex()
    liar, honest = MemberId(1), MemberId(2)
    everything = Bloom(10, bytearray(b"\xff" * 128), 10_000)
    assert index.put([(liar, everything), (honest, Bloom.of([1], 10))]) == {liar: "claims_everything"}
    assert index.holders(1) == [honest]
    rng = random.Random(3)
    reasons = [index.apply(honest, tuple(rng.getrandbits(64) for _ in range(100)), ()) for _ in range(2)]
    assert None in reasons
    while honest in index:
        reasons.append(index.apply(honest, tuple(rng.getrandbits(64) for _ in range(100)), ()))
    assert reasons[-1] == "claims_everything"
    assert index.holders(1) == []


def test_memory_is_limited() -> None:
    index = FilterIndex(bytes_max=1 << 20)
    refused = index.put((MemberId(i), Bloom.of((), 20)) for i in range(100))
    assert set(refused.values()) == {"index_full"}
    assert 0 < len(index) < 10
    assert index.bytes_used <= 1 << 20
