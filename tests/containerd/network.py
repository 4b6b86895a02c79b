"""Hosts for tests: network namespaces, connected by a bridge in a separate namespace.

They are isolated from the machine's own network. All networks use the same addresses, from 198.18.0.0/15 (RFC 2544, for
network tests).
"""

import ctypes
import itertools
import os
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from tests.support.commands import output_of
from tests.support.needs import installed, need_root

_NAMESPACES = Path("/run/netns")
_PREFIX = "peerd-test"
_CLONE_NEWNET = 0x40000000
_libc = ctypes.CDLL(None, use_errno=True)
_serial = itertools.count()


@dataclass(frozen=True)
class Host:
    """One host, with loopback and `eth0`."""

    namespace: str
    address: str
    bridge: str
    """The namespace with the other end of the virtual cable, `port`."""

    port: str
    etc_hosts: Path | None = None
    """What its programs see as /etc/hosts."""

    @property
    def namespace_file(self) -> Path:
        return _NAMESPACES / self.namespace

    def command(self, *command: str | Path) -> list[str | Path]:
        """The command line that runs `command` on this host. The process keeps its pid."""
        if self.etc_hosts is not None:
            script = 'mount --bind "$0" /etc/hosts && exec "$@"'
            command = ("unshare", "--mount", "sh", "-c", script, self.etc_hosts, *command)
        return ["nsenter", f"--net={self.namespace_file}", "--", *command]

    def inside[Result](self, function: Callable[[], Result]) -> Result:
        """Call `function` on this host, and return its result. Sockets that it creates remain on this host."""

        return _inside(self.namespace, function)

    def limit(self, mbit_per_s: int, *, both_ways: bool = False) -> None:
        """Limit the rate at which this host sends; with `both_ways`, also the rate at which it receives."""
        ends = [(self.namespace, "eth0"), (self.bridge, self.port)]
        # The bytes of 20 ms. From 100 Mbit/s on, packets are about as large as with a network card.
        bucket_kib = max(32, mbit_per_s * 5 // 2)
        rate = ("rate", f"{mbit_per_s}mbit", "burst", f"{bucket_kib}kb", "latency", "100ms")
        for namespace, device in ends if both_ways else ends[:1]:
            # Packets larger than the bucket are dropped, and those of veth have up to 64 KiB. So limit them to a
            # quarter of the bucket.
            _ip("-n", namespace, "link", "set", device, "gso_max_size", str(min(bucket_kib << 8, 64 << 10)))
            command = ("tc", "-n", namespace, "qdisc", "replace", "dev", device, "root", "tbf", *rate)
            subprocess.run(command, check=True, timeout=10)

    def send_fairly(self) -> None:
        """Give this host's new connections equal shares of a full link, by sending packets of one size.

        A link's queue is in the sender's kernel here, which lets each connection queue only a few packets. Connections
        that begin while the queue is long send smaller ones, and would get a fraction of their share for good.
        """
        segments = "8"
        _ip("-n", self.namespace, "link", "set", "eth0", "gso_max_segs", segments)
        self.inside(lambda: Path("/proc/sys/net/ipv4/tcp_min_tso_segs").write_text(segments))
        # BBR ignores that minimum, and every kernel has Reno. A route also applies to servers that listen already.
        _ip("-n", self.namespace, "route", "replace", "198.18.0.0/24", "dev", "eth0", "congctl", "reno")

    def limit_connection_attempts(self, count: int) -> None:
        """Let the kernel give up a connection after this many unanswered packets: 3 s for two, and 7 s for three.

        containerd would wait for 30 s.
        """

        def configure() -> None:
            settings = Path("/proc/sys/net/ipv4")  # Also for IPv6.
            (settings / "tcp_syn_retries").write_text(str(count - 1))
            for linear in settings.glob("tcp_syn_linear_timeouts"):  # Further attempts since Linux 6.5.
                linear.write_text("0")

        self.inside(configure)

    @contextmanager
    def unplugged(self) -> Iterator[None]:
        """Disconnect this host within this block. Peers get no notification, as with a pulled cable."""
        _ip("-n", self.namespace, "link", "set", "eth0", "down")
        try:
            yield
        finally:
            _ip("-n", self.namespace, "link", "set", "eth0", "up")


class Network:
    """A bridge, and the hosts that were added to it."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._name = f"{_PREFIX}-{os.getpid()}-{next(_serial)}"
        self._bridge = self._namespace("bridge")
        _ip("-n", self._bridge, "link", "add", "br0", "up", "type", "bridge")
        _inside(self._bridge, _disable_bridge_netfilter)

    def host(self, number: int) -> Host:
        """Add a host with the address 198.18.0.`number`."""
        name, port, address = self._namespace(str(number)), f"port{number}", f"198.18.0.{number}"
        _ip_in(self._bridge, f"link add {port} type veth peer name eth0 netns {name}", f"link set {port} master br0 up")
        _ip_in(name, f"address add {address}/24 dev eth0", "link set lo up", "link set eth0 up")
        return Host(name, address, self._bridge, port)

    def _namespace(self, what: str) -> str:
        name = f"{self._name}-{what}"
        _ip("netns", "add", name)
        self._stack.callback(_ip, "netns", "delete", name)
        return name


@contextmanager
def network() -> Iterator[Network]:
    """A network within this block. First removes networks of tests that were killed."""
    need_root()
    installed("ip", "iproute2")
    for leftover in _NAMESPACES.glob(f"{_PREFIX}-*"):
        if not Path("/proc", leftover.name.removeprefix(f"{_PREFIX}-").partition("-")[0]).exists():
            with suppress(AssertionError):  # Another test may be deleting it too.
                _ip("netns", "delete", leftover.name)
    with ExitStack() as stack:
        yield Network(stack)


def _inside[Result](name: str, function: Callable[[], Result]) -> Result:
    def enter() -> None:
        with (_NAMESPACES / name).open() as namespace:
            if _libc.setns(namespace.fileno(), _CLONE_NEWNET) != 0:
                raise OSError(ctypes.get_errno(), f"network namespace {name} cannot be entered")

    # The network namespace is set for one thread, which ends with the call.
    with ThreadPoolExecutor(1, initializer=enter) as thread:
        return thread.submit(function).result()


def _disable_bridge_netfilter() -> None:
    """Stop the kernel from passing the bridge's frames to iptables, as Docker configures it.

    It would cost CPU time that a real switch does not use.
    """
    for setting in Path("/proc/sys/net/bridge").glob("bridge-nf-call-*"):
        setting.write_text("0")


def _ip_in(namespace: str, *commands: str) -> None:
    output_of(["ip", "-n", namespace, "-batch", "-"], input="\n".join(commands), timeout=10)


def _ip(*arguments: str) -> None:
    output_of(["ip", *arguments], timeout=10)
