"""Exchanges the access lists of kept content with its replicas, the nodes that have a kept copy.

An access list says when upstream last authorized and denied each credential for a repository or URL. A node sends its
list to some replicas and gets their lists in return, so one exchange both reports new results and consults the
replicas. A node that is not a replica does not store the grants in the lists that it receives, because it might miss
later denials.
"""

import asyncio
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import partial, reduce
from typing import Protocol

from app.access.formats import Line, LineKind, principal_in, user_line
from app.access.records.access_list_files import now_ms
from app.access.records.local import LocalRecords
from app.access.request import Kept
from app.access.rules.access_list import UNDATED, AccessList
from app.access.rules.decision import Identity
from app.concurrency.single_flight import SingleFlight
from app.content.key import ContentKey
from app.content.names import Name
from app.response_date import ResponseDate

REPLICAS_ASKED_MAX = 3
"""The maximum number of replicas (nodes with a kept copy) with which a node exchanges an access list.

All nodes choose replicas in the same order, so the same few replicas receive the results of all access checks.
"""

DENIAL_SECONDS = 1.0
"""How long at most a node waits for the replicas to receive a denial, before it responds to the denied client. The node
waits because it may be removed from the cluster right after its response, and the denial would then be lost."""

RENEWAL_MS = 1000
"""How many milliseconds newer a repeated authorization must be to update its date in an access list.

Without this minimum, each layer of a pull would change the list, and cause an exchange with the replicas. An
authorization that ends a denial always updates the list.
"""

RETRY_SECONDS = 2.0
"""The shortest pause before an unchanged access list is exchanged with the replicas again.

The pause keeps a node from flooding an unresponsive replica with retries.
"""

PAUSE_SECONDS_MAX = 3600.0
"""The longest pause between two exchanges of an unchanged list, on a node that is not a replica. After the set of
replicas has changed, the pause starts at `RETRY_SECONDS` and doubles up to this value. The limit ensures that the node
still learns of denials that other nodes have reported."""

POLL_SECONDS = 1.0
"""How often a node checks whether the replicas have changed, or an exchange is due."""

LOOKUPS_PER_SECOND = 2000
"""The maximum number of replicas per second that a node looks up when it polls for changes, to limit CPU time.

After a change, a poll looks up the replicas of every private repository or URL on the keep list. With `n` replicas in
total, polls are at least `n / LOOKUPS_PER_SECOND` seconds apart.
"""

GATHER_SECONDS = 0.05
"""The pause after each exchange of an access list. All changes during the pause are sent together in the next
exchange."""

EXCHANGES_AT_ONCE = 4


class ReplicaCalls(Protocol):
    """The requests to a replica, given by its node name. `app.peer_rpc.access_lists` has both sides."""

    async def exchange(self, name: str, scope: Name, own: AccessList) -> AccessList | None:
        """Send this node's access list to a replica, and return the replica's list.

        Return None if the replica does not respond, or does not have the scope on its keep list.
        """

    async def gets_page(self, name: str, scope: Name) -> bool | None:
        """Ask the replica `name` whether upstream sends it a login or maintenance page; None if it cannot tell."""


@dataclass(frozen=True, slots=True)
class _Exchanged:
    """The state after the last exchange of a scope's list. Times are in seconds on the event loop's clock.

    Attributes:
        replicas: the other nodes that were asked.
        since: the time of the first exchange with this set of `replicas`.
        as_replica: whether this node acted as a replica, and so stored the grants in the lists that it received.
        news: how many changes this node had made to the list before the exchange.
        due_at: when the list is exchanged again, even without a change.
    """

    replicas: Sequence[str]
    since: float
    as_replica: bool
    news: int
    due_at: float


