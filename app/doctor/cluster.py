"""Watches whether peerd runs on every node that should have it, and whether this node reaches its neighbours.

A node's neighbours are the two nodes next to it in the order of names. This module makes the DNS lookups and the
requests. `expected_nodes` and `neighbours` turn the results into findings.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress

from app.doctor.expected_nodes import ExpectedNodes, Members
from app.doctor.finding import Finding, warning
from app.doctor.neighbours import GOSSIP_PORT, PEER_PORT, Neighbours, fault_of, neighbours_of
from app.peer_rpc.calls import HEALTH
from app.peer_rpc.documents import HealthProbe, ReachFault
from app.peer_rpc.nodes import OtherNodes
from app.settings import Settings
from app.upstream import dns
from app.upstream.policy.url import Address, Resolve
from peerd_gossip import Gossip, MemberState
from peerd_gossip.member import split_address

ROUND_SECONDS = 10.0

LOOKUPS_PER_SECOND = 20
"""How often per second the nodes of a cluster, all together, may look up the names in `--join`.

In a large cluster, each node waits longer than ROUND_SECONDS between lookups to stay below this rate. This limits the
load on DNS, whose responses are also long in such a cluster.
"""

CONNECT_SECONDS = 3.0

JOINING_SECONDS = 60.0
"""The warning "peerd finds no other node" is suppressed for this many seconds after the start."""

_Round = tuple[dict[str, Mapping[str, ReachFault]], dict[str, ReachFault]]
"""The result of contacting the neighbours once.

The first item maps each node that responded to the neighbours that it cannot reach. The second item maps each node that
did not respond to the kind of failure.
"""


async def accepts(address: str) -> bool:
    """Return whether `address`, given as `host:port`, accepts a TCP connection within `CONNECT_SECONDS`."""
    with suppress(OSError, UnicodeError):
        async with asyncio.timeout(CONNECT_SECONDS):
            transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, *split_address(address))
            transport.close()
            return True
    return False


class ClusterWatch:
    """Observes the other nodes of the cluster.

    It exists only on a node that takes part in gossip.
    """

    def __init__(
        self,
        settings: Settings,
        gossip: Gossip,
        others: OtherNodes,
        resolve: Resolve = dns.resolve,
        accepts: Callable[[str], Awaitable[bool]] = accepts,
    ) -> None:
        self._settings = settings
        self._gossip = gossip
        self._others = others
        self._resolve = resolve
        self._accepts = accepts
        self._machines = ExpectedNodes()
        self._peer_ports = Neighbours(settings.node_name, PEER_PORT)
        self._gossip_ports = Neighbours(settings.node_name, GOSSIP_PORT)
        self._has_tried_to_join = False

    def members(self) -> Members:
        """Return the members that gossip knows, with their states.

        A member that gossip reports as failed gets the state LEFT instead if DNS shows that its node was removed, or if
        a live member now has its address.
        """
        return self._machines.states(self._gossip.members())

    def failed(self) -> list[str]:
        """Return the names of the members that disappeared without a shutdown and have no finding in `of_machines`."""
        return self._machines.unexplained(self._gossip.members())

    def absent_count(self) -> int:
        """Return the number of nodes that should run peerd, but have been absent for longer than a start takes."""
        return len(self._machines.absent())

    def not_joined(self) -> list[str]:
        """Return the addresses of the nodes that should run peerd, but are not among `members` in any state."""
        return self._machines.not_joined(self._gossip.members())

    @property
    def unreachable(self) -> dict[str, ReachFault]:
        """The neighbours whose peer port this node cannot reach, each with the kind of failure."""
        return self._peer_ports.unreachable

    def of_machines(self) -> list[Finding]:
        """Return the findings about nodes where peerd should be running, but is not."""
        return self._machines.findings(self._gossip.members())

    def of_peers(self) -> list[Finding]:
        """Return the findings about nodes that cannot reach each other."""
        if self._has_tried_to_join and not self._machines.knows_all and not self._others.live():
            advice = "if the cluster has other nodes, check --join, the ports between nodes, and the log for certificate errors"
            return [warning("peers", "peerd finds no other node", advice)]
        return [*self._peer_ports.findings(), *self._gossip_ports.findings()]

    async def watch_machines(self) -> None:
        """Look up the addresses of `--join` regularly, and compare them with the members.

        This runs until it is cancelled, or returns at once if `--join` is empty.
        """
        clock = asyncio.get_running_loop().time
        began = clock()
        while entries := self._settings.join_addresses:
            addresses = [await self._addresses_of(one.host, one.port) for one in entries]
            members = self._gossip.members()
            self._machines.record(addresses, members, clock())
            self._has_tried_to_join = clock() - began >= JOINING_SECONDS
            await asyncio.sleep(max(ROUND_SECONDS, len(members) / LOOKUPS_PER_SECOND))

    async def watch_neighbours(self) -> None:
        """Contact the neighbours regularly at their peer port and their gossip port, until cancelled."""
        while True:
            await asyncio.sleep(ROUND_SECONDS)
            await self._ask(self._peer_ports, self._at_peer_port)
            await self._ask(self._gossip_ports, self._at_gossip_port)

    async def _addresses_of(self, host: str, port: int) -> Sequence[Address]:
        try:
            return await self._resolve(host, port)
        except OSError:
            return ()  # Gossip already logs the failed lookup.

    async def _ask(self, port: Neighbours, ask: Callable[[Collection[str]], Awaitable[_Round]]) -> None:
        me = self._settings.node_name
        live = self._others.live()
        responses, faults = await ask(neighbours_of(me, live))
        if not responses:
            responses, _ = await ask(neighbours_of(me, live, distance=2) - faults.keys())
        port.record(responses, faults)

    async def _at_peer_port(self, names: Collection[str]) -> _Round:
        healths, errors = await self._others.ask_all(names, HEALTH, HealthProbe())
        responses = {name: health.unreachable for name, health in healths.items()}
        return responses, {name: fault_of(error) for name, error in errors.items()}

    async def _at_gossip_port(self, names: Collection[str]) -> _Round:
        responses: dict[str, Mapping[str, ReachFault]] = {}
        faults: dict[str, ReachFault] = {}
        for member, state in self._gossip.members():
            if member.name not in names or state is not MemberState.ALIVE:
                continue
            if not await self._accepts(member.gossip_addr):
                faults[member.name] = "connection"
            elif self._gossip.filter_version(member) is not None:
                responses[member.name] = {}
            elif not self._peer_ports.findings():  # A fault at the peer port would explain this silence too.
                faults[member.name] = "silence"
        return responses, faults
