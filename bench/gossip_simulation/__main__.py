"""`python -m bench.gossip_simulation SCENARIO --members N --seed S`: run or repeat a simulation."""

import argparse
import random
import sys
import time

from bench.gossip_simulation import SCENARIOS, Cluster, NetworkConditions


def main() -> int:
    """Simulate a cluster and check the figures that bench/README.md gives. Exits with 1 if a check fails."""
    parser = argparse.ArgumentParser(prog="python -m bench.gossip_simulation", description=main.__doc__)
    parser.add_argument("scenario", choices=[*SCENARIOS, "all"])
    parser.add_argument("--members", type=int, default=200)
    parser.add_argument("--keys", type=int, default=2000, help="number of keys of each member at the start")
    parser.add_argument("--loss", type=float, default=NetworkConditions().loss, help="share of messages to drop")
    parser.add_argument("--seed", type=int, help="seed of a run to repeat; the default is random and printed")
    arguments = parser.parse_args()
    seed = arguments.seed if arguments.seed is not None else random.SystemRandom().getrandbits(32)
    failed = False
    for name in SCENARIOS if arguments.scenario == "all" else [arguments.scenario]:
        print(f"{name} --members {arguments.members} --keys {arguments.keys} --seed {seed}", flush=True)
        began = time.perf_counter()
        cluster = Cluster(
            arguments.members, seed=seed, keys=arguments.keys, conditions=NetworkConditions(loss=arguments.loss)
        )
        outcome = SCENARIOS[name](cluster)
        print(f"    {outcome} ({time.perf_counter() - began:.1f} s of real time)", flush=True)
        print(f"    {outcome.faults}", flush=True)
        failed |= bool(outcome.failures)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
