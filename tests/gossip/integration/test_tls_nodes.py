"""Gossip with certificates: only members with a certificate of the cluster's CA, for their own name, are accepted."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

from peerd_gossip import (
    Gossip,
    GossipConfig,
    GossipUnavailable,
    Member,
    StaticMembership,
    TlsFiles,
    key_hash,
)
from peerd_gossip.replication.messages import DigestMessage
from peerd_gossip.transport.grpc_transport import GrpcTransport
from tests.gossip.nodes import INCARNATIONS, Authority, RecordingHandler, alive, node, refused
from tests.support.waiting import until


async def test_members_of_one_ca_exchange_filters(authority: Authority) -> None:
    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(authority.node("a", "127.0.0.1"))
        b = await stack.enter_async_context(authority.node("b", "127.0.0.2", a.me.gossip_addr))
        c = await stack.enter_async_context(authority.node("c", "127.0.0.3", a.me.gossip_addr))
        c.advertise([key_hash("blob")])
        await until(lambda: a.holders(key_hash("blob")) == [c.me] and b.holders(key_hash("blob")) == [c.me])


async def test_node_with_another_ca_or_without_tls_is_excluded(
    authority: Authority, other_authority: Authority
) -> None:
    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(authority.node("a", "127.0.0.1"))
        excluded = await stack.enter_async_context(other_authority.node("excluded", "127.0.0.2", a.me.gossip_addr))
        plain = await stack.enter_async_context(node("plain", "127.0.0.3", None, a.me.gossip_addr))
        accepted = await stack.enter_async_context(authority.node("accepted", "127.0.0.4", a.me.gossip_addr))
        await until(lambda: alive(a) == {"a", "accepted"} == alive(accepted))
        assert alive(excluded) == {"excluded"}
        assert alive(plain) == {"plain"}


async def test_name_that_is_not_in_the_certificate_is_refused(authority: Authority) -> None:
    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(authority.node("a", "127.0.0.1"))
        mallory = authority.issue("mallory", "127.0.0.2")
        await stack.enter_async_context(node("other-name", "127.0.0.2", mallory, a.me.gossip_addr))
        await until(lambda: a.statistics().refused.get("impostor"))
        assert alive(a) == {"a"}


async def test_unreadable_certificates_are_an_error(tmp_path: Path) -> None:
    missing = TlsFiles(tmp_path / "ca.pem", tmp_path / "cert.pem", tmp_path / "key.pem")
    await refused(node("a", "127.0.0.1", missing), GossipUnavailable, r"ca\.pem")


async def test_gossip_address_in_use_is_an_error() -> None:
    async with node("a", "127.0.0.1", None) as a:
        me = Member("b", next(INCARNATIONS), "127.0.0.1:5001", a.me.gossip_addr)
        await refused(
            Gossip.running(GossipConfig(me=me, bind=a.me.gossip_addr), StaticMembership([])),
            GossipUnavailable,
            r"cannot open",
        )


async def test_node_recovers_after_its_key_was_briefly_empty(authority: Authority) -> None:
    """`cp new.key node.key` empties the file first."""
    files = authority.issue("a", "127.0.0.1")
    async with node("a", "127.0.0.1", files) as a:
        key = files.key.read_bytes()
        files.key.write_bytes(b"")
        async with authority.node("b", "127.0.0.2", a.me.gossip_addr) as b:
            await asyncio.sleep(1)
            files.key.write_bytes(key)
            b.advertise([key_hash("blob")])
            await until(lambda: a.holders(key_hash("blob")) == [b.me], seconds=240)


async def test_messages_are_dropped_while_the_key_is_missing(authority: Authority) -> None:
    """No background task may fail because of it, since that would stop the node."""
    files = authority.issue("a", "127.0.0.1")
    transport = GrpcTransport(RecordingHandler(), files)
    async with transport.running("127.0.0.1:0", lambda port: Member("a", 1, "127.0.0.1:1", f"127.0.0.1:{port}")):
        files.key.unlink()
        assert not transport.send(Member("b", 1, "127.0.0.2:1", "127.0.0.2:2"), DigestMessage(()))
        await asyncio.sleep(0.1)
