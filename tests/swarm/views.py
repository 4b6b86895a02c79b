"""A node's view of the cluster, set by the test, and a selector of sources that uses it."""

from dataclasses import dataclass, field

from app.swarm.policy.owners import LiveMembers, chunk_hash
from app.swarm.policy.peer_selection import PeerSelector
from peerd_gossip import Member

CHUNK = 3
HASH = chunk_hash("content", CHUNK)


@dataclass
class FakeView:
    """A cluster as defined by the test."""

    live: LiveMembers
    known: list[str] = field(default_factory=list)
    whole: list[str] = field(default_factory=list)
    near: list[str] = field(default_factory=list)
    keeping: list[str] = field(default_factory=list)
    failed: frozenset[str] = frozenset()
    granted_to: str | None = None

    def live_members(self) -> LiveMembers:
        return self.live

    def failing(self) -> frozenset[str]:
        return self.failed

    def known_holders(self, _chunk):
        return self.known

    def whole_holders(self, _chunk):
        return self.whole

    def near_holders(self, _chunk):
        return self.near

    def keepers(self):
        return self.keeping

    def lease_holder(self, _chunk):
        return self.granted_to

    def in_order(self, asked, *, across):
        zones = {one.name: one.zone for one in self.live.members.members}
        return [name for name in asked if across or zones.get(name) == self.live.me.zone]


def seen_from(me: Member, nodes: list[Member]) -> LiveMembers:
    return LiveMembers.of(me, [one for one in nodes if one != me])


def selector(view: FakeView, *, awaited: bool = True, upstream: bool = True) -> PeerSelector:
    return PeerSelector(view, CHUNK, HASH, lambda: awaited, upstream_allowed=upstream)
