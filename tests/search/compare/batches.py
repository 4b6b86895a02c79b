"""Divides seeds into batches. Each batch has its own machines, and is played in the background of its tests."""

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.support.seeds import SEED, sized

SOAK_SEEDS = range(SEED, SEED + sized(0, soak=300))
"""Played in addition to the examples."""

CHECKS_ALLOWANCES = bool(os.environ.get("PEERD_COMPARE_ALLOWANCES"))
"""Whether to check copies, requests and waits too. They depend on the machine's speed, so such a run needs it alone."""

BATCH = 30
"""Seeds for the same machines, which become slower with each image and registry."""


def chosen_seeds() -> list[int]:
    """The seeds that a developer has chosen. They replace all others."""
    return [int(seed) for seed in os.environ.get("PEERD_COMPARE_SEEDS", "").split()]


def for_each_seed(seeds: Sequence[int], group: str) -> pytest.MarkDecorator:
    """Give a test each `seed`, and its fixture `played` the seeds of that batch. One process runs a whole batch."""
    cases = []
    for start in range(0, len(seeds), BATCH):
        batch = seeds[start : start + BATCH]
        mark = pytest.mark.xdist_group(f"{group} {start // BATCH}")
        cases += [pytest.param(batch, seed, id=str(seed), marks=mark) for seed in batch]
    return pytest.mark.parametrize(("played", "seed"), cases, indirect=["played"], scope="module")


@contextmanager
def in_background[Situation, Result](
    play: Callable[[Situation], Result], situations: Mapping[int, Situation], at_once: int
) -> Iterator[dict[int, Future[Result]]]:
    """The results by seed. Situations that have not begun at the end of the block are not played."""
    pool = ThreadPoolExecutor(at_once)
    try:
        yield {seed: pool.submit(play, one) for seed, one in situations.items()}
    finally:
        pool.shutdown(cancel_futures=True)
