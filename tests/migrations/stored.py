"""The caches that the releases have written, and nodes that start with them. `make_caches.py` creates the files."""

import json
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tests.migrations.scenario import NODE_PASSWORD, Scenario
from tests.support.forked import forked_peerd
from tests.support.nodes import NO_CONTAINERD, Node, end_node, is_ready
from tests.support.ports import free_port
from tests.support.program import Program
from tests.support.releases import RELEASES

FOLDER = Path(__file__).with_name("caches")


@dataclass(frozen=True)
class StoredCache:
    """The cache that one release has written in the `Scenario`."""

    version: str

    def __str__(self) -> str:
        return self.version

    @property
    def archive(self) -> Path:
        return FOLDER / f"{self.version}.tar.xz"

    @property
    def observations(self) -> Path:
        """The file that says what the release itself has served from this cache, after a restart in an outage."""
        return FOLDER / f"{self.version}.json"

    @property
    def served(self) -> set[str]:
        return set(json.loads(self.observations.read_text())["served"])

    @property
    def kept_bytes(self) -> int:
        return json.loads(self.observations.read_text())["kept_bytes"]

    def is_since(self, version: str) -> bool:
        return list(RELEASES).index(self.version) >= list(RELEASES).index(version)

    @property
    def keeps(self) -> bool:
        """Whether the release has a keep list."""
        return self.is_since("0.3.0")

    def scenario(self) -> Scenario:
        """Each release has its own address, so that one's upstreams can run during another's outage."""
        return Scenario(f"127.0.125.{list(RELEASES).index(self.version) + 1}")

    def unpack(self, cache_dir: Path) -> Path:
        """Put the cache into a new folder. Returns that folder."""
        with tarfile.open(self.archive) as archive:
            archive.extractall(cache_dir, filter="data")
        return cache_dir


CACHES = {version: StoredCache(version) for version in RELEASES}


@contextmanager
def running_node(
    folder: Path,
    cache_dir: Path,
    scenario: Scenario,
    *,
    keeps: bool = True,
    program: Path | None = None,
    password: str = NODE_PASSWORD,
) -> Iterator[Node]:
    """Run this tree, or the `program` of a release, as a node without peers. `folder` gets its other files."""
    host = "127.0.0.1"
    port = free_port(host)
    words = [
        *("env", *scenario.environment(folder, password=password)),
        *(program or forked_peerd(), "serve", "--node-name", "node", "--membership", "static"),
        *("--http-addr", f"{host}:{port}", "--cache-dir", cache_dir, "--log-format", "text", *NO_CONTAINERD),
        *scenario.options(folder, keeps=keeps),
    ]
    process = Program("node", words, folder / f"node-{port}.log", ready=partial(is_ready, host, port))
    node = Node("node", host, port, 0, 0, 0, process)
    try:
        process.wait_until_ready()
        yield node
    finally:
        end_node(node)
