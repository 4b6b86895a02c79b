"""Nodes with real Serf agents, each on a separate loopback address."""

import asyncio
import base64
import contextlib
import itertools
import json
import math
import os
import random
import re
import signal
import socket
import subprocess
import sys
import textwrap
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from pathlib import Path

import pytest

from peerd_gossip import (
    Gossip,
    GossipConfig,
    Member,
    MemberState,
    SerfConfig,
    SerfError,
    SerfMembership,
    SerfUnavailable,
    key_hash,
    read_key,
)
from peerd_gossip.membership.search import probe
from peerd_gossip.membership.serf_agent import SerfTiming
from peerd_gossip.membership.serf_client import SerfClient
from tests.gossip.nodes import alive, refused
from tests.support.needs import installed
from tests.support.nodes import running_alone
from tests.support.tables import Figures
from tests.support.waiting import until

pytestmark = pytest.mark.system

INCARNATIONS = itertools.count(int(time.time() * 1000))
KEY = base64.b64encode(bytes(range(32))).decode()
BLOB = key_hash("blob")
SERF_EXCHANGE_S = (
    30  # interval at which agents exchange their whole member lists (memberlist's PushPullInterval, "lan")
)
GOAL_MULTIPLE = 10
"""Tests wait this many times longer than the documented times, because machines may be busy."""

Timed = Callable[..., Awaitable[None]]


@pytest.fixture(autouse=True)
def serf() -> str:
    installed("ss", "iproute2")
    return installed("serf", "serf")


@pytest.fixture
def timed(figures: Figures) -> Timed:
    """Waits for something with a documented time in seconds, and adds the real time to the table after the tests."""

    async def wait(what: str, look: Callable[[], object], *, goal: float) -> None:
        began = time.monotonic()
        await until(look, what, seconds=GOAL_MULTIPLE * goal)
        seconds = time.monotonic() - began
        figures("Seconds until members know", {"what": what, "seconds": f"{seconds:.2f}", "goal": goal})

    return wait


@pytest.fixture
def hosts() -> Iterator[str]:
    """Loopback addresses that concurrent tests are unlikely to use."""
    net = f"127.{random.SystemRandom().randint(64, 250)}.{random.SystemRandom().randint(1, 250)}"
    return (f"{net}.{number}" for number in itertools.count(1))


def config(host: str, *join: str, **options: object) -> SerfConfig:
    return SerfConfig(**{"join": join, "bind": f"{host}:7946", "key": KEY, **options})


def node(host: str, *join: str, name: str, **options: object) -> AbstractAsyncContextManager[Gossip]:
    me = Member(name, next(INCARNATIONS), f"{host}:5001", f"{host}:0", zone="z1", version="test")
    return Gossip.running(GossipConfig(me, f"{host}:0"), SerfMembership(config(host, *join, **options)))


def agents_at(host: str) -> list[int]:
    """Process ids of the Serf agents bound to this address."""
    out = subprocess.run(["ss", "-Hltnp", f"src {host}:7946"], capture_output=True, text=True, check=True).stdout
    return [int(part.split(",")[0]) for part in out.split("pid=")[1:]]


async def test_nodes_find_each_other_from_one_join_address(hosts: Iterator[str]) -> None:
    async with AsyncExitStack() as stack:
        seed = next(hosts)
        a = await stack.enter_async_context(node(seed, name="a"))
        b = await stack.enter_async_context(node(next(hosts), f"{seed}:7946", name="b"))
        c = await stack.enter_async_context(node(next(hosts), seed, name="c"))
        for one in (a, b, c):
            await until(lambda one=one: alive(one) == {"a", "b", "c"})
            await until(lambda one=one: len(one.statistics().exchanged_with) == 2)
        b.advertise([BLOB])
        await until(lambda: a.holders(BLOB) == [b.me] and c.holders(BLOB) == [b.me])
        assert a.member("c") == c.me, "tags carry addresses, zone and version"
        round_trips = await until(a.round_trips, holds=lambda found: found.keys() == {"b", "c"}, seconds=240)
        assert all(0 <= seconds < 60 for seconds in round_trips.values()), "the unit is seconds, not nanoseconds"


@pytest.fixture
def dead(hosts: Iterator[str]) -> Iterator[list[str]]:
    """Hosts whose agent's port is silent, because its queue of connections is full. One is frozen: it accepts."""
    with contextlib.ExitStack() as stack:
        frozen, *silent = found = list(itertools.islice(hosts, 40))
        stack.enter_context(socket.create_server((frozen, 7946)))
        for host in silent:
            stack.enter_context(socket.create_server((host, 7946), backlog=0))
            stack.enter_context(socket.create_connection((host, 7946)))
        yield found


