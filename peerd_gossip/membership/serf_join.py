"""The addresses that our Serf agent joins, and the log line if none of them answers."""

import asyncio
import itertools
import logging
import random
import socket
from collections.abc import Callable, Sequence
from collections.abc import Set as AbstractSet

from peerd_gossip.errors import SerfError
from peerd_gossip.member import join_address, split_address
from peerd_gossip.membership.serf_client import SerfClient
from peerd_gossip.transport.outages import Outages

log = logging.getLogger(__name__)

SERF_PORT = 7946
JOIN_AT_ONCE = 3
"""The agent dials all addresses of a request one after the other, up to ten seconds each."""

PREVIOUS_PORT_NODES = 3
"""On average, this many nodes of a cluster try the previous port of a missing node, not all thousand: another program
may use that port by now."""

Node = tuple[str, ...]
"""Possible addresses of one node, the most likely first."""


class JoinList:
    """The nodes that `--join` lists, by address or DNS name.

    Args:
        join: `host:port` of Serf agents, or a host.
        own: the addresses of our own agent, which never joins itself: as other agents see it, and as bound.
        previous_port: see `SerfConfig.previous_port`.
    """

    def __init__(
        self,
        join: Sequence[str],
        *,
        own: Sequence[str],
        previous_port: int | None,
        clock: Callable[[], float],
        rng: random.Random,
    ) -> None:
        self._join = [split_address(address if ":" in address else f"{address}:{SERF_PORT}") for address in join]
        self._text = " ".join(join)
        self._own = frozenset(own)
        self._own_port = split_address(own[0])[1]
        self._previous_port = previous_port
        self._rng = rng
        self._outages = Outages(clock=clock)
        self._is_logged = False  # that no other node has been reached
        self._unresolved: set[str] = set()  # hosts whose failure has been logged

    async def join_some(self, client: SerfClient, *, known: AbstractSet[str], former: AbstractSet[str]) -> bool:
        """Join a few random nodes; returns whether one was reached.

        `known` are the addresses of agents that ours considers alive. If it is empty, the `former` addresses are tried
        too: their agents may still run after ours died.
        """
        nodes = await self._resolved()
        if not known:
            listed = {address for node in nodes for address in node}
            nodes += [(address,) for address in former if address not in listed]
        others = [node for node in nodes if (self._own | known).isdisjoint(node)]
        failure: SerfError | None = None
        # Try all at their first address; if no agent answers, try the next address of each.
        chosen = self._rng.sample(others, min(JOIN_AT_ONCE, len(others)))
        for number, addresses in enumerate(itertools.zip_longest(*chosen)):
            if number > 0 and self._rng.random() * len(known) > PREVIOUS_PORT_NODES:
                break
            next_addresses = [address for address in addresses if address is not None]
            try:
                return await client.join(next_addresses, timeout_s=12.0 * len(next_addresses)) > 0
            except SerfError as error:
                failure = failure or error  # At the previous port, it is usual that nothing answers.
        if failure is not None:
            await self._log(client, failure)
        return False

    def reached(self) -> None:
        """Our agent knows another one that is alive."""
        self._is_logged = False
        self._outages.answered(self._text)

    async def _log(self, client: SerfClient, failure: SerfError) -> None:
        reason = " ".join(str(failure).split())
        if await client.others_alive() > 0:  # They may have joined our agent meanwhile.
            log.debug("some listed nodes are not in the cluster: %s", reason)
            return
        log.log(logging.DEBUG if self._is_logged else logging.INFO, "no other node has been reached yet: %s", reason)
        self._is_logged = True
        self._outages.failed(self._text, reason, name="every Serf agent")

    async def _resolved(self) -> list[Node]:
        loop = asyncio.get_running_loop()
        found: dict[Node, None] = {}
        for host, port in self._join:
            try:
                answers = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            except (OSError, UnicodeError) as error:  # UnicodeError: not a valid host name
                if host not in self._unresolved:
                    log.warning("%s cannot be resolved (%s); trying again", host, error)
                    self._unresolved.add(host)
                continue
            self._unresolved.discard(host)
            # The ports at which the agent of a node that is listed with `port` may listen.
            ports = dict.fromkeys((self._own_port if port == self._previous_port else port, self._previous_port))
            for *_, address in answers:
                found[tuple(join_address(str(address[0]), one) for one in ports if one is not None)] = None
        return list(found)
