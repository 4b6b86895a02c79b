"""This node's facts: in memory, on disk, and advertised in gossip."""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator

from app.access.records.fact_files import FactFiles, Scoped
from app.access.rules.facts import (
    ALLOWING,
    DENYING,
    KEPT_AS_PUBLIC,
    SOME_CREDENTIAL,
    THIS_NODE,
    Contains,
    Fact,
    Facts,
    Outcome,
    Verdict,
    is_about_login,
    is_in_future,
    without_future,
)
from app.cache.advertised import NO_LISTENER, KeyListener
from app.cache.capacity import table_blocks
from app.cache.chunk_cache import ChunkCache
from app.content.names import Name
from app.migrations.unscoped_facts import UNKNOWN_SCOPE

FACTS_MAX = 20_000
"""How many facts that are not in use a node stores in each of a few groups (`_group`). So requests for made-up names or
digests displace neither a grant nor a revocation, and files displace no images. A small quota lowers the limit."""

_FACTS_PER_BLOCK = 4

REJECTIONS_MAX = 1000
"""How many of the newest rejected passwords count as in use, because each may void access in any repository."""

UNLISTED_FACTOR = 4
"""The limit is this many times higher while the node does not know which facts are in use."""

RETRY_SECONDS = 10.0
"""How often the facts that the disk has refused are written again."""

InUse = Callable[[], tuple[Collection[Name], Collection[str]] | None]
"""Returns the scopes and the `content_id`s that this node needs facts about, because it has their content.

Returns None until the node has containerd's images and the keep list.
"""


def now_ms() -> int:
    """Return the current time in the unit of the dates of facts."""
    return int(time.time() * 1000)


def keys_of(scope: Name, subject: str) -> list[str]:
    """Return the gossip keys which say that a node knows a principal to be allowed in a scope, or content to be in it.

    There are two keys because Bloom filters have false positives: among a thousand nodes, about ten match one key by
    chance, but hardly any matches both.
    """
    return [f"access:{number}:{scope.identity}:{subject}" for number in range(2)]


def rejected(principal: str) -> str:
    """Return the subject for `keys_of` which says that a node knows a password to be rejected at the login."""
    return f"rejected {principal}"


