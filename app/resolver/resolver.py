"""Resolves names (tags, URLs and requests to model hubs) to their current versions.

Upstream's response is reused for a while, but only for the same credential. Only a keyed hash of the credential is
remembered. The last resolution is also stored on disk, but `resolve` never falls back to it: `app.access` decides which
clients may get an old version.

A name on the operator's keep list has a second resolution: the version of which this node has a complete copy. The
other stored resolutions are dropped when there are too many, but this resolution is not.
"""

import math
import time
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from itertools import product
from weakref import WeakValueDictionary

from cachetools import TTLCache

from app.cache import advertised
from app.cache.advertised import KeyListener
from app.cache.document_table import NameTable
from app.concurrency.single_flight import SingleFlight
from app.content.file_headers import varies_by
from app.content.freshness import Reuse, fresh_seconds
from app.content.key import ContentKey
from app.content.location import FileAtUrl
from app.content.login_pages import is_page_for
from app.content.names import Name, Resolution
from app.content.source import MetadataSource, Stat
from app.errors import ContentUnknown, LoginWanted, UpstreamDenied
from app.resolver.resolution_cache import CachedResolution, ResolutionCache

WITHDRAWN_SECONDS = 10.0
"""How long a node still tells peers what a tag or URL resolves to, after it has stopped keeping that content.

Peers continue to ask this node until gossip has told them of the change.
"""

Usable = Callable[[Resolution], Awaitable[bool]]
"""A function that returns whether the content of a resolution can be obtained. It is applied to resolutions from other
nodes or from disk, and not to those that upstream has just sent."""


async def _always(_resolution: Resolution) -> bool:
    return True


async def _never(_resolution: Resolution) -> bool:
    return False


def _keys_of_kept(names: Iterable[Name]) -> list[str]:
    texts = [advertised.name(name.identity) for name in names]
    return [*texts, *map(advertised.kept, texts)]


def _names_a_version(found: Resolution) -> bool:
    """Return whether a resolution has a digest or a validator. A file with neither is not cached."""
    return found.digest is not None or found.validator is not None


def _is_for_one_credential(location: Hashable, found: Resolution) -> bool:
    """Return whether the request had `Authorization`, and upstream says that its response varies by that header.

    Such a response is valid for one credential only, so it must not replace the version that is stored for other
    clients. `app.access.checks.header_variants` stores it separately.
    """
    has_credential = isinstance(location, FileAtUrl) and location.authorization is not None
    return has_credential and "authorization" in varies_by(found.headers)


@dataclass
class _Latest:
    """When the latest request for a name began, among overlapping requests whose responses may arrive out of order."""

    asked_at: float = -math.inf

    def advance(self, asked_at: float) -> bool:
        """Record that a request has a response, and return whether no request that began later already has one."""
        self.asked_at = max(self.asked_at, asked_at)
        return self.asked_at == asked_at