def joins(caplog: pytest.LogCaptureFixture) -> list[str]:
    """The addresses that agents were asked to join, according to their logs."""
    return [found[1] for line in caplog.messages if (found := re.search(r"agent: joining: \[(.*)\]", line))]


async def test_agent_joins_only_live_addresses_at_its_start_and_after_a_restart(
    hosts: Iterator[str], dead: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "peerd_gossip")
    seed, host = next(hosts), next(hosts)
    async with node(seed, name="a") as a:
        a.advertise([BLOB])
        async with node(host, *dead, seed, name="b") as b:
            assert b.informed_at > time.monotonic()
            await until(lambda: b.holders(BLOB) == [a.me] and b.informed_at == -math.inf)
            await until(lambda: joins(caplog) == [f"{seed}:7946"])
            [pid] = agents_at(host)
            os.kill(pid, signal.SIGKILL)
            await until(lambda: joins(caplog) == [f"{seed}:7946"] * 2)


async def test_probed_agent_logs_nothing(hosts: Iterator[str], caplog: pytest.LogCaptureFixture) -> None:
    """Also if the probe is cancelled, at any stage."""
    caplog.set_level("DEBUG", "peerd_gossip")
    host = next(hosts)
    async with node(host, name="a"):
        for steps in range(20):
            probing = asyncio.create_task(probe(f"{host}:7946", lambda: None))
            for _ in range(steps):
                await asyncio.sleep(0)
            probing.cancel()
            await asyncio.wait([probing])
            await probe(f"{host}:7946", lambda: None)
        _, writer = await asyncio.open_connection(host, 7946)
        with contextlib.closing(writer):
            writer.write(b"?")  # An error that is logged, so that all lines before it have been read.
            await until(lambda: "memberlist:" in caplog.text)
        [line] = [line for line in caplog.messages if "memberlist:" in line]
        assert "not encrypted" in line


async def test_leaving_node_is_removed_within_two_seconds(hosts: Iterator[str], timed: Timed) -> None:
    seed = next(hosts)
    async with node(seed, name="a") as a:
        async with node(next(hosts), seed, name="b") as b:
            b.advertise([BLOB])
            await until(lambda: a.holders(BLOB) == [b.me])
            leaving = asyncio.create_task(b.leave())
            await timed("a node that leaves is removed", lambda: not a.holders(BLOB), goal=2)
            await leaving
        assert dict(a.members())[b.me] is MemberState.LEFT


async def test_killed_agent_is_restarted_and_members_are_kept_meanwhile(hosts: Iterator[str]) -> None:
    seed = next(hosts)
    async with node(seed, name="a") as a, node(next(hosts), seed, name="b") as b:
        b.advertise([BLOB])
        await until(lambda: a.holders(BLOB) == [b.me])
        [pid] = agents_at(seed)
        os.kill(pid, signal.SIGKILL)

        def replaced() -> bool:
            assert a.holders(BLOB) == [b.me], "the last member list stays valid"
            return bool(set(agents_at(seed)) - {pid})

        await until(replaced, seconds=150)
        await until(lambda: len(serf_members(seed, a)) == 2, seconds=150)
        assert alive(a) == alive(b) == {"a", "b"}
        a.advertise([key_hash("later")])
        await until(lambda: b.holders(key_hash("later")) == [a.me])


