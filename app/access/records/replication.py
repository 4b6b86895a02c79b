"""Sends the facts about principals to the nodes that must know them before an outage.

- The keepers get all such facts about a kept scope, because the node that learned one may leave.
- Every node that knows a principal to be allowed gets its denial.

Both use one exchange: a node sends its facts about a scope's principals, and gets those of the other node in return.
A keeper stores them all. Any other node stores only those about logins, and about principals of which it knows
something already.
"""

import asyncio
import time
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import partial

from app.access.records.peers import Peers
from app.access.records.store import FactStore
from app.access.request import Kept
from app.access.rules.decision import Identity
from app.access.rules.facts import PUBLIC, Contains, Fact, is_about_login
from app.concurrency.single_flight import SingleFlight
from app.concurrency.tasks import Tasks, for_each
from app.concurrency.timeouts import sleep_until_set
from app.content.names import Name

KEEPERS_ASKED_MAX = 3
"""With how many keepers a node exchanges facts. All nodes choose them in the same order, so the same few keepers
receive the results of all access checks."""

FURTHER_KEEPERS_MAX = 8
"""How many more keepers are asked about a page if the first cannot tell. Those may have just given up their copies."""

DENIAL_SECONDS = 1.0
"""How long at most a node waits for others to receive a denial, before it responds to the denied client. The node waits
because it may be removed from the cluster right after its response, and the denial would then be lost."""

RETRY_SECONDS = 2.0
"""The shortest pause before unchanged facts are sent again, so that an unresponsive node is not flooded."""

POLL_SECONDS = 1.0
"""How often a node checks whether the keepers have changed, or an exchange is due."""

LOOKUPS_PER_SECOND = 2000
"""How many keepers a node looks up per second at most while it polls, to limit CPU time."""

DENIALS_PER_SECOND = 100
"""For how many denials per second at most a node looks for peers that have missed them."""

GATHER_SECONDS = 0.05
"""The pause after each exchange with the keepers. All changes during the pause are sent together."""

EXCHANGES_AT_ONCE = 4

FACTS_AT_ONCE = 4000
"""How many facts one exchange has at most: the verdicts, and then the newest others."""


@dataclass(frozen=True, slots=True)
class _Exchanged:
    """With which keepers a scope's facts were last exchanged, since when, and when that is due again."""

    keepers: Sequence[str]
    since: float
    due_at: float


