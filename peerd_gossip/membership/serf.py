"""Membership by HashiCorp Serf: SWIM with Lifeguard, run by a Serf agent (a child process, or an existing agent).

The agent's tags contain this member's data, and other members are read from the tags of their agents. Members are thus
found however their agents were started, and agents of other programs in the same Serf cluster are ignored. A child
agent's name in Serf is `<name>.<life>`, new at each start, because Serf would refuse a known name at another address.

Three sources keep the member list correct:

* The agent's event stream, which is about a second late.
* The agent's full list. It is read when the agent's member counts change, when an unknown member contacts this node,
  and at regular intervals. The counts are checked every few seconds.
* The last list that was read, if the agent has died. That list stays valid until the new agent has had time to find all
  members again.
"""

import asyncio
import logging
import math
import random
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress

from cachetools import TTLCache

from peerd_gossip._tasks import owned_tasks, sleep_until_set
from peerd_gossip.errors import SerfError, SerfUnavailable
from peerd_gossip.formats import SERF_TAGS
from peerd_gossip.member import Member, MemberState, join_address
from peerd_gossip.membership.interface import Greeter, Report
from peerd_gossip.membership.serf_agent import Agent, SerfConfig, agent_running, check_tags, saved_addresses
from peerd_gossip.membership.serf_client import SerfClient
from peerd_gossip.membership.serf_join import JoinList
from peerd_gossip.membership.serf_rpc import Coordinate, SerfMember

log = logging.getLogger(__name__)


END_S = 3.0  # how long an agent may run after a leave before it is killed
COORDINATES_VALID_S = 0.02
"""How long Serf's network coordinates (for estimating round-trip times) are cached, in seconds per member.

The time grows with the cluster, because more coordinates cost more to read, and each changes less often.
"""
COORDINATES_TIMEOUT_S = 3.0
COORDINATES_AT_ONCE = 32
"""The number of concurrent requests for coordinates. The event loop runs other tasks between batches, so a large
cluster does not block it."""

EXPECTED_S = 2.0
EXPECTED_SYNC_S = 0.05
"""The seconds between polls of the Serf agent's member counts while a new member is expected. A member is expected for
EXPECTED_S seconds after an unknown node has contacted this node."""

NEWS_S = 0.3
"""How many seconds to wait for Serf's gossip to announce an unknown node that has contacted this node.

After that time, our Serf agent has probably missed the announcement, so it fetches another agent's member list. With
more than ten agents, gossip takes longer, and the wait is `NEWS_S * log10(agents)`.
"""

EXCHANGE_PAUSE_S = 0.01
"""The pause between two exchanges of member lists that look for an unknown node, in seconds per live agent. The pause
grows with the cluster because longer lists cost more to exchange."""

MISSED_S = 10.0
MISSED_MAX = 1000
"""The maximum number of remembered names of unknown nodes that our Serf agent has looked for in another agent's list.

A name is remembered for MISSED_S seconds, and is not looked for again meanwhile, because the node may have been removed
from the cluster.
"""

LOST_S = 3600.0
LOST_MAX = 5000
"""The maximum number of remembered addresses of failed members.

This node tries to rejoin each address for LOST_S seconds, even if `SerfConfig.join` does not list it. The member may
only be behind a network partition, and Serf itself retries only one failed member every 30 seconds.
"""


