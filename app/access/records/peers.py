"""What nodes ask each other about access. `app.peer_rpc.access_facts` sends and serves these calls."""

from collections.abc import Collection, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass
from typing import Protocol

from app.access.rules.facts import Fact
from app.content.key import ContentKey
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.names import Name

# ruff: noqa: ARG002 -- the defaults are those of a node without peers

FURTHER_MAX = 128
"""How many further parts one question may have. An image with more layers cannot run."""


@dataclass(frozen=True, slots=True)
class Question:
    """Asks what a node knows about the content `key`, which a client has requested in `scope` at `host`.

    Without `is_for_outage`, the response has no facts about credentials. `further` has other parts of the same image,
    about which the response has facts too.
    """

    scope: Name
    key: ContentKey
    host: str
    is_for_outage: bool = False
    further: tuple[ContentKey, ...] = ()


@dataclass(frozen=True, slots=True)
class Report:
    """The response of one or several nodes to a `Question`.

    Attributes:
        facts: the facts about the content in the scope, and the scope's verdicts.
        is_kept: whether a node keeps the content for the keep list.
        has_copy: whether a node may have bytes of the digest that the host has not been seen to send.
        is_vouched: whether the cluster's copy may be served for the host: it came from there, or is public.
        further_vouched: those of the question's `further` keys for which that is so.
    """

    facts: tuple[Fact, ...] = ()
    is_kept: bool = False
    has_copy: bool = False
    is_vouched: bool = False
    further_vouched: tuple[ContentKey, ...] = ()

    def __or__(self, other: Report) -> Report:
        return Report(
            self.facts + other.facts,
            self.is_kept or other.is_kept,
            self.has_copy or other.has_copy,
            self.is_vouched or other.is_vouched,
            self.further_vouched + other.further_vouched,
        )


class Peers(Protocol):
    """The other nodes. A node that does not respond is like one that knows nothing."""

    async def first_report(self, question: Question, *, or_owner: bool = False) -> Report:
        """Return the report of one peer that has the content, or knows that it is in the scope.

        With `or_owner`, the node that coordinates the content's download is asked if gossip shows no such peer.
        """
        return Report()

    async def reports(
        self, question: Question, *, keepers: Collection[str] = (), groups: Sequence[Collection[str]] = ()
    ) -> Report:
        """Return the reports of several such peers, of `keepers`, and of some nodes of each of the `groups`."""
        return Report()

    async def reports_on(self, question: Question, principal: str) -> Report:
        """Return the reports of several peers that know a principal to be allowed in the scope."""
        return Report()

    def may_have(self, question: Question) -> bool:
        """Return whether a peer advertises bytes that would set `Report.has_copy`."""
        return False

    def knowing(self, scope: Name, principal: str) -> Sequence[str]:
        """Return the names of the peers that know a principal to be allowed in a scope, or a `content_id` in it."""
        return ()

    def first_check(
        self, part: BlobInRegistry | ManifestInRegistry
    ) -> AbstractAsyncContextManager[Sequence[Fact] | None]:
        """Yield the facts of the first node that has asked the registry about a blob or manifest.

        After None, this node is the first, and should ask within the block, for whose end other nodes wait. If the
        first node is unknown or fails, there are no facts.
        """
        return nullcontext()

    def activity(self, layer: BlobInRegistry) -> object:
        """Return a value that keeps changing while `first_check` waits for a live node."""
        return None

    async def exchange(self, name: str, scope: Name, own: Sequence[Fact]) -> Sequence[Fact] | None:
        """Send a node the facts about a scope's principals, and return its own; None if it does not respond."""
        return None

    async def gets_page(self, name: str, scope: Name) -> bool | None:
        """Ask a keeper whether upstream sends it a login or maintenance page; None if it cannot tell."""
        return None


class NoPeers(Peers):
    """The peers of a node that runs alone."""
