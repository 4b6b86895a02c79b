"""Remembers where redirects ended. Keeps only a keyed hash of a client's credential.

Registries with a separate blob store redirect each request to a signed URL. A blob of a thousand chunks should not need a thousand of these
redirects. Signatures expire and servers fail, so a remembered location is only tried first, and only for bytes. If that fails, or for the
current version of a file, the request starts at the client's own URL.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Self

from app.content.location import Location
from app.upstream.auth import Seal
from app.upstream.messages import Answer, Hop
from app.upstream.policy import UpstreamUrl

_REMEMBERED_SECONDS = 240.0
# Longer than signatures are valid (Docker Hub and Azure's registries: 20 minutes, ghcr.io: 5), because an expired URL costs one request. A client's
# token often expires sooner, and then the registry would refuse the rest of a layer.
_REDIRECT_REMEMBERED_SECONDS = 3600.0
# How long no more ranges are requested after a response with the whole content. Pull-through caches (Harbor, distribution) send ranges only of
# what they have, and otherwise each request makes them fetch all of it.
_NO_RANGES_SECONDS = 60.0
# Maximum number of remembered locations.
_LOCATIONS_MAX = 4096

AskAtOrigin = Callable[[], Awaitable[tuple[Hop, Answer]]]


@dataclass(frozen=True, slots=True)
class _RedirectEnd:
    """The end of a redirect.

    Attributes:
        hop: its URL, and a credential unless it is the client's.
        needs_client_credential: whether to add the client's credential, which is taken from each request and never stored.
        sent_range: whether it sent a range of this content.
    """

    hop: Hop
    needs_client_credential: bool
    sent_range: bool

    @classmethod
    def of(cls, location: Location, hop: Hop, *, sent_range: bool) -> Self | None:
        """The end to remember; None if its credential was obtained with the client's, because then it must not be kept either."""
        if hop.authorization is None or location.authorization is None:
            return cls(hop, needs_client_credential=False, sent_range=sent_range)
        if hop.authorization == location.authorization:
            return cls(Hop(hop.url), needs_client_credential=True, sent_range=sent_range)
        return None


class Locations:
    """The ends of redirects, by content and credential."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._seal = Seal()
        self._ends: dict[bytes, tuple[_RedirectEnd, float]] = {}
        self._without_ranges: dict[bytes, float] = {}

    def remembered(self, location: Location) -> Hop | None:
        """Where bytes of this content were found recently with the same credential, so that the next request can skip the redirects."""
        end, until = self._ends.get(self._seal.of(location), (None, 0.0))
        if end is None or self._clock() >= until:
            return None
        return Hop(end.hop.url, location.authorization) if end.needs_client_credential else end.hop

    def sent_range(self, location: Location) -> bool:
        """Whether the last request that followed the redirects got a range of this content."""
        end, _ = self._ends.get(self._seal.of(location), (None, 0.0))
        return end is not None and end.sent_range

    def ignores_ranges(self, location: Location) -> bool:
        """Whether a request for a range of this content would get all of it."""
        if not self._without_ranges:
            return False
        return self._clock() < self._without_ranges.get(self._seal.of(location), 0.0)

    def forget(self, location: Location, *, ignores_ranges: bool = False) -> None:
        """Forget a location that failed. `ignores_ranges`: whether the response had no range."""
        seal, now = self._seal.of(location), self._clock()
        self._ends.pop(seal, None)
        self._without_ranges.pop(seal, None)
        if ignores_ranges:
            self._without_ranges = {known: until for known, until in self._without_ranges.items() if now < until}
            self._without_ranges[seal] = now + _NO_RANGES_SECONDS

    def _remember(self, location: Location, origin: UpstreamUrl, hop: Hop, answer: Answer) -> None:
        """Remember a location, unless a server redirects to itself: it may do so to balance load, and a retry must be able to reach another replica."""
        self.forget(location)
        end = _RedirectEnd.of(location, hop, sent_range=answer.status == 206)
        if end and answer.status in (200, 206) and (hop.url == origin or hop.url.origin != origin.origin):
            seconds = _REMEMBERED_SECONDS if hop.url == origin else _REDIRECT_REMEMBERED_SECONDS
            self._ends[self._seal.of(location)] = end, self._clock() + seconds
            if len(self._ends) > _LOCATIONS_MAX:
                del self._ends[next(iter(self._ends))]

    async def ask(self, location: Location, origin: UpstreamUrl, at_origin: AskAtOrigin) -> Answer:
        """Request `location` with `at_origin`, which starts at `origin`, and remember where the redirects end."""
        hop, answer = await at_origin()
        self._remember(location, origin, hop, answer)
        return answer
