"""The gRPC transport with peers that do not read, are gone, or have been restarted."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import grpc
import grpc.aio
import pytest

from peerd_gossip.errors import PeerUnavailable
from peerd_gossip.formats import SERVICE, MemberId
from peerd_gossip.member import Member
from peerd_gossip.replication.messages import (
    Answer,
    Delta,
    DigestMessage,
    Hello,
    Stamp,
    encode_frame,
)
from peerd_gossip.transport.grpc_transport import QUEUE_BYTES_MAX
from tests.gossip.nodes import running_transport
from tests.support.waiting import until

LARGE = Answer(
    tuple(Delta(Stamp(MemberId(1), 1, version), tuple(range(1 << 63, (1 << 63) + 100))) for version in range(500))
)
SMALL = DigestMessage(tuple(range(64)))


@contextlib.asynccontextmanager
async def peer_that_does_not_read(host: str) -> AsyncIterator[Member]:
    """Send a Hello, and then read nothing."""
    members: list[Member] = []

    async def exchange(_: object, context: grpc.aio.ServicerContext) -> None:
        await context.write(encode_frame(Hello(members[0])))
        await asyncio.Event().wait()

    server = grpc.aio.server()
    handlers = {"Exchange": grpc.stream_stream_rpc_method_handler(exchange)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))
    members.append(Member("deaf", 1, f"{host}:1", f"{host}:{server.add_insecure_port(f'{host}:0')}"))
    await server.start()
    try:
        yield members[0]
    finally:
        await server.stop(grace=None)


@contextlib.asynccontextmanager
async def pair(incarnation: int = 1) -> AsyncIterator[tuple]:
    async with running_transport("127.0.0.1", "a") as a, running_transport("127.0.0.2", "b", incarnation) as b:
        yield a, b


async def test_peer_that_does_not_read_delays_no_other() -> None:
    async with (
        peer_that_does_not_read("127.0.0.2") as blocked,
        running_transport("127.0.0.3", "other") as (_, handler, other),
        running_transport("127.0.0.1", "me") as (transport, _, me),
    ):
        size = len(encode_frame(LARGE))
        sent = 0
        while transport.send(blocked, LARGE):
            sent += 1
            assert sent * size < QUEUE_BYTES_MAX + (64 << 20), "the queue is limited"
            await asyncio.sleep(0)
        assert transport.counters.frames_dropped == 1
        assert transport.send(other, SMALL)
        await until(lambda: handler.messages == [(SMALL, me.id)])


async def test_both_sides_use_one_stream() -> None:
    async with pair() as ((a, handler_a, member_a), (b, handler_b, member_b)):
        a.send(member_b, SMALL)
        await until(lambda: handler_b.messages == [(SMALL, member_a.id)])
        b.send(member_a, LARGE)
        await until(lambda: handler_a.messages == [(LARGE, member_b.id)])
        assert not b._clients, "no second stream was opened"


async def test_messages_for_an_old_incarnation_do_not_reach_the_new_one() -> None:
    async with pair(incarnation=2) as ((a, _, _), (_, handler, now)):
        previous = Member("b", 1, now.peer_addr, now.gossip_addr)
        a.send(previous, SMALL)
        await until(lambda: previous.id not in a._links)
        assert handler.messages == []
        assert not a.send(previous, SMALL), "the stream is not reopened for a while"
        a.send(now, SMALL)
        await until(lambda: len(handler.messages) == 1)


async def test_unreachable_address_raises_an_error_and_drops_messages() -> None:
    async with running_transport("127.0.0.1", "a") as (a, _, _):
        async with running_transport("127.0.0.2", "b") as (_, _, gone):
            pass
        with pytest.raises(PeerUnavailable):
            await a.greet(gone.gossip_addr, "b", timeout_s=2.0)
        a.send(gone, SMALL)
        await until(lambda: gone.id not in a._links)
        assert not a.send(gone, SMALL)


async def test_finish_waits_until_queued_messages_have_arrived() -> None:
    async with (
        running_transport("127.0.0.2", "b") as (_, handler, b),
        running_transport("127.0.0.1", "a") as (a, _, me),
    ):
        a.send(b, SMALL)
        async with asyncio.timeout(20):
            await a.finish()
        assert handler.messages == [(SMALL, me.id)]


async def test_disconnect_closes_the_stream() -> None:
    async with pair() as ((a, _, _), (b, handler, member)):
        a.send(member, SMALL)
        await until(lambda: handler.messages)
        a.disconnect(member.id)
        await until(lambda: not a._clients and not b._serving)


async def test_channel_closed_during_stream_start_does_not_affect_other_peers() -> None:
    """This happens if a greeting to the same node fails at that moment."""
    async with (
        running_transport("127.0.0.1", "a") as (a, _, member_a),
        running_transport("127.0.0.2", "b") as (_, _, member_b),
        running_transport("127.0.0.3", "c") as (_, handler, member_c),
    ):
        a.send(member_b, SMALL)
        await a._channels.close()
        a.send(member_c, SMALL)
        await until(lambda: handler.messages == [(SMALL, member_a.id)])


async def test_member_that_fails_while_its_stream_opens_can_return() -> None:
    async with pair() as ((a, _, _), (_, handler, b)):
        assert a.send(b, SMALL)
        a.disconnect(b.id)  # The task of the stream has not run yet.
        await until(lambda: b.id not in a._links)
        await until(lambda: a.send(b, SMALL))
        await until(lambda: len(handler.messages) == 1)
