"""Two machines and a registry with several entrances, which containerd reaches more easily than peerd."""

import asyncio
import contextlib
import socket
import ssl
import subprocess
import threading
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from tests.containerd.daemon import Containerd
from tests.containerd.fleet import REGISTRY_PORT, Fleet, Machine, running_fleet
from tests.containerd.kubelet import pull_image
from tests.containerd.network import Host
from tests.containerd.releases import Programs
from tests.support.oci import OciImage, build_image
from tests.upstream.certificates import Authority

ADDRESS, PROXY_PORT = "198.18.0.100", 3128
DEAD = [f"2001:db8::{number}" for number in range(1, 5)]


@dataclass(frozen=True)
class Entrance:
    """A server with TLS in front of the registry.

    Attributes:
        name: in the names of images. Only the proxy knows hosts that end in `.proxied`.
        delay_seconds: of each request for a tag.
        is_listed: whether `--hosts` names it; otherwise `_default` covers it.
    """

    name: str
    wants_certificate: bool = False
    delay_seconds: float = 0.0
    is_listed: bool = True

    @property
    def host(self) -> str:
        return self.name.partition(":")[0]

    @property
    def port(self) -> int:
        return int(self.name.partition(":")[2])

    @property
    def is_proxied(self) -> bool:
        return self.host.endswith(".proxied")


ENTRANCES = {
    "a CA that only the mirror file names": Entrance("ca.test:8441"),
    "a client certificate": Entrance("client.test:8442", wants_certificate=True),
    "a registry that needs three seconds": Entrance("slow.test:8443", delay_seconds=3),
    "one that needs longer than --mirror-timeout": Entrance("slower.test:8444", delay_seconds=5.5),
    "dead IPv6 addresses": Entrance("six.test:8445"),
    "a proxy that only containerd knows": Entrance("listed.proxied:8446"),
    "that proxy, with _default": Entrance("other.proxied:8447", is_listed=False),
}


class Relays:
    """The entrances and containerd's proxy, on the registry's host."""

    def __init__(self, host: Host, authority: Authority) -> None:
        self._host = host
        self._authority = authority
        self._end: Callable[[], object]
        self._thread: threading.Thread

    def start(self) -> None:
        started = threading.Event()
        self._thread = threading.Thread(target=lambda: self._host.inside(lambda: asyncio.run(self._serve(started))))
        self._thread.start()
        assert started.wait(20)

    def stop(self) -> None:
        self._end()
        self._thread.join()

    async def _serve(self, started: threading.Event) -> None:
        ended = asyncio.Event()
        self._end = partial(asyncio.get_running_loop().call_soon_threadsafe, ended.set)
        servers = [await asyncio.start_server(_tunnel, ADDRESS, PROXY_PORT)]
        for one in ENTRANCES.values():
            tls = self._authority.server(one.host, clients_of=self._authority if one.wants_certificate else None)
            relay = partial(_relay, REGISTRY_PORT, one.delay_seconds)
            servers.append(await asyncio.start_server(relay, ADDRESS, one.port, ssl=tls))
        started.set()
        await ended.wait()
        for server in servers:
            server.close()


async def _tunnel(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    target = (await reader.readuntil(b"\r\n\r\n")).split()[1]
    writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
    await _relay(int(target.rpartition(b":")[2]), 0, reader, writer)


async def _relay(port: int, delay_seconds: float, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, ssl.SSLError):
            while data := await source.read(1 << 16):
                await asyncio.sleep(delay_seconds if b"/manifests/latest " in data else 0)
                sink.write(data)
                await sink.drain()
        sink.close()

    ends = [writer]
    try:
        responses, requests = await asyncio.open_connection(ADDRESS, port, family=socket.AF_INET)
        ends.append(requests)
        await asyncio.gather(copy(reader, requests), copy(responses, writer))
    except OSError, asyncio.CancelledError:
        pass
    finally:
        for end in ends:
            end.transport.abort()


@dataclass(frozen=True)
class Site:
    fleet: Fleet
    relays: Relays

    def push(self, entrance: Entrance, version: str) -> OciImage:
        image = build_image(seed=f"{entrance.name} {version}", layers=1, layer_size=20_000)
        self.fleet.registry.publish(image, f"app{entrance.port}", "latest")
        return image


def pull(machine: Machine, entrance: Entrance) -> str:
    """The digest of the configuration of the image that a kubelet gets."""
    return pull_image(machine.containerd.socket, f"{entrance.name}/app{entrance.port}:latest")


def pull_all(machine: Machine, entrances: Collection[Entrance]) -> dict[Entrance, str]:
    """The same for several entrances at a time, because most of these pulls wait for time-outs."""
    with ThreadPoolExecutor(len(entrances)) as threads:
        return dict(zip(entrances, threads.map(partial(pull, machine), entrances), strict=True))


def old_tags(machine: Machine) -> float:
    return machine.node.metric("peerd_stale_responses_total", kind="tag")


@contextlib.contextmanager
def running_site(folder: Path, programs: Programs, *options: str) -> Iterator[Site]:
    """Run two machines and the entrances within this block. `options` are for both nodes."""
    authority = Authority(folder / "authority")
    client = authority.issue("node")
    names = " ".join(one.host for one in ENTRANCES.values() if one.host.endswith(".test"))
    (folder / "hosts").write_text("".join(f"{one} six.test\n" for one in DEAD) + f"{ADDRESS} {names}\n")

    def containerd(host: Host, mirrors: Path) -> Containerd:
        # IPv6 has a route, but no host takes the packets.
        commands = [f"address add 2001:db8::1:{host.address[-1]}/64 dev eth0 nodad"]
        commands += [f"neighbour add {one} lladdr 02:00:00:00:00:01 dev eth0 nud permanent" for one in DEAD]
        subprocess.run(host.command("ip", "-batch", "-"), input="\n".join(commands), text=True, check=True, timeout=10)
        for one in ENTRANCES.values():
            if one.host.endswith(".test"):
                (mirrors / one.name).mkdir()
                keys = f'ca = "{authority.ca}"\n' + (f'client = "{client}"\n' if one.wants_certificate else "")
                (mirrors / one.name / "hosts.toml").write_text(keys)
        return Containerd(host, mirrors, programs=programs)

    hosts = [part for one in ENTRANCES.values() if one.is_listed for part in ("--hosts", one.name)]
    with pytest.MonkeyPatch.context() as patch:
        # Nodes get no proxy variables from `Program`.
        patch.setenv("HTTPS_PROXY", f"http://{ADDRESS}:{PROXY_PORT}")
        patch.setenv("NO_PROXY", ".test")
        patch.setattr(Programs, "environ", property(partial(_trusting, Programs.environ.fget, authority.ca)))
        options = (*hosts, "--hosts", "_default", *options)
        with running_fleet(folder, 2, *options, containerd=containerd, etc_hosts=folder / "hosts") as fleet:
            relays = Relays(fleet.registry.host, authority)
            relays.start()
            try:
                yield Site(fleet, relays)
            finally:
                relays.stop()


def _trusting(environ: Callable[[Programs], dict[str, str]], ca: Path, programs: Programs) -> dict[str, str]:
    """containerd's system trusts the CA, because peerd's `_default` names none for the registry."""
    return environ(programs) | {"SSL_CERT_FILE": str(ca)}
