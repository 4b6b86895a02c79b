"""Resolves tags and URLs to their current versions.

Upstream's response is cached for a while, and also stored for times when upstream is unavailable. A response to a
request with credentials is cached for the same credentials only. These are not stored, only a keyed hash of them.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import replace

from aiocache import SimpleMemoryCache

from app.cache import advertised
from app.cache.advertised import HeldListener
from app.cache.name_table import NameTable
from app.concurrency.single_flight import SingleFlight, look_at
from app.concurrency.tasks import Tasks
from app.content.keyed_hash import KeyedHash
from app.content.names import Name, Resolution
from app.content.source import Catalogue
from app.errors import ContentUnknown, PeerdError, SourceLied, UpstreamUnavailable

log = logging.getLogger(__name__)

UPSTREAM_PATIENCE_SECONDS = 2.0
"""How long to wait for upstream if an earlier resolution is known. It is less than `--mirror-timeout`, so that a
registry whose packets are dropped delays clients little more than one that refuses connections."""

UPSTREAM_AWAY_SECONDS = 5.0
"""After a failure of upstream, known resolutions are used immediately for this time, before upstream is asked again."""


Told = tuple[Resolution, str | None]
"""A resolution, and the credentials for which upstream gave it; None if it applies to all clients."""

Ask = Callable[[], Awaitable[Told]]

Usable = Callable[[Resolution], Awaitable[bool]]


async def _always(_resolution: Resolution) -> bool:
    return True


class Resolver:
    """Resolves names, and remembers the results."""

    def __init__(
        self,
        table: NameTable,
        catalogues: Sequence[Catalogue],
        *,
        ttl_seconds: float,
        tasks: Tasks,
        listener: HeldListener = advertised.NO_LISTENER,
    ) -> None:
        self._table = table
        self._catalogues = catalogues
        self._ttl_seconds = ttl_seconds
        self._tasks = tasks
        # Each name has a namespace, with a key for each client's credentials (`_for`). No timeout, because that would
        # create a task for each lookup.
        self._believed = SimpleMemoryCache(timeout=0)
        self._hash = KeyedHash()
        self._asking: SingleFlight[tuple[Name, Hashable], Resolution] = SingleFlight()
        self._asking_upstream: SingleFlight[tuple[Name, Hashable], Resolution] = SingleFlight()
        self._listener = listener
        listener.held(advertised.name(name.identity) for name in table)

    def remembered(self, name: Name) -> Resolution | None:
        """The stored resolution, however old it is, for other nodes."""
        return self._table.get(name)

    async def resolve(
        self,
        name: Name,
        ask: Ask | None,
        *,
        credential: str | None = None,
        access: Hashable = None,
        usable: Usable = _always,
        is_fixed: bool = False,
    ) -> Resolution:
        """The current resolution of `name`.

        Args:
            name: a tag or a URL.
            ask: asks other nodes and upstream; None if upstream must not be asked.
            credential: of the client. Cached responses to other credentials are not used.
            access: identifies how `ask` asks, such as its credentials. Concurrent requests with the same value are
                combined, and share an error.
            usable: whether the content of a stored resolution, from this or another node, can still be obtained.
            is_fixed: whether the name never changes its meaning, so that a stored resolution is sufficient.

        Raises:
            ContentUnknown: upstream does not know the name, or must not be asked.
            UpstreamError, SourceLied: upstream's error, if there is no stored resolution either.
        """
        for known in (None,) if credential is None else (None, credential):
            believed: Resolution | None = await self._believed.get(self._for(known), namespace=name.identity)
            if believed is not None:
                return believed
        if is_fixed and (remembered := self._table.get(name)) is not None and await usable(remembered):
            return remembered
        return await self._asking.ask((name, access), lambda: self._resolve(name, ask, usable))

    async def ask_upstream(self, name: Name, access: Hashable, ask: Callable[[], Awaitable[Resolution]]) -> Resolution:
        """Ask this node's own upstream, only once for concurrent requests of clients and other nodes."""
        return await self._asking_upstream.ask((name, access), ask)

    def _for(self, credential: str | None) -> str:
        """The cache key for a client's credentials, which does not reveal them."""
        return "" if credential is None else self._hash.of(credential).hex()

    async def _resolve(self, name: Name, ask: Ask | None, usable: Usable) -> Resolution:
        if ask is None:
            raise ContentUnknown(
                "only upstream can resolve a tag, and this node does not ask registries (--no-pull-through)"
            )
        asking = asyncio.get_running_loop().create_task(_answer(ask), name=f"ask upstream for {name.identity}")
        # If a connection fails at the moment of `cancel`, the task ends with that error, which asyncio would log.
        asking.add_done_callback(look_at)
        is_left = False
        try:
            done, _ = await asyncio.wait({asking}, timeout=UPSTREAM_PATIENCE_SECONDS)
            if not done:
                silent = UpstreamUnavailable(f"upstream has not responded for {UPSTREAM_PATIENCE_SECONDS:g} s")
                remembered = await self._from_memory(name, silent, usable)
                if remembered is not None:
                    is_left = True
                    late = self._tasks.create_task(self._learn_late(name, asking), name=f"late {name.identity}")
                    late.add_done_callback(lambda _: asking.cancel())
                    return remembered
            return await self._learn(name, asking)
        except (UpstreamUnavailable, SourceLied) as error:
            remembered = await self._from_memory(name, error, usable)
            if remembered is None:
                raise
            return remembered
        finally:
            if not is_left:
                asking.cancel()

    async def _learn(self, name: Name, asking: "asyncio.Task[Told]") -> Resolution:
        """Wait for upstream's answer, and remember it."""
        try:
            told, credential = await asking
        except ContentUnknown:
            await self.forget(name)
            raise
        found = replace(told, seen_at=time.time())
        await self._remember(name, found, credential)
        return found

    async def _learn_late(self, name: Name, asking: "asyncio.Task[Told]") -> None:
        """Remember an answer for which no client waits any more. Otherwise a new version at a slow upstream would never be noticed."""
        try:
            await self._learn(name, asking)
        except PeerdError as error:
            log.debug("%s: %s", name.identity, error)

    async def _from_memory(self, name: Name, away: PeerdError, usable: Usable) -> Resolution | None:
        """The stored resolution of this or another node, while upstream is unavailable; None if none is usable."""
        remembered = self._table.get(name)
        if remembered is None or not await usable(remembered):
            remembered = await self._ask_others(name, usable)
        if remembered is not None:
            log.warning("%s; using the last known resolution", away)
            await self._believe(name, remembered, None, min(self._ttl_seconds, UPSTREAM_AWAY_SECONDS))
        return remembered

    async def _ask_others(self, name: Name, usable: Usable) -> Resolution | None:
        for catalogue in self._catalogues:
            found = await catalogue.resolve(name)
            if found is not None and await usable(found):
                await self._keep(name, found)
                return found
        return None

    async def _remember(self, name: Name, found: Resolution, credential: str | None) -> None:
        known = self._table.get(name)
        # Files without a validator are not cached, so their resolution would be useless while upstream is unavailable.
        if found.digest is not None or found.validator is not None:
            if known is None or known != found or found.seen_at - known.seen_at > self._ttl_seconds:
                await self._keep(name, found)
            await self._believe(name, found, credential, self._ttl_seconds)

    async def _believe(self, name: Name, found: Resolution, credential: str | None, seconds: float) -> None:
        """Use a resolution for this time without asking."""
        if seconds:  # aiocache would keep it forever.
            await self._believed.set(self._for(credential), found, ttl=seconds, namespace=name.identity)

    async def _keep(self, name: Name, found: Resolution) -> None:
        forgotten = self._table.put(name, found)
        for old in forgotten:
            await self._believed.delete(self._for(None), namespace=old.identity)
        self._listener.held([advertised.name(name.identity)])
        if forgotten:
            self._listener.gone([advertised.name(old.identity) for old in forgotten])

    async def forget(self, name: Name) -> None:
        """Delete the resolution of a name that upstream does not know any more."""
        await self.disbelieve(name)
        if self._table.forget(name):
            self._listener.gone([advertised.name(name.identity)])

    async def disbelieve(self, name: Name) -> None:
        """Ask upstream at the next request. The stored resolution is still used while upstream is unavailable."""
        await self._believed.clear(namespace=name.identity)


async def _answer(ask: Ask) -> Told:
    return await ask()
