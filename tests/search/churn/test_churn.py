"""Machines are replaced in waves, and each new one pulls as soon as its node is ready.

In a wave, up to half of the machines vanish or shut down, and as many start, some at the address of a vanished one. The
new ones pull an image that a survivor has and a kept one, and all machines pull a new image. If the registry is down,
they pull only the kept image. No pull is repeated.

`PEERD_CHURN_PROGRAM` names a release, or the path of another peerd.
"""

import os
import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from statistics import median

import pytest

from tests.containerd.fleet import REGISTRY_NAME, REGISTRY_PORT
from tests.containerd.network import Host
from tests.keep.lists import write_list
from tests.search.churn.cloud import Cloud, Machine, running_cloud
from tests.support.client import Client, ClientFailed, OriginAway, in_registry
from tests.support.forked import forked_peerd
from tests.support.hosted import DOOR
from tests.support.nodes import wait_until_agreed
from tests.support.oci import OciImage, image_of, random_layer
from tests.support.releases import program_of
from tests.support.seeds import SEED, sized
from tests.support.tables import Figures
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.search, pytest.mark.stress]

PROGRAM = os.environ.get("PEERD_CHURN_PROGRAM")

MACHINES = sized(4, soak=8)
REPLACED_MIN = sized(4, soak=32)
LONG_LOST = sized(8, soak=24)
"""Addresses that are listed and silent from the beginning."""

LISTED_WAVES = 3
"""A vanished machine stays listed for this many waves."""

KEPT_IMAGES = sized(2, soak=4)
KEPT_COPIES = 2
LAYERS = 4
LAYER_BYTES = 3 << 20
"""While nodes disagree about the members, a chunk may be fetched twice. It must not be a quarter of the image."""

NEW_COPIES_MAX = 1.15
OLD_COPIES_MAX = 0.05

SETTLE_SECONDS = 180.0
"""When half of its members fail together, Serf can take a minute to be sure."""


@dataclass(frozen=True)
class Wave:
    """How many machines go in which way, and how many of the new ones get the address of a vanished one."""

    vanishing: int
    leaving: int
    at_old_address: int
    is_registry_down: bool
    heals_first: bool = False
    """Whether the cluster is split, and joins again, before the wave."""

    @property
    def size(self) -> int:
        return self.vanishing + self.leaving


