"""The interface of membership engines, and what they use."""

from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Protocol, runtime_checkable

from peerd_gossip.member import Member, MemberState
from peerd_gossip.replication.messages import Roster

Report = Callable[[Member, MemberState], None]
"""Engines call this on the event loop for everything they find out; reporting a known state again has no effect."""


class Greeter(Protocol):
    """Calls another node over gRPC to get its member entry and the members that it knows."""

    async def greet(self, address: str, name: str | None, *, leaving: bool = False, timeout_s: float) -> Roster:
        """Greet the node at `address`. The first entry of the answer is that node itself.

        With TLS the node's certificate must contain `name`, or the address if `name` is None. Raises PeerUnavailable if
        the node does not answer, and MessageRefused if the answer is invalid.
        """


class Membership(Protocol):
    """A membership engine: it finds out which nodes are alive."""

    def running(self, me: Member, greeter: Greeter, report: Report) -> AbstractAsyncContextManager[None]:
        """Report members for the duration of the context. Raises an error if the engine cannot start."""

    def heard_from(self, member: Member) -> None:
        """This member has identified itself over gRPC. Engines with their own failure detection may ignore this."""

    def is_still_here(self, member: Member) -> None:
        """Note that a live member has sent a message. An engine may then skip its next check of this member."""

    async def leave(self) -> None:
        """Tell the others that this member will not return. Takes a limited time, and only logs a failure."""

    async def round_trips(self) -> Mapping[str, float]:
        """Return the round-trip times to members in seconds, by name, if the engine measures them.

        May take a few seconds.
        """


@runtime_checkable
class Discovery(Protocol):
    """What an engine can offer in addition, so that a new member is useful sooner. Both engines here do."""

    @property
    def searching_until(self) -> float:
        """Until when to wait for the first search, by the clock of `Gossip`. Minus infinity once it has ended."""

    @property
    def has_searched_list(self) -> bool:
        """Whether a search has ended, and the addresses behind all listed names are known."""

    def expect_member(self, name: str) -> None:
        """A node that claims to be this member has contacted this one: look for it now."""
