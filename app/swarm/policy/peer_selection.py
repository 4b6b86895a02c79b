"""Decides which node to ask next for a chunk, given the replies so far.

This module does no I/O, and the simulations use the same code. `lease_path` knows which owner or lease holder is next,
and `stalls` decides when to stop waiting for one.

A node takes these steps, in the order of their cost for the cluster:

1. It asks nodes of its zone that have the chunk: first those whose `bitfields` show the chunk, then those whose Bloom
   filters match the whole blob. A large zone is divided into *cells*. In such a zone, the node at first uses only the
   filters of the nodes in its own cell.
2. It asks the chunk's *owner* in its zone. An owner does not download the chunk for others. It grants the first node
   that asks a *lease* for the next step, and refers all other nodes to this *lease holder*. In a large zone, a node
   first needs the leases of its cells' owners.
3. With the lease of its zone's owner, it may use other zones. It asks nodes there that have the chunk, and then the
   owner for the whole cluster.
4. If that owner is a new node, others may not know it yet, so the *former owner* must grant a lease too. To avoid a
   deadlock, the asking node now waits only for a node that is not itself waiting for a peer.
5. With all leases, it asks the blob's keepers (nodes that keep it permanently), then nodes that have neighbouring
   chunks, and then upstream.
6. It also asks upstream if several owners have failed, so that failing peers do not make a pull fail.

A busy node does not queue requests. It names *alternates*, nodes that have recently received the chunk from it, and a
few of them are asked. If no client waits for the chunk, the chunk is then postponed, and another chunk is fetched. If a
client waits, or if this node has the lease and other nodes wait for it, the steps are repeated after a pause. The reply
`COMING` means that the peer is fetching the chunk itself. If a client waits, the peer first holds the request for a
while.

If a lease holder fails, or turns out not to have the chunk, the asking node reports that to the owner, which grants the
lease anew. While many nodes pull the blob, a prefetch does not report a lease holder that is merely unreachable: that
node may just be overloaded, and there are other chunks to prefetch.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from app.concurrency.backoff import backoff_seconds
from app.swarm.policy.cluster_view import ClusterView
from app.swarm.policy.deadline import Deadline
from app.swarm.policy.lease_path import LeasePath, NextHop
from app.swarm.policy.replies import PeerRole, Reply, ReplyKind
from app.swarm.policy.stalls import StallDetector

LEFT_MAX = 2
"""How many times the fetch of one chunk may switch from a slow peer to another peer. If several peers are slow, this
node's own link is probably the cause, and more switches would only discard more bytes."""

CHOICE_MIN = 4
"""If at least this many peers fetch the blob, a prefetch picks another chunk instead of sending a second concurrent
request to the same peer over a slow link. With fewer peers that would not help: there are too few other sources, so all
nodes would end up fetching the chunks in the same order as that peer."""

KEEPERS_ASKED_MAX = 2
"""The maximum number of keepers (nodes that keep the content permanently) that are asked in one attempt."""

ROUND_SECONDS, ROUND_SECONDS_MAX = 0.02, 0.4
"""The first and the longest pause in seconds before the peers are asked for a chunk again. The pause doubles each time,
because a thousand nodes may be asking the same peer."""


@dataclass(frozen=True, slots=True)
class Ask:
    """The step of asking `member` in the given `role`, after a pause of `delay` seconds."""

    member: str
    role: PeerRole
    delay: float = 0.0


@dataclass(frozen=True, slots=True)
class AskUpstream:
    """The step of asking upstream, because this node has all leases or no other node could help."""


@dataclass(frozen=True, slots=True)
class Postpone:
    """The step of fetching another chunk first, because no client waits for this chunk and no peer can send it now.

    That fetch must wait for at least `delay` seconds.
    """

    delay: float = 0.0


Step = Ask | AskUpstream | Postpone


@dataclass(frozen=True, slots=True, eq=False)
class _Stage:
    """One kind of holder, such as those in this node's zone. Up to `asked_max` of them are asked in each round."""

    asked_max: int


_ALTERNATES = _Stage(3)
"""The stage for nodes that a busy peer has named. Each of them may be busy too, and name others."""

_NEAR = _Stage(3)
"""The stage for holders in this node's zone, which are asked before the zone's owner."""

_FAR = _Stage(2)
"""The stage that asks holders of the chunk in any zone. It is skipped while this node must stay within its zone."""

