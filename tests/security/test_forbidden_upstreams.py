"""No URL, redirect or DNS answer makes a node connect to a private address.

The node, DNS, the servers and the listener that must not be reached run in one network namespace, which also has a
public address. The only exception are private hosts to which a listed registry in the same network refers.
"""

import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

import pytest

from tests.containerd.fleet import HostedNode
from tests.containerd.network import Host, network
from tests.security.private_host import (
    DNS_ADDRESS,
    FILE,
    Dns,
    Listener,
    ReferringHandler,
    running_dns,
    running_listener,
    running_redirects,
)
from tests.support import made
from tests.support.forked import forked_peerd
from tests.support.nodes import end_node, is_ready
from tests.support.program import Program
from tests.support.wire import Wire

pytestmark = pytest.mark.system

PORT, ORIGIN_PORT, NODE_PORT = 8080, 8081, 5000
PUBLIC = "93.184.216.34"
"""Exists only on the loopback interface of the network namespace."""

PRIVATE_ADDRESSES = (
    "127.0.0.1",
    "127.0.0.2",
    "127.255.255.254",
    "::1",
    "198.18.0.1",
    "169.254.169.254",
    "fd00:ec2::254",
)

DNS = {
    "public.test": [[PUBLIC]],
    "private.test": [["127.0.0.1"]],
    "private6.test": [["::1"]],
    "both.test": [["127.0.0.1", "::1"]],
    "mapped.test": [["::ffff:127.0.0.1"]],
    "compatible.test": [["::127.0.0.1"]],
    "nat64.test": [["64:ff9b::7f00:1"]],
    "6to4.test": [["2002:7f00:1::"]],
    "zero.test": [["0.0.0.0"]],
    "zero6.test": [["::"]],
    "network.test": [["198.18.0.1"]],
    "metadata.test": [["169.254.169.254"]],
    "metadata6.test": [["fd00:ec2::254"]],
    "127.0.0.1.nip.test": [["127.0.0.1"]],
    "metadata.google.internal": [["169.254.169.254"]],
}
CHANGING_DNS = {
    "to-loopback.test": [[PUBLIC], ["127.0.0.1"]],
    "to-loopback6.test": [[PUBLIC], ["::1"]],
    "back-and-forth.test": [[PUBLIC], ["127.0.0.1"], [PUBLIC], ["169.254.169.254"]],
    "late.test": [[PUBLIC], [PUBLIC], [PUBLIC], ["127.0.0.1"]],
}
MIXED_DNS = {"mixed.test": [["127.0.0.1", PUBLIC, "::1"]]}
REGISTRY, STORE = "10.20.0.1", "10.20.0.2"
CORPORATE_DNS = {"registry.corp.test": [[REGISTRY]], "store.corp.test": [[STORE]]}

HOSTS = [
    *("127.0.0.1", "127.0.0.2", "127.255.255.254", "198.18.0.1", "169.254.169.254", "0.0.0.0"),
    *("127.1", "127.0.1", "0", "2130706433", "0x7f000001", "0x7f.0.0.1", "0X7F.0x0.0x0.0x1", "0x7f.1", "017700000001"),
    *(
        "0177.0.0.1",
        "0177.1",
        "127.000.000.001",
        "00000127.0.0.1",
        "127.0.0.0x1",
        "6425673729",
        "0xa9fea9fe",
        "2852039166",
    ),
    *(
        "127.0.0.1.",
        "127.0.0.1..",
        "localhost",
        "LOCALHOST",
        "localhost.",
        "ip6-localhost",
        "ip6-loopback",
        "a.localhost",
    ),
    *("[::1]", "[::]", "[0:0:0:0:0:0:0:1]", "[0000::0001]", "[::ffff:127.0.0.1]", "[::FFFF:7F00:1]", "[::127.0.0.1]"),
    *("[64:ff9b::7f00:1]", "[64:ff9b::127.0.0.1]", "[2002:7f00:1::]", "[::ffff:0:127.0.0.1]", "[fd00:ec2::254]"),
    *("[::1%25lo]", "[::1%lo]", "[fe80::1%25eth0]", "[::ffff:169.254.169.254]"),
    *("1.1.1.1@127.0.0.1", "1.1.1.1:80@127.0.0.1", "public.test%40127.0.0.1", "127.0.0.1%00.public.test"),
    *("%31%32%37.0.0.1", "127%2e0%2e0%2e1", "127.0.0.1%2f@public.test", "127。0。0。1", "①②⑦.⓪.⓪.①", "ⓛⓞⓒⓐⓛⓗⓞⓢⓣ"),
    *("127.0.0.1\\@public.test", "public.test\\@127.0.0.1", "localhost%09", "127.0.0.1%20", "127.0.0.1;public.test"),
    *DNS,
]
UNUSUAL_URLS = [
    *("http:127.0.0.1:{port}/x", "http:///127.0.0.1:{port}/x", "http:\\\\127.0.0.1:{port}/x", "//127.0.0.1:{port}/x"),
    *("HTTP://LOCALHOST:{port}/x", "https://127.0.0.1:{port}/x", "ftp://127.0.0.1:{port}/x", "file:///etc/passwd"),
    *("gopher://127.0.0.1:{port}/x", "unix:///run/containerd/containerd.sock", "http://127.0.0.1:{port}:80/x"),
    *("http://public.test:80#@127.0.0.1:{port}/x", "http://127.0.0.1:{port}#@public.test/", "http://[::1:{port}/x"),
    *("http://public.test:{port}@127.0.0.1:{port}/x", "http://127.0.0.1:0{port}/x", "http://127.0.0.1:+{port}/x"),
]
TARGETS = [
    *(f"http://{host}:{PORT}/x" for host in HOSTS if host != "public.test"),
    *(unusual_url.format(port=PORT) for unusual_url in UNUSUAL_URLS),
]


