import errno
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress
from ipaddress import ip_address
from pathlib import Path

import pytest

from app.upstream.config import UpstreamConfig
from app.upstream.source import UpstreamSource
from tests.upstream.reading import LOOPBACK, VirtualTime


def is_this_machine(host: str) -> bool:
    with suppress(ValueError):
        address = ip_address(host)
        return (getattr(address, "ipv4_mapped", None) or address).is_loopback
    return host == "localhost"


def network_namespace() -> int | None:
    """Identifies the network namespace of this thread; None on systems without them."""
    with suppress(OSError):
        return Path("/proc/thread-self/ns/net").stat().st_ino
    return None


@pytest.fixture(autouse=True)
def outside_hosts(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Records connections and DNS lookups for other hosts instead of making them, and fails the test for them.

    So a broken guard cannot send anything to the metadata service or the network of the machine that runs the tests.
    Threads in a network namespace of the test's own are exempt.
    """
    hosts: list[str] = []
    connect, getaddrinfo = socket.socket.connect, socket.getaddrinfo
    of_machine = network_namespace()

    def check(host: str) -> None:
        if not is_this_machine(host) and network_namespace() == of_machine:
            hosts.append(host)
            raise OSError(errno.ENETUNREACH, "tests stay on loopback")

    def checked_connect(self: socket.socket, address) -> None:
        if self.family in (socket.AF_INET, socket.AF_INET6) and self.type == socket.SOCK_STREAM:
            check(address[0])
        connect(self, address)

    def checked_getaddrinfo(host: str, *arguments, **keywords) -> list:
        check(host)
        return getaddrinfo(host, *arguments, **keywords)

    monkeypatch.setattr(socket.socket, "connect", checked_connect)
    monkeypatch.setattr(socket, "getaddrinfo", checked_getaddrinfo)
    yield hosts
    assert hosts == [], "the test tried to leave this machine"


@pytest.fixture
def executor() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(4) as executor:
        yield executor


@pytest.fixture
def time() -> VirtualTime:
    return VirtualTime()


@pytest.fixture
async def open_source(executor: ThreadPoolExecutor, time: VirtualTime) -> AsyncIterator[Callable]:
    """`await open_source()` opens a source for loopback, or for another configuration. It is closed after the test."""
    async with AsyncExitStack() as stack:

        async def open_source(config: UpstreamConfig = LOOPBACK, **arguments) -> UpstreamSource:
            arguments.setdefault("retries", time.retries())
            return await stack.enter_async_context(UpstreamSource.open(config, executor, **arguments))

        yield open_source


@pytest.fixture
async def source(open_source: Callable) -> UpstreamSource:
    """A source that may send requests to loopback, with a virtual clock for its pauses."""
    return await open_source()
