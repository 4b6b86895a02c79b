"""The machines of a cluster, each with a containerd and a peerd node, and a real registry on the same network.

Each machine is configured as an operator would do it: containerd's `config_path` names a folder, the options of peerd
name containerd's configuration and the mirrored registry, and `peerd certs` creates the certificates for mutual TLS.
All other options have their defaults.
"""

import json
import subprocess
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import override

from app.cache.layout import DATA_FILE, Layout
from app.content.digest import Digest
from app.content.key import ContentKey
from tests.containerd.daemon import CALL_SECONDS_MAX, Containerd
from tests.containerd.network import Host, network
from tests.support.certificates import certify
from tests.support.forked import forked_peerd
from tests.support.nodes import Node, end_node, is_ready, wait_until_agreed
from tests.support.oci import OciImage
from tests.support.program import Program
from tests.support.registry import PASSWORD, USER, Registry, running_registry
from tests.support.wire import Wire

REGISTRY_NAME = "registry.test"
REGISTRY_PORT = 5000
CREDENTIALS = f"{USER}:{PASSWORD}"


@dataclass(frozen=True)
class RegistryHost(Registry):
    """A docker-registry on its own host."""

    host: Host

    @property
    def netloc(self) -> str:
        return f"{self.host.address}:{self.port}"

    @override
    def publish(self, image: OciImage, repository: str, tag: str = "1") -> str:
        super().publish(image, repository, tag)
        return f"{REGISTRY_NAME}/{repository}:{tag}"


@dataclass(frozen=True)
class HostedNode(Node):
    """A node on its own host. Its client endpoint is on that host's loopback."""

    machine: Host

    @classmethod
    def start(cls, name: str, host: Host, command: Sequence[str | Path], log: Path, port: int = 5000) -> HostedNode:
        """Run `command` on `host`, without waiting until the node is ready at `port`."""
        ready = partial(host.inside, partial(is_ready, "127.0.0.1", port))
        program = Program(f"peerd {name}", host.command(*command), log, ready=ready)
        return cls(name, "127.0.0.1", port, 5001, 5002, 7946, program, host)

    def connect(self) -> Wire:
        return self.machine.inside(lambda: Wire(self.host, self.http_port))


@dataclass
class Pull:
    """A pull in progress."""

    process: subprocess.Popen[str]
    node: Node
    began: float = field(default_factory=time.monotonic)
    seconds: float = 0.0

    def wait_until_transferred(self, sent_bytes: int, transferred: Callable[[], int]) -> None:
        """Wait until the node has sent more than this. Fails if the pull ends first."""
        self.node.program.wait_until(
            lambda: transferred() > sent_bytes or self.process.poll() is not None, "within a layer", pause=0.05
        )
        assert self.process.poll() is None, "the pull ended too early"

    def wait(self) -> None:
        """Wait for the end of the pull. Fails if the pull failed."""
        if not self.seconds:
            output, _ = self.process.communicate(timeout=CALL_SECONDS_MAX)
            self.seconds = time.monotonic() - self.began
            assert self.process.returncode == 0, f"{output[-2000:]}\n{self.node.program.tail()}"