def serf_members(host: str, gossip: Gossip) -> list[str]:
    """Live members according to the node's own agent, from the `serf` command with the agent's RPC key."""
    agent = gossip._membership._agent
    if agent is None:
        return []
    command = ["serf", "members", "-rpc-addr", agent.rpc_addr, "-rpc-auth", agent.auth_key, "-status", "alive"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return [line for line in done.stdout.splitlines() if line.strip()] if done.returncode == 0 else []


NODE = textwrap.dedent(
    """
    import asyncio, sys
    from pathlib import Path
    from peerd_gossip import Gossip, GossipConfig, Member, SerfConfig, SerfMembership, key_hash

    async def main(name, life, host, key, state, *join):
        me = Member(name, int(life), host + ":5001", host + ":0")
        serf = SerfMembership(SerfConfig(join=join, bind=host + ":7946", key=key, state=Path(state) if state else None))
        async with Gossip.running(GossipConfig(me, host + ":0"), serf) as gossip:
            gossip.advertise([key_hash("blob")])
            print("ready", flush=True)
            await asyncio.get_running_loop().run_in_executor(None, sys.stdin.readline)
            await gossip.leave()

    asyncio.run(main(*sys.argv[1:]))
    """
)


@contextlib.asynccontextmanager
async def process(name: str, host: str, *join: str, state: str = "") -> AsyncIterator[asyncio.subprocess.Process]:
    """A node in a separate process, so that a test can kill it."""
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-c", NODE, name, str(next(INCARNATIONS)), host, KEY, state, *join,
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    try:
        assert child.stdout is not None
        async with asyncio.timeout(20):
            assert await child.stdout.readline() == b"ready\n"
        yield child
    finally:
        if child.returncode is None:
            child.kill()
        await child.communicate()


async def test_killed_node_fails_with_its_agent_and_can_restart(hosts: Iterator[str], timed: Timed) -> None:
    seed, host, new_host = next(hosts), next(hosts), next(hosts)
    async with node(seed, name="a") as a:
        for place in (host, new_host):
            async with process("b", place, seed) as child:
                # The second time the node has another address, and the others have not noticed its failure yet.
                await until(lambda place=place: peers(a) == [("b", f"{place}:5001")])
                child.kill()
                await until(lambda place=place: not agents_at(place))
        await timed("a killed node is removed", lambda: not a.holders(BLOB), goal=15)
        assert [state for member, state in a.members() if member.name == "b"] == [MemberState.FAILED]
        async with process("b", host, seed):
            await timed("a restarted node is back", lambda: peers(a) == [("b", f"{host}:5001")], goal=5)


def peers(gossip: Gossip) -> list[tuple[str, str]]:
    """Names and addresses of the nodes that may hold the blob."""
    return [(member.name, member.peer_addr) for member in gossip.holders(BLOB)]


async def test_serf_forgets_a_previous_incarnation(hosts: Iterator[str]) -> None:
    seed, host = next(hosts), next(hosts)
    async with node(seed, name="a") as a, process("b", next(hosts), seed) as previous:
        await until(lambda: "b" in alive(a))
        async with process("b", host, seed):
            await until(lambda: peers(a) == [("b", f"{host}:5001")])
            # Only now: an agent that joins does not learn of members that are suspected (memberlist's `suspectNode`).
            previous.kill()
            agent = a._membership._agent
            assert agent is not None
            async with SerfClient.connected(agent.rpc_addr, auth_key=agent.auth_key) as client:
                # If two agents exchange their lists while one of them processes the removal, it is undone until their
                # next exchange.
                await until(
                    client.members,
                    holds=lambda found: sorted(m.status for m in found if m.name.startswith("b.")) == ["alive", "left"],
                    seconds=2 * SERF_EXCHANGE_S,
                )


async def test_restarted_node_without_join_finds_its_cluster_from_saved_state(
    hosts: Iterator[str], tmp_path: Path, timed: Timed
) -> None:
    seed, host = next(hosts), next(hosts)
    async with node(seed, name="a") as a:
        async with process("b", host, seed, state=str(tmp_path)) as child:
            await until(lambda: a.holders(BLOB))
            assert child.stdin is not None
            child.stdin.write(b"leave\n")
            await timed("a node that leaves is removed", lambda: not a.holders(BLOB), goal=2)
            await child.wait()
        assert child.returncode == 0
        async with process("b", host, state=str(tmp_path)):
            await until(lambda: a.holders(BLOB))


async def test_existing_agent_is_used_and_keeps_running(hosts: Iterator[str], tmp_path: Path, timed: Timed) -> None:
    seed, host = next(hosts), next(hosts)
    rpc = f"{host}:17373"
    (tmp_path / "key").write_text(KEY + "\n")
    assert read_key(tmp_path / "key") == KEY
    agent = operators_agent(tmp_path, host, retry_join=[f"{seed}:7946"], tags={"role": "other"})
    async with node(seed, name="a") as a, agent:
        async with node(host, name="b", rpc_addr=rpc) as b:
            b.advertise([BLOB])
            await until(lambda: a.holders(BLOB) == [b.me])
            await b.leave()
            await timed("a node that leaves is removed", lambda: not a.holders(BLOB), goal=2)
        async with SerfClient.connected(rpc) as client:
            [mine] = [m for m in await client.members() if m.name == "operators-name"]
        assert (mine.status, mine.tags) == ("alive", {"role": "other"})
        async with node(host, name="b", rpc_addr=rpc) as b:
            b.advertise([BLOB])
            await until(lambda: a.holders(BLOB) == [b.me])


@contextlib.asynccontextmanager
async def operators_agent(folder: Path, host: str, **more: object) -> AsyncIterator[Callable[..., None]]:
    """Run an agent at `host`. Yields a function that changes its tags and makes it reload its configuration."""
    file = folder / "agent.json"
    own = {"node_name": "operators-name", "bind": f"{host}:7946", "rpc_addr": f"{host}:17373"}

    def write(**tags: str) -> None:
        file.write_text(json.dumps({**own, **more, "encrypt_key": KEY, "tags": tags}))

    write(**more.get("tags", {}))
    command = ("serf", "agent", "-config-file", str(file))
    agent = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.DEVNULL)

    def reload(**tags: str) -> None:
        write(**tags)
        agent.send_signal(signal.SIGHUP)

    try:
        await until(lambda: agents_at(host))
        yield reload
    finally:
        agent.kill()
        await agent.wait()


