"""Certificate problems between nodes appear in the log.

Uses real gossip listeners, and certificates from `peerd certs`.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from peerd_gossip import Member, PeerUnavailable, TlsFiles
from peerd_gossip.replication.messages import DigestMessage
from peerd_gossip.transport.grpc_transport import GrpcTransport
from peerd_gossip.transport.tls import REFUSED_S, REPEAT_S, WARNINGS_MAX, TlsErrors
from tests.gossip.nodes import Authority, running_transport
from tests.support.clock import Clock
from tests.support.waiting import until


@asynccontextmanager
async def with_clock(name: str, host: str, tls: TlsFiles) -> AsyncIterator[tuple[GrpcTransport, Member, Clock]]:
    """A transport, and the clock by which it repeats warnings."""
    async with running_transport(host, name, tls=tls) as (transport, _, member):
        clock = Clock(0.0)
        transport._tls_errors = TlsErrors(clock=clock)
        yield transport, member, clock


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]


ATTEMPTS_MAX = 10
"""On a busy machine, gRPC once reported the reason for only some of several failed calls. A real node retries all the
time."""


async def greet_without_success(transport: GrpcTransport, address: str, name: str | None) -> None:
    with pytest.raises(PeerUnavailable):
        await transport.greet(address, name, timeout_s=20)


@asynccontextmanager
async def pair(authority: Authority, files_of_b: TlsFiles) -> AsyncIterator[tuple]:
    """Node a with a valid certificate, and node b with these files."""
    files_of_a = authority.issue("a", "127.0.0.1")
    async with with_clock("a", "127.0.0.1", files_of_a) as a, with_clock("b", "127.0.0.2", files_of_b) as b:
        yield a, b


async def test_certificate_of_another_ca_is_logged_once(
    authority: Authority, other_authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    async with pair(authority, other_authority.issue("b", "127.0.0.2")) as ((a, _, clock), (_, b, _)):
        a.send(b, DigestMessage(()))
        await until(lambda: warnings(caplog))
        for name in ("b", None, "b"):
            await greet_without_success(a, b.gossip_addr, name)
        assert len(warnings(caplog)) == 1
        assert warnings(caplog)[0].startswith(
            f"no gossip with b at {b.gossip_addr}: its certificate was issued by another CA; run "
        )
        clock.now = REPEAT_S
        await greet_without_success(a, b.gossip_addr, "b")
        assert len(warnings(caplog)) == 2, "the warning is repeated after an hour"


async def test_expired_certificate_is_logged_on_both_sides(
    authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    async with pair(authority, authority.issue("b", "127.0.0.2", days=1)) as ((a, at_a, _), (b, at_b, clock)):
        await greet_without_success(a, at_b.gossip_addr, "b")
        assert "its certificate is refused: certificate has expired;" in warnings(caplog)[0]
        caplog.clear()
        await greet_without_success(b, at_a.gossip_addr, None)
        assert not warnings(caplog), "a node that is stopping also closes connections"
        for _ in range(ATTEMPTS_MAX):
            clock.now += REFUSED_S
            await greet_without_success(b, at_a.gossip_addr, None)
            if warnings(caplog):
                break
        assert "it closes the connection after receiving this node's certificate;" in warnings(caplog)[0]


async def test_certificate_with_wrong_name_is_logged_by_its_own_node(
    authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    """The other side logs nothing, because the address may belong to another node by now."""
    async with pair(authority, authority.issue("c", "127.0.0.2")) as ((a, at_a, _), (b, at_b, _)):
        await greet_without_success(a, at_b.gossip_addr, "b")
        assert not warnings(caplog)
        await greet_without_success(b, at_a.gossip_addr, "a")
        assert "the certificate does not belong to b.peerd" in warnings(caplog)[0]


async def test_certificate_without_address_is_logged_if_only_the_address_is_known(
    authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    async with pair(authority, authority.issue("b", "127.0.0.9")) as ((a, _, _), (_, b, _)):
        await a.greet(b.gossip_addr, "b", timeout_s=20)
        await greet_without_success(a, b.gossip_addr, None)
        assert (
            f"no gossip with a node at {b.gossip_addr}: its certificate does not name this address;"
            in warnings(caplog)[0]
        )


async def test_stopped_node_is_not_logged(authority: Authority, caplog: pytest.LogCaptureFixture) -> None:
    async with with_clock("a", "127.0.0.1", authority.issue("a", "127.0.0.1")) as (a, _, clock):
        async with with_clock("b", "127.0.0.2", authority.issue("b", "127.0.0.2")) as (_, b, _):
            await a.greet(b.gossip_addr, "b", timeout_s=20)
        for _ in range(3):
            await greet_without_success(a, b.gossip_addr, "b")
            clock.now += REFUSED_S
        assert not warnings(caplog)


async def test_number_of_certificate_warnings_is_limited(
    authority: Authority, other_authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    async with (
        with_clock("a", "127.0.0.1", authority.issue("a", "127.0.0.1")) as (a, _, _),
        with_clock("b", "0.0.0.0", other_authority.issue("b", "127.0.0.2")) as (_, b, _),
    ):
        port = b.gossip_addr.rpartition(":")[2]
        hosts = [f"127.0.1.{number}" for number in range(1, WARNINGS_MAX + 10)]
        for _ in range(ATTEMPTS_MAX):
            await asyncio.gather(*(greet_without_success(a, f"{host}:{port}", "b") for host in hosts))
            if len(warnings(caplog)) >= WARNINGS_MAX:
                break
        assert len(warnings(caplog)) == WARNINGS_MAX
        assert warnings(caplog)[-1].endswith("; further warnings of this kind are suppressed for now")
