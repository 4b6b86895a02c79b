"""Lookups with slow, failing and silent DNS."""

import asyncio
import socket
import threading
import time
from collections.abc import Sequence
from ipaddress import ip_address

import pytest
import uvloop

from app.concurrency.tasks import Tasks
from app.errors import UpstreamDown, UpstreamUnavailable
from app.upstream.dns import AFTER_SILENCE_SECONDS, LOOKUPS_MAX, TIMEOUT_SECONDS, DnsLookups, resolve
from app.upstream.hosts import Hosts
from app.upstream.policy.url import Address
from tests.support.virtual_time import in_virtual_time
from tests.support.waiting import hold_until
from tests.upstream.connecting import FakeDns

ADDRESSES = [ip_address("127.0.0.1")]
SILENT_SECONDS = 20.0
"""How long glibc tries, with one name server and a search list."""


class SystemDns:
    """Answers after `seconds`, except for `silent` names."""

    def __init__(self, *silent: str, seconds: float = 0.01) -> None:
        self.silent = set(silent)
        self.seconds = seconds
        self.asked: list[str] = []

    async def __call__(self, host: str, port: int) -> Sequence[Address]:
        self.asked.append(host)
        if host in self.silent:
            await asyncio.sleep(SILENT_SECONDS)
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        await asyncio.sleep(self.seconds)
        return ADDRESSES


async def seconds_to_fail(lookups: DnsLookups, host: str) -> float:
    clock = asyncio.get_running_loop().time
    began = clock()
    with pytest.raises(UpstreamDown, match=f"DNS .* {host}"):
        await lookups.addresses(host, 443)
    return round(clock() - began, 3)


@in_virtual_time
async def test_silent_dns_costs_one_long_wait() -> None:
    dns = SystemDns("a.test")
    async with Tasks() as tasks:
        lookups = DnsLookups(dns, tasks, Hosts(time.monotonic))
        assert await seconds_to_fail(lookups, "a.test") == TIMEOUT_SECONDS
        assert await seconds_to_fail(lookups, "a.test") == 0
        assert dns.asked == ["a.test"]
        await asyncio.sleep(3600)
        assert await seconds_to_fail(lookups, "a.test") == AFTER_SILENCE_SECONDS
        assert await seconds_to_fail(lookups, "a.test") == 0


@in_virtual_time
async def test_lookup_outlasts_the_request_that_started_it() -> None:
    async with Tasks() as tasks:
        lookups = DnsLookups(SystemDns("a.test"), tasks, Hosts(time.monotonic))
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(lookups.addresses("a.test", 443), 5)
        assert await seconds_to_fail(lookups, "a.test") == TIMEOUT_SECONDS - 5


@in_virtual_time
async def test_first_request_after_a_repair_succeeds() -> None:
    dns = SystemDns("a.test")
    async with Tasks() as tasks:
        lookups = DnsLookups(dns, tasks, Hosts(time.monotonic))
        await seconds_to_fail(lookups, "a.test")
        await asyncio.sleep(SILENT_SECONDS)
        dns.silent.clear()
        assert await lookups.addresses("a.test", 443) == ADDRESSES


@in_virtual_time
async def test_third_name_server_is_waited_for_again_after_a_failure() -> None:
    dns = SystemDns("a.test", seconds=10.1)
    async with Tasks() as tasks:
        lookups = DnsLookups(dns, tasks, Hosts(time.monotonic))
        await seconds_to_fail(lookups, "a.test")
        await asyncio.sleep(SILENT_SECONDS)
        dns.silent.clear()
        await seconds_to_fail(lookups, "a.test")
        await asyncio.sleep(dns.seconds)
        assert await lookups.addresses("a.test", 443) == ADDRESSES


@in_virtual_time
async def test_silent_name_does_not_shorten_the_wait_for_others() -> None:
    async with Tasks() as tasks:
        lookups = DnsLookups(SystemDns("a.test", seconds=5), tasks, Hosts(time.monotonic))
        await seconds_to_fail(lookups, "a.test")
        await asyncio.sleep(SILENT_SECONDS)
        assert await lookups.addresses("b.test", 443) == ADDRESSES


@pytest.mark.parametrize("code", [socket.EAI_AGAIN, socket.EAI_NONAME])
@in_virtual_time
async def test_immediate_failure_does_not_shorten_the_next_wait(code: int) -> None:
    failures = [socket.gaierror(code, "no address")]

    async def dns(host: str, port: int) -> Sequence[Address]:
        if failures:
            raise failures.pop()
        await asyncio.sleep(5)
        return ADDRESSES

    async with Tasks() as tasks:
        lookups = DnsLookups(dns, tasks, Hosts(time.monotonic))
        await seconds_to_fail(lookups, "a.test")
        assert await lookups.addresses("a.test", 443) == ADDRESSES


@in_virtual_time
async def test_too_many_lookups_are_not_an_outage() -> None:
    names = [f"{number}.test" for number in range(LOOKUPS_MAX)]
    async with Tasks() as tasks:
        lookups = DnsLookups(SystemDns(*names), tasks, Hosts(time.monotonic))
        await asyncio.gather(*(seconds_to_fail(lookups, name) for name in names))
        with pytest.raises(UpstreamUnavailable, match="other names") as refusal:
            await lookups.addresses("a.test", 443)
        assert not isinstance(refusal.value, UpstreamDown)
        await asyncio.sleep(SILENT_SECONDS)
        assert await lookups.addresses("a.test", 443) == ADDRESSES


@in_virtual_time
async def test_name_without_addresses() -> None:
    async def unknown(host: str, port: int) -> Sequence[Address]:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    async with Tasks() as tasks:
        for dns in (unknown, FakeDns([])):
            assert await seconds_to_fail(DnsLookups(dns, tasks, Hosts(time.monotonic)), "a.test") == 0


def test_blocked_lookups_hold_up_neither_other_lookups_nor_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    getaddrinfo = socket.getaddrinfo
    blocked = threading.Semaphore(0)
    released = threading.Event()

    def blocking(host: str, *arguments, **options):
        if host == "silent.test":
            blocked.release()
            hold_until(released)
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return getaddrinfo(host, *arguments, **options)

    async def connect_meanwhile() -> None:
        silent = [asyncio.create_task(resolve("silent.test", 443)) for _ in range(40)]
        for _ in silent:
            assert await asyncio.to_thread(blocked.acquire, timeout=30)
        assert ADDRESSES[0] in await resolve("localhost", 443)
        with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as client:
            client.setblocking(False)
            await asyncio.get_running_loop().sock_connect(client, server.getsockname())
        assert not any(lookup.done() for lookup in silent)
        released.set()
        assert all(isinstance(one, OSError) for one in await asyncio.gather(*silent, return_exceptions=True))

    monkeypatch.setattr(socket, "getaddrinfo", blocking)
    uvloop.run(connect_meanwhile())