@dataclass(frozen=True)
class Machine:
    """One machine of a cluster."""

    host: Host
    containerd: Containerd
    node: HostedNode
    cache_dir: Path
    mirrors: Path
    plain: Path

    def pull(self, name: str, *options: str, mirrored: bool = True) -> float:
        """Pull and unpack an image with `ctr`. Returns how many seconds it took. Fails if the pull failed."""
        began = time.monotonic()
        self.containerd.ctr("images", "pull", *options, *self._source(name, mirrored=mirrored))
        return time.monotonic() - began

    def fetch(self, name: str, *, mirrored: bool = True) -> None:
        """Download an image like `pull`, but do not unpack it, which is most of containerd's work."""
        self.containerd.ctr("content", "fetch", *self._source(name, mirrored=mirrored))

    @contextmanager
    def pulling(self, name: str, *options: str) -> Iterator[Pull]:
        """Start the same pull, and wait for it at the end of this block."""
        pull = Pull(self.containerd.begin("images", "pull", *options, *self._source(name, mirrored=True)), self.node)
        try:
            yield pull
            pull.wait()
        finally:
            pull.process.kill()
            pull.process.communicate()

    def _source(self, name: str, *, mirrored: bool) -> list[object]:
        hosts = self.mirrors if mirrored else self.plain
        return [*self.containerd.programs.one_platform, "--hosts-dir", hosts, name]

    def run(self, name: str, *command: str) -> str:
        """The output of a command in a new container of an image."""
        identity = f"{self.host.namespace}-{time.monotonic_ns()}"
        return self.containerd.ctr("run", "--rm", name, identity, *command).stdout

    def has(self, image: OciImage) -> bool:
        """Whether containerd has all blobs of an image, and no corrupt file."""
        digests = {str(digest) for digest in image.digests}
        return digests <= self.containerd.blobs() and not self.containerd.rotten_blobs()

    def forget(self) -> None:
        """Remove all images from containerd, and all content from the node's cache."""
        self.containerd.remove_images()
        for content in self.contents():
            self.node.ask(f"/api/v1/contents/{content['key']}", method="DELETE")

    def contents(self) -> list[dict[str, object]]:
        """The content that the node lists."""
        found: list[dict[str, object]] = json.loads(self.node.ask("/api/v1/contents").body)["contents"]
        return found

    def cached_file(self, digest: Digest) -> Path:
        """The file of a verified blob in the node's cache."""
        return Layout(self.cache_dir).content(ContentKey.of_digest(digest)) / DATA_FILE

    def wait_until_verified(self) -> None:
        """Wait until all complete content on the node is verified. A pulled layer is, once containerd has its file."""
        self.node.program.wait_until(
            lambda: all(one["verified"] for one in self.contents() if one["whole"]), "done with the layers"
        )

    def served(self) -> dict[str, float]:
        """Bytes that the node has sent to its clients so far, by source, once its transfers have ended."""
        self.node.wait_until_idle()
        served = dict.fromkeys(("cache", "containerd", "peer", "upstream"), 0.0)
        for sample in self.node.samples("peerd_served_bytes_total"):
            served[sample.labels["source"]] += sample.value
        return served

    def written(self) -> int:
        """Bytes that the node has written to files on a disk, even if they never reached it (proc(5), write_bytes)."""
        counters = Path(f"/proc/{self.node.program.pid}/io").read_text().splitlines()
        return int(dict(line.split(": ") for line in counters)["write_bytes"])

    def transferred(self) -> int:
        """Bytes of blobs that the node has sent in transfers that are still running."""
        running = [one for one in self.node.transfers() if one["state"] == "running"]
        return sum(one["done_bytes"] for one in running if one["kind"] == "blob")


@dataclass(frozen=True)
class Fleet:
    """All machines of a cluster, and the registry."""

    registry: RegistryHost
    machines: Sequence[Machine]

    def wait_until_advertised(self) -> None:
        """Wait until each node has the current filter of every other node."""
        wait_until_agreed([machine.node for machine in self.machines])

    def forget(self) -> None:
        """Remove all images and content from all machines."""
        for machine in self.machines:
            machine.forget()
        self.wait_until_advertised()


