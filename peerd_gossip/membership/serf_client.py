"""An asyncio client for the RPC of a Serf agent: requests with timeouts, and member events.

An agent processes the requests of a connection one after the other, and a join can take half a minute, so requests that
must not wait need a separate connection. A lost connection is not reopened; serf.py creates a new connection.

The packages on PyPI do not fit: serf-python is for Python 2, serfclient has no event streams, and asyncserf fails with
current anyio.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager

from peerd_gossip._tasks import owned_tasks
from peerd_gossip.errors import SerfError, SerfUnavailable
from peerd_gossip.member import split_address
from peerd_gossip.membership.serf_rpc import (
    IPC_VERSION,
    Body,
    Coordinate,
    RpcResponse,
    SerfConnection,
    SerfMember,
    StreamItem,
    coordinate_in,
    join_count_in,
    members_in,
    statistics_in,
)

TIMEOUT_S = 20.0
"""An agent that does not answer for this long is restarted. On a starved node, it may be silent for several seconds."""

READ_BYTES = 64 << 10
EVENTS_MAX = 4096
_TOKEN_FAULTS = {
    "Authentication required": "the Serf agent requires the token of its `rpc_auth`: give its file with --serf-rpc-auth-file",
    "Invalid authentication token": "the Serf agent refuses the token of --serf-rpc-auth-file: it is not that of the agent's `rpc_auth`",
}
MEMBER_EVENTS = "member-join,member-leave,member-failed,member-update,member-reap"


class SerfClient:
    """One RPC connection to a Serf agent. `SerfClient.connected` creates it."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, timeout_s: float) -> None:
        self._reader = reader
        self._writer = writer
        self._timeout_s = timeout_s
        self._connection = SerfConnection()
        self._waiting: dict[int, asyncio.Future[RpcResponse]] = {}
        self._events: asyncio.Queue[tuple[SerfMember, ...] | None] = asyncio.Queue(EVENTS_MAX)
        self._lost: SerfError | SerfUnavailable | None = None

    @classmethod
    @asynccontextmanager
    async def connected(
        cls, address: str, *, auth_key: str | None = None, timeout_s: float = TIMEOUT_S
    ) -> AsyncIterator[SerfClient]:
        """Connect to the agent at `address` for this block, and authenticate if there is a key.

        Raises SerfUnavailable if nothing answers at `address`, and SerfError if the agent refuses the connection or is
        not a Serf agent. Likewise, each request raises SerfUnavailable if the agent does not answer within `timeout_s`,
        and SerfError if it answers with an error.
        """
        host, port = split_address(address)
        try:
            async with asyncio.timeout(timeout_s):
                reader, writer = await asyncio.open_connection(host, port)
        except (OSError, TimeoutError) as error:
            raise SerfUnavailable(f"no Serf agent answers at {address}: {str(error) or 'timed out'}") from error
        client = cls(reader, writer, timeout_s)
        try:
            async with owned_tasks() as tasks:
                tasks.start(client._read(), name=f"serf at {address}")
                await client._request("handshake", {"Version": IPC_VERSION})
                if auth_key is not None:
                    await client._request("auth", {"AuthKey": auth_key})
                yield client
        finally:
            writer.close()

    async def members(self) -> tuple[SerfMember, ...]:
        """Return all agents that the connected agent knows, in any state."""
        return members_in(await self._request("members-filtered", {"Tags": {}, "Status": "", "Name": ""}))

    async def join(self, addresses: Sequence[str], *, timeout_s: float) -> int:
        """Join the agents at these addresses, and return how many were reached. Raises SerfError if none was."""
        return join_count_in(
            await self._request("join", {"Existing": list(addresses), "Replay": False}, timeout_s=timeout_s)
        )

    async def leave(self) -> None:
        """Make the agent leave the cluster and exit."""
        await self._request("leave")

    async def force_leave(self, name: str) -> None:
        """Tell all agents that a failed member will not return."""
        # The agent answers after sending its broadcast.
        await self._request("force-leave", {"Node": name}, timeout_s=2 * self._timeout_s)

    async def set_tags(self, tags: Mapping[str, str], *, delete: Sequence[str] = ()) -> None:
        """Set and delete tags of the agent."""
        await self._request("tags", {"Tags": dict(tags), "DeleteTags": list(delete)})

    async def coordinate(self, name: str) -> Coordinate | None:
        """Return a member's network coordinate, or None if the agent does not know it yet."""
        return coordinate_in(await self._request("get-coordinate", {"Node": name}))

    async def statistics(self) -> dict[str, dict[str, str]]:
        """Return the agent's statistics, by section."""
        return statistics_in(await self._request("stats"))

    async def others_alive(self) -> int:
        """Return how many other agents the connected agent considers alive."""
        counts = (await self.statistics()).get("serf", {})
        members, failed, left = (int(counts.get(name) or 0) for name in ("members", "failed", "left"))
        return members - failed - left - 1

    async def events(self) -> AsyncIterator[tuple[SerfMember, ...]]:
        """Subscribe to member events, and yield the members that each event is about.

        The agent combines a burst of changes into one event, one to three seconds after the first change.

        Raises SerfUnavailable if the connection is lost. Call this only once per connection.
        """
        await self._request("stream", {"Type": MEMBER_EVENTS})
        while (event := await self._events.get()) is not None:
            yield event
        raise self._lost or SerfUnavailable("the connection to the Serf agent was closed")

    async def _request(
        self, command: str, body: Mapping[str, object] | None = None, *, timeout_s: float | None = None
    ) -> Body:
        if self._lost is not None:
            raise self._lost
        seq, data = self._connection.request(command, body)
        answer: asyncio.Future[RpcResponse] = asyncio.get_running_loop().create_future()
        self._waiting[seq] = answer
        try:
            async with asyncio.timeout(timeout_s or self._timeout_s):
                self._writer.write(data)
                await self._writer.drain()
                response = await answer
        except TimeoutError as error:
            raise SerfUnavailable(f"the Serf agent did not answer {command} in time") from error
        except OSError as error:
            raise SerfUnavailable(f"the connection to the Serf agent was lost: {error}") from error
        finally:
            self._waiting.pop(seq, None)
        if response.error in _TOKEN_FAULTS:
            raise SerfError(_TOKEN_FAULTS[response.error])
        if response.error:
            raise SerfError(f"the Serf agent refused {command}: {response.error.strip()}")
        return response.body

    async def _read(self) -> None:
        """Pass on responses and events until the connection ends, then fail all waiting requests."""
        try:
            while data := await self._reader.read(READ_BYTES):
                for message in self._connection.receive(data):
                    self._dispatch(message)
            self._lost = SerfUnavailable("the Serf agent has closed the connection")
        except OSError as error:
            self._lost = SerfUnavailable(f"the connection to the Serf agent was lost: {error}")
        except SerfError as error:
            self._lost = error
        for answer in self._waiting.values():
            if not answer.done():
                answer.set_exception(self._lost)
        if self._events.full():
            self._events.get_nowait()
        self._events.put_nowait(None)

    def _dispatch(self, message: RpcResponse | StreamItem) -> None:
        match message:
            case RpcResponse(seq):
                answer = self._waiting.get(seq)
                if answer is not None and not answer.done():
                    answer.set_result(message)
            case StreamItem(_, body):
                if self._events.full():
                    raise SerfError(f"more than {EVENTS_MAX} events of the Serf agent are waiting to be processed")
                self._events.put_nowait(members_in(body))
