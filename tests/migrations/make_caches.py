"""Lets a release fill a small cache, and records what that release serves from the cache during an outage.

    python -m tests.migrations.make_caches VERSION...

The results go into `tests/migrations/caches`. Add those of each new release; the others stay as they are.
"""

import argparse
import json
import shutil
import tarfile
import tempfile
from functools import partial
from pathlib import Path

from tests.migrations.scenario import Scenario, served_by
from tests.migrations.stored import CACHES, StoredCache, running_node
from tests.support.nodes import Node
from tests.support.releases import RELEASES


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("versions", nargs="+", choices=CACHES, metavar="VERSION")
    for version in parser.parse_args().versions:
        with tempfile.TemporaryDirectory() as folder:
            make(CACHES[version], Path(folder))


def make(stored: StoredCache, folder: Path) -> None:
    scenario, cache_dir = stored.scenario(), folder / "cache"
    release = partial(running_node, folder, cache_dir, scenario, program=RELEASES[stored.version].program)
    with scenario.upstreams():
        with release(keeps=False) as node:
            assert served_by(node, scenario.leaked)
        for name in ("consent", "refused", "facts"):
            shutil.rmtree(cache_dir / "v2" / name, ignore_errors=True)
        with release(keeps=stored.keeps) as node:
            fill(node, stored, scenario)

    with tarfile.open(stored.archive, "w:xz") as archive:
        archive.add(cache_dir, ".")

    with release(keeps=stored.keeps) as node:
        kept_bytes = wait_until_kept(node, scenario) if stored.keeps else 0
        served = served_by(node, requests_for(stored, scenario))
    stored.observations.write_text(json.dumps({"kept_bytes": kept_bytes, "served": sorted(served)}, indent=2) + "\n")


def fill(node: Node, stored: StoredCache, scenario: Scenario) -> None:
    if stored.keeps:
        wait_until_kept(node, scenario)
    authorized = requests_for(stored, scenario).keys() & (scenario.granted | scenario.revoked)
    for name in sorted(authorized):
        assert scenario.requests[name].is_served_by(node) or name.endswith(": headers"), name
    scenario.revoke()
    if stored.is_since("0.2.0"):  # 0.1 does not ask upstream about what it has cached.
        node.program.wait_until(lambda: not served_by(node, scenario.revoked), "passing the denials on")


def requests_for(stored: StoredCache, scenario: Scenario) -> dict:
    """The requests that a release understands: 0.1 has no model hub."""
    has_hub = stored.is_since("0.2.0")
    return {name: one for name, one in scenario.requests.items() if has_hub or not one.target.startswith("/hf/")}


def wait_until_kept(node: Node, scenario: Scenario) -> int:
    """Wait until the node has all goals, and return their size."""

    def ready() -> list[int]:
        return [goal["ready_nodes"] for goal in json.loads(node.ask("/api/v1/goals").body)["goals"]]

    node.program.wait_until(ready, "keeping all", holds=lambda counts: counts == [1] * len(scenario.keep_list))
    return int(node.metric("peerd_kept_bytes"))


if __name__ == "__main__":
    main()