class AccessListReplication:
    """Updates the access lists of the node `me`, and exchanges them with the replicas.

    If this node is a replica itself, it exchanges the list of each private scope about every `interval_seconds`, or
    more often.
    """

    def __init__(
        self, me: str, records: LocalRecords, kept: Kept, calls: ReplicaCalls, *, interval_seconds: float
    ) -> None:
        self._interval_seconds = interval_seconds
        self._me = me
        self._records = records
        self._lists = records.lists
        self._kept = kept
        self._calls = calls
        self._news: dict[Name, int] = {}
        self._exchanged: dict[Name, _Exchanged] = {}
        self._woken = asyncio.Event()
        self._exchanging: SingleFlight[object, AccessList] = SingleFlight()
        self._checking: SingleFlight[Name, bool | None] = SingleFlight()

    def replica_names(self, scope: Name) -> Sequence[str]:
        """Return the node names of a scope's replicas; see `Kept.replicas`."""
        return self._kept.replicas(scope)

    def replica_groups(self, key: ContentKey, scope: Name) -> Sequence[Collection[str]]:
        """Return groups of live nodes that may have a kept copy of the content `key`; see `Kept.replica_groups`."""
        return self._kept.replica_groups(key, scope)

    def is_replica(self, scope: Name) -> bool:
        """Return whether this node is a replica of the scope."""
        return self._me in self.replica_names(scope)

    # The results of this node's access checks

    def note_accepted(
        self, scope: Name, kind: LineKind, principal: str, response_date: ResponseDate, user: str | None = None
    ) -> None:
        """Record that upstream has authorized a principal. The replicas are informed in the background."""
        own = self._lists.get(scope)
        line = Line(kind, principal)
        date = response_date.date
        if line not in own.dates or own.denies(principal) or date >= own.dates[line] + RENEWAL_MS:
            of_user = {} if user is None else {user_line(principal, user): UNDATED}
            self._note(scope, AccessList({line: date, **of_user}))

    def note_password(self, scope: Name, principal: str) -> None:
        """Add the hash of this node's password to the access list, even if upstream has not seen that password yet.

        The caller must have checked that this node has access to the scope.
        """
        if (line := Line(LineKind.REPLICA, principal)) not in self._lists.get(scope).dates:
            self._note(scope, AccessList({line: now_ms()}))

    async def tell_denial(self, scope: Name, principal: str) -> None:
        """Tell the replicas about a denial that this node has just stored, and wait briefly for their response.

        There is no wait if this node's list already had the denial. The denial is sent only if this node's list or a
        replica's list already has the principal. An unknown credential may be a mistyped password, whose hash should
        not be spread to other nodes.
        """
        was_known = self._lists.get(scope).denies(principal)
        self._note_own_denials(scope, self._lists.get(scope))
        if not was_known:
            await self._tell_now(scope)

    async def tell_anonymous_denial(self, scope: Name) -> None:
        """Report to the replicas that upstream has denied an anonymous request for a model or a file.

        If the denial is new to this node's access list, wait briefly for the replicas to receive it.
        """
        anonymous = principal_in(scope)
        was_known = self._lists.get(scope).denies(anonymous)
        self._note(scope, AccessList({Line(LineKind.DENIED, anonymous): now_ms()}))
        if not was_known:
            await self._tell_now(scope)

    async def _tell_now(self, scope: Name) -> None:
        """Exchange a scope's access list with the replicas now, waiting at most `DENIAL_SECONDS`.

        After a timeout, `run` repeats the exchange in the background. Concurrent calls share one exchange unless the
        list has changed in between, so a flood of made-up credentials causes few exchanges.
        """
        if scope not in self._kept.scopes():
            return
        self._news.setdefault(scope, 0)  # From now on, `run` exchanges this scope's list too.
        try:
            async with asyncio.timeout(DENIAL_SECONDS):
                await self.consult(scope)
                if self._has_news(scope):  # A replica's list had the principal, so the denial can now be sent.
                    await self.consult(scope)
        except TimeoutError:
            self._add_news(scope)

    def _note(self, scope: Name, lines: AccessList) -> None:
        # A stored list counts too, because after a start the access lists are loaded before the keep list.
        is_kept = scope in self._kept.scopes() or bool(self._lists.get(scope))
        if is_kept and self._lists.add(scope, lines):
            self._add_news(scope)

    def _add_news(self, scope: Name) -> None:
        self._news[scope] = self._news.get(scope, 0) + 1
        self._woken.set()

    def _note_earlier_grants(self, scope: Name) -> None:
        """Copy into the scope's access list the grants that only its access record has, with an unknown date.

        These grants are from before the scope was on the keep list, or from a release without access lists.
        """
        record = self._records.get(scope)
        has_tokens = self._kept.scopes().get(scope) is not None and not record.wants_password
        kind = LineKind.ONE_PULL if has_tokens else LineKind.ACCEPTED
        earlier = record.for_others(self._lists.get(scope).principals())
        lines = [
            Line(LineKind.ACCEPTED if principal in earlier.users else kind, principal) for principal in earlier.grants
        ]
        lines += [user_line(principal, user) for principal, user in earlier.users.items()]
        self._note(scope, AccessList(dict.fromkeys(lines, UNDATED)))

    def _note_own_denials(self, scope: Name, known: AccessList) -> None:
        """Add to a scope's access list the denials that this node has stored for any of the principals in `known`.

        The stored denials cannot be listed by scope, so each principal is looked up separately.
        """
        marks = self._records.denials
        denied = (one for one in known.principals() if one in marks)
        self._note(scope, AccessList({Line(LineKind.DENIED, one): marks.date_of(one) for one in denied}))

    # Exchanges

    async def consult(self, scope: Name) -> AccessList:
        """Exchange a scope's list with a few replicas, and return their lists merged with this node's list.

        If the scope is not on the keep list, ask no replica, and return this node's list with its grants removed.
        """
        if scope not in self._kept.scopes():
            return self._lists.get(scope).without_grants()
        return await self._exchange(scope, as_replica=self.is_replica(scope))

    async def join(self, scope: Name) -> None:
        """Copy the access list from the other replicas, once, when this node becomes a replica."""
        last = self._exchanged.get(scope)
        if last is None or not last.as_replica:
            await self._exchange(scope, as_replica=True)

    def serve_exchange(self, scope: Name, theirs: AccessList) -> AccessList | None:
        """Handle another node's `ReplicaCalls.exchange`: merge its list, and return this node's list.

        Return None if the scope is not on the keep list.
        """
        if scope not in self._kept.scopes():
            return None
        self._take(scope, theirs, as_replica=self.is_replica(scope))
        return self._lists.get(scope)

    async def _exchange(self, scope: Name, *, as_replica: bool) -> AccessList:
        self._note_earlier_grants(scope)
        self._note_own_denials(scope, self._lists.get(scope))
        news = self._news.get(scope, 0)
        return await self._exchanging.ask(
            (scope, news, as_replica), partial(self._ask, scope, news, as_replica=as_replica)
        )

    async def _ask(self, scope: Name, news: int, *, as_replica: bool) -> AccessList:
        replicas = self._first_others(self.replica_names(scope))
        own = self._lists.get(scope)
        responses = await asyncio.gather(*(self._calls.exchange(name, scope, own) for name in replicas))
        theirs = reduce(AccessList.__or__, filter(None, responses), AccessList())
        self._take(scope, theirs, as_replica=as_replica)

        now = asyncio.get_running_loop().time()
        last = self._exchanged.get(scope)
        since = last.since if last is not None and last.replicas == replicas else now
        pause = (
            0.0 if None in responses else min(now - since, self._interval_seconds if as_replica else PAUSE_SECONDS_MAX)
        )
        self._exchanged[scope] = _Exchanged(replicas, since, as_replica, news, now + max(pause, RETRY_SECONDS))
        return theirs | self._lists.get(scope)

    def _take(self, scope: Name, theirs: AccessList, *, as_replica: bool) -> None:
        self._lists.add(scope, theirs if as_replica else (theirs | self._lists.get(scope)).without_grants())
        self._note_own_denials(scope, theirs | self._lists.get(scope))

    def _first_others(self, replicas: Sequence[str]) -> list[str]:
        return [name for name in replicas[: REPLICAS_ASKED_MAX + 1] if name != self._me][:REPLICAS_ASKED_MAX]

    # The loop

    async def run(self) -> None:
        """Keep exchanging the access lists with their replicas, until cancelled.

        A list is exchanged when it has changed, when its set of replicas has changed, and periodically.
        """
        slots = asyncio.Semaphore(EXCHANGES_AT_ONCE)
        running: set[Name] = set()

        async def exchange(scope: Name) -> None:
            async with slots:
                await self.consult(scope)
            await asyncio.sleep(GATHER_SECONDS)
            running.remove(scope)
            if self._has_news(scope):
                self._woken.set()

        clock = asyncio.get_running_loop().time
        poll_at = clock()
        replicas: dict[Name, Sequence[str]] = {}
        seen: object = None
        async with asyncio.TaskGroup() as tasks:
            while True:
                self._woken.clear()
                due = set(filter(self._has_news, self._news))
                if clock() >= poll_at:
                    if self._kept.is_list_complete():
                        self.retire_unlisted()
                    if (inputs := (self._kept.revision(), self._records.scope_revision, len(self._news))) != seen:
                        seen = inputs
                        private = filter(self._is_private, self._kept.scopes())
                        replicas = {scope: self.replica_names(scope) for scope in private}
                    due |= {scope for scope, names in replicas.items() if self._is_due(scope, names)}
                    poll_at = clock() + max(POLL_SECONDS, sum(map(len, replicas.values())) / LOOKUPS_PER_SECOND)
                for scope in due - running:
                    running.add(scope)
                    tasks.create_task(exchange(scope), name="exchange of an access list")
                try:
                    async with asyncio.timeout_at(poll_at):
                        await self._woken.wait()
                except TimeoutError:
                    poll_at = clock()  # A timer may fire a moment early.

    def retire_unlisted(self) -> None:
        """For each repository or URL that has left the keep list, reduce its access list to just the denials."""
        listed = self._kept.scopes()
        for scope in set(self._lists).difference(listed):
            self._lists.retire(scope)
        for scope in (self._news.keys() | self._exchanged.keys()) - listed.keys():
            self._news.pop(scope, None)
            self._exchanged.pop(scope, None)

    def _is_private(self, scope: Name) -> bool:
        return scope in self._news or bool(self._lists.get(scope)) or self._records.get(scope).is_private

    def _has_news(self, scope: Name) -> bool:
        last = self._exchanged.get(scope)
        return scope in self._kept.scopes() and self._news.get(scope, 0) != (last.news if last else 0)

    def _is_due(self, scope: Name, replicas: Sequence[str]) -> bool:
        if (last := self._exchanged.get(scope)) is None:
            return True
        has_changed = (last.replicas, last.as_replica) != (self._first_others(replicas), self._me in replicas)
        return has_changed or asyncio.get_running_loop().time() >= last.due_at

    # Telling a maintenance page from a login page

    async def all_get_page(self, scope: Name) -> bool | None:
        """Return whether upstream now sends the replicas a login or maintenance page in place of content.

        Only a few replicas are asked, and each uses its node credential. The result is True if each replica that can
        tell gets a page, and None if no replica can tell.
        """
        checks = [self._calls.gets_page(name, scope) for name in self._first_others(self.replica_names(scope))]
        if self.is_replica(scope):
            checks.append(self.gets_page(scope))
        found = [one for one in await asyncio.gather(*checks) if one is not None]
        return all(found) if found else None

    async def gets_page(self, scope: Name) -> bool | None:
        """Return whether upstream now sends this node a login or maintenance page; None if this node cannot tell.

        Concurrent calls for a scope share one request to upstream.
        """
        return await self._checking.ask(scope, partial(self._kept.gets_page, scope))

    async def keeps_with(self, scope: Name, identity: Identity) -> bool:
        """Return whether this node is chosen to keep content of the scope, and uses `identity` to download it."""
        return await self._kept.keeps_with(scope, identity)
