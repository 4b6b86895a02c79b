"""The addresses that our Serf agent joins, and the log line if none of them answers.

An agent dials the addresses of a join one after the other, up to ten seconds each, and runs one join at a time. So it
gets a single address, at which a `Search` has just found a running program.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Sequence
from collections.abc import Set as AbstractSet

from peerd_gossip.errors import SerfError
from peerd_gossip.member import join_address, split_address
from peerd_gossip.membership.search import (
    CONNECT_S,
    FIRST_CONNECT_S,
    FIRST_WAVE,
    ListedAddresses,
    Probe,
    Search,
    probe,
)
from peerd_gossip.membership.serf_client import SerfClient
from peerd_gossip.transport.outages import Outages

log = logging.getLogger(__name__)

SERF_PORT = 7946
JOIN_S = 12.0
"""An agent gives up a join after ten seconds."""

JOINS_MAX = 5
"""In one attempt. The first agent that responds may be new itself, so an attempt continues with those that are still
unknown."""

GROUP_DIALS_MAX = 1000
"""The agents that know each other share the search for others: together, they dial about this many addresses."""

ISOLATED_DIALS_MAX = 100
"""Replaces GROUP_DIALS_MAX for a node that has already searched in vain. A closed port isolates all nodes at once."""

PREVIOUS_PORT_NODES = 3
"""On average, this many nodes of a cluster try the previous port of a missing node, not all thousand: another program
may use that port by now."""

REASONS_MAX = 3
"""In a log line."""

Node = tuple[str, ...]
"""Possible addresses of one node, the most likely first."""


class JoinList:
    """The nodes that `--join` lists, by address or DNS name.

    Args:
        join: `host:port` of Serf agents, or a host.
        own: the addresses of our own agent, which never joins itself: as other agents see it, and as bound.
        previous_port: see `SerfConfig.previous_port`.

    Attributes:
        attempts: how many have ended.
    """

    def __init__(
        self,
        join: Sequence[str],
        *,
        own: Sequence[str],
        previous_port: int | None,
        clock: Callable[[], float],
        rng: random.Random,
        probe: Probe = probe,
    ) -> None:
        self.listed = ListedAddresses([one if ":" in one else f"{one}:{SERF_PORT}" for one in join], clock)
        self.attempts = 0
        self._text = " ".join(join)
        self._own = frozenset(own)
        self._own_port = split_address(own[0])[1]
        self._previous_port = previous_port
        self._rng = rng
        self._probe = probe
        self._outages = Outages(clock=clock)
        self._joining = asyncio.Lock()  # The time-out of a join must not include its wait for another.
        self._is_isolated = False  # An attempt has reached no node, and the log says so.

    async def join_some(
        self,
        client: SerfClient,
        *,
        group: AbstractSet[str],
        former: AbstractSet[str],
        read_group: Callable[[], Awaitable[AbstractSet[str]]],
    ) -> None:
        """Make one attempt to join agents that ours does not know.

        `group` has the addresses of the agents that ours considers alive, itself included, and `read_group` returns
        them after a join. The `former` addresses are tried in addition to the list.
        """
        await self.listed.resolve()
        nodes = self._nodes(former)
        failures: dict[str, str] = {}
        used = set(self._own)
        has_joined = False
        for _ in range(JOINS_MAX):
            excluded = used | group
            others = [node for node in nodes if excluded.isdisjoint(node)][: self._dials_max(group)]
            tries_previous = not has_joined and self._rng.random() * len(group) <= PREVIOUS_PORT_NODES
            search = Search(connect_s=CONNECT_S if self.attempts else FIRST_CONNECT_S, probe=self._probe)
            address = await search.first(
                [node[0] for node in others if node[0] not in failures],
                [previous for node in others for previous in node[1:] if tries_previous and previous not in failures],
            )
            failures |= search.failures
            if address is None:
                break
            used.add(address)
            try:
                await self._join(client, address)
            except SerfError as error:
                failures[address] = " ".join(str(error).split())
            else:
                has_joined = True
                group = await read_group()
        self.attempts += 1
        # An agent's refusal says more than a silent address. At the previous port, it is usual that nothing answers.
        failed = sorted((node[0] for node in nodes if node[0] in failures), key=lambda address: address not in used)
        if failed:
            await self._log(client, "; ".join(f"{address}: {failures[address]}" for address in failed[:REASONS_MAX]))

    async def exchange_lists(self, client: SerfClient, group: AbstractSet[str]) -> None:
        """Join a random agent of the `group` again, to get its members. Raises SerfError and SerfUnavailable."""
        others = sorted(set(group) - self._own)
        search = Search(connect_s=CONNECT_S, probe=self._probe)
        if address := await search.first(self._rng.sample(others, min(len(others), FIRST_WAVE))):
            await self._join(client, address)

    async def _join(self, client: SerfClient, address: str) -> None:
        async with self._joining:
            await client.join([address], timeout_s=JOIN_S)

    def reached(self) -> None:
        """Our agent knows another one that is alive."""
        self._is_isolated = False
        self._outages.answered(self._text)

    def _dials_max(self, group: AbstractSet[str]) -> int:
        return ISOLATED_DIALS_MAX if self._is_isolated else max(FIRST_WAVE, GROUP_DIALS_MAX // max(len(group), 1))

    def _nodes(self, former: AbstractSet[str]) -> list[Node]:
        """Return the listed nodes in random order, and then the former ones."""
        found: dict[Node, None] = {}
        for host, port in map(split_address, self.listed):
            # The ports at which the agent of a node that is listed with `port` may listen.
            ports = dict.fromkeys((self._own_port if port == self._previous_port else port, self._previous_port))
            found[tuple(join_address(host, one) for one in ports if one is not None)] = None
        unlisted = [(address,) for address in sorted(set(former).difference(*found))]
        return self._rng.sample(list(found), len(found)) + self._rng.sample(unlisted, len(unlisted))

    async def _log(self, client: SerfClient, reason: str) -> None:
        if await client.others_alive() > 0:  # They may have joined our agent meanwhile.
            log.debug("some listed nodes are not in the cluster: %s", reason)
            return
        log.log(logging.DEBUG if self._is_isolated else logging.INFO, "no other node has been reached yet: %s", reason)
        self._is_isolated = True
        self._outages.failed(self._text, reason, name="every Serf agent")