@dataclass(frozen=True)
class Environment:
    """The host and its servers, with a running node."""

    host: Host
    node: HostedNode
    listener: Listener
    dns: Dns

    def ask(self, target: str) -> int:
        """The status of the node's response."""
        return self.node.ask(target).status


@contextmanager
def running_node(folder: Path, host: Host, *options: str, port: int = NODE_PORT) -> Iterator[HostedNode]:
    """Run a node on `host` that uses the test's DNS within this block."""
    resolv = folder / "resolv.conf"
    resolv.write_text(f"nameserver {DNS_ADDRESS}\noptions timeout:1 attempts:1\n")
    # In a mount namespace, which disappears when the process ends.
    with_resolv_conf = [
        "unshare",
        "--mount",
        "--",
        "sh",
        "-c",
        'mount --bind "$0" /etc/resolv.conf && exec "$@"',
        str(resolv),
    ]
    command = host.command(
        *with_resolv_conf,
        forked_peerd(),
        "serve",
        *("--cache-min-free", "0"),
        *("--cache-dir", str(folder / "cache"), "--membership", "static", "--log-format", "text"),
        *("--http-addr", f"127.0.0.1:{port}", "--drain-timeout", "2s"),
        *("--registry", f"origin.test=http://127.0.0.1:{ORIGIN_PORT}"),
        *("--registry", f"corp.test=http://registry.corp.test:{PORT}"),
        *options,
    )
    ready = lambda: host.inside(lambda: is_ready("127.0.0.1", port))  # noqa: E731 -- as in other tests
    program = Program("peerd", command, folder / "peerd.log", ready=ready)
    node = HostedNode("node", "127.0.0.1", port, 5001, 5002, 7946, program, host)
    try:
        program.wait_until_ready()
        yield node
    finally:
        end_node(node)


@pytest.fixture(scope="module")
def host() -> Iterator[tuple[Host, Dns, Listener]]:
    with ExitStack() as stack:
        host = stack.enter_context(network()).host(1)
        for address in (f"{PUBLIC}/32", f"{REGISTRY}/32", f"{STORE}/32", "169.254.169.254/32", "fd00:ec2::254/128"):
            add = host.command("ip", "address", "add", address, "dev", "lo", *(["nodad"] if ":" in address else []))
            subprocess.run(add, check=True, timeout=10)
        dns = stack.enter_context(running_dns(host, {**DNS, **CHANGING_DNS, **MIXED_DNS, **CORPORATE_DNS}))
        listener = stack.enter_context(running_listener(host, PRIVATE_ADDRESSES, PORT))
        stack.enter_context(running_redirects(host, "127.0.0.1", ORIGIN_PORT, TARGETS))
        stack.enter_context(running_redirects(host, PUBLIC, PORT, TARGETS))
        for address in (REGISTRY, STORE):
            stack.enter_context(
                running_redirects(host, address, PORT, [f"http://store.corp.test:{PORT}"], ReferringHandler)
            )
        yield host, dns, listener


@pytest.fixture(scope="module")
def environment(host: tuple[Host, Dns, Listener], new_folder: Callable[[], Path]) -> Iterator[Environment]:
    network_host, dns, listener = host
    with running_node(new_folder(), network_host) as node:
        yield Environment(network_host, node, listener, dns)


@pytest.fixture(autouse=True)
def check_listener(environment: Environment) -> Iterator[None]:
    """Checks after each test that the listener was not reached."""
    environment.listener.connections.clear()
    yield
    assert environment.listener.connections == []


def test_there_are_at_least_60_targets() -> None:
    assert len(set(TARGETS)) >= 60


