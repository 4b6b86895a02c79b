"""A cloud whose machines come and go. Nodes run as under the chart: with Serf, mutual TLS and one name to join."""

import base64
import datetime as dt
import ipaddress
import json
import signal
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from pathlib import Path

from app.cache.layout import Layout, read_whole
from app.cli.authority import issue, new_authority
from tests.containerd.fleet import REGISTRY_NAME, HostedNode, RegistryHost, running_registry_host
from tests.containerd.network import Host, Network, network
from tests.support.certificates import tls_options
from tests.support.commands import output_of
from tests.support.hosted import DOOR
from tests.support.needs import installed
from tests.support.nodes import NO_CONTAINERD, NO_HUB, end_node, is_ready
from tests.support.oci import OciImage

SERVICE = "peerd.test"
START_SECONDS = 240.0
"""Several nodes of another version import their modules at once, perhaps on a busy machine."""

HOSTS_BYTES = 16 << 10


@dataclass(eq=False)
class Machine:
    """A machine with a running node."""

    node: HostedNode
    cache: Path

    @property
    def host(self) -> Host:
        return self.node.machine

    def wait_until_ready(self) -> None:
        """Return within milliseconds after the node has become ready."""
        look = partial(is_ready, *DOOR)
        self.host.inside(partial(self.node.program.wait_until, look, "ready", seconds=START_SECONDS, pause=0.01))

    def keeps(self, image: OciImage) -> bool:
        """Whether the node is a keeper with a complete copy."""
        file = Layout(self.cache).kept
        holdings = json.loads(read_whole(file)).values() if file.exists() else ()
        return any(holding["version"] == str(image.target) for holding in holdings)


class Cloud:
    """The running machines, the registry, and the addresses that the Service lists."""

    def __init__(self, stack: ExitStack, folder: Path, program: str | Path) -> None:
        self._stack = stack
        self._folder = folder
        self._program = program
        self._network: Network = stack.enter_context(network())
        self._numbers = count(1)
        self._names = (f"node-{number}" for number in count(1))
        self._etc_hosts = folder / "hosts"
        self._etc_hosts.touch()
        self._listed: set[str] = set()
        self._authority = new_authority(days=10, now=dt.datetime.now(dt.UTC))
        self._authority.write(folder / "ca.crt", folder / "ca.key")
        (folder / "serf.key").write_bytes(base64.b64encode(bytes(range(32))))
        self.registry: RegistryHost = stack.enter_context(
            running_registry_host(folder / "registry", self._network.host(254))
        )
        self.machines: list[Machine] = []

    def new_host(self, *, is_silent: bool = True) -> Host:
        """A host at a new address. It is listed. Unless it is silent, it refuses connections."""
        host = replace(self._network.host(next(self._numbers)), etc_hosts=self._etc_hosts)
        if is_silent:
            _drop_packets(host, "add")
        self._list(self._listed | {host.address})
        return host

    def start(self, host: Host, options: Sequence[str]) -> Machine:
        """Start a machine with a new name and an empty disk on a silent host, without waiting until it is ready."""
        name = next(self._names)
        certificate = issue(
            self._authority, name, [ipaddress.ip_address(host.address)], days=9, now=dt.datetime.now(dt.UTC)
        )
        certificate.write(self._folder / f"{name}.crt", self._folder / f"{name}.key")
        _drop_packets(host, "delete")
        self._list(self._listed | {host.address})
        command = (
            *("env", "RESOLV_MULTI=on"),  # All lines of a name in /etc/hosts count.
            *(self._program, "serve", "--node-name", name, "--advertise-host", host.address),
            *("--membership", "serf", "--join", SERVICE, "--serf-key-file", self._folder / "serf.key"),
            *tls_options(self._folder, name),
            *("--cache-dir", self._folder / name, "--cache-min-free", "0"),
            *("--registry", f"{REGISTRY_NAME}={self.registry.url}", *NO_HUB, *NO_CONTAINERD),
            *("--drain-timeout", "2s", "--log-format", "text", *options),
        )
        machine = Machine(HostedNode.start(name, host, command, self._folder / f"{name}.log"), self._folder / name)
        self._stack.callback(end_node, machine.node)
        self._stack.callback(machine.node.program.end, signal.SIGKILL)
        self.machines.append(machine)
        return machine

    def vanish(self, machine: Machine) -> None:
        """Take a machine away without any signal to the others. Its address stays listed."""
        self.machines.remove(machine)
        _drop_packets(machine.host, "add")
        machine.node.program.end(signal.SIGKILL)

    @contextmanager
    def draining(self, machines: Sequence[Machine]) -> Iterator[None]:
        """Let these machines shut down properly during this block."""
        for machine in machines:
            self.machines.remove(machine)
            machine.node.program.send(signal.SIGTERM)
        yield
        for machine in machines:
            end_node(machine.node)
            _drop_packets(machine.host, "add")
            self.unlist(machine.host)

    def unlist(self, host: Host) -> None:
        """Remove an address from the Service, as the deletion of its Kubernetes Node does."""
        self._list(self._listed - {host.address})

    @contextmanager
    def partitioned(self, side: Sequence[Machine]) -> Iterator[None]:
        """Connect these machines to another bridge within this block."""
        ip = ("ip", "-n", side[0].host.bridge, "link")
        output_of([*ip, "add", "br1", "up", "type", "bridge"])
        for machine in side:
            output_of([*ip, "set", machine.host.port, "master", "br1"])
        yield
        for machine in side:
            output_of([*ip, "set", machine.host.port, "master", "br0"])
        output_of([*ip, "delete", "br1"])

    def _list(self, addresses: Iterable[str]) -> None:
        self._listed = set(addresses)
        lines = ["127.0.0.1 localhost", *(f"{address} {SERVICE}" for address in sorted(self._listed))]
        with self._etc_hosts.open("r+b", buffering=0) as file:  # In place, because it is mounted.
            file.write("\n".join(lines).encode().ljust(HOSTS_BYTES, b"\n"))


def _drop_packets(host: Host, change: str) -> None:
    """Add or delete a rule by which a host sends nothing. It still answers ARP, as a cloud's network does for it."""
    output_of(["ip", "-n", host.namespace, "rule", change, "priority", "1", "blackhole"], timeout=10)


@contextmanager
def running_cloud(folder: Path, program: str | Path) -> Iterator[Cloud]:
    """A cloud without machines. After the block, no node's log may have a traceback."""
    installed("serf", "serf")
    with ExitStack() as stack:
        yield Cloud(stack, folder, program)
