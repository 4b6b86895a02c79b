"""Plays generated histories: `python -m tests.search.histories --help`. Exits with 1 after a violation."""

import argparse
import gc
import logging
import multiprocessing
import os
import re
import secrets
import subprocess
import sys
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import chain, islice
from multiprocessing.pool import AsyncResult, Pool
from pathlib import Path
from typing import Any

from tests.search.histories.copies import temporary_folder, waiting_for_copies
from tests.search.histories.faults import FAULTS, FOUND_BY, put_back
from tests.search.histories.loop import replace_clocks
from tests.search.histories.rules.limits import Limit

LONG_RUN, FURTHER_SEEDS_MAX = 2000, 5000
"""A run of this length must have each kind of content, outage and client together, and may go on until it has."""

PROGRESS_EVERY = 50

FAULT_TRIES_MAX = 20
"""How many generated histories may miss a fault."""


def parsed_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.search.histories", description="Plays generated histories.")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**9), help="of the first one; default: new")
    parser.add_argument("--count", type=int, default=1)
    parser.add_argument("--example", action="append", help="play this seed or name of examples.py; may be repeated")
    parser.add_argument("--with", dest="words", action="append", default=[], help="only histories with this word")
    parser.add_argument("--jobs", type=int, default=len(os.sched_getaffinity(0)))
    parser.add_argument("--violations", type=int, default=1, help="stop after this many")
    parser.add_argument("--fault", choices=FAULTS, help="put this fault into the product")
    parser.add_argument("--each-fault", action="store_true", help="put each back in turn, and expect a violation")
    parser.add_argument("--each-combination", action="store_true", help="require all combinations, as long runs do")
    parser.add_argument("--no-shrinking", action="store_true", help="print a history with all its steps")
    parser.add_argument("--log", action="store_true", help="print the logs of the nodes for each shrunk history")
    return parser.parse_args()


def outcome(folder: Path, seed: int | str, *, shrinks: bool, logs: bool) -> tuple[str | None, Counter[str | Limit]]:
    """A report of the violation of a seed or an example, if it has one; and the `counts` of its world."""
    from tests.search.histories.examples import EXAMPLES
    from tests.search.histories.parity.world import WorldOfParity
    from tests.search.histories.starts.world import WorldOfStarts
    from tests.search.histories.steps import generated, shrunk
    from tests.search.histories.world import World, played

    history = generated(int(seed)) if str(seed).isdigit() else EXAMPLES[seed]
    counts = Counter[str | Limit]()
    world = WorldOfParity if history.is_about_parity else WorldOfStarts if history.is_about_starts else World
    play = partial(played, world=world, folder=folder / str(os.getpid()), counts=Counter())
    if (found := play(history, counts=counts)) is None:
        return None, counts
    short = (
        shrunk(history, lambda one: (again := play(one)) is not None and again.rule == found.rule)
        if shrinks
        else history
    )
    with printed_logs() if logs else nullcontext():
        again = play(short) if shrinks or logs else None
    return f"{again or found}\n  {short}", counts


@contextmanager
def printed_logs() -> Iterator[None]:
    from tests.search.histories.loop import PROCESS

    def with_node(record: logging.LogRecord) -> bool:
        record.node, record.at = PROCESS.get() and PROCESS.get().machine.name, time.monotonic() - 1000
        return True

    handler = logging.StreamHandler(sys.stdout)
    handler.addFilter(with_node)
    logging.basicConfig(level=logging.INFO, handlers=[handler], format="%(at)8.2f %(node)s %(message)s", force=True)
    yield
    silence_logs()


def silence_logs() -> None:
    logging.basicConfig(level=logging.ERROR, handlers=[logging.NullHandler()], force=True)


