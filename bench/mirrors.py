"""Machines with containerd 2 that have peerd, Spegel or no mirror, and the measurement of their pulls."""

import json
import os
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple

from bench.servers import cpu_seconds
from tests.containerd.daemon import Containerd
from tests.containerd.fleet import REGISTRY_NAME, Fleet, RegistryHost, running_fleet, running_registry_host
from tests.containerd.kubelet import pull_image
from tests.containerd.network import Host, network
from tests.containerd.releases import containerd_2
from tests.support.commands import output_of
from tests.support.oci import OciImage
from tests.support.program import Program
from tests.support.wire import Wire

SETTLE_SECONDS = 1.0
"""After a pull, a mirror gets this time to notice containerd's new image and to announce it."""

_SPEGEL_PORT = 5000


@dataclass(frozen=True)
class Machine:
    """A host with its containerd and the process of its mirror, if it has one. Only Spegel needs `hosts_dir`."""

    host: Host
    containerd: Containerd
    mirror: Program | None
    hosts_dir: Path | None = None

    def mirror_cpu_seconds(self) -> float:
        """Return the CPU time that the mirror has used so far."""
        return cpu_seconds(self.mirror.pid) if self.mirror else 0.0


class Pull(NamedTuple):
    """Pulls on some machines at once. `seconds` is the slowest, and `copies` is what the registry sent for all.

    `cpu_seconds` is the mean CPU time of these machines' mirrors, and `peer_cpu_seconds` the sum of the other mirrors.
    `requests` is what a relay in front of the registry has counted, and 0 without a relay.
    """

    seconds: float
    copies: float
    cpu_seconds: float
    peer_cpu_seconds: float
    requests: float = 0


@dataclass(frozen=True)
class Cluster:
    """Machines with the same kind of mirror, and their registry. `fleet` has the same machines if that is peerd."""

    registry: RegistryHost
    machines: Sequence[Machine]
    fleet: Fleet | None = None

    def limit(self, mbit_per_s: int, registry_mbit_per_s: int | None) -> None:
        """Limit the link of each machine, and the link of the registry."""
        for machine in self.machines:
            machine.host.limit(mbit_per_s, both_ways=True)
        if registry_mbit_per_s is not None:
            self.registry.host.limit(registry_mbit_per_s, both_ways=True)

    def pull(
        self,
        image: OciImage,
        machines: Sequence[Machine],
        during: AbstractContextManager[object] | None = None,
        *,
        secret: tuple[str, str] | None = None,
    ) -> Pull:
        """Pull and unpack an image on these machines at once, as kubelets do, within the context `during`.

        `secret` is the user and the password of a pull secret. CPU time counts until the mirrors have finished with the
        image, so that no work is put off beyond it.
        """
        name = self.registry.publish(image, "bench/app", tag=image.target.hex)
        others = [machine for machine in self.machines if machine not in machines]
        os.sync()  # No pull includes the write-back of an earlier one.
        sent = self.registry.sent(image)
        user, password = secret or (None, "")
        with during or nullcontext(), ThreadPoolExecutor(len(machines)) as threads:
            own_cpu, peer_cpu = _cpu_seconds(machines), _cpu_seconds(others)
            began = time.monotonic()
            list(threads.map(lambda machine: pull_image(machine.containerd.socket, name, user, password), machines))
            seconds = time.monotonic() - began
        self._settle([machine.host for machine in machines])
        result = Pull(
            seconds,
            copies=(self.registry.sent(image) - sent) / sum(map(len, image.blobs.values())),
            cpu_seconds=(_cpu_seconds(machines) - own_cpu) / len(machines),
            peer_cpu_seconds=_cpu_seconds(others) - peer_cpu,
        )
        if self.fleet is not None:
            self.fleet.wait_until_advertised()
        return result

    def _settle(self, hosts: Sequence[Host]) -> None:
        """Wait until the mirrors on these hosts have nothing left to do for their pulls."""
        time.sleep(SETTLE_SECONDS)
        if self.fleet is not None:
            for machine in self.fleet.machines:
                if machine.host in hosts:
                    machine.wait_until_verified()


Mirror = Callable[[int, int], AbstractContextManager[Cluster]]
"""Runs a number of machines, which reach the registry at a port of its host."""


