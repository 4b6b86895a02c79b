"""Gives each tag one answer in the cluster: the newest that any node has heard from the registry.

An answer is a digest, or `DELETED_TAG`. It is used only while the registry gives none.

Each node advertises its answer, so gossip shows which peers have another one, and a pull that changes nothing costs no
message. A node whose answer has changed tells a few of those peers, and each of them does the same. So the new answer
outlasts the node that has heard it. In an outage, a node asks all peers that know the tag, unless they all agree.
"""

from collections.abc import Sequence
from typing import Protocol

from app.cache.advertised import NO_LISTENER, KeyListener
from app.concurrency.tasks import Tasks
from app.content.names import Name, Resolution
from app.resolver.resolver import Resolver

# ruff: noqa: ARG002 -- the defaults of `TagPeers` are those of a node without peers

ADVERTISED_MAX = 4096
"""For how many tags a node advertises its answer. For any other tag, it counts as a peer with another answer."""

FUTURE_SECONDS = 1.0
"""An answer whose date is further ahead came from a wrong clock, and counts as the oldest."""


def keys_of(tag: Name, answer: Resolution) -> list[str]:
    """Return the gossip keys which say that a node has this answer. With two, hardly any node matches by chance."""
    return [f"answer:{number}:{tag.identity}:{answer.digest or 'deleted'}" for number in range(2)]


class TagPeers(Protocol):
    """The other nodes that know a tag. A node that does not respond is like one that knows nothing."""

    async def answers(self, tag: Name, own: Resolution | None) -> Sequence[Resolution]:
        """Return the answers of all these nodes, or of just one if they all agree with each other and with `own`."""
        return ()

    async def tell(self, tag: Name, own: Resolution) -> Sequence[Resolution]:
        """Send an answer to a few nodes that advertise another one, and return the answers that they then have."""
        return ()


class NoTagPeers(TagPeers):
    """The peers of a node that runs alone."""


class TagAnswers:
    """This node's answers, which `resolver` stores. Without `tasks`, peers are not informed."""

    def __init__(
        self, resolver: Resolver, peers: TagPeers, listener: KeyListener = NO_LISTENER, tasks: Tasks | None = None
    ) -> None:
        self._resolver = resolver
        self._peers = peers
        self._listener = listener
        self._tasks = tasks
        self._advertised: dict[Name, list[str]] = {}

    async def newest(self, tag: Name) -> Resolution | None:
        """Return the cluster's answer for a tag, and store it; None if no node has any."""
        theirs = await self._peers.answers(tag, self._resolver.remembered(tag))
        return await self.take(tag, *theirs) if theirs else self._resolver.remembered(tag)

    async def serve(self, tag: Name, theirs: Resolution) -> Resolution | None:
        """Handle another node's `TagPeers.tell`."""
        return self._resolver.remembered(tag) and await self.take(tag, theirs)

    async def take(self, tag: Name, *answers: Resolution) -> Resolution:
        """Store the newest of some answers, unless this node has a newer one. Return this node's answer."""
        own = self._resolver.remembered(tag)
        newest = max(filter(None, (own, *answers)), key=self._date_of)
        if newest is not own:
            await self._resolver.store(tag, newest)
            if newest.digest is None and own is not None and own.digest is not None:
                await self._resolver.expire(tag)
                await self._resolver.store(Name.of_deleted(tag), own)  # The operator may still want to keep that image.
        self.announce(tag, newest)
        return newest

    def announce(self, tag: Name, answer: Resolution) -> None:
        """Advertise the answer that this node has stored. If it has changed, tell the peers in the background."""
        before = self._advertised.pop(tag, [])
        keys = self._advertised[tag] = keys_of(tag, answer)
        if keys == before:
            return
        if len(self._advertised) > ADVERTISED_MAX:
            before += self._advertised.pop(next(iter(self._advertised)))
        self._listener.withdraw(before)
        self._listener.advertise(keys)
        if self._tasks is not None:
            self._tasks.create_task(self._tell(tag, answer), name="telling a tag's answer")

    async def _tell(self, tag: Name, answer: Resolution) -> None:
        if theirs := await self._peers.tell(tag, answer):
            await self.take(tag, *theirs)

    def _date_of(self, answer: Resolution) -> float:
        return answer.seen_at if answer.seen_at <= self._resolver.clock() + FUTURE_SECONDS else 0.0