class SerfMembership:
    """Runs or uses a Serf agent, and reports its members."""

    def __init__(
        self,
        config: SerfConfig,
        *,
        clock: Callable[[], float] = time.monotonic,
        rng: random.Random | None = None,
    ) -> None:
        self._config = config
        self._nodes = JoinList(
            config.join,
            own=(config.advertise or config.bind, config.bind),
            previous_port=config.previous_port,
            clock=clock,
            rng=rng or random.Random(),  # noqa: S311  no secret depends on it
        )
        self._clock = clock
        self._members: dict[str, Member] = {}  # by their name in Serf: members reported alive
        self._addresses: dict[str, str] = {}  # addresses of their agents, for joining them
        self._lost = TTLCache[str, None](LOST_MAX, LOST_S, clock)  # addresses of agents that have failed
        self._live_agents: set[str] = set()  # addresses of the agents that ours considers alive, itself included
        self._me: Member | None = None
        self._agent_alone = True  # our agent knows no other live agent
        self._expected_until = -math.inf
        self._expected: set[str] = set()  # names of unknown nodes that have contacted this one
        self._is_expecting = asyncio.Event()
        self._missed = TTLCache[str, None](MISSED_MAX, MISSED_S, clock)  # names that have caused an exchange of lists
        # Names in Serf of earlier incarnations of this node that Serf still expects to return.
        self._previous: set[str] = set()
        self._coordinates: dict[str, Coordinate] = {}  # by name in Serf
        self._coordinates_valid_until = 0.0
        self._coordinates_lock = asyncio.Lock()
        self._sync_now = asyncio.Event()
        self._join_now = asyncio.Event()
        self._leaving = False
        self._agent: Agent | None = None
        self._client: SerfClient | None = None

    @asynccontextmanager
    async def running(self, me: Member, greeter: Greeter, report: Report) -> AsyncIterator[None]:
        """Report the agent's members within this block. Raises MembershipError if no agent starts or answers."""
        del greeter
        check_tags(tags_of(me))
        self._me = me
        self._addresses = saved_addresses(self._config)
        started: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        async with owned_tasks() as tasks:
            tasks.start(self._keep_running(me, report, started), name="serf membership")
            await started
            yield

    def heard_from(self, member: Member) -> None:
        """Look for this member in the agent's list if it is not known yet."""
        if member not in self._members.values():
            self.expect_member(member.name)

    def expect_member(self, name: str) -> None:
        """Trigger a read of the agent's member list, and poll the agent for changes during the next EXPECTED_S.

        Polling finds a new member sooner, because the agent sends its event up to three seconds after the join.
        """
        self._expected_until = self._clock() + EXPECTED_S
        self._sync_now.set()
        if name not in self._missed and len(self._expected) < MISSED_MAX:
            self._expected.add(name)
            self._is_expecting.set()

    @property
    def searching_until(self) -> float:
        """The time until which callers should wait for the first search for members; minus infinity after it."""
        return -math.inf if self._nodes.attempts else self._nodes.listed.due_at

    @property
    def has_searched_list(self) -> bool:
        """Whether a search for members has ended, and DNS has answered for the names of all nodes to join."""
        return self._nodes.attempts > 0 and self._nodes.listed.is_complete

    def is_still_here(self, member: Member) -> None:
        """Do nothing, because the agent has its own failure detection."""

    async def leave(self) -> None:
        """Leave the cluster.

        An agent that this process has started leaves Serf. An agent that runs independently stays, and only this
        member's tags are removed from it.
        """
        self._leaving = True
        client = self._client
        agent = self._agent
        if client is None:
            return
        try:
            async with asyncio.timeout(self._config.timing.leave_s):
                if agent is None:
                    await client.set_tags({}, delete=list(SERF_TAGS))
                else:
                    await client.leave()
                    with suppress(TimeoutError):
                        await asyncio.wait_for(agent.process.wait(), END_S)
        except (SerfError, SerfUnavailable, TimeoutError) as error:
            # When several members leave at once, the agent keeps informing others for seconds. Those that stay have
            # been informed by now.
            log.info("stopping the Serf agent before it has left the cluster: %s", str(error) or "timed out")

    async def round_trips(self) -> Mapping[str, float]:
        """Return the round-trip times to members in seconds, by name, as Serf's network coordinates estimate them.

        While no agent is connected, the coordinates from earlier calls are used.
        """
        async with self._coordinates_lock:
            if self._client is not None and self._clock() >= self._coordinates_valid_until:
                await self._read_coordinates(self._client)
        known = {member: self._coordinates[name] for name, member in self._members.items() if name in self._coordinates}
        if self._me is None or (mine := known.pop(self._me, None)) is None:
            return {}
        return {
            member.name: mine.round_trip_to(other)
            for member, other in known.items()
            if len(other.vector) == len(mine.vector)
        }

    async def _read_coordinates(self, client: SerfClient) -> None:
        """Update the coordinates of all members. If a coordinate does not arrive in time, the old one stays."""
        names = list(self._members)
        self._coordinates = {name: known for name, known in self._coordinates.items() if name in self._members}
        with suppress(SerfError, SerfUnavailable, TimeoutError):
            async with asyncio.timeout(COORDINATES_TIMEOUT_S):
                for begin in range(0, len(names), COORDINATES_AT_ONCE):
                    batch = names[begin : begin + COORDINATES_AT_ONCE]
                    found = await asyncio.gather(*map(client.coordinate, batch))
                    self._coordinates |= {name: one for name, one in zip(batch, found, strict=True) if one}
        self._coordinates_valid_until = self._clock() + COORDINATES_VALID_S * len(names)

    # Starting and connecting to the agent

    async def _keep_running(self, me: Member, report: Report, started: asyncio.Future[None]) -> None:
        """Start an agent or connect to one, and do so again whenever the agent is lost.

        If the first agent cannot be started or reached, the error is set on the future `started`, and this task ends.
        """
        pause = self._config.timing.restart_s
        is_logged = False
        while True:
            began = self._clock()
            failure: Exception | None = None
            try:
                async with self._connected(me) as client:
                    pause = self._config.timing.restart_s
                    is_logged = False
                    await self._watch(client, me, report, started)
            except* (SerfError, SerfUnavailable) as failures:  # several connections may be lost together
                failure = failures.exceptions[0]
            if not started.done():
                started.set_exception(failure or SerfUnavailable("the Serf agent ended during its start"))
                return
            if self._leaving:
                return
            if not is_logged:
                log.warning("%s; keeping the known members and reconnecting or restarting the agent", failure)
                is_logged = True
            if self._clock() - began < self._config.timing.settle_s:
                await asyncio.sleep(pause)
                pause = _next_pause(pause, first=self._config.timing.restart_s)

    @asynccontextmanager
    async def _connected(self, me: Member) -> AsyncIterator[SerfClient]:
        config = self._config
        async with AsyncExitStack() as stack:
            if config.rpc_addr is None:
                agent = await stack.enter_async_context(agent_running(config, f"{me.name}.{me.life}", tags_of(me)))
                self._agent = agent
                await self._wait_until_ready(agent)
            client = await stack.enter_async_context(self._connect())
            await self._keep_tags(client, me)
            self._client = client
            try:
                yield client
            finally:
                self._client = self._agent = None

    def _connect(self) -> AbstractAsyncContextManager[SerfClient]:
        if self._agent is not None:
            return SerfClient.connected(self._agent.rpc_addr, auth_key=self._agent.auth_key)
        return SerfClient.connected(self._config.rpc_addr or "", auth_key=self._config.rpc_auth)

    async def _wait_until_ready(self, agent: Agent) -> None:
        """Wait until the agent's RPC answers; raises SerfUnavailable if the agent ends or takes too long."""
        deadline = self._clock() + self._config.timing.start_s
        while True:
            if agent.process.returncode is not None:
                await asyncio.sleep(0.05)  # so that its last log lines are read
                reason = f"exit status {agent.process.returncode}: {' | '.join(agent.last_lines) or 'no output'}"
                raise SerfUnavailable(f"the Serf agent ended during its start, {reason}")
            try:
                async with SerfClient.connected(agent.rpc_addr, auth_key=agent.auth_key, timeout_s=1.0):
                    return
            except SerfUnavailable:
                if self._clock() > deadline:
                    raise
            await asyncio.sleep(0.01)

    # Reading members

    async def _watch(self, client: SerfClient, me: Member, report: Report, started: asyncio.Future[None]) -> None:
        """Report the agent's members and make it join other agents, until the connection to the agent ends."""
        settled_at = self._clock() + (self._config.timing.settle_s if started.done() else 0.0)
        await self._sync(client, me, report, settled=False)
        if not started.done():
            started.set_result(None)
        async with self._connect() as listening, self._connect() as joining, owned_tasks() as tasks:
            tasks.start(self._events(listening, me, report), name="serf events")
            tasks.start(self._keep_joining(joining, me, report), name="serf join")
            tasks.start(self._keep_catching_up(), name="serf catch-up")
            while True:
                self._sync_now.clear()
                await self._keep_tags(client, me)
                settled = self._clock() >= settled_at
                counts = await _counts(client)
                await self._sync(client, me, report, settled=settled)
                await asyncio.sleep(self._config.timing.full_read_min_s)
                until = self._clock() + self._config.timing.full_read_max_s
                await self._wait_for_change(client, counts, until=until if settled else min(until, settled_at))

    async def _keep_tags(self, client: SerfClient, me: Member) -> None:
        """Set our tags again if they are missing: an agent loses them when it reloads its configuration (SIGHUP)."""
        wanted = tags_of(me)
        tags = (await client.statistics()).get("tags", {})
        if not self._leaving and any(tags.get(tag, "") != value for tag, value in wanted.items()):
            await client.set_tags(wanted)

    async def _wait_for_change(self, client: SerfClient, counts: object, *, until: float) -> None:
        """Wait until the agent's counts or tags change, a read of the list is requested, or `until` is reached."""
        while self._clock() < until and not self._sync_now.is_set():
            pause = EXPECTED_SYNC_S if self._clock() < self._expected_until else self._config.timing.sync_s
            await sleep_until_set(self._sync_now, min(pause, until - self._clock()))
            if await _counts(client) != counts:
                return

    async def _events(self, client: SerfClient, me: Member, report: Report) -> None:
        async for members in client.events():
            for member in members:
                self._report(member, me, report)

    async def _sync(self, client: SerfClient, me: Member, report: Report, *, settled: bool) -> None:
        """Read the agent's full member list, and report each member.

        `settled` says that the agent has had time to find all members. Only then is a known member reported as failed
        if the list lacks it.
        """
        listed = await client.members()
        for member in listed:
            self._report(member, me, report)
        live = [member for member in listed if member.status == "alive"]
        self._live_agents = {join_address(member.address, member.port) for member in live}
        alone = len(live) <= 1
        if alone and not self._agent_alone:
            self._join_now.set()
        self._agent_alone = alone
        if not alone:
            self._nodes.reached()
        if settled:
            names = {member.name for member in listed}
            for name in [name for name in self._members if name not in names]:
                report(self._members.pop(name), MemberState.FAILED)
            if not alone:  # otherwise their agents may still run, and ours tries to join them
                self._addresses = {name: address for name, address in self._addresses.items() if name in names}

    def _report(self, seen: SerfMember, me: Member, report: Report) -> None:
        """Report the member that an entry of the agent's list describes.

        An entry for this node's own earlier process (before a restart) is not reported. If Serf lists that entry as
        failed, it is queued for removal from Serf.
        """
        member = member_of(seen)
        if member is not None and member.name == me.name and member.life < me.life:
            # If that incarnation counts as alive, it has only just been killed, or another node uses this name.
            if seen.status == "failed":
                self._previous.add(seen.name)
                self._join_now.set()
            return
        if seen.status == "alive" and member is not None:
            before = self._members.get(seen.name)
            if before is not None and before.id != member.id:
                report(before, MemberState.FAILED)  # its agent now runs another incarnation
            if before == member:
                member = before  # thousands of new objects with each read would fragment memory
            self._members[seen.name] = member
            if seen.address and member.id != me.id:
                self._addresses[seen.name] = join_address(seen.address, seen.port)
            report(member, MemberState.ALIVE)
        elif seen.status != "leaving":
            self._report_gone(seen, me, report)

    def _report_gone(self, seen: SerfMember, me: Member, report: Report) -> None:
        known = self._members.pop(seen.name, None)
        if known == me:
            self._sync_now.set()  # Our agent has lost our tags.
        elif known is not None and seen.status == "failed":
            if seen.name in self._addresses:
                self._lost[self._addresses[seen.name]] = None
            report(known, MemberState.FAILED)
        elif known is not None:
            # This includes a live agent without our tags: peerd has left, but its agent stays.
            report(known, MemberState.LEFT)

    # Joining

    async def _keep_joining(self, client: SerfClient, me: Member, report: Report) -> None:
        """Join the nodes that the agent does not know, and remove earlier incarnations of this node from Serf."""

        async def read_group() -> set[str]:
            await self._sync(client, me, report, settled=False)
            return self._live_agents

        timing = self._config.timing
        pause = timing.join_s
        join_at = self._clock()
        while True:
            self._join_now.clear()
            if self._agent_alone or self._clock() >= join_at:
                former = {*self._lost, *self._addresses.values()} if self._agent_alone else set(self._lost)
                await self._nodes.join_some(client, group=self._live_agents, former=former, read_group=read_group)
                # Retry soon after the first attempt too: it has a short timeout, and other nodes may be starting at the
                # same time.
                if self._agent_alone or self._nodes.attempts == 1:
                    join_at = self._clock() + pause
                    pause = _next_pause(pause, first=timing.join_s)
                else:
                    join_at = self._clock() + min(timing.group_merge_s * len(self._live_agents), timing.merge_s)
                    pause = timing.join_s
            while self._previous:
                name = self._previous.pop()
                log.info("removing the earlier incarnation %s from Serf", name)
                with suppress(SerfError):
                    await client.force_leave(name)
            await sleep_until_set(self._join_now, join_at - self._clock())

    async def _keep_catching_up(self) -> None:
        """If a node has contacted us but stays unknown, make our agent exchange member lists with another agent."""
        while True:
            await self._is_expecting.wait()
            self._is_expecting.clear()
            expected, self._expected = self._expected, set()
            await asyncio.sleep(NEWS_S * math.log10(max(len(self._live_agents), 10)))
            if missed := expected.difference(self._missed, (member.name for member in self._members.values())):
                self._missed.update(dict.fromkeys(missed))
                try:
                    async with self._connect() as client:  # A slow join would hold up all requests of a connection.
                        await self._nodes.exchange_lists(client, self._live_agents)
                except (SerfError, SerfUnavailable) as error:
                    log.debug("no lists were exchanged to find %s: %s", min(missed), error)
                self._sync_now.set()
                await asyncio.sleep(EXCHANGE_PAUSE_S * len(self._live_agents))


async def _counts(client: SerfClient) -> Mapping[str, str]:
    """Return the agent's own tags and its member counters, which are cheap to poll for membership changes."""
    statistics = await client.statistics()
    counts = statistics.get("serf", {})
    return statistics.get("tags", {}) | {
        name: counts.get(name, "") for name in ("members", "failed", "left", "member_time")
    }


def tags_of(me: Member) -> dict[str, str]:
    """Return a member's data as tags for its agent."""
    return {tag: str(getattr(me, field)) for tag, field in SERF_TAGS.items()}


def member_of(seen: SerfMember) -> Member | None:
    """Return the member that an agent's tags describe, or None if they describe no valid member."""
    fields = {field: seen.tags.get(tag, "") for tag, field in SERF_TAGS.items()}
    try:
        return Member(life=int(fields.pop("life")), **fields)
    except ValueError:
        return None


def _next_pause(pause: float, *, first: float) -> float:
    """Return the pause after another failure: twice as long, but at most ten times the `first` pause."""
    return min(2 * pause, 10 * first)