_KEEPERS = _Stage(KEEPERS_ASKED_MAX)
"""The stage for the nodes that keep the blob permanently. They are asked before upstream, because a request to an
upstream that is down may outlast the client's timeout."""

_LAST = _Stage(4)
"""The last stage before upstream, for nodes that are less likely to have the chunk."""


@dataclass(slots=True)
class _Round:
    """One attempt to get the chunk from peers, in which each holder is asked at most once.

    Attributes:
        pause: the seconds to wait before the round's first request.
        stages: for each holder that was asked, the stage in which it was asked.
        alternates: the nodes that the latest busy peer has named.
        has_busy_holder: whether a peer has the chunk, but had no free slot for the upload.
        is_coming: whether a peer is fetching the chunk, or has the lease to do so.
    """

    pause: float = 0.0
    asked: dict[str, PeerRole] = field(default_factory=dict)
    stages: list[_Stage] = field(default_factory=list)
    alternates: list[str] = field(default_factory=list)
    has_busy_holder: bool = False
    is_coming: bool = False


@dataclass(slots=True)
class PeerSelector:
    """Chooses the sources for one chunk. Call `next` for each step, and pass the peer's reply to `answered`.

    The selector has no clock. To measure time, it adds up its own pauses and the times by which peers have deliberately
    delayed their responses.

    Attributes:
        awaited: returns whether a client waits for the chunk, which may change.
        upstream_allowed: whether the chunk may come from upstream. If not, the owners are not asked either.
        is_thorough: whether to ask the former owner, the keepers and unlikely holders before upstream. It is false if
            only a small part of the chunk is needed, because a quick response then matters more than avoiding a second
            download from upstream.
        by_cells: whether to ask the owners of this node's cells (groups of nodes in a large zone) first.
        timeout_min: returns the minimum for timeouts under the current load, in seconds (`Delays.timeout`).
        rest: returns the shortest pause after a round in which no peer had the chunk yet (`Delays.rest`).
        others: returns how many other nodes fetch the blob.
        is_occupied: returns whether a request to a peer is already running on a possibly slow link.
        deadline: provides the timeout for the next request.
    """

    view: ClusterView
    chunk: int
    chunk_hash: int
    awaited: Callable[[], bool]
    upstream_allowed: bool = True
    is_thorough: bool = True
    by_cells: bool = True
    timeout_min: Callable[[], float] = lambda: 0.0
    rest: Callable[[], float] = lambda: 0.0
    others: Callable[[], int] = lambda: 0
    is_occupied: Callable[[str], bool] = lambda _member: False
    deadline: Deadline = field(default_factory=Deadline)
    _leases: LeasePath = field(init=False)
    _stalls: StallDetector = field(init=False)
    # The peers that have failed, and the peers that were abandoned for being slow.
    _failed: frozenset[str] = frozenset()
    _left: set[str] = field(default_factory=set)
    _round: _Round = field(default_factory=_Round)
    _rounds: int = 0

    def __post_init__(self) -> None:
        self._leases = LeasePath(self.view, self.chunk, self.chunk_hash, self.by_cells, self.is_thorough)
        self._stalls = StallDetector(self.timeout_min)

    def next(self) -> Step:
        """Return the next step. AskUpstream is always the last one."""
        while True:
            ask = self._next_member()
            found_holder = ask is not None and ask.role is PeerRole.HOLDER
            if not found_holder and self._can_postpone() and self._leases.depends_on_failing():
                return Postpone()
            if ask is not None:
                return Postpone(self._rest_seconds()) if self._should_spare(ask.member) else ask
            # This round has no node left to ask.
            if not self._expects_chunk_from_peer():
                return AskUpstream()
            if not self._is_waited_for():
                return Postpone(self._rest_seconds())
            self._begin_round()

    def _rest_seconds(self) -> float:
        return self.rest() if self._round.is_coming and not self._round.has_busy_holder else 0.0

    def _can_postpone(self) -> bool:
        """Return whether this node may fetch another chunk first.

        It may if no client waits for this chunk, this node has no lease for it, and other nodes are fetching the blob
        too. Those nodes have other chunks to offer in the meantime.
        """
        return not (self.awaited() or self._leases.has_lease()) and self.others() > 0

    def _should_spare(self, member: str) -> bool:
        """Return whether to postpone this prefetch, so that `member` does not get a second concurrent request.

        This applies only on a link that may be slow, and only if other nodes are fetching the blob too.
        """
        is_first_sign_of_crowd = self._round.is_coming and not (self.awaited() or self._leases.has_lease())
        has_choice = self._can_postpone() and self.others() >= CHOICE_MIN
        return self.is_occupied(member) and (is_first_sign_of_crowd or has_choice)

    def _expects_chunk_from_peer(self) -> bool:
        """Return whether to keep asking peers for the chunk, instead of asking upstream.

        That requires a peer that is busy or is fetching the chunk, and recent progress by some peer.
        """
        # If this node has all leases, a peer that claims to be fetching the chunk may be waiting for this node.
        is_own_turn = self.upstream_allowed and self._next_hop() is None
        if not self._round.has_busy_holder and (is_own_turn or not self._round.is_coming):
            return False
        return self._stalls.has_recent_progress()

    def _is_waited_for(self) -> bool:
        """Return whether a client or another node waits for this node to fetch the chunk.

        Other nodes are assumed to wait if this node has a lease for the chunk. Leases for cells (groups of nodes in a
        large zone) are ignored: a node gets so many of them that it could hardly postpone any chunk, which would stop
        its prefetching. If this node postpones the chunk, the next node that needs it takes over the cell's lease.
        """
        return self.awaited() or (self._leases.has_lease() and not self._leases.has_only_leases_of_cells())

    def instead_of(self, slow: str) -> str | None:
        """Return another holder of the chunk to switch to from the peer `slow`, or None to stay with `slow`.

        The fetch switches away from each peer only once, and from at most LEFT_MAX peers.
        """
        if slow in self._left or len(self._left) >= LEFT_MAX:
            return None
        hop = self._next_hop()
        unfit = {slow, *self._left, *self._failed}
        for find in (self.view.known_holders, self.view.whole_holders):
            others = (member for member in find(self.chunk) if member not in unfit)
            for member in self.view.in_order(others, across=hop is None or hop.across):
                self._left.add(slow)
                return member
        return None

    def answered(self, member: str, reply: Reply) -> None:
        """Process the reply of a peer that was asked for the chunk and did not send it."""
        alternates = reply.alternates
        role = self._round.asked.get(member)
        if reply.held_seconds >= ROUND_SECONDS:
            self._stalls.waited(reply.held_seconds)
            self._rounds = 0
        self._note_silence(member, reply)
        # If the former owner names a lease holder in another zone, that counts as TAKEN. Like any other node, that
        # lease holder may be waiting for this node by now.
        is_taken = reply.kind is ReplyKind.LEASE and alternates and self._leases.is_after_last_owner
        match ReplyKind.TAKEN if is_taken else reply.kind:
            case ReplyKind.LEASE:
                self._leases.granted(member, next(iter(alternates), None))
            case ReplyKind.TAKEN:
                if not self._leases.referred(member, next(iter(alternates), ""), self._failed):
                    # The owner names no new node, although the request listed the failed nodes.
                    self.failed(member)
                    return
                self._round.is_coming = True
                del self._round.asked[member]  # The owner is asked again as soon as the lease holder fails.
            case ReplyKind.BUSY:
                self._round.has_busy_holder = True
                self._round.alternates = list(alternates)
                self._stalls.note_progress(reply.received)
            case ReplyKind.COMING:
                self._round.is_coming = True
                if not self._stalls.check(member, role or PeerRole.HOLDER, reply.received):
                    self.failed(member)
            case ReplyKind.LACKS if role is PeerRole.HOLDER and not self._leases.is_lease_holder(member):
                pass  # The peer may have the chunk by the next round.
            case ReplyKind.LACKS | ReplyKind.FAILED:
                self.failed(member)

    def _note_silence(self, member: str, reply: Reply) -> None:
        if reply.kind is ReplyKind.FAILED:
            self.deadline.failed(member, reply.silent_seconds)
        elif reply.silent_seconds:
            self.deadline.left(member, reply.silent_seconds)
        else:
            self.deadline.responded(member)

    def without(self) -> frozenset[str]:
        """Return the nodes to list as failed in a lease request, so that the owner does not refer this node to them.

        The list also prevents deadlocks. An owner that is itself waiting for the chunk from a peer normally makes the
        asking node wait too, but not if the list is non-empty. A request to the chunk's former owner always needs this
        protection, so there the list also has this node's own name.
        """
        if self._leases.is_after_last_owner:
            return self._failed | self.view.failing() | {self.view.live_members().me.name}
        if self._can_postpone():  # An unreachable lease holder may just be overloaded.
            return self._failed - self.view.failing()
        return self._failed | self.view.failing()

    def failed(self, member: str) -> None:
        """Record that `member` has failed, or cannot help as an owner or lease holder. This selector skips it."""
        if member not in self._failed:
            self._failed |= {member}
            if self._round.asked.get(member) is PeerRole.OWNER:
                self._leases.owner_failed()

    def _begin_round(self) -> None:
        pause = backoff_seconds(self._rounds, first=ROUND_SECONDS, longest=ROUND_SECONDS_MAX)
        self._round = _Round(max(pause, self._rest_seconds()))
        self._rounds += 1
        self._stalls.waited(pause)  # Without the rest, or an overload would look like a stall.

    def _next_member(self) -> Ask | None:
        """Return the next request of this round, or None if no node is left to ask.

        Holders come first, then the next owner or lease holder, and finally keepers and unlikely holders.
        """
        hop = self._next_hop()
        self._begin_hop(hop)
        if ask := self._ask_holder(hop):
            return ask
        if hop is not None:
            return None if hop.member in self._round.asked else self._ask(hop.member, hop.role)
        if not self.is_thorough:
            return None
        return self._ask_best(lambda _: self.view.keepers(), _KEEPERS) or self._ask_best(self.view.near_holders, _LAST)

    def _begin_hop(self, hop: NextHop | None) -> None:
        """Record that `hop` is the node to ask now, and allow a second request to it in this round where necessary.

        While the chunk's owner is a new node, this node needs leases from both the new owner and the former owner. Each
        of the two may have granted its lease to the other. One node must then be asked twice: as an owner, and as the
        other's lease holder.
        """
        was_after_last_owner = self._leases.is_after_last_owner
        self._leases.begin(hop)
        has_changed = self._leases.is_after_last_owner != was_after_last_owner
        if hop is not None and has_changed and self._round.asked.get(hop.member) is PeerRole.OWNER:
            del self._round.asked[hop.member]

    def _ask_holder(self, hop: NextHop | None) -> Ask | None:
        """Return a request to a node that probably has the chunk, or None if no such node is left to ask.

        Nodes that a busy peer has recommended come first. `hop` is the next owner or lease holder to ask, if any. Nodes
        in other zones are asked only if `hop` is None or `hop.across` is true.
        """
        owner = hop.member if hop is not None and hop.role is PeerRole.OWNER else None
        across = hop is None or hop.across
        alternates = self._round.alternates
        if alternates and (ask := self._ask_best(lambda _: alternates, _ALTERNATES, owner, across=across)):
            return ask
        whole_holders = self._holders_in_cell if hop is not None and hop.is_in_cell else self.view.whole_holders
        for stage in (_NEAR, _FAR) if across else (_NEAR,):
            for find in (self.view.known_holders, whole_holders):
                if ask := self._ask_best(find, stage, owner, across=stage is _FAR):
                    return ask
        return None

    def _next_hop(self) -> NextHop | None:
        return self._leases.hop(self._failed) if self.upstream_allowed else None

    def _holders_in_cell(self, chunk: int) -> Iterable[str]:
        """Return the holders of the whole blob that are in this node's smallest cell.

        All nodes see the same Bloom filters. Without the restriction to one cell, all nodes would ask the first node
        that has the whole blob.
        """
        names = {member.name for member in self.view.live_members().cells[0].members}
        return (name for name in self.view.whole_holders(chunk) if name in names)

    def _ask_best(
        self, find: Callable[[int], Iterable[str]], stage: _Stage, owner: str | None = None, *, across: bool = True
    ) -> Ask | None:
        """Return a request to the best node that `find` returns for the chunk and that has not been asked or failed.

        Returns None if there is no such node, or if `stage` has used up its requests for this round. If the node is
        `owner`, the request also asks for a lease, in case the owner no longer has the chunk.
        """
        if self._round.stages.count(stage) >= stage.asked_max:
            return None
        asked = self._round.asked
        members = (member for member in find(self.chunk) if member not in asked and member not in self._failed)
        for member in self.view.in_order(members, across=across):
            self._round.stages.append(stage)
            return self._ask(member, PeerRole.OWNER if member == owner else PeerRole.HOLDER)
        return None

    def _ask(self, member: str, role: PeerRole) -> Ask:
        self._round.asked[member] = role
        pause = self._round.pause
        self._round.pause = 0.0
        return Ask(member, role, pause)