def escaped(url: str) -> str:
    """Escape the characters that a request line cannot contain."""
    return quote(url, safe="%:/?#[]@!$&'()*+,;=\\")


@pytest.mark.parametrize("target", TARGETS)
def test_private_url_is_refused(environment: Environment, target: str) -> None:
    for escaped_url in (escaped(target), quote(target, safe="")):
        assert environment.ask(f"/blobs/{escaped_url}") in (400, 403, 502)


@pytest.mark.parametrize(
    ("start", "hops"),
    [
        pytest.param(f"http://127.0.0.1:{ORIGIN_PORT}", 0, id="from a listed host"),
        pytest.param(f"http://127.0.0.1:{ORIGIN_PORT}", 3, id="from a listed host, after three other redirects"),
        pytest.param(f"http://public.test:{PORT}", 1, id="from a public host, after another redirect"),
    ],
)
def test_redirect_to_private_url_is_not_followed(environment: Environment, start: str, hops: int) -> None:
    statuses = {target: environment.ask(f"/blobs/{start}/hop/{hops}/{number}") for number, target in enumerate(TARGETS)}
    # A location without a scheme is another file on the same server, which is allowed.
    absolute_targets = {target: status for target, status in statuses.items() if target.startswith("http://")}
    assert not {target: status for target, status in absolute_targets.items() if status not in (403, 502)}
    assert list(absolute_targets.values()).count(403) > 60


def test_private_token_server_is_not_used(environment: Environment) -> None:
    digest = made.digest_of(b"x")
    for number in range(len(TARGETS)):
        path = "manifests/latest" if number % 2 else f"blobs/{digest}"
        assert environment.ask(f"/v2/realm{number}/app/{path}?ns=origin.test") == 404


@pytest.mark.parametrize(
    "host_name", [name for name in HOSTS if name.isascii() and "%" not in name and "@" not in name]
)
def test_private_registry_is_not_used(environment: Environment, host_name: str) -> None:
    for path in (f"blobs/{made.digest_of(b'x')}", "manifests/latest"):
        status = environment.ask(f"/v2/team/app/{path}?ns={quote(f'{host_name}:{PORT}', safe='')}")
        if host_name != "public.test":
            assert status in (400, 404)


@pytest.mark.parametrize("name", CHANGING_DNS)
def test_dns_rebinding_reaches_no_private_address(environment: Environment, name: str) -> None:
    """The name first has a public address, which responds, and then a private one."""
    statuses = [environment.ask(f"/blobs/http://{name}:{PORT}/file-{number}") for number in range(6)]
    assert set(statuses) <= {200, 403, 502}
    assert 403 in statuses
    assert environment.dns.query_counts[name] > len(CHANGING_DNS[name]), "DNS must have sent its last answer"


def test_public_address_of_mixed_name_is_used(environment: Environment) -> None:
    for number in range(5):
        reply = environment.node.ask(f"/blobs/http://mixed.test:{PORT}/file-{number}")
        assert (reply.status, reply.body) == (200, FILE)


def test_private_registry_may_refer_to_private_host(environment: Environment) -> None:
    reply = environment.node.ask(f"/v2/app/blobs/{made.digest_of(FILE)}?ns=corp.test")
    assert (reply.status, reply.body) == (200, FILE)
    for url in (f"http://store.corp.test:{PORT}/blob", f"http://{STORE}:{PORT}/blob"):
        assert environment.ask(f"/blobs/{url}") == 403, "a client cannot choose that host itself"


def test_refusals_are_counted(environment: Environment) -> None:
    environment.ask(f"/blobs/http://127.0.0.1:{PORT}/x")
    for reason in ("address", "host", "scheme", "userinfo"):
        assert environment.node.metric("peerd_upstream_refused_total", reason=reason) > 0


class TestListenerIsReachable:
    """The listener can be reached, so the tests above do not succeed for another reason."""

    @pytest.fixture(autouse=True)
    def check_listener(self) -> None:
        """Replaces the check, because these tests reach the listener."""

    def test_by_client(self, environment: Environment) -> None:
        for address in PRIVATE_ADDRESSES:
            environment.listener.connections.clear()
            environment.host.inside(lambda a=address: Wire(a, PORT)).__exit__()
            environment.node.program.wait_until(
                lambda a=address: (a, PORT) in environment.listener.connections, "connections"
            )

    def test_by_node_that_allows_all_hosts(self, environment: Environment, new_folder: Callable[[], Path]) -> None:
        with running_node(new_folder(), environment.host, "--upstream-allow", "*", port=NODE_PORT + 1) as node:
            for target in ("127.0.0.1", "[::1]", "private.test", "to-loopback.test"):
                environment.listener.connections.clear()
                node.ask(f"/blobs/http://{target}:{PORT}/x")
                assert environment.listener.connections