async def test_tags_are_set_again_after_an_agent_reload(hosts: Iterator[str], tmp_path: Path) -> None:
    seed, host = next(hosts), next(hosts)
    async with (
        node(seed, name="a") as a,
        operators_agent(tmp_path, host, start_join=[f"{seed}:7946"]) as reload,
        node(host, name="b", rpc_addr=f"{host}:17373") as b,
        SerfClient.connected(f"{host}:17373") as client,
    ):
        b.advertise([BLOB])
        await until(lambda: a.holders(BLOB) == [b.me])
        reload(role="web")

        async def tags_of_agent() -> dict[str, str]:
            [tags] = [member.tags for member in await client.members() if member.name == "operators-name"]
            return tags

        tags = await until(tags_of_agent, holds=lambda found: found.keys() >= {"role", "pn", "pl"})
        await until(lambda: a.holders(BLOB) == [b.me])
        await b.leave()
        [tags] = [member.tags for member in await client.members() if member.name == "operators-name"]
        assert tags == {"role": "web"}


@pytest.mark.parametrize(
    ("token", "message"),
    [
        pytest.param(None, "requires the token of its `rpc_auth`: .* --serf-rpc-auth-file", id="none"),
        pytest.param("wrong", "refuses the token of --serf-rpc-auth-file", id="wrong"),
    ],
)
async def test_agent_with_rpc_auth_requires_its_token(
    hosts: Iterator[str], tmp_path: Path, token: str | None, message: str
) -> None:
    host = next(hosts)
    async with operators_agent(tmp_path, host, rpc_auth="a token"):
        await refused(node(host, name="b", rpc_addr=f"{host}:17373", rpc_auth=token), SerfError, message)
        async with node(host, name="b", rpc_addr=f"{host}:17373", rpc_auth="a token") as b:
            assert alive(b) == {"b"}


async def test_peerd_uses_an_agent_with_rpc_auth(hosts: Iterator[str], tmp_path: Path) -> None:
    host, token = next(hosts), tmp_path / "token"
    token.write_text("a token\n")
    rpc = f"{host}:17373"
    options = ("--membership", "serf", "--serf-rpc-addr", rpc, "--serf-rpc-auth-file", str(token), "--insecure-peers")
    async with (
        operators_agent(tmp_path, host, rpc_auth="a token"),
        SerfClient.connected(rpc, auth_key="a token") as client,
    ):
        with running_alone(tmp_path, *options):
            [member] = await client.members()
            assert member.tags["pn"] == "node-1"


def failures(caplog: pytest.LogCaptureFixture, host: str, level: str = "") -> list[str]:
    """The node's log messages about joining the agent at `host`, without the output of its own agent."""
    records = [record for record in caplog.records if level in {"", record.levelname}]
    messages = [record.getMessage() for record in records]
    return [one for one in messages if f"{host}:7946" in one and not one.startswith("serf agent: ")]