class FactStore:
    """The facts that this node knows, by scope. `listener` receives the keys that advertise them (`keys_of`).

    Attributes:
        revision: a counter that grows whenever a principal gains or loses access, or a scope's facts are deleted.
    """

    def __init__(
        self, cache: ChunkCache, in_use: InUse, *, listener: KeyListener = NO_LISTENER, limit: int = FACTS_MAX
    ) -> None:
        self.revision = 0
        self._in_use = in_use
        self._listener = listener
        self._limit = min(limit, table_blocks(cache.quota) * _FACTS_PER_BLOCK)
        self._scopes: dict[Name, Facts] = {}
        self._claims: dict[str, list[Name]] = {}
        self._denials: dict[tuple[Name, str], None] = {}
        self._files = FactFiles(cache)
        self._is_untidy = asyncio.Event()
        self._needs_sync = asyncio.Event()
        self._tidying = asyncio.Lock()
        stored = defaultdict(list)
        for identity, fact in self._files.read():
            stored[identity].append(fact)
        for identity, facts in stored.items():
            self._change(Name(identity), facts)
        self._tidy_at = 2 * min(sum(1 for _ in self._all()), self._limit) + self._limit // 10
        if self._files.is_damaged:  # Or the line would cost the same grants again at each start.
            self._is_untidy.set()

    def of(self, scope: Name) -> Facts:
        """Return the facts about a scope. The caller must not change them."""
        return self._scopes.get(scope) or Facts()

    def scopes_with(self, content: str) -> Collection[Name]:
        """Return the scopes whose host has claimed to have a digest."""
        return self._claims.get(content, ())

    @property
    def denials(self) -> Collection[tuple[Name, str]]:
        """The scope and the principal of each denial that is in force."""
        return self._denials.keys()

    def add(self, scope: Name, facts: Iterable[Fact]) -> list[Fact]:
        """Store facts about a scope, and return those that are new or have a later date."""
        facts = [one for one in facts if not (isinstance(one, Contains) and one.shown_to == KEPT_AS_PUBLIC)]
        self._correct_dates(scope, facts)
        if added := self._change(scope, facts):
            self._files.append([(scope.identity, one) for one in added])
            if self._files.lines > self._tidy_at:
                self._is_untidy.set()
            has_revocation = any(not one.is_grant and self.of(scope).was_allowed(one.principal or "") for one in added)
            if has_revocation or self._files.has_unsaved:
                self._needs_sync.set()
        return added

    def remove(self, scope: Name, facts: Collection[Fact]) -> None:
        """Delete facts about a scope."""
        if facts:
            self._change(scope, removed=facts)
            self._is_untidy.set()

    async def purge(self, contents: Collection[str]) -> None:
        """Delete all facts about some contents, except for refusals."""
        for scope, known in list(self._scopes.items()) if contents else ():
            self.remove(scope, [one for content in contents for one in known.about(content) if one.is_grant])
        if self._is_untidy.is_set():
            await self._tidy()

    async def run(self) -> None:
        """Keep the facts within their limits, and the files free of outdated lines, until cancelled."""
        while True:
            await self._is_untidy.wait()
            await self._tidy()

    async def sync(self) -> None:
        """Sync the files after each revocation, and repeat the writes that the disk has refused, until cancelled.

        A power loss must not undo a revocation. But no request waits for that, because a busy disk can take seconds.
        """
        try:
            while True:
                await self._needs_sync.wait()
                self._needs_sync.clear()
                async with self._tidying:
                    self._files.append([])
                    await self._files.sync()
                if self._files.has_unsaved:
                    await asyncio.sleep(RETRY_SECONDS)
                    self._needs_sync.set()
        finally:
            self._files.append([])

    def _all(self) -> Iterator[Scoped]:
        return ((scope.identity, fact) for scope, known in self._scopes.items() for fact in known)

    async def _tidy(self) -> None:
        async with self._tidying:
            self._is_untidy.clear()
            if self._files.lines > self._limit:
                self._trim()
            facts = list(self._all())
            self._tidy_at = 2 * len(facts) + self._limit // 10
            await self._files.replace(facts)

    def _trim(self) -> None:
        """Delete the facts that are not in use and beyond the limit of their group, the least recent scopes first."""
        in_use = self._in_use()
        scopes, contents = in_use or ((), ())
        logins = [scope for scope, name in self._denials if any(map(is_about_login, self.of(scope).verdicts(name)))]
        scopes = {*scopes, *logins[-REJECTIONS_MAX:]}
        limit = self._limit * (UNLISTED_FACTOR if in_use is None else 1)
        unused: defaultdict[tuple[Name, bool], list[Fact]] = defaultdict(list)
        for scope, known in self._scopes.items():
            is_used = scope in scopes or any(one.content in contents for one in known)
            for fact in (one for one in known if one.content not in contents and (one.content or not is_used)):
                unused[scope, _may_be_made_up(known, fact)].append(fact)
        counts = Counter[tuple[bool, ...]]()
        for (scope, is_made_up), facts in sorted(unused.items(), key=lambda item: -max(one.date for one in item[1])):
            group = () if is_made_up else _group(self._scopes[scope], facts)
            counts[group] += len(facts)
            if counts[group] > limit:
                self._change(scope, removed=facts)

    def _change(self, scope: Name, added: Collection[Fact] = (), removed: Iterable[Fact] = ()) -> list[Fact]:
        """Change the facts about a scope in memory, with all that is derived from them. Return the new facts."""
        known = self._scopes.setdefault(scope, Facts())
        before: dict[tuple[bool, str], tuple[bool, ...]] = {}

        def touch(fact: Fact) -> None:
            if (subject := _subject(fact)) not in before:
                before[subject] = _state(known, subject)

        new = []
        for fact in without_future(added, now_ms()):
            touch(fact)
            if known.add(fact):
                new.append(fact)
        has_grown = any(not is_content and not any(state) for (is_content, _), state in before.items())
        removed = {*removed, *(known.surplus() if has_grown and scope != UNKNOWN_SCOPE else ())}
        for fact in removed:
            touch(fact)
            known.remove(fact)
        for subject, state in before.items():
            if (current := _state(known, subject)) != state:
                self._derive(scope, subject, state, current)
        if not known:
            del self._scopes[scope]
        return [one for one in new if one not in removed]

    def _correct_dates(self, scope: Name, new: Iterable[Fact]) -> None:
        """Correct the facts that new facts must be compared with, if the clock has been set back since."""
        known, now = self.of(scope), now_ms()
        rivals = (known.about(one.content) if one.content else known.verdicts(one.principal or "") for one in new)
        if any(is_in_future(one, now) for some in rivals for one in some):
            facts = list(known)
            self.remove(scope, facts)
            self._change(scope, facts)

    def _derive(self, scope: Name, subject: tuple[bool, str], old: tuple[bool, ...], new: tuple[bool, ...]) -> None:
        is_content, name = subject
        if is_content:
            if new[0] and not old[0]:
                self._claims.setdefault(name, []).append(scope)
            elif old[0] and not new[0]:
                self._claims[name].remove(scope)
                if not self._claims[name]:
                    del self._claims[name]
            if old[-1] != new[-1]:
                is_shown = new[-1] or self._scopes[scope].has_members
                (self._listener.advertise if is_shown else self._listener.withdraw)(keys_of(scope, SOME_CREDENTIAL))
        elif new[1] and name != THIS_NODE and scope != UNKNOWN_SCOPE:
            self._denials[scope, name] = None
        else:
            self._denials.pop((scope, name), None)
        if not is_content and old[-1] != new[-1]:
            (self._listener.advertise if new[-1] else self._listener.withdraw)(keys_of(scope, rejected(name)))
        if old[1:-1] != new[1:-1]:
            self.revision += 1
        if old[0] != new[0] and name != THIS_NODE:
            (self._listener.advertise if new[0] else self._listener.withdraw)(keys_of(scope, name))


