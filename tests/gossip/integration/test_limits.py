"""The gossip listener limits connections before TLS, and the calls of each member."""

import asyncio
import resource
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, suppress

import grpc
import grpc.aio
import pytest

from peerd_gossip import Gossip, Member
from peerd_gossip.formats import EXCHANGE, GREET
from peerd_gossip.member import split_address
from peerd_gossip.replication.messages import FRAME_BYTES_MAX, Greeting, Hello, encode_frame, encode_greeting
from peerd_gossip.transport.channels import Channels
from peerd_gossip.transport.grpc_transport import CONNECTIONS_MAX, MEMBER_CALLS_MAX
from tests.gossip.nodes import Authority, alive, node
from tests.support.waiting import until

pytestmark = pytest.mark.system

HOST = "127.0.0.1"
SECONDS_MAX = 60


@pytest.fixture
async def listener(authority: Authority) -> AsyncIterator[Gossip]:
    async with node("a", HOST, authority.issue("a", HOST)) as gossip:
        yield gossip


@pytest.fixture
def many_files() -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 3 * CONNECTIONS_MAX), hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def member(name: str) -> Member:
    return Member(name, 1, f"{HOST}:1", f"{HOST}:1")


def channel_of(name: str, authority: Authority, listener: Gossip) -> grpc.aio.Channel:
    return Channels(authority.issue(name, HOST), []).to(listener.me.gossip_addr, "a")


async def status_of(channel: grpc.aio.Channel, greeting: bytes) -> grpc.StatusCode:
    return await channel.unary_unary(GREET)(greeting, timeout=SECONDS_MAX).code()


async def closed(reader: asyncio.StreamReader) -> None:
    with suppress(ConnectionError):
        await reader.read()


@pytest.mark.usefixtures("many_files")
async def test_connections_without_a_handshake_are_limited_and_time_out(authority: Authority, listener: Gossip) -> None:
    async with AsyncExitStack() as stack, asyncio.timeout(SECONDS_MAX):
        ends = []
        for _ in range(CONNECTIONS_MAX + 10):
            reader, writer = await asyncio.open_connection(*split_address(listener.me.gossip_addr))
            stack.callback(writer.close)
            ends.append(asyncio.create_task(closed(reader)))
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        assert not ends[0].done(), "the last ones are refused before the first one times out"
        await asyncio.wait(ends)
    async with node("b", HOST, authority.issue("b", HOST), listener.me.gossip_addr):
        await until(lambda: alive(listener) == {"a", "b"})


async def test_one_member_cannot_take_all_calls(authority: Authority, listener: Gossip) -> None:
    async with channel_of("b", authority, listener) as greedy, channel_of("c", authority, listener) as other:
        streams = [greedy.stream_stream(EXCHANGE)() for _ in range(MEMBER_CALLS_MAX)]
        for stream in streams:
            await stream.write(encode_frame(Hello(member("b"))))
            await stream.read()
        greeting = encode_greeting(Greeting(member("b"), leaving=False))
        assert await status_of(greedy, greeting) is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert await status_of(other, encode_greeting(Greeting(member("c"), leaving=False))) is grpc.StatusCode.OK

        await streams[0].done_writing()
        while await streams[0].read() is not grpc.aio.EOF:
            pass
        assert await status_of(greedy, greeting) is grpc.StatusCode.OK


@pytest.mark.parametrize("compression", [grpc.Compression.NoCompression, grpc.Compression.Gzip])
async def test_too_large_message_is_not_read(
    authority: Authority, listener: Gossip, compression: grpc.Compression
) -> None:
    async with channel_of("b", authority, listener) as channel:
        call = channel.unary_unary(GREET)(bytes(FRAME_BYTES_MAX + 1), timeout=SECONDS_MAX, compression=compression)
        assert await call.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