class Replication:
    """Exchanges the facts of the node `me`. A keeper repeats its exchanges at least every `interval_seconds`."""

    def __init__(
        self, me: str, store: FactStore, kept: Kept, peers: Peers, tasks: Tasks, *, interval_seconds: float
    ) -> None:
        self._me = me
        self._store = store
        self._kept = kept
        self._peers = peers
        self._tasks = tasks
        self._interval_seconds = interval_seconds
        self._news: set[Name] = set()
        self._exchanged: dict[Name, _Exchanged] = {}
        self._woken = asyncio.Event()
        self._telling: SingleFlight[tuple[Name, str], object] = SingleFlight()
        self._checking: SingleFlight[Name, bool | None] = SingleFlight()

    def is_keeper(self, scope: Name) -> bool:
        """Return whether this node keeps content of a scope."""
        return self._me in self._kept.keepers(scope)

    def keepers(self, scope: Name) -> list[str]:
        """Return the other keepers that get this node's facts about a scope."""
        first = self._kept.keepers(scope)[: KEEPERS_ASKED_MAX + 1]
        return [name for name in first if name != self._me][:KEEPERS_ASKED_MAX]

    # One exchange

    def serve_exchange(self, scope: Name, theirs: Sequence[Fact]) -> list[Fact]:
        """Handle another node's `Peers.exchange`."""
        self._take(scope, theirs, as_keeper=self.is_keeper(scope))
        return self._for_peers(scope)

    async def _exchange(self, name: str, scope: Name, *, as_keeper: bool = False) -> bool:
        """Exchange facts with one node, and return whether it has responded."""
        known = self._store.of(scope)
        withheld = [one for one in known.all_verdicts() if not known.is_for_peers(one)]
        if (theirs := await self._peers.exchange(name, scope, self._for_peers(scope))) is None:
            return False
        self._take(scope, theirs, as_keeper=as_keeper or self.is_keeper(scope))
        # A denial is sent only once its principal is known to have been allowed.
        return not any(map(known.is_for_peers, withheld)) or await self._exchange(name, scope)

    def _for_peers(self, scope: Name) -> list[Fact]:
        known = self._store.of(scope)
        shown = [
            one for one in known if isinstance(one, Contains) and (one.to_pod or one.principal not in (PUBLIC, None))
        ]
        facts: list[Fact] = [*known.all_verdicts(), *sorted(shown, key=lambda one: one.date, reverse=True)]
        return list(filter(known.is_for_peers, facts))[:FACTS_AT_ONCE]

    def _take(self, scope: Name, theirs: Sequence[Fact], *, as_keeper: bool) -> None:
        known = self._store.of(scope)
        wanted = [one for one in theirs if as_keeper or known.verdicts(one.principal or "") or is_about_login(one)]
        self._store.add(scope, wanted)

    # Denials

    async def tell_denial(self, scope: Name, principal: str, *, is_new: bool, kept: Iterable[Name] = ()) -> None:
        """Send a denial that this node has just stored to the nodes that need it. Wait briefly if it is new.

        `kept` has further scopes whose keepers need it.
        """
        keepers = (name for one in (scope, *kept) for name in self.keepers(one))
        if names := {*self._peers.knowing(scope, principal), *(keepers if is_new else ())}:
            self.note_news(scope)
            telling = self._tasks.create_task(self._tell(scope, principal, names), name="telling a denial")
            await asyncio.wait([telling], timeout=DENIAL_SECONDS if is_new else 0)

    async def _tell(self, scope: Name, principal: str, names: Collection[str]) -> None:
        keepers_first = sorted(names, key=lambda name: name not in self.keepers(scope))
        tell_all = partial(for_each, keepers_first, partial(self._exchange, scope=scope), at_once=2 * EXCHANGES_AT_ONCE)
        await self._telling.ask((scope, principal), tell_all)

    async def repeat_denials(self) -> None:
        """Keep sending each denial to the nodes that still advertise its grant, such as a node that was down."""
        while True:
            await asyncio.sleep(RETRY_SECONDS)
            for number, (scope, principal) in enumerate(list(self._store.denials), 1):
                if names := self._peers.knowing(scope, principal):
                    await self._tell(scope, principal, names)
                if number % DENIALS_PER_SECOND == 0:
                    await asyncio.sleep(1)

    # Keepers

    def note_news(self, scope: Name) -> None:
        """Have the keepers of a scope informed in the background, if it has any."""
        if scope in self._kept.scopes():
            self._news.add(scope)
            self._woken.set()

    async def exchange_with_keepers(self, scope: Name, *, as_keeper: bool = False) -> None:
        """Exchange a scope's facts with its keepers. `as_keeper` is for a node that is about to become one."""
        keepers = self.keepers(scope)
        responded = await asyncio.gather(*(self._exchange(name, scope, as_keeper=as_keeper) for name in keepers))
        now, last = time.monotonic(), self._exchanged.get(scope)
        since = last.since if last is not None and last.keepers == keepers else now
        # A new keeper may not have known that it is one, so the pause grows only with the time since the last change.
        pause = min(now - since, self._interval_seconds) if self.is_keeper(scope) else now - since
        self._exchanged[scope] = _Exchanged(keepers, since, now + max(pause if all(responded) else 0, RETRY_SECONDS))

    async def run(self) -> None:
        """Exchange the facts of each kept scope when they or its keepers change, and periodically, until cancelled."""
        slots = asyncio.Semaphore(EXCHANGES_AT_ONCE)
        running: set[Name] = set()

        async def exchange(scope: Name) -> None:
            async with slots:
                self._news.discard(scope)
                await self.exchange_with_keepers(scope)
            await asyncio.sleep(GATHER_SECONDS)
            running.remove(scope)
            if scope in self._news:
                self._woken.set()

        poll_at, seen = 0.0, None
        keepers: dict[Name, list[str]] = {}
        async with asyncio.TaskGroup() as tasks:
            while True:
                self._woken.clear()
                due = set(self._news)
                if time.monotonic() >= poll_at:
                    if (inputs := (self._kept.revision(), self._store.revision)) != seen:
                        seen = inputs
                        keepers = {one: self.keepers(one) for one in filter(self._has_logins, self._kept.scopes())}
                        self._exchanged = {one: last for one, last in self._exchanged.items() if one in keepers}
                    due |= {scope for scope, names in keepers.items() if self._is_due(scope, names)}
                    lookup_seconds = KEEPERS_ASKED_MAX * len(keepers) / LOOKUPS_PER_SECOND
                    poll_at = time.monotonic() + max(POLL_SECONDS, lookup_seconds)
                for scope in due - running:
                    running.add(scope)
                    tasks.create_task(exchange(scope), name="exchange of facts")
                await sleep_until_set(self._woken, poll_at - time.monotonic())

    def _has_logins(self, scope: Name) -> bool:
        known = self._store.of(scope)
        return known.denies(PUBLIC) or any(one.principal != PUBLIC for one in known.all_verdicts())

    def _is_due(self, scope: Name, keepers: Sequence[str]) -> bool:
        last = self._exchanged.get(scope)
        return last is None or last.keepers != keepers or time.monotonic() >= last.due_at

    # Telling a maintenance page from a login page

    async def is_maintenance(self, scope: Name, identity: Identity) -> bool | None:
        """Return whether the page that a credential got goes to the keepers too, and so is not a denial.

        If no keeper can tell, the result is None, unless this node is to keep the content with the same credential.
        """
        first = [*self.keepers(scope), *([self._me] if self.is_keeper(scope) else [])]
        further = [name for name in self._kept.keepers(scope) if name not in first][:FURTHER_KEEPERS_MAX]
        for names in (first, further):
            checks = (self.gets_page(scope) if one == self._me else self._peers.gets_page(one, scope) for one in names)
            if found := [one for one in await asyncio.gather(*checks) if one is not None]:
                return all(found)
        return await self._kept.keeps_with(scope, identity) or None

    async def gets_page(self, scope: Name) -> bool | None:
        """Return whether upstream now sends this node a login or maintenance page; None if this node cannot tell."""
        return await self._checking.ask(scope, partial(self._kept.gets_page, scope))