def _may_be_made_up(known: Facts, fact: Fact) -> bool:
    """Return whether a fact is a 404 for a digest that the scope is not known to contain."""
    is_404 = isinstance(fact, Verdict) and fact.outcome is Outcome.MISSING
    return is_404 and bool(fact.content) and not any(one.is_grant for one in known.about(fact.content))


def _group(known: Facts, unused: Collection[Fact]) -> tuple[bool, ...]:
    """Return whether a scope has a revocation, and whether some of its facts are grants, and are about digests."""
    return (
        any(one.outcome in DENYING and known.was_allowed(one.principal) for one in known.all_verdicts()),
        any(one.is_grant for one in unused),
        any(isinstance(one, Contains) and one.host for one in unused),
    )


def _subject(fact: Fact) -> tuple[bool, str]:
    """Return whether a fact is about one content, and that content or else the principal."""
    return bool(fact.content), fact.content or fact.principal or ""


def _state(known: Facts, subject: tuple[bool, str]) -> tuple[bool, ...]:
    """Return whether to advertise a content or principal, and what else is derived from its facts.

    For content, that is whether it was refused, and shown to a member. For a principal, it is whether it is denied,
    refused, known at all, and rejected at the login.
    """
    is_content, name = subject
    if is_content:
        facts = known.about(name)
        is_contained = any(isinstance(one, Contains) and one.host for one in facts)
        return is_contained, any(isinstance(one, Verdict) for one in facts), bool(known.shown(name, SOME_CREDENTIAL))
    is_refused = known.date(name, (Outcome.REFUSED, Outcome.MISSING)) > known.date(name, ALLOWING)
    is_rejected = known.denies(name) and any(map(is_about_login, known.verdicts(name)))
    return known.allows(name), known.denies(name), is_refused, bool(known.verdicts(name)), is_rejected