@contextmanager
def running_fleet(
    folder: Path,
    count: int,
    *options: str,
    with_password: bool = False,
    own: Mapping[str, Sequence[str]] | None = None,
    by_api: Collection[str] = (),
    containerd: Callable[[Host, Path], Containerd] = Containerd,
    etc_hosts: Path | None = None,
    peerd: Path | None = None,
    registry_port: int = REGISTRY_PORT,
) -> Iterator[Fleet]:
    """Run the machines a, b, … within this block. Yields when each node sees all others alive.

    `options` are for all nodes, and `own` has options of single nodes. Nodes in `by_api` read containerd's blobs only
    through its API. `containerd` creates the containerd for a host and its folder of mirror files. `etc_hosts` as in
    `Host`. `peerd` is the program of another version. Machines reach the registry at `registry_port` of its host, where
    the caller may run a relay. Nodes may then use all ports of that host, for the relay's token server and store.
    """
    with ExitStack() as stack:
        net = stack.enter_context(network())
        registry = stack.enter_context(
            running_registry_host(folder / "registry", net.host(100), with_password=with_password)
        )
        hosts = {
            name: replace(net.host(number), etc_hosts=etc_hosts)
            for number, name in enumerate("abcdefgh"[:count], start=1)
        }
        tls_options = certificates(folder / "certs", hosts)
        join = ("--join", f"{hosts['a'].address}:5002")
        if registry_port != REGISTRY_PORT:
            options = (*options, "--upstream-allow", f"{registry.host.address}:*")
        machines = []
        for name, host in hosts.items():
            node_options = [*tls_options[name], *join, *options, *(own or {}).get(name, ())]
            machines.append(
                stack.enter_context(
                    _machine(
                        folder / name,
                        name,
                        host,
                        f"http://{registry.host.address}:{registry_port}",
                        node_options,
                        by_api=name in by_api,
                        new_containerd=containerd,
                        peerd=peerd,
                    )
                )
            )
        for machine in machines:
            machine.node.program.wait_until_ready()
        for machine in machines:
            machine.node.program.wait_until(partial(machine.node.sees_alive, count), f"seeing {count} members alive")
        yield Fleet(registry, machines)


@contextmanager
def running_registry_host(folder: Path, host: Host, *, with_password: bool = False) -> Iterator[RegistryHost]:
    """Run a registry on `host` within this block."""
    (folder / "data").mkdir(parents=True)
    with running_registry(folder, with_password=with_password, host=host, port=REGISTRY_PORT) as registry:
        yield RegistryHost(REGISTRY_PORT, registry.program, folder, host)


def certificates(folder: Path, hosts: Mapping[str, Host]) -> dict[str, list[str]]:
    """Create certificates. Returns the TLS options of each machine's node."""
    return certify(folder, {name: host.address for name, host in hosts.items()})


@contextmanager
def _machine(
    folder: Path,
    name: str,
    host: Host,
    registry_url: str,
    options: Sequence[str],
    *,
    by_api: bool,
    new_containerd: Callable[[Host, Path], Containerd],
    peerd: Path | None,
) -> Iterator[Machine]:
    mirrors, plain = folder / "certs.d", folder / "plain"
    mirrors.mkdir(parents=True)
    (plain / REGISTRY_NAME).mkdir(parents=True)
    # containerd 1.6 rejects a file with a server but no host.
    (plain / REGISTRY_NAME / "hosts.toml").write_text(f'server = "{registry_url}"\n[host."{registry_url}"]\n')
    with ExitStack() as stack:
        containerd = new_containerd(host, mirrors)
        stack.callback(containerd.close)
        config = containerd.config_without_files() if by_api else containerd.config
        containerd.start()
        command = (
            peerd or forked_peerd(),
            "serve",
            *("--cache-min-free", "0"),
            *("--node-name", name),
            *("--advertise-host", host.address),
            *("--membership", "static"),
            *("--cache-dir", str(folder / "cache")),
            *("--registry", f"{REGISTRY_NAME}={registry_url}"),
            *("--hosts", REGISTRY_NAME),
            *("--containerd-socket", str(containerd.socket)),
            *(() if by_api else ("--containerd-content-dir", str(containerd.content_dir))),
            *("--containerd-config", str(config)),
            *("--drain-timeout", "2s"),
            *("--log-format", "text"),
            *options,
        )
        node = HostedNode.start(name, host, command, folder / "peerd.log")
        stack.callback(node.program.end)
        stack.callback(end_node, node)
        yield Machine(host, containerd, node, folder / "cache", mirrors, plain)
