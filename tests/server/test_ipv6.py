"""Nodes on hosts with IPv6, with the addresses that the chart sets."""

import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from app.demo.image import ImagePart
from app.demo.registry import DemoRegistry, serving
from app.server.handover import Inherited
from app.server.sockets import listening
from app.settings import Settings, load_settings
from tests.containerd.network import Host, network
from tests.helm.chart import VALUES
from tests.support.certificates import certify
from tests.support.commands import output_of
from tests.support.forked import forked_peerd
from tests.support.needs import installed
from tests.support.nodes import NO_CONTAINERD, NO_HUB, PATIENT, AtLeast, Node, end_node, is_ready
from tests.support.program import Program

pytestmark = pytest.mark.system

IPV4 = "198.18.0.1"
IPV6, OTHER_IPV6 = "2001:db8::1", "2001:db8::2"
ADDRESSES = VALUES["peerd"]["addresses"]


def add_ipv6(host: Host, address: str) -> None:
    output_of(host.command("ip", "address", "add", f"{address}/64", "dev", "eth0", "nodad"), timeout=10)


def remove_ipv4(host: Host) -> None:
    output_of(host.command("ip", "-4", "address", "flush", "dev", "eth0"), timeout=10)


@pytest.fixture
def host() -> Iterator[Host]:
    """A host with the addresses IPV4 and IPV6."""
    with network() as hosts:
        host = hosts.host(1)
        add_ipv6(host, IPV6)
        yield host


def accepting(settings: Settings, port: int, inherited: Inherited | None = None) -> set[str]:
    """The addresses of this host at which a node with these settings accepts connections."""
    found = set()
    with listening(settings, inherited or Inherited()):
        for address in (IPV4, IPV6, "127.0.0.1", "::1"):
            with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as client:
                if client.connect_ex((address, port)) == 0:
                    found.add(address)
    return found


@pytest.mark.parametrize(
    ("wildcard", "advertised", "expected"),
    [
        ("0.0.0.0", IPV4, {IPV4, "127.0.0.1"}),
        ("0.0.0.0", "node.test", {IPV4, "127.0.0.1"}),
        ("[::]", IPV6, {IPV6, "::1"}),
        ("0.0.0.0", IPV6, {IPV4, IPV6, "127.0.0.1", "::1"}),
        ("[::]", IPV4, {IPV4, IPV6, "127.0.0.1", "::1"}),
    ],
)
@pytest.mark.parametrize("option", ["metrics_addr", "hub_addr"])
def test_wildcard_includes_the_advertised_address(
    host: Host, option: str, wildcard: str, advertised: str, expected: set[str]
) -> None:
    settings = load_settings({option: f"{wildcard}:5004", "advertise_host": advertised}, {})
    assert host.inside(partial(accepting, settings, 5004)) == expected


@pytest.mark.parametrize(
    ("listener", "expected"),
    [
        ("[::1]", {"::1", "127.0.0.1"}),
        ("[::]", {IPV6, "::1", "127.0.0.1"}),
        ("127.0.0.1", {"127.0.0.1"}),
        ("0.0.0.0", {IPV4, "127.0.0.1"}),
    ],
)
def test_listener_for_clients_gains_only_loopback(host: Host, listener: str, expected: set[str]) -> None:
    settings = load_settings({"http_addr": f"{listener}:5000", "advertise_host": IPV6}, {})
    assert host.inside(partial(accepting, settings, 5000)) == expected


def test_inherited_socket_without_the_advertised_family_is_replaced(host: Host) -> None:
    def take_over() -> set[str]:
        settings = load_settings({"metrics_addr": "[::]:5004", "advertise_host": IPV4}, {})
        with socket.create_server(("::", 5004), family=socket.AF_INET6) as former:
            return accepting(settings, 5004, Inherited(listeners=[os.dup(former.fileno())]))

    assert IPV4 in host.inside(take_over)


def test_both_sockets_of_localhost_are_taken_over(host: Host) -> None:
    def take_over() -> None:
        settings = load_settings({"http_addr": "[::1]:5000"}, {})
        with listening(settings, Inherited()) as former:
            inherited = Inherited(listeners=[os.dup(one.fileno()) for one in reversed(list(former.values()))])
            with listening(settings, inherited) as taken:
                assert all(os.path.sameopenfile(former[name].fileno(), taken[name].fileno()) for name in former)

    host.inside(take_over)


def test_host_without_ipv4_advertises_its_ipv6_address(host: Host) -> None:
    remove_ipv4(host)
    assert host.inside(lambda: load_settings({}, {}).advertise_host) == IPV6


def start(host: Host, name: str, folder: Path, *options: str) -> Node:
    command = host.command(
        *(forked_peerd(), "serve", "--node-name", name, "--membership", "serf", "--join", f"[{IPV6}]:5003"),
        *("--peer-addr", ADDRESSES["peer"], "--gossip-addr", ADDRESSES["gossip"], "--serf-bind", ADDRESSES["serf"]),
        *("--cache-dir", folder / name, "--cache-min-free", "0", "--drain-timeout", "2s", *NO_HUB, *NO_CONTAINERD),
        *("--registry", "registry.test=http://127.0.0.1:5007", *PATIENT, *options),
    )
    ready = partial(host.inside, partial(is_ready, "127.0.0.1", 30000))
    return Node(name, "127.0.0.1", 30000, 5005, 5002, 5003, Program(name, command, folder / f"{name}.log", ready=ready))


def test_dual_stack_and_ipv6_only_nodes_share(tmp_path: Path) -> None:
    installed("serf", "serf")
    tls = certify(tmp_path / "certs", {"both": IPV6, "only": OTHER_IPV6})
    file = ImagePart.of("application/octet-stream", os.urandom(3 << 20))
    registry = DemoRegistry()
    registry.push_blob(file)
    with network() as hosts, ExitStack() as stack:

        def run(host: Host, name: str, address: str, listener: str) -> tuple[Host, Node]:
            add_ipv6(host, address)
            host.inside(lambda: stack.enter_context(serving(registry, 5007)))
            node = start(host, name, tmp_path, "--advertise-host", address, "--http-addr", listener, *tls[name])
            stack.callback(end_node, node)
            node.program.wait_until_ready()
            return host, node

        ipv6_only = hosts.host(2)
        remove_ipv4(ipv6_only)
        first_host, first = run(hosts.host(1), "both", IPV6, ADDRESSES["http"])
        second_host, second = run(ipv6_only, "only", OTHER_IPV6, "[::1]:30000")
        target = f"/v2/app/blobs/{file.digest}?ns=registry.test"

        def second_knows_keys_of_first() -> bool:
            members = second_host.inside(second.members)
            return "both" in members and members["both"]["keys"] > 0

        assert first_host.inside(lambda: first.ask(target)).body == file.data
        second.program.wait_until(second_knows_keys_of_first, "informed of the first node's keys")
        assert second_host.inside(lambda: second.ask(target)).body == file.data
        second_host.inside(lambda: second.wait_for_metric("peerd_received_bytes_total", AtLeast(1), source="peer"))
