"""A member that sends arbitrary data to another member's gossip listener."""

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import grpc
import grpc.aio
import pytest

from peerd_gossip import Gossip, GossipConfig, Member, MemberState, StaticMembership, key_hash
from peerd_gossip.errors import MessageRefused
from peerd_gossip.formats import BUCKETS, EXCHANGE, GREET
from peerd_gossip.membership.static import StaticTiming
from peerd_gossip.replication.messages import (
    Answer,
    Delta,
    DigestMessage,
    Frame,
    Greeting,
    Hello,
    Rumours,
    Stamp,
    Versions,
    Want,
    decode_frame,
    encode_frame,
    encode_greeting,
)
from peerd_gossip.replication.store import image_of
from peerd_gossip.transport.grpc_transport import REFUSALS_MAX
from tests.gossip.mutations import mutated
from tests.support.seeds import SEED, sized
from tests.support.waiting import until

MUTANTS = sized(1_000, soak=10_000)
KEYS = [key_hash(str(i)) for i in range(50)]


def frames(mallory: Member, receiver: Member) -> dict[str, Frame]:
    stamps = (Stamp(mallory.id, 3, 4), Stamp(receiver.id, 1, 0))
    return {
        "hello": Hello(mallory),
        "rumours": Rumours((Delta(Stamp(mallory.id, 1, 1), tuple(KEYS)),), stamps),
        "digest": DigestMessage(tuple(range(BUCKETS))),
        "versions": Versions(2**64 - 1, stamps),
        "want": Want(stamps),
        "answer": Answer((), (image_of(Stamp(mallory.id, 2, 0), KEYS, 10),)),
    }


def refusal_of(frame: bytes) -> str | None:
    try:
        return "protocol" if isinstance(decode_frame(frame), Hello) else None
    except MessageRefused as refusal:
        return refusal.reason


async def send_all(channel: grpc.aio.Channel, hello: bytes, sent: list[bytes]) -> None:
    """Send all frames, over several streams, because a stream is closed after a hundred refusals."""
    while sent:
        call = channel.stream_stream(EXCHANGE)()
        await call.write(hello)
        assert await call.read() is not grpc.aio.EOF

        async def listen(call: grpc.aio.StreamStreamCall = call) -> None:
            while await call.read() is not grpc.aio.EOF:
                pass

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(listen())
            refusals = 0
            while sent and refusals < REFUSALS_MAX - 1:
                frame = sent.pop()
                refusals += refusal_of(frame) is not None
                await call.write(frame)
            await call.done_writing()


@asynccontextmanager
async def connected(membership: StaticMembership) -> AsyncIterator[tuple[Gossip, grpc.aio.Channel]]:
    config = GossipConfig(Member("receiver", 1, "127.0.0.1:5001", "127.0.0.1:0"), "127.0.0.1:0")
    async with Gossip.running(config, membership) as node, grpc.aio.insecure_channel(node.me.gossip_addr) as channel:
        yield node, channel


@pytest.mark.search
@pytest.mark.parametrize("kind", ["hello", "rumours", "digest", "versions", "want", "answer"])
async def test_corrupt_frames_are_refused_or_harmless(kind: str) -> None:
    timing = StaticTiming(greet_s=0.1)
    async with (
        connected(StaticMembership([], timing=timing)) as (receiver, channel),
        Gossip.running(
            GossipConfig(Member("mallory", 1, "127.0.0.2:5001", "127.0.0.2:0"), "127.0.0.2:0"),
            StaticMembership([receiver.me.gossip_addr], timing=timing),
        ) as mallory,
    ):
        await until(lambda: receiver.statistics().exchanged_with == {"mallory"})
        rng = random.Random(f"{kind} {SEED}")
        frame = encode_frame(frames(mallory.me, receiver.me)[kind])
        mutants = [mutated(frame, rng) for _ in range(MUTANTS)]
        refused = Counter(reason for mutant in mutants if (reason := refusal_of(mutant)) is not None)
        assert refused.total() > MUTANTS / 10
        await send_all(channel, encode_frame(Hello(mallory.me)), mutants)
        await until(lambda: all(receiver.statistics().refused.get(reason) == n for reason, n in refused.items()))
        statistics = receiver.statistics()
        assert statistics.members[MemberState.ALIVE] <= 2
        assert statistics.index_bytes < 1 << 20
        mallory.advertise([key_hash("still here")])
        receiver.advertise([key_hash("so am I")])
        await until(lambda: mallory.holders(key_hash("so am I")) == [receiver.me])


class PassiveMembership(StaticMembership):
    """Does not greet callers back, because a corrupt address could be that of another host on the network."""

    def heard_from(self, member: Member) -> None:
        pass


@pytest.mark.search
async def test_corrupt_greetings_are_refused_and_later_ones_answered() -> None:
    async with connected(PassiveMembership([])) as (receiver, channel):
        rng = random.Random(SEED)
        greeting = encode_greeting(Greeting(Member("caller", 1, "127.0.0.9:1", "127.0.0.9:2")))
        greet = channel.unary_unary(GREET)
        answers: Counter[str] = Counter()
        for _ in range(MUTANTS // 10):
            calls = [greet(mutated(greeting, rng)) for _ in range(10)]
            answers.update(code.name for code in await asyncio.gather(*(call.code() for call in calls)))
        assert set(answers) == {"OK", "INVALID_ARGUMENT"}
        assert sum(receiver.statistics().refused.values()) == answers["INVALID_ARGUMENT"] > MUTANTS / 10


@pytest.mark.parametrize(
    "first",
    [
        pytest.param(b"", id="nothing"),
        pytest.param(b"\xff" * 100, id="noise"),
        pytest.param(encode_frame(DigestMessage((0,) * BUCKETS)), id="a message without a Hello"),
    ],
)
async def test_stream_without_hello_is_refused(first: bytes) -> None:
    async with connected(StaticMembership([])) as (receiver, channel):
        call = channel.stream_stream(EXCHANGE)()
        await call.write(first)
        assert await call.code() == grpc.StatusCode.INVALID_ARGUMENT
        assert sum(receiver.statistics().refused.values()) == 1