async def test_log_reports_an_isolated_node_only_while_it_is_isolated(
    hosts: Iterator[str], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG")
    seed, unused_host = next(hosts), next(hosts)

    async with node(seed, unused_host, name="a") as a:
        await until(lambda: failures(caplog, unused_host))
        assert " yet: " in failures(caplog, unused_host)[0]
        async with node(next(hosts), seed, unused_host, name="b", timing=SerfTiming(merge_s=0.1)) as b:
            await until(lambda: alive(a) == alive(b) == {"a", "b"})
            caplog.clear()
            await until(lambda: failures(caplog, unused_host))
            assert " yet: " not in failures(caplog, unused_host)[0]


async def test_isolated_node_logs_a_warning_after_a_minute(
    hosts: Iterator[str], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG")
    host, unused_host, later = next(hosts), next(hosts), 0.0
    me = Member("a", next(INCARNATIONS), f"{host}:5001", f"{host}:0")
    membership = SerfMembership(config(host, unused_host), clock=lambda: time.monotonic() + later)

    async with Gossip.running(GossipConfig(me, f"{host}:0"), membership):
        await until(lambda: failures(caplog, unused_host, "INFO"))
        assert not failures(caplog, unused_host, "WARNING")
        later = 61.0
        await until(lambda: failures(caplog, unused_host, "WARNING"))
        assert "connection refused" in failures(caplog, unused_host, "WARNING")[0]


async def test_cluster_stays_connected_while_agents_change_their_port(hosts: Iterator[str]) -> None:
    """Nodes that are not updated yet only know the previous port, and have no saved members."""
    machines = [next(hosts) for _ in range(4)]
    timing = SerfTiming(merge_s=1.0)

    def old_node(number: int) -> AbstractAsyncContextManager[Gossip]:
        return node(machines[number], *machines, name=f"node-{number}")

    def new_node(number: int) -> AbstractAsyncContextManager[Gossip]:
        join = [f"{machine}:5003" for machine in machines]
        options = {"bind": f"{machines[number]}:5003", "previous_port": 7946, "timing": timing}
        return node(machines[number], *join, name=f"node-{number}", **options)

    async def form_one_cluster(*nodes: Gossip) -> None:
        for one in nodes:
            await until(lambda one=one: alive(one) == {other.me.name for other in nodes}, seconds=150)

    async with AsyncExitStack() as stack:
        async with old_node(0) as last:
            async with old_node(1) as one:
                first = await stack.enter_async_context(new_node(2))
                await form_one_cluster(last, one, first)
                await one.leave()
            second = await stack.enter_async_context(new_node(1))
            await form_one_cluster(last, first, second)
            await last.leave()
        async with old_node(0) as last:  # It finds no agent at the port that it knows, but the others find it.
            added = await stack.enter_async_context(new_node(3))
            await form_one_cluster(last, first, second, added)
            await last.leave()
        await form_one_cluster(await stack.enter_async_context(new_node(0)), first, second, added)


async def test_bind_address_in_use_is_an_error(
    hosts: Iterator[str],
) -> None:
    host = next(hosts)
    async with node(host, name="a"):
        await refused(node(host, name="b"), SerfUnavailable, "address already in use")


async def test_missing_serf_program_is_an_error_that_names_the_package(hosts: Iterator[str]) -> None:
    await refused(node(next(hosts), name="a", executable="no-such-serf"), SerfUnavailable, "install")


async def test_unreachable_existing_agent_is_an_error(hosts: Iterator[str]) -> None:
    await refused(
        node(next(hosts), name="a", rpc_addr=f"{next(hosts)}:17373"), SerfUnavailable, "no Serf agent answers"
    )


async def test_agent_with_another_key_does_not_join(hosts: Iterator[str]) -> None:
    seed, host = next(hosts), next(hosts)
    async with node(seed, name="a") as a:
        other = SerfConfig(join=[seed], bind=f"{host}:7946", key=base64.b64encode(bytes(32)).decode())
        me = Member("b", next(INCARNATIONS), f"{host}:5001", f"{host}:0")
        async with Gossip.running(GossipConfig(me, f"{host}:0"), SerfMembership(other)) as b:
            await until(lambda: agents_at(host))
            async with node(next(hosts), seed, name="c") as c:
                await until(lambda: alive(a) == alive(c) == {"a", "c"})
            assert alive(b) == {"b"}


async def test_separately_started_groups_merge(hosts: Iterator[str]) -> None:
    """Serf itself never contacts agents that it has not known before."""
    timing = SerfTiming(merge_s=1.0)
    async with AsyncExitStack() as stack:
        seeds = [next(hosts), next(hosts)]
        first = await stack.enter_async_context(node(seeds[0], name="a"))
        second = await stack.enter_async_context(node(next(hosts), *seeds, name="b", timing=timing))
        await until(lambda: alive(second) == {"a", "b"})
        others = [await stack.enter_async_context(node(seeds[1], name="c"))]
        others.append(await stack.enter_async_context(node(next(hosts), seeds[1], name="d")))
        for one in (first, second, *others):
            await until(lambda one=one: alive(one) == {"a", "b", "c", "d"}, seconds=240)


async def test_agent_starts_without_a_writable_state_directory(hosts: Iterator[str], tmp_path: Path) -> None:
    (tmp_path / "file").write_text("a file where a directory is needed")
    async with node(next(hosts), name="a", state=tmp_path / "file" / "serf") as one:
        assert alive(one) == {"a"}
