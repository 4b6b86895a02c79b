"""Three real nodes and a registry with a token server, for drills."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.access.pulling import Pull
from tests.access.world import Image
from tests.drill.kubectl import Object, node, printed
from tests.support import made
from tests.support.certificates import certify
from tests.support.commands import completed
from tests.support.fake_registry import FakeRegistry
from tests.support.forked import forked_peerd
from tests.support.nodes import PATIENT, Node, running_nodes, wait_until_agreed
from tests.support.origin import Origin


@dataclass
class Cluster:
    """Pods have run on `worker`, the drill runs on `drilling`, and `new` pulls only during the outage."""

    folder: Path
    registry: FakeRegistry
    worker: Node
    drilling: Node
    new: Node

    def push(self, repository: str, *readers: str, version: int = 1) -> Image:
        """Without readers, the repository is public."""
        self.registry.push(repository, image := Image.of(f"{repository} {version}"))
        for reader in readers:
            self.registry.rights.setdefault(reader, set()).add(repository)
        self.registry.public |= set() if readers else {repository}
        return image

    def run(self, repository: str, reader: str | None = None) -> str:
        """Push an image and pull it on the worker. Returns its digest."""
        image = self.push(repository, *filter(None, [reader]))
        assert Pull(self.worker, repository, reader).image() == image
        return made.digest_of(image.manifest)

    def command(self, given: str, *options: str, key: str = "node-2") -> subprocess.CompletedProcess[str]:
        wait_until_agreed([self.worker, self.drilling, self.new])
        words = ["env", f"PEERD_TLS_KEY={self.folder}/certs/{key}.key", forked_peerd(), "drill", *options]
        return completed([*words, "--node", self.drilling.netloc], input=given, timeout=200)

    def drill(self, *objects: Object, fetches: bool = False) -> Any:
        ran = self.command(printed(node(), *objects), "--json", *["--fetch"] * fetches)
        assert ran.stdout, ran.stderr
        report = json.loads(ran.stdout)
        assert ran.returncode == (0 if all(one["starts"] for one in report["workloads"]) else 1)
        return report

    def in_outage(self, repository: str, reader: str | None = None) -> Image | None:
        wait_until_agreed([self.worker, self.drilling, self.new])
        self.registry.is_down = True
        try:
            return Pull(self.new, repository, reader).image()
        finally:
            self.registry.is_down = False

    def requests(self) -> int:
        return len(self.registry.origin.asked)


@contextmanager
def running_cluster(folder: Path, *options: str, hosts: str = "reg.test") -> Iterator[Cluster]:
    tls = certify(folder / "certs", {f"node-{number}": f"127.0.0.{number}" for number in (1, 2, 3)})
    with ExitStack() as stack:
        registry = FakeRegistry(stack.enter_context(Origin.running()))
        options = (*registry.options, "--hosts", hosts, *PATIENT, *options)
        each = [("--hosts-dir", str(folder / f"mirrors-of-{one}")) for one in tls]
        nodes = stack.enter_context(running_nodes(folder, 3, *options, trust=[*tls.values()], each=each))
        yield Cluster(folder, registry, *nodes)


def name(repository: str) -> str:
    return f"reg.test/{repository}:v1"
