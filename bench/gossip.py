"""Benchmarks of peerd_gossip: the index, and simulated clusters of 1,000 and 3,000 members.

The index is measured in CPU time of this thread, and each lookup is the fastest of three of the same key, so that other
load on the machine does not affect the p99. `python -m bench.gossip` runs everything in a few minutes; `--index` only
measures the index, `--cluster` only the clusters, `--up-to 1000` skips larger clusters, and `--seed` repeats a run.
Exits with 1 if a result misses its goal.
"""

import argparse
import gc
import random
import sys
import time
import tracemalloc
from collections.abc import Callable

from bench.gossip_simulation import SCENARIOS, Cluster
from bench.gossip_simulation.scenarios import Outcome
from bench.report import check, print_table
from bench.side_by_side import processes
from peerd_gossip.filters.bloom import Bloom
from peerd_gossip.filters.index import FilterIndex
from peerd_gossip.filters.rows import FRESH_MAX
from peerd_gossip.formats import MemberId
from peerd_gossip.replication.messages import Answer, Delta, FilterImage, Stamp, decode_frame, encode_frame
from peerd_gossip.replication.store import FilterStore, image_of

MEMBERS, KEYS, SIZE_LOG2 = 1000, 2000, 15
LOOKUP_P99_US_MAX = 20.0
DELTA_KEYS, DELTA_US_MAX = 100, 600.0
JOIN_S_MAX = 2.0
CLUSTERS: list[tuple[str, int, int]] = [
    ("new_key", 1000, 2000),
    ("idle", 1000, 2000),
    ("restart", 1000, 2000),
    ("partition", 1000, 2000),
    ("busy", 1000, 2000),
    ("new_key", 3000, 200),
    ("idle", 3000, 200),
]
"""Scenario, number of members, number of keys of each member at the start."""

ROWS = {
    "new_key": ("a member has a new key", "{s to all:.1f} s (99 % after {s to 99 %:.1f} s)", ""),
    "idle": ("nothing changes", "", "{B/s a node:.0f} bytes/s"),
    "restart": ("100 members restart", "{s until identical:.1f} s", "{MB a node:.2f} MB"),
    "partition": ("a partition of 30 s heals", "{s until identical:.1f} s", "{MB a node:.2f} MB"),
    "busy": ("each member adds 100 keys in 10 s", "{s until identical:.1f} s", "{kB/s a node:.0f} kB/s"),
}
"""The row of each scenario in the table, with the names of its figures."""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--index", action="store_true", help="only measure the index")
    parser.add_argument("--cluster", action="store_true", help="only run the simulated clusters")
    parser.add_argument("--up-to", type=int, default=3000, help="maximum number of members in a simulated cluster")
    parser.add_argument("--without", action="append", choices=sorted(SCENARIOS), default=[], help="skip a scenario")
    parser.add_argument("--seed", type=int, default=random.SystemRandom().getrandbits(32))
    arguments = parser.parse_args()
    print(f"seed {arguments.seed}")
    met = True
    if not arguments.cluster:
        met &= index(random.Random(arguments.seed))
    if not arguments.index:
        met &= clusters(arguments.seed, arguments.up_to, frozenset(arguments.without))
    return 0 if met else 1


def index(rng: random.Random) -> bool:
    keys = {MemberId(member + 1): [rng.getrandbits(64) for _ in range(KEYS)] for member in range(MEMBERS)}
    images = [image_of(Stamp(member, 1, 0), held, SIZE_LOG2) for member, held in keys.items()]
    met = [row(*joining(images))]
    gc.collect()
    tracemalloc.start()
    filled = FilterIndex()
    store = FilterStore(MemberId(0), filled)
    store.learn(images)
    memory = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    print(f"    {filled!r}, {memory / 1e6:.1f} MB, {filled.bytes_used / 1e6:.1f} MB by its own count")
    present = [rng.choice(held) for held in rng.choices(list(keys.values()), k=5000)]
    absent = [rng.getrandbits(64) for _ in range(5000)]
    for name, looked_up in (("held by a member", present), ("held by nobody", absent)):
        met.append(row(*lookups(f"look-up of a key {name}", filled, looked_up)))
    popular = [rng.getrandbits(64) for _ in range(10)]
    for number, member in enumerate(keys):
        if number % 10 == 0:
            store.apply(Delta(Stamp(member, 1, 1), tuple(popular)))
    print(f"    look-up of a key held by 100 members: {median(lambda: filled.holders(popular[0]), 200):.1f} us")
    met.append(row(*deltas(store, keys, rng)))
    fresh = [
        (MemberId(10_000 + i), Bloom.of([rng.getrandbits(64) for _ in range(KEYS)], SIZE_LOG2))
        for i in range(FRESH_MAX)
    ]
    filled.put(fresh)
    met.append(row(*lookups(f"look-up with {FRESH_MAX} filters that came just now", filled, present)))
    return all(met)


