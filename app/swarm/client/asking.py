"""The three ways to ask peers for a document: ask `one` peer, take the `first` response, or ask `each` peer.

A peer is given as a `Member` or by its name. A peer that fails is treated like a peer that has no document.

The caller passes the function that sends a single request. That function uses `PeerClient.call`, either directly or
through `Peers.document`, which also records in the ranking how the peer has responded.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable

from app.concurrency.tasks import for_each
from app.errors import SourceError
from peerd_gossip import Member

log = logging.getLogger(__name__)


type Ask[Peer: Member | str, T] = Callable[[Peer], Awaitable[T | None]]
"""A function that sends one request to a peer. It raises SourceError or TimeoutError if the request fails."""


async def one[Peer: Member | str, T](peer: Peer, ask: Ask[Peer, T]) -> T | None:
    """Return the peer's response, or None if the peer fails or sends no valid response."""
    try:
        return await ask(peer)
    except (SourceError, TimeoutError) as error:
        log.debug("%s did not answer: %r", peer.name if isinstance(peer, Member) else peer, error)
    return None


async def each[Peer: Member | str, T](
    peers: Iterable[Peer], ask: Ask[Peer, T], *, at_once: int | None = None
) -> list[T]:
    """Ask all `peers`, and return their valid responses.

    `at_once` limits the number of concurrent requests. With that limit, `peers` is consumed lazily: the next peer is
    taken only when its request can start.
    """
    responses = await for_each(peers, lambda peer: one(peer, ask), at_once=at_once)
    return [response for response in responses if response is not None]


async def first[Peer: Member | str, T](
    peers: Iterable[Peer], ask: Ask[Peer, T], next_seconds: Callable[[], float]
) -> T | None:
    """Ask `peers` in order, and return the first valid response, or None if there is none.

    If a peer has not responded within `next_seconds()`, the next peer is asked in addition.
    """
    left = list(peers)
    asking: set[asyncio.Task[T | None]] = set()
    try:
        while left or asking:
            if left:
                asking.add(asyncio.get_running_loop().create_task(one(left.pop(0), ask)))
            timeout = next_seconds() if left else None
            done, asking = await asyncio.wait(asking, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                if (response := task.result()) is not None:
                    return response
    finally:
        for task in asking:
            task.cancel()
    return None