@dataclass(eq=False, repr=False)
class Resolver:
    """Resolves names, and remembers the results.

    Attributes:
        _table: stores the last resolution of each name.
        _metadata_sources: containerd and other nodes, which have resolutions of their own.
        ttl_seconds: how long a resolution is reused, unless a caller says otherwise.
        credential_ttl_seconds: a resolution for a request with a credential is reused for at most this long, even if
            `ttl_seconds` is longer (`--consent-ttl`).
        listener: advertises the stored names to peers.
        clock: in seconds since the epoch, because nodes exchange these times.
    """

    _table: NameTable
    _metadata_sources: Sequence[MetadataSource]
    _: KW_ONLY
    ttl_seconds: float
    credential_ttl_seconds: float = math.inf
    listener: KeyListener = advertised.NO_LISTENER
    clock: Callable[[], float] = time.time

    def __post_init__(self) -> None:
        self._recent = ResolutionCache()
        self._asking_upstream: SingleFlight[Hashable, Resolution] = SingleFlight()
        self._latest: WeakValueDictionary[Hashable, _Latest] = WeakValueDictionary()
        self._kept: dict[Name, Resolution] = {}
        self._withdrawn: TTLCache[Name, Resolution] = TTLCache(math.inf, WITHDRAWN_SECONDS, self.clock)
        self.listener.advertise(advertised.name(name.identity) for name in self._table)

    async def resolve(
        self,
        name: Name,
        location: Hashable,
        ask_upstream: Callable[[], Awaitable[Resolution]],
        *,
        credential: str | None = None,
        reuse: Reuse | None = None,
        is_trial: bool = False,
        asks_alone: bool = False,
        shows_deletion: bool | None = None,
    ) -> Resolution:
        """Return a fresh resolution of `name` for this credential, from memory or upstream.

        Args:
            name: the name under which the result is remembered.
            location: what upstream is asked for. Only requests for equal locations are shared.
            ask_upstream: asks upstream from this node, and raises upstream's errors.
            credential: a cache key for the secrets that `ask_upstream` presents; None for an anonymous request.
            reuse: overrides `--tag-ttl`.
            is_trial: whether the result must not be stored as the last known resolution of `name`.
            asks_alone: whether this call sends its own request, instead of sharing one that is in progress.
            shows_deletion: whether a 404 means that the name is gone for all clients. Upstream may hide a name from
                some credentials, so by default it does only without `credential`.
        """
        reuse = self._limited(reuse, credential)
        speaks_for_all = not is_trial and (credential is None if shows_deletion is None else shows_deletion)
        own = self._latest.setdefault((name, credential), _Latest())
        stored = self._latest.setdefault(name, _Latest())

        async def remember(found: Resolution, asked_at: float) -> Resolution:
            if own.advance(asked_at):
                is_for_all = not (is_trial or _is_for_one_credential(location, found))
                if is_for_all and stored.advance(asked_at) and _names_a_version(found):
                    await self.store(name, found)
                await self._put(name, credential, CachedResolution(found, is_trial), reuse)
            return found

        async def from_upstream() -> Resolution:
            asked_at = self.clock()
            try:
                found = await ask_upstream()
            except LoginWanted:
                raise
            except (ContentUnknown, UpstreamDenied) as error:
                is_deletion = speaks_for_all and isinstance(error, ContentUnknown)
                await self._note_refusal(name, credential, asked_at, is_deletion=is_deletion)
                raise
            return await remember(replace(found, seen_at=self.clock()), asked_at)

        if (recent := await self._get(name, credential, reuse)) is not None:
            known = recent.resolution
            return await remember(known, known.seen_at) if recent.is_trial and not is_trial else known
        if asks_alone:
            return await from_upstream()
        return await self._asking_upstream.ask((name, location, credential, is_trial), from_upstream)

    async def fresh(self, name: Name, credential: str | None = None, reuse: Reuse | None = None) -> Resolution | None:
        """Return the cached resolution of `name` for this credential; None if there is none that is still fresh."""
        recent = await self._get(name, credential, self._limited(reuse, credential))
        return None if recent is None else recent.resolution

    async def note_fresh(self, name: Name, credential: str, found: Resolution, reuse: Reuse) -> None:
        """Cache the resolution `found` for `credential`, so that `fresh` returns it. It is not stored on disk."""
        await self._put(name, credential, CachedResolution(found, is_trial=True), self._limited(reuse, credential))

    def remembered(self, name: Name) -> Resolution | None:
        """Return this node's stored resolution of a name, however old it is; None if there is none."""
        return self._kept.get(name) or self._table.get(name)

    def for_peers(self, name: Name) -> Resolution | None:
        """Return the resolution to send to a peer that asks for `name`; None if this node has none.

        This includes content that the node has stopped keeping within the last WITHDRAWN_SECONDS, because peers
        continue to ask until gossip has told them of the change.
        """
        return self.remembered(name) or self._withdrawn.get(name)

    def set_kept(self, resolutions: Mapping[Name, Resolution]) -> None:
        """Replace the resolutions of all content that this node stores for the operator's keep list.

        Each resolution is remembered and advertised under `Name.of_kept(name)`.
        """
        before = self._kept
        self._kept = {Name.of_kept(name): found for name, found in resolutions.items()}
        self._withdrawn.update({name: before[name] for name in before.keys() - self._kept.keys()})
        self.listener.withdraw(_keys_of_kept(before.keys() - self._kept.keys()))
        self.listener.advertise(_keys_of_kept(self._kept.keys() - before.keys()))

    async def note(self, name: Name, found: Resolution) -> None:
        """Store and advertise a resolution that did not come from `resolve`. Its time is set to now."""
        await self._save(name, replace(found, seen_at=self.clock()))

    async def store(self, name: Name, found: Resolution) -> None:
        """Store and advertise a resolution from upstream.

        Nothing is written if the same version of a file is stored, and its date would advance by `ttl_seconds` at most.
        A tag always needs its date, because it may have moved and moved back meanwhile.
        """
        known = self._table.get(name)
        is_same = known is not None and known == found and known.headers == found.lasting.headers
        seconds = self.ttl_seconds if found.validator is not None else 0.0
        if known is None or not is_same or abs(found.seen_at - known.seen_at) > seconds:
            await self._save(name, found)

    async def known(self, *names: Name, thorough: bool = False) -> list[Resolution]:
        """Return the resolutions that this node, its containerd and other nodes have for these names, newest first.

        By default, each name gets at most three results: one from this node, one from containerd, and one from a peer.
        With `thorough`, all resolutions that are found are returned.
        """
        known = list(map(self.remembered, names))
        for metadata_source, name in product(self._metadata_sources, names):
            known += await metadata_source.resolutions(name) if thorough else [await metadata_source.resolve(name)]
        return sorted(filter(None, known), key=lambda one: one.seen_at, reverse=True)

    async def last_known(
        self, name: Name, usable: Usable = _always, *, is_here: Usable = _never, thorough: bool = False
    ) -> Resolution | None:
        """Return the last known resolution of a name for use in an outage, however old it is; None if none is `usable`.

        The candidates come from this node, its containerd and other nodes. The newest wins, but versions that are known
        to be complete come first if some node stores the name for the keep list. The complete versions are then the
        keep list's versions, and those for which `is_here` returns True. `is_here` also checks that the client may read
        the version. Several peers are asked if `thorough` is set, or if the first one's version is not usable.
        """
        own = self._table.get(name)
        heard = await self.known(name, thorough=thorough)
        # Ask thoroughly, because one keeper may have missed the newest version.
        kept = await self.known(Name.of_kept(name), thorough=True)
        # A node that knew no other keeper may have taken a login page for the file.
        heard, kept = [
            [one for one in some if not is_page_for(kept, one.media_type, one.validator)] for some in (heard, kept)
        ]
        complete = [one for one in heard if any(map(one.agrees_with, kept)) or await is_here(one)] if kept else []
        for found in (*sorted([*complete, *kept], key=lambda one: one.seen_at, reverse=True), *heard):
            if await usable(found):
                # A kept version must not replace this node's own resolution, which may be newer and may yet become
                # complete.
                may_replace = own is None or not kept
                # Store the result, unless a response from upstream has changed the table meanwhile.
                if may_replace and found != self._table.get(name) == own:
                    await self._save(name, found)
                return found
        return await self.last_known(name, usable, is_here=is_here, thorough=True) if heard and not thorough else None

    async def stat_at_others(self, *keys: ContentKey) -> Stat | None:
        """Return the size and media type that containerd or another node has under one of `keys`, or None."""
        for metadata_source in self._metadata_sources:
            if (stat := await metadata_source.find(keys)) is not None:
                return stat
        return None

    def age_seconds(self, resolution: Resolution) -> float:
        """Return how long ago upstream gave a resolution. Never negative, even if a peer's clock is ahead."""
        return max(0.0, self.clock() - resolution.seen_at)

    async def forget(self, name: Name) -> None:
        """Delete the resolution of a name that upstream does not know any more."""
        await self.expire(name)
        if self._table.forget(name):
            self.listener.withdraw([advertised.name(name.identity)])

    async def expire(self, name: Name) -> None:
        """Drop a name's resolutions from memory, so that the next request resolves the name again.

        The resolution on disk remains, for use in an outage.
        """
        await self._recent.clear(name)

    def _limited(self, reuse: Reuse | None, credential: str | None) -> Reuse:
        reuse = reuse or Reuse(self.ttl_seconds)
        if credential is None:
            return reuse
        return replace(reuse, ttl_seconds=min(reuse.ttl_seconds, self.credential_ttl_seconds))

    def _fresh_seconds(self, found: Resolution, reuse: Reuse) -> float:
        if not _names_a_version(found):
            return 0.0
        return fresh_seconds(found.allowed, reuse, seen_at=found.seen_at, now=self.clock())

    async def _get(self, name: Name, credential: str | None, reuse: Reuse) -> CachedResolution | None:
        recent = await self._recent.get(name, credential)
        return recent if recent is not None and self._fresh_seconds(recent.resolution, reuse) > 0 else None

    async def _put(self, name: Name, credential: str | None, recent: CachedResolution, reuse: Reuse) -> None:
        # A request that accepts no immutable response may replace the resolution for clients that do.
        longest = Reuse(reuse.ttl_seconds, trusts_immutable=reuse.trusts_immutable or credential is None)
        await self._recent.put(name, credential, recent, self._fresh_seconds(recent.resolution, longest))

    async def _note_refusal(self, name: Name, credential: str | None, asked_at: float, *, is_deletion: bool) -> None:
        self._latest[name, credential].advance(asked_at)
        # Otherwise requests without `no-cache` could still reuse the cached resolution.
        await self._recent.drop(name, credential)
        if is_deletion and self._latest[name].advance(asked_at):
            await self._note_deletion(name)

    async def _note_deletion(self, name: Name) -> None:
        if (known := self._table.get(name)) is not None:
            # The record's time also invalidates the earlier versions of clients with a login.
            await self._save(Name.of_deleted(name), replace(known, seen_at=self.clock()))
        await self.forget(name)

    async def _save(self, name: Name, found: Resolution) -> None:
        forgotten = self._table.put(name, found)
        # The table has dropped these names. Expire them, so that their next request stores them again.
        for old in forgotten:
            await self.expire(old)
        self.listener.advertise([advertised.name(name.identity)])
        if forgotten:
            self.listener.withdraw([advertised.name(old.identity) for old in forgotten])