def median(pulls: Sequence[Pull]) -> Pull:
    """Return the median of each figure."""
    return Pull(*map(statistics.median, zip(*pulls, strict=True)))


@contextmanager
def with_peerd(count: int, registry_port: int, *, program: Path | None = None) -> Iterator[Cluster]:
    """Run machines with peerd within this block. `program` is that of another version."""
    containerd = partial(Containerd, programs=containerd_2())
    with (
        tempfile.TemporaryDirectory(prefix="peerd-bench-") as folder,
        running_fleet(Path(folder), count, containerd=containerd, peerd=program, registry_port=registry_port) as fleet,
    ):
        yield Cluster(
            fleet.registry, [Machine(one.host, one.containerd, one.node.program) for one in fleet.machines], fleet
        )


@contextmanager
def without_mirror(count: int, registry_port: int) -> Iterator[Cluster]:
    """Run machines that pull from the registry within this block."""
    with _bare_machines(count, registry_port, has_spegel=False) as cluster:
        yield cluster


@contextmanager
def with_spegel(count: int, registry_port: int, *, program: Path) -> Iterator[Cluster]:
    """Run two or more machines with Spegel within this block. Its options for pulls have their defaults."""
    with _bare_machines(count, registry_port, has_spegel=True) as cluster, ExitStack() as stack:
        first, second, *_ = cluster.machines
        machines, spegels = [], []
        for machine in cluster.machines:
            spegel = _start_spegel(program, machine, join=second.host if machine is first else first.host)
            stack.callback(spegel.end)
            spegels.append(spegel)
            machines.append(Machine(machine.host, machine.containerd, spegel))
        for spegel in spegels:
            spegel.wait_until_ready()
        yield Cluster(cluster.registry, machines)


def spegel_version(program: Path) -> str:
    """Return the version that Spegel's program reports."""
    with network() as net:
        report = json.loads(output_of(net.host(1).command(program, "version", "--format", "json")))
    return str(report["build"]["version"])


@contextmanager
def _bare_machines(count: int, registry_port: int, *, has_spegel: bool) -> Iterator[Cluster]:
    """Run a registry and machines that have only containerd. With `has_spegel`, containerd asks Spegel's port first."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="peerd-bench-")))
        net = stack.enter_context(network())
        registry = stack.enter_context(running_registry_host(folder / "registry", net.host(100)))
        url = f"http://{registry.host.address}:{registry_port}"
        machines = []
        for number in range(1, count + 1):
            host, hosts_dir = net.host(number), folder / f"certs-{number}.d"
            lines = [f"server = '{url}'"]
            if has_spegel:  # As `spegel configuration` writes them.
                lines += [f"[host.'http://{host.address}:{_SPEGEL_PORT}']", "capabilities = ['pull', 'resolve']"]
                lines += ["dial_timeout = '200ms'"]
            (hosts_dir / REGISTRY_NAME).mkdir(parents=True)
            (hosts_dir / REGISTRY_NAME / "hosts.toml").write_text("\n".join(lines))
            containerd = Containerd(host, hosts_dir, programs=containerd_2())
            stack.callback(containerd.close)
            containerd.start()
            machines.append(Machine(host, containerd, None, hosts_dir))
        yield Cluster(registry, machines)


def _start_spegel(program: Path, machine: Machine, join: Host) -> Program:
    """Start Spegel on a machine. It finds its peers through the Spegel on the host `join`."""
    command = machine.host.command(
        *(program, "registry"),
        *("--registry-addr", f":{_SPEGEL_PORT}"),
        *("--containerd-sock", machine.containerd.socket),
        *("--containerd-content-path", machine.containerd.content_dir),
        *("--containerd-registry-config-path", str(machine.hosts_dir)),
        *("--bootstrap-kind", "dns"),  # As in its chart. An address resolves to itself, without a DNS server.
        *("--dns-bootstrap-domain", join.address),
    )
    ready = partial(machine.host.inside, _spegel_has_peers)
    return Program("Spegel", command, machine.containerd.folder / "spegel.log", ready=ready)


def _spegel_has_peers() -> bool:
    try:
        with Wire("127.0.0.1", _SPEGEL_PORT) as wire:
            return wire.ask("/readyz").status == HTTPStatus.OK
    except OSError:
        return False


def _cpu_seconds(machines: Sequence[Machine]) -> float:
    return sum(machine.mirror_cpu_seconds() for machine in machines)