def waves(rng: random.Random) -> Iterator[Wave]:
    """The first two have everything that the short form needs."""
    yield Wave(MACHINES // 2 - 1, 1, at_old_address=1, is_registry_down=False)
    yield Wave(MACHINES // 2, 0, at_old_address=0, is_registry_down=True)
    for number in count():
        size = rng.randint(1, MACHINES // 2)
        vanishing = sum(rng.random() < 0.75 for _ in range(size))
        yield Wave(vanishing, size - vanishing, rng.randint(0, size), rng.random() < 0.3, heals_first=number % 5 == 1)


class Churn:
    """Runs waves, and records their costs and faults."""

    def __init__(self, cloud: Cloud, folder: Path, rng: random.Random) -> None:
        self._cloud = cloud
        self._rng = rng
        self._images: dict[str, OciImage] = {}
        self._kept = [self._publish() for _ in range(KEPT_IMAGES)]
        entries = [{"image": f"{REGISTRY_NAME}/{repository}:1", "copies": KEPT_COPIES} for repository in self._kept]
        self._options = [*write_list(folder / "peerd.yaml", entries), "--keep-grace", "2s"]
        self._lost: dict[Host, int] = {}  # listed hosts of vanished machines, with the wave in which they vanished
        self.waves = 0
        self.replaced = 0
        self.faults: list[str] = []
        self.copies: dict[str, list[float]] = {"new": [], "old": [], "kept": []}
        self.pull_seconds: list[float] = []
        self.heal_seconds: list[float] = []

    def start(self) -> None:
        """Start all machines together."""
        for _ in range(LONG_LOST):
            self._cloud.new_host()
        for host in [self._cloud.new_host() for _ in range(MACHINES)]:
            self._cloud.start(host, self._options)
        for machine in self._cloud.machines:
            machine.wait_until_ready()

    def run(self, wave: Wave) -> None:
        """Replace some machines of a cluster that has recovered from the last wave."""
        cloud = self._cloud
        self.waves += 1
        self._settle()
        if wave.heals_first:
            self._split_and_heal()
        going = self._rng.sample(cloud.machines, wave.size)
        survivors = [machine for machine in cloud.machines if machine not in going]
        # One survivor has this image, and some of the machines that go.
        old = self._publish()
        self._pull_together(old, [self._rng.choice(survivors), *going[: self._rng.randint(0, wave.size)]])
        wait_until_agreed([machine.node for machine in cloud.machines])
        held = [repository for repository in self._kept if self._keepers(repository, survivors)]
        wanted = {"kept": self._rng.choice(held)} if held else {}
        if not wave.is_registry_down:
            wanted |= {"old": old, "new": self._publish()}
        before = {kind: self._copies_of(repository) for kind, repository in wanted.items()}

        with cloud.registry.program.stopped() if wave.is_registry_down else nullcontext():
            for machine in going[: wave.vanishing]:
                cloud.vanish(machine)
                self._lost[machine.host] = self.waves
            with cloud.draining(going[wave.vanishing :]):
                newcomers = [cloud.start(host, self._options) for host in self._hosts_for(wave)]
                self._pull_when_ready(newcomers, survivors, wanted)

        for kind, repository in wanted.items():
            self._record(kind, repository, self._copies_of(repository) - before[kind])
        for host in [host for host, since in self._lost.items() if self.waves - since >= LISTED_WAVES]:
            cloud.unlist(host)
            del self._lost[host]
        self.replaced += wave.size

    def _hosts_for(self, wave: Wave) -> list[Host]:
        hosts = self._rng.sample(list(self._lost), min(wave.at_old_address, len(self._lost)))
        for host in hosts:
            del self._lost[host]
        return hosts + [self._cloud.new_host() for _ in range(wave.size - len(hosts))]

    def _settle(self) -> None:
        """Wait until all nodes know which are alive, and each kept image has its keepers."""
        machines = self._cloud.machines
        _wait_for_members(machines)
        for repository in self._kept:
            wait_until(
                partial(self._keepers, repository, machines),
                f"keepers of {repository}",
                holds=lambda keepers: len(keepers) >= KEPT_COPIES,
                seconds=SETTLE_SECONDS,
            )

    def _split_and_heal(self) -> None:
        machines = self._cloud.machines
        side = self._rng.sample(machines, self._rng.randint(1, MACHINES // 2))
        with self._cloud.partitioned(side):
            _wait_for_members(side)
            _wait_for_members([machine for machine in machines if machine not in side])
        began = time.monotonic()
        _wait_for_members(machines)
        self.heal_seconds.append(time.monotonic() - began)
        self._settle()

    def _keepers(self, repository: str, machines: Sequence[Machine]) -> list[str]:
        return [machine.node.name for machine in machines if machine.keeps(self._images[repository])]

    def _publish(self) -> str:
        """Push a new image. Returns its repository."""
        repository = f"team/app-{len(self._images)}"
        layers = [random_layer(f"{repository}/{number}", LAYER_BYTES) for number in range(LAYERS)]
        self._images[repository] = image_of(layers, label=repository)
        self._cloud.registry.publish(self._images[repository], repository)
        return repository

    def _pull_together(self, repository: str, machines: Sequence[Machine]) -> None:
        _at_once([partial(self._pull, machine, repository) for machine in machines])
        self._record("new", repository, self._copies_of(repository))

    def _pull_when_ready(
        self, newcomers: Sequence[Machine], survivors: Sequence[Machine], wanted: dict[str, str]
    ) -> None:
        """The survivors begin together with the first new machine."""
        has_begun = threading.Event()

        def on_newcomer(machine: Machine) -> None:
            try:
                machine.wait_until_ready()
            finally:
                has_begun.set()
            _at_once([partial(self._pull, machine, repository) for repository in wanted.values()])

        def on_survivor(machine: Machine) -> None:
            has_begun.wait()
            if "new" in wanted:
                self._pull(machine, wanted["new"])

        _at_once([*(partial(on_newcomer, one) for one in newcomers), *(partial(on_survivor, one) for one in survivors)])

    def _pull(self, machine: Machine, repository: str) -> None:
        image = self._images[repository]
        known = {str(digest): data for digest, data in image.blobs.items()}
        client = Client(machine.host, DOOR, known=known, agent="containerd/v1.6.20")
        places = in_registry((self._cloud.registry.host.address, REGISTRY_PORT), REGISTRY_NAME, repository)
        began = time.monotonic()
        try:
            client.pull(places, "1", str(image.target), set())
        except (ClientFailed, OriginAway) as error:
            self._fail(f"{machine.node.name} failed to pull {repository}: {error}")
        self.pull_seconds.append(time.monotonic() - began)

    def _copies_of(self, repository: str) -> float:
        image = self._images[repository]
        sent = sum(self._cloud.registry.sent_of(str(layer)) for layer in image.layers)
        return sent / sum(len(image.blobs[layer]) for layer in image.layers)

    def _record(self, kind: str, repository: str, copies: float) -> None:
        self.copies[kind].append(copies)
        if copies > (NEW_COPIES_MAX if kind == "new" else OLD_COPIES_MAX):
            self._fail(f"the {kind} image {repository} cost {copies:.2f} copies")

    def _fail(self, fault: str) -> None:
        print(fault)
        self.faults.append(f"wave {self.waves}: {fault}")


def _at_once(jobs: Sequence[Callable[[], None]]) -> None:
    with ThreadPoolExecutor(max(len(jobs), 1)) as threads:
        for done in [threads.submit(job) for job in jobs]:
            done.result()


def _wait_for_members(machines: Sequence[Machine]) -> None:
    """Wait until the live members of each of these machines are exactly these."""
    names = {machine.node.name for machine in machines}
    for machine in machines:
        machine.node.program.wait_until(
            machine.node.members,
            f"with the live members {sorted(names)}",
            holds=lambda members: {name for name, one in members.items() if one["state"] == "alive"} == names,
            seconds=SETTLE_SECONDS,
            pause=0.5,
        )


@pytest.mark.timeout(sized(600, soak=3600))
def test_new_machines_use_their_peers_at_once(tmp_path: Path, figures: Figures) -> None:
    rng = random.Random(SEED)
    with running_cloud(tmp_path, program_of(PROGRAM) if PROGRAM else forked_peerd()) as cloud:
        churn = Churn(cloud, tmp_path, rng)
        churn.start()
        for wave in waves(rng):
            print(f"{time.strftime('%H:%M:%S')} wave {churn.waves + 1}: {wave}")
            churn.run(wave)
            if churn.replaced >= REPLACED_MIN:
                break
    row = {"seed": SEED, "waves": churn.waves, "replaced": churn.replaced, "pulls": len(churn.pull_seconds)}
    row |= {f"most copies, {kind}": f"{max(copies, default=0):.2f}" for kind, copies in churn.copies.items()}
    row["seconds: median, longest pull"] = f"{median(churn.pull_seconds):.1f}, {max(churn.pull_seconds):.1f}"
    row["to heal"] = ", ".join(f"{seconds:.0f}" for seconds in churn.heal_seconds)
    figures("Churn", row)
    assert not churn.faults, "\n".join(churn.faults)
    assert all(churn.copies.values()), "each kind of image was pulled"