def are_all_faults_found() -> bool:
    """Whether each fault's example, or else a generated history, violates a rule with that fault, and only then."""
    command = [word for word in sys.orig_argv if word != "--each-fault"] + ["--no-shrinking"]
    seeds: dict[str, str] = {}
    for name, fault in FAULTS.items():
        example = [f"--example={FOUND_BY[name]}"] if name in FOUND_BY else []
        report = subprocess.run(
            [*command, *example, "--fault", name], stdout=subprocess.PIPE, text=True, check=False
        ).stdout
        summary = [line for line in report.splitlines() if not line.startswith("  ")]
        print(f"{name}, against rule {fault.rule}:", *summary, sep="\n  ", flush=True)
        if seed := re.search(r"^  seed (\d+):", report, re.MULTILINE):
            seeds[name] = FOUND_BY.get(name, seed[1])
    missed = [name for name in FAULTS if name not in seeds]
    print(f"faults that no history finds: {', '.join(missed) or 'none'}")
    print(f"without the faults, the histories {', '.join(seeds.values())}:", flush=True)
    examples = [f"--example={seed}" for seed in dict.fromkeys(seeds.values())]
    return bool(examples) and subprocess.run([*command, *examples], check=False).returncode == 0 and not missed


def in_order(pool: Pool, play: Callable[[Any], Any], seeds: Iterable[int | str], *, ahead: int) -> Iterator[Any]:
    """As `pool.imap`, which would generate the histories of all seeds, although a run may end after a few."""
    begun: deque[AsyncResult[Any]] = deque()
    for seed in seeds:
        begun.append(pool.apply_async(play, (seed,)))
        if len(begun) > ahead:
            yield begun.popleft().get()
    yield from (one.get() for one in begun)


def print_counts(histories: Counter[str | Limit], times: Counter[str | Limit]) -> None:
    print(f"  {'times':>6} {'histories':>9}  content was served, or tried, without upstream:")
    for kind in sorted(one for one in times if isinstance(one, str)):
        print(f"  {times[kind]:6} {histories[kind]:9}  {kind}")
    print(f"  {'times':>6} {'histories':>9}  a sentence of the manual has excused a broken rule:")
    for limit in sorted(Limit, key=lambda one: -times[one]):
        print(f"  {times[limit]:6} {histories[limit]:9}  {limit.page}: {limit.words}")


def main() -> int:
    arguments = parsed_arguments()
    if arguments.each_fault:
        return 0 if are_all_faults_found() else 1
    if os.environ.get("PYTHONHASHSEED") != "0":  # The order of sets must be the same in each run of a seed.
        seeded = [*sys.orig_argv, "--seed", str(arguments.seed)]
        os.execve(sys.executable, seeded, os.environ | {"PYTHONHASHSEED": "0"})
    replace_clocks()
    if arguments.fault:
        put_back(FAULTS[arguments.fault].changes)
    from tests.search.histories.combinations import missing_in, seeds_for_missing
    from tests.search.histories.steps import seeds_with
    from tests.search.histories.surroundings import replaced_surroundings

    silence_logs()
    gc.freeze()
    gc.set_threshold(50_000)
    began, count, violations = time.monotonic(), 0, 0
    histories, times = Counter[str | Limit](), Counter[str | Limit]()
    with (
        replaced_surroundings(),
        temporary_folder() as folder,
        waiting_for_copies(),
        multiprocessing.get_context("fork").Pool(arguments.jobs) as pool,
    ):
        needs = FAULTS[arguments.fault].needs if arguments.fault else set(arguments.words)
        stop = arguments.seed + arguments.count
        seeds = arguments.example or seeds_with(needs, range(arguments.seed, stop))
        if arguments.count >= LONG_RUN and not (arguments.example or arguments.fault):
            seeds = chain(seeds, seeds_for_missing(times, range(stop, stop + FURTHER_SEEDS_MAX)))
        seeds = islice(seeds, FAULT_TRIES_MAX if arguments.fault else None)
        play = partial(outcome, Path(folder), shrinks=not arguments.no_shrinking, logs=arguments.log)
        for report, counts in in_order(pool, play, seeds, ahead=8 * arguments.jobs):
            count += 1
            histories.update(counts.keys())
            times.update(counts)
            if count % PROGRESS_EVERY == 0:
                print(f"played {count} from seed {arguments.seed} in {time.monotonic() - began:.0f} s", file=sys.stderr)
            if report is not None:
                print(report, flush=True)
                if (violations := violations + 1) == arguments.violations:
                    break
    print(f"{count} histories from seed {arguments.seed} in {time.monotonic() - began:.0f} s: {violations} violations")
    print_counts(histories, times)
    missing = missing_in(times) if arguments.each_combination or (count >= LONG_RUN and not arguments.fault) else []
    for one in missing:
        print(f"never served: {one}")
    return int(bool(violations or missing))


if __name__ == "__main__":
    sys.exit(main())
