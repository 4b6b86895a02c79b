"""Remembers where redirects ended. Keeps only a keyed hash of a client's credential.

Registries with a separate blob store redirect each request to a signed URL. A blob of a thousand chunks should not need
a thousand of these redirects. Signatures expire and servers fail, so a remembered location is only tried first, and
only for bytes. If that fails, or for the current version of a file, the request starts at the client's own URL.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass

from cachetools import LRUCache, TTLCache

from app.content.keyed_hash import KeyedHash
from app.content.location import FileAtUrl, Location, ManifestInRegistry, Requested
from app.upstream.config import normal_registry, normal_repository
from app.upstream.messages import Hop
from app.upstream.policy.url import UpstreamUrl

_REMEMBERED_SECONDS = 240.0
# Longer than signatures are valid (Docker Hub and Azure's registries: 20 minutes, ghcr.io: 5), because an expired URL
# costs one request. A client's token often expires sooner, and then the registry would refuse the rest of a layer.
_REDIRECT_REMEMBERED_SECONDS = 3600.0
# How long no more ranges are requested after a response with the whole content. Pull-through caches (Harbor,
# distribution) send ranges only of what they have, and otherwise each request makes them fetch all of it.
_NO_RANGES_SECONDS = 60.0
# Maximum number of remembered locations.
_LOCATIONS_MAX = 4096
_HASH = KeyedHash()


def request_hash(location: Requested) -> bytes:
    """A keyed hash of a location and its `Authorization`. It includes a URL's query, which may contain a signature."""
    if isinstance(location, FileAtUrl):
        place = ["file", location.url]
    else:
        what = f"manifest {location.reference}" if isinstance(location, ManifestInRegistry) else str(location.digest)
        place = [what, normal_registry(location.registry), normal_repository(location.registry, location.repository)]
    # JSON, so that different lists never give the same text.
    return _HASH.of(json.dumps([*place, location.authorization]))


@dataclass(frozen=True, slots=True)
class _RedirectEnd:
    """The end of a redirect.

    Attributes:
        hop: its URL, and a credential unless it is the client's.
        needs_client_credential: whether to add the client's credential, which is taken from each request and never
            stored.
        sent_range: whether it sent a range of this content.
        until: when to follow the redirects again.
    """

    hop: Hop
    needs_client_credential: bool
    sent_range: bool
    until: float


class Locations:
    """The ends of redirects, by content and credential."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._ends: LRUCache[bytes, _RedirectEnd] = LRUCache(_LOCATIONS_MAX)
        self._without_ranges: TTLCache[bytes, None] = TTLCache(_LOCATIONS_MAX, _NO_RANGES_SECONDS, clock)

    def remembered(self, location: Location) -> Hop | None:
        """Where this content was found recently with the same credential, so that a request can skip the redirects."""
        end = self._ends.get(request_hash(location))
        if end is None or self._clock() >= end.until:
            return None
        return Hop(end.hop.url, location.authorization) if end.needs_client_credential else end.hop

    def sent_range(self, location: Location) -> bool:
        """Whether the last request that followed the redirects got a range of this content."""
        end = self._ends.get(request_hash(location))
        return end is not None and end.sent_range

    def ignores_ranges(self, location: Location) -> bool:
        """Whether a request for a range of this content would get all of it."""
        return bool(self._without_ranges) and request_hash(location) in self._without_ranges

    def forget(self, location: Location, *, ignores_ranges: bool = False) -> None:
        """Forget a location that failed. `ignores_ranges`: whether the response had no range."""
        key = request_hash(location)
        self._ends.pop(key, None)
        self._without_ranges.pop(key, None)
        if ignores_ranges:
            self._without_ranges[key] = None

    def remember(self, location: Location, first: UpstreamUrl, last: Hop, status: int) -> None:
        """Record that a request for `location` began at `first`, and that `last` answered it with `status`."""
        self.forget(location)
        # A server may redirect to itself to balance load, and a retry must be able to reach another replica.
        if status not in (200, 206) or (last.url != first and last.url.origin == first.origin):
            return
        is_clients = last.authorization is not None and location.authorization is not None
        if is_clients and last.authorization != location.authorization:
            return  # This token was obtained with the client's credential, so it must not be kept either.
        until = self._clock() + (_REMEMBERED_SECONDS if last.url == first else _REDIRECT_REMEMBERED_SECONDS)
        hop = Hop(last.url) if is_clients else last
        self._ends[request_hash(location)] = _RedirectEnd(hop, is_clients, status == 206, until)