def joining(images: list[FilterImage]) -> tuple[str, float, float, str]:
    """Measure how long a new member takes to build its index from received bytes."""
    messages = [encode_frame(Answer(filters=tuple(images[place : place + 64]))) for place in range(0, len(images), 64)]
    store = FilterStore(MemberId(0), FilterIndex())
    began = time.thread_time()
    for message in messages:
        answer = decode_frame(message)
        assert isinstance(answer, Answer)
        store.learn(answer.filters)
    return f"a joiner's {len(images)} filters parsed and loaded", time.thread_time() - began, JOIN_S_MAX, "s"


def lookups(name: str, filled: FilterIndex, looked_up: list[int]) -> tuple[str, float, float, str]:
    for key in looked_up[:100]:
        filled.holders(key)
    durations = [min(lookup_time(filled, key) for _ in range(3)) for key in looked_up]
    durations.sort()
    p50, p99 = durations[len(durations) // 2], durations[int(len(durations) * 0.99)]
    return f"{name}: p50 {p50:.1f} us, p99", p99, LOOKUP_P99_US_MAX, "us"


def lookup_time(filled: FilterIndex, key: int) -> float:
    began = time.thread_time_ns()
    filled.holders(key)
    return (time.thread_time_ns() - began) / 1000


def deltas(store: FilterStore, keys: dict[MemberId, list[int]], rng: random.Random) -> tuple[str, float, float, str]:
    durations = []
    for version, member in enumerate(rng.choices(list(keys), k=300)):
        delta = Delta(Stamp(member, 2, version), tuple(rng.getrandbits(64) for _ in range(DELTA_KEYS)))
        began = time.thread_time_ns()
        store.apply(delta)
        durations.append((time.thread_time_ns() - began) / 1000)
    durations.sort()
    return (
        f"a delta of {DELTA_KEYS} keys applied: p99 {durations[-3]:.0f} us, p50",
        durations[len(durations) // 2],
        DELTA_US_MAX,
        "us",
    )


def median(measured: Callable[[], object], times: int) -> float:
    durations = []
    for _ in range(times):
        began = time.thread_time_ns()
        measured()
        durations.append((time.thread_time_ns() - began) / 1000)
    return sorted(durations)[times // 2]


def row(name: str, value: float, at_most: float, unit: str) -> bool:
    return check(f"{name} in {unit}:", value, at_most=at_most)


def clusters(seed: int, up_to: int, without: frozenset[str]) -> bool:
    met, rows = True, []
    with processes() as pool:
        selected = [case for case in CLUSTERS if case[1] <= up_to and case[0] not in without]
        runs = [(*case, pool.submit(cluster, *case, seed)) for case in selected]
        for scenario, members, _, running in runs:
            outcome = running.result()
            met &= not outcome.failures
            print(f"{'MISSED' if outcome.failures else 'met'}: {members} members, {scenario}: {outcome}", flush=True)
            event, *cells = ROWS[scenario]
            rows.append((event, f"{members:,}", *(cell.format_map(outcome.figures) for cell in cells)))
    print_table(("event", "members", "until all members know", "sent by each member"), rows)
    return met


def cluster(scenario: str, members: int, keys: int, seed: int) -> Outcome:
    """Run a simulation."""
    return SCENARIOS[scenario](Cluster(members, seed=seed, keys=keys))


if __name__ == "__main__":
    sys.exit(main())
