"""Sends calls to other nodes, which are given by their names. The module `calls` declares the calls.

`ask` and `ask_all` queue their calls, because a call may go to every node of a large cluster. `ask_now` skips that
queue.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from functools import partial

from app.errors import SourceError, SourceUnavailable
from app.peer_rpc.calls import Call
from app.peer_rpc.documents import Document
from app.swarm.client import Declined, Members, PeerClient, asking
from app.swarm.policy import ReplyKind
from peerd_gossip import MemberState, key_hash

CALLS_AT_ONCE = 8
"""The maximum number of concurrent calls to other nodes. Further calls wait, except those of `ask_now`.

Calls use the same threads as chunk downloads, so a call to all nodes of a large cluster would otherwise delay
downloads.
"""

NODES_AT_ONCE = 6
"""How many nodes one `ask_all` asks at once. The number is less than CALLS_AT_ONCE, so that one `ask_all` leaves some
slots free for other calls."""


class OtherNodes:
    """Sends calls to the other live nodes. Without `gossip`, there are no other nodes."""

    def __init__(self, gossip: Members | None, client: PeerClient) -> None:
        self._gossip = gossip
        self._client = client
        self._slots = asyncio.Semaphore(CALLS_AT_ONCE)

    def live(self) -> dict[str, str]:
        """Return the zone of each other live node that has a peer listener, by node name."""
        others = self._gossip.members()[1:] if self._gossip else ()
        return {member.name: member.zone for member, state in others if state is MemberState.ALIVE and member.peer_addr}

    def is_announced(self, key: str) -> bool:
        """Return whether another live node advertises `key`, a key from `app.cache.advertised`."""
        return bool(self.advertising(key))

    def advertising(self, key: str) -> set[str]:
        """Return the names of the other live nodes that advertise `key`. A few of them may match by chance."""
        return {member.name for member in self._gossip.holders(key_hash(key))} if self._gossip else set()

    async def ask_now[Asked: Document, Answered: Document](
        self, name: str, call: Call[Asked, Answered], request: Asked, seconds: float
    ) -> Answered | None:
        """Call a node at once, without queueing, and return its response, or None if the call fails.

        This is for calls that a client may be waiting for.
        """
        return await asking.one(name, partial(self._send, call=call, request=request, seconds=seconds))

    async def ask[Asked: Document, Answered: Document](
        self, name: str, call: Call[Asked, Answered], request: Asked
    ) -> Answered:
        """Queue a call to one node, and return its response.

        Raises SourceError if the node fails, is busy, or does not know the call or the requested job.
        """
        async with self._slots:
            return await self._send(name, call, request)

    async def _send[Asked: Document, Answered: Document](
        self, name: str, call: Call[Asked, Answered], request: Asked, seconds: float = 0.0
    ) -> Answered:
        member = self._gossip.member(name) if self._gossip else None
        if member is None:
            raise SourceUnavailable(f"{name} is no longer a member")
        try:
            return await call.send(self._client, member, request, seconds)
        except Declined as error:
            if error.reply.kind is ReplyKind.LACKS:
                raise SourceUnavailable(f"{name} does not know the instruction; it has probably restarted") from error
            raise SourceUnavailable(f"{name} is running too many instructions; try again later") from error

    async def ask_all[Asked: Document, Answered: Document](
        self, names: Iterable[str], call: Call[Asked, Answered], request: Asked, seconds: float | None = None
    ) -> tuple[dict[str, Answered], dict[str, SourceError]]:
        """Send a call to all nodes in `names`, and return the responses and the errors by node name.

        Nodes that have not responded after `seconds` are in neither result. `names` is consumed lazily, as earlier
        calls finish.
        """
        responses: dict[str, Answered] = {}
        errors: dict[str, SourceError] = {}

        async def ask(name: str) -> None:
            try:
                responses[name] = await self.ask(name, call, request)
            except SourceError as error:
                errors[name] = error
                raise

        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await asking.each(names, ask, at_once=NODES_AT_ONCE)
        return responses, errors
