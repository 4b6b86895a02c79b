"""Three real nodes on 127.0.0.1, .2 and .3 with static membership, started from one address, over real gRPC."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from peerd_gossip import Gossip, MembershipEvent, MemberState, key_hash
from tests.gossip.nodes import alive, node
from tests.support.waiting import until


@asynccontextmanager
async def three_nodes() -> AsyncIterator[tuple[Gossip, Gossip, Gossip]]:
    async with (
        node("node-1", "127.0.0.1", None) as a,
        node("node-2", "127.0.0.2", None, a.me.gossip_addr) as b,
        node("node-3", "127.0.0.3", None, a.me.gossip_addr) as c,
    ):
        for one in (a, b, c):
            await until(lambda one=one: len(one.statistics().exchanged_with) == 2)
        yield a, b, c


async def test_one_seed_address_is_enough() -> None:
    async with three_nodes() as (a, b, c):
        for one in (a, b, c):
            assert {member for member, state in one.members() if state is MemberState.ALIVE} == {a.me, b.me, c.me}


async def test_other_nodes_learn_of_new_and_withdrawn_keys() -> None:
    key = key_hash("sha256:1")
    async with three_nodes() as (a, b, c):
        a.advertise([key])
        await until(lambda: b.holders(key) == [a.me] and c.holders(key) == [a.me])
        assert a.holders(key) == [], "a node does not list itself"
        assert b.holders(key_hash("sha256:2")) == []
        a.withdraw([key])
        await until(lambda: not b.holders(key) and not c.holders(key))
        a.advertise([key])
        await until(lambda: b.holders(key) and c.holders(key))


async def test_many_keys_are_sent_as_a_filter() -> None:
    keys = [key_hash(str(i)) for i in range(5000)]
    async with three_nodes() as (a, b, _):
        a.advertise(keys)
        await until(lambda: b.holders(keys[-1]))
        assert all(b.holders(key) == [a.me] for key in keys)
        assert b.statistics().index_keys == 5000


async def test_node_says_that_another_one_has_its_name(caplog: pytest.LogCaptureFixture) -> None:
    async with (
        node("node-1", "127.0.0.1", None) as a,
        node("clone", "127.0.0.2", None, a.me.gossip_addr) as older,
        node("clone", "127.0.0.3", None, a.me.gossip_addr) as newer,
    ):
        await until(lambda: "the node at 127.0.0.3 is also named clone and started later" in caplog.text)
        await until(lambda: a.member("clone") == newer.me)
        assert older.member("clone") == older.me
        assert caplog.text.count("is also named") == 1


async def test_crashed_member_fails_and_returns_as_a_new_incarnation() -> None:
    key = key_hash("blob")
    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(node("node-1", "127.0.0.1", None))
        b = await stack.enter_async_context(node("node-2", "127.0.0.2", None, a.me.gossip_addr))
        async with node("node-3", "127.0.0.3", None, a.me.gossip_addr) as c:
            c.advertise([key])
            await until(lambda: a.holders(key) and b.holders(key))
            crashed = c.me
        await until(lambda: dict(a.members()).get(crashed) is MemberState.FAILED)
        await until(lambda: dict(b.members()).get(crashed) is MemberState.FAILED)
        assert a.holders(key) == b.holders(key) == []
        restarted = await stack.enter_async_context(node(crashed.name, "127.0.0.4", None, b.me.gossip_addr))
        await until(lambda: alive(a) >= {crashed.name})
        assert a.holders(key) == [], "the keys of the previous incarnation do not count for the new one"
        restarted.advertise([key])
        await until(lambda: a.holders(key) == [restarted.me] and b.holders(key) == [restarted.me])


async def test_leaving_member_is_removed_at_once() -> None:
    key = key_hash("blob")
    async with three_nodes() as (a, b, c):
        a.advertise([key])
        await until(lambda: b.holders(key) and c.holders(key))
        await a.leave()
        await until(lambda: not b.holders(key) and not c.holders(key))
        await until(lambda: dict(b.members())[a.me] is MemberState.LEFT)


async def test_watch_reports_joins_and_leaves() -> None:
    async with node("node-1", "127.0.0.1", None) as a:
        seen: list[MembershipEvent] = []

        async def watch() -> None:
            async for event in a.watch():
                seen.append(event)  # noqa: PERF401  it never ends

        async with asyncio.TaskGroup() as tasks:
            watcher = tasks.create_task(watch())
            async with node("node-2", "127.0.0.2", None, a.me.gossip_addr) as b:
                await until(lambda: MembershipEvent(b.me, MemberState.ALIVE) in seen)
                await b.leave()
                await until(lambda: MembershipEvent(b.me, MemberState.LEFT) in seen)
            watcher.cancel()


async def test_exception_in_the_context_is_raised_unchanged() -> None:
    with pytest.raises(LookupError, match="mine"):
        async with node("node-1", "127.0.0.1", None):
            raise LookupError("mine")


async def test_equal_filter_versions_mean_equal_keys() -> None:
    old, new = key_hash("sha256:1"), key_hash("sha256:2")
    async with three_nodes() as (a, b, _):
        versions = set()
        for added, withdrawn in ((old, new), (new, old)):
            a.advertise([added])
            a.withdraw([withdrawn])
            assert a.filter_version(a.me) is None
            await until(lambda: a.filter_version(a.me) == b.filter_version(a.me))
            assert (b.holders(added), b.holders(withdrawn)) == ([a.me], [])
            versions.add(b.filter_version(a.me))
        assert len(versions) == 2
