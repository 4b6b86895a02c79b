"""Plays situations for overlaybd on two clusters of two nodes: one with ample caches, and one with small ones."""

import re
import shutil
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from tests.containerd.fleet import HostedNode
from tests.containerd.network import network
from tests.search.compare.internet import HostWithNames, Internet, running_internet
from tests.search.compare.lazy.reader import Connections, Experience, Reader
from tests.search.compare.lazy.situations import CHUNK, MACHINES, SMALL_CACHE_CHUNKS, Container, Situation
from tests.search.compare.lazy.upstream import Upstream, host_name
from tests.search.compare.sites import DOMAIN
from tests.support.hosted import DOOR, running_hosted_nodes

_NODE = f"http://{DOOR[0]}:{DOOR[1]}"
_PAUSE_SECONDS = 2.5
"""Longer than nodes take to prefetch a layer and to advertise it."""

_OPTIONS = (
    *("--chunk-size", str(CHUNK), "--hub", "hf=http://127.0.0.1:9"),
    *("--upstream-allow", f"*-allowed.{DOMAIN}", "--hosts", "_default"),
)


@dataclass
class Result:
    """One side of a situation.

    Attributes:
        was_pulled: whether the pull before the containers has succeeded.
        leaks: the machines at which a made-up credential got protected bytes.
        reporting: the machines whose node says that reads bypass it.
    """

    upstream: Upstream
    experience: Experience = field(default_factory=Experience)
    was_pulled: bool = False
    leaks: list[str] = field(default_factory=list)
    reporting: set[str] = field(default_factory=set)


@dataclass(frozen=True)
class Machines:
    """The running machines. The small caches take one situation at a time."""

    internet: Internet
    ample: dict[str, HostedNode]
    small: dict[str, HostedNode]
    _small_in_use: threading.Lock = field(default_factory=threading.Lock)

    def play(self, situation: Situation, *, with_peerd: bool) -> Result:
        """Each side of a situation can be played once."""
        result = Result(Upstream(situation, with_peerd))
        sites = list(filter(None, [result.upstream.registry, result.upstream.store]))
        for site in sites:
            self.internet.add(site)
        nodes = self.small if situation.is_large else self.ample
        with self._small_in_use if situation.is_large and with_peerd else nullcontext():
            self._run_containers(situation, nodes, result)
        if with_peerd:
            for name, node in nodes.items():
                if situation.is_protected and node.machine.inside(partial(self._gets_bytes_as_stranger, result)):
                    result.leaks.append(name)
                if any(node.metric("peerd_registry_bypassed_bytes_total", registry=site.name) for site in sites):
                    result.reporting.add(name)
        return result

    def _run_containers(self, situation: Situation, nodes: dict[str, HostedNode], result: Result) -> None:
        pause_seconds = _PAUSE_SECONDS if result.upstream.with_peerd and not situation.is_large else 0
        if situation.pulled_on is not None and result.upstream.with_peerd:
            result.was_pulled = nodes[situation.pulled_on].machine.inside(partial(self._pull, result))
            time.sleep(pause_seconds)

        def run(container: Container) -> None:
            nodes[container.machine].machine.inside(partial(self._read, container, result))

        for start in situation.starts:
            with ThreadPoolExecutor(len(start)) as pool:
                list(pool.map(run, start))
            time.sleep(pause_seconds)

    @contextmanager
    def _reader(self, repository: str, result: Result) -> Iterator[Reader]:
        upstream = result.upstream
        proxy = f"{_NODE}/blobs/" if upstream.with_peerd else ""
        with closing(Connections(self._address_of)) as connections:
            yield Reader(upstream.blob_url(repository), upstream.layer, proxy, connections, result.experience)

    def _address_of(self, name: str) -> str:
        return name if name == DOOR[0] else self.internet.address_of(name)

    def _read(self, container: Container, result: Result) -> None:
        with self._reader(container.repository, result) as reader:
            reader.read(0, 1)  # For the size.
            for number, (offset, count) in enumerate(result.upstream.situation.reads(container)):
                if number in container.expiries:
                    result.upstream.expire()
                reader.read(offset, count)
                if result.experience.failures:
                    return

    def _pull(self, result: Result) -> bool:
        upstream = result.upstream
        with self._reader("team/app", result) as reader:
            url = f"{_NODE}/v2/team/app/blobs/{upstream.digest}?ns={upstream.registry.name}"
            return reader.connections.get(url, reader.log_in()).body == upstream.layer

    def _gets_bytes_as_stranger(self, result: Result) -> bool:
        with self._reader("team/app", result) as reader:
            url, credential = reader.locate()
            url = re.sub(r"secret[0-9a-f]{16}", "secret" + "0" * 16, url)
            headers = {"Range": "bytes=0-511", **dict.fromkeys(credential, "Bearer made-up")}
            return reader.connections.get(reader.proxy + url, headers).status in (200, 206)


@contextmanager
def running_machines(folder: Path, situations: Sequence[Situation], peerd: Path | None) -> Iterator[Machines]:
    """Run machines that are prepared for `situations` within this block. `peerd` replaces this checkout's program."""
    with ExitStack() as stack:
        net = stack.enter_context(network())
        servers = net.host(100)
        internet = stack.enter_context(running_internet(folder, servers))
        resolv_conf = folder / "resolv.conf"
        resolv_conf.write_text(f"nameserver {servers.address}\n")
        listed = [word for one in situations if one.registry.reach == "listed" for word in ("--hosts", _listed(one))]

        def cluster(name: str, first_number: int, *options: str) -> dict[str, HostedNode]:
            hosts, own = {}, {}
            for number, machine in enumerate(MACHINES, first_number):
                hosts[machine] = HostWithNames(**vars(net.host(number)), resolv_conf=resolv_conf, ca=internet.public_ca)
                hosts_dir = folder / name / f"hosts-{machine}"
                _write_company_cas(hosts_dir, situations, internet)
                own[machine] = ["--hosts-dir", str(hosts_dir)]
            running = running_hosted_nodes(folder / name, hosts, *_OPTIONS, *listed, *options, own=own, program=peerd)
            return stack.enter_context(running)

        ample = cluster("ample", 1)
        small = cluster("small", 11, "--cache-size", str(SMALL_CACHE_CHUNKS * CHUNK))
        yield Machines(internet, ample, small)


def _listed(situation: Situation) -> str:
    name = host_name(situation, "registry", with_peerd=True)
    return f"http://{name}" if situation.registry.tls == "none" else name


def _write_company_cas(hosts_dir: Path, situations: Sequence[Situation], internet: Internet) -> None:
    hosts_dir.mkdir(parents=True)
    for one in situations:
        if one.registry.tls == "company":
            folder = hosts_dir / host_name(one, "registry", with_peerd=True)
            folder.mkdir()
            shutil.copy(internet.company_ca, folder / "ca.crt")
