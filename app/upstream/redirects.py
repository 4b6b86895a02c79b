"""Follows redirects, logs in on the way, and remembers the URLs at which the redirects ended.

Registries with a separate blob store redirect each request to a signed URL. A blob of a thousand chunks should not need
a thousand of these redirects, so the final URL is remembered, by a keyed hash of the content's location and the
client's credential. Signatures expire and servers fail, so if a download from the remembered URL fails, it starts again
at the original URL. A request for the size and current version of a file does not use the remembered URL.

Short requests and file transfers both use `ask`, so redirects are followed in one place only: a limited number of
times, with the guard checking each target, and never with a credential for another origin.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

from cachetools import LRUCache, TTLCache

from app.content.file_headers import Fields
from app.content.keyed_hash import KeyedHash
from app.content.location import FileAtUrl, Location
from app.errors import UpstreamUnavailable
from app.upstream.config import normal_registry, normal_repository
from app.upstream.messages import Hop, Send, UpstreamResponse
from app.upstream.policy.guard import Guard
from app.upstream.policy.url import UpstreamUrl
from app.upstream.retry import RetryBudget

_REMEMBERED_SECONDS = 240.0
# How long the target of a redirect is remembered. This is longer than signatures are valid (Docker Hub and Azure's
# registries: 20 minutes, ghcr.io: 5), because trying an expired URL costs only one request. A client's token often
# expires before the signature, and the registry would then deny the request for the rest of a layer.
_REDIRECT_REMEMBERED_SECONDS = 3600.0
# How long no ranges are requested after upstream has responded to a range request with the whole content. Pull-through
# caches (Harbor, distribution) send ranges only of content that they have cached. Until then, each request makes them
# fetch the whole content.
_NO_RANGES_SECONDS = 60.0
# Maximum number of remembered locations.
_LOCATIONS_MAX = 4096
_HASH = KeyedHash()

# Statuses that mean "send the same request there" (RFC 9110, section 15.4). 300 has no single target, and 304 and 305
# are not redirects.
_REDIRECTS = frozenset({301, 302, 303, 307, 308})
# As in browsers (WHATWG Fetch, "HTTP-redirect fetch"). Go stops after 10, curl after 50.
_REDIRECTS_MAX = 20
LogIn = Callable[[Hop, UpstreamResponse], Awaitable[str | None]]
"""Returns the `Authorization` to send next to a host that has responded 401 or 403; None if nothing is left to try."""


async def ask(
    hop: Hop, send: Send, *, guard: Guard, budget: RetryBudget, log_in: LogIn | None = None, by_registry: bool = False
) -> tuple[Hop, UpstreamResponse]:
    """Send a request to `hop` with `send`, and follow redirects. Return the last hop and its response.

    `budget` decides how long to wait for a busy upstream. `log_in` supplies another `Authorization` after a 401 or 403;
    without it, such a response is returned. `by_registry` says that the request is for a registry's API, which may be
    allowed to redirect to a private host.

    Raises:
        UpstreamForbidden: the guard forbids the target of a redirect.
        UpstreamUnavailable: upstream cannot be reached, stays busy, or redirects too often.
    """
    first = hop.url
    redirects = 0
    while redirects <= _REDIRECTS_MAX:
        response = await budget.send(hop, send)
        if log_in is not None and response.status in (401, 403):
            authorization = await log_in(hop, response)
            if authorization is None:
                return hop, response
            # Restart at the first URL of this host: it may have redirected to a login page because the credential was
            # missing.
            hop = Hop(first if hop.url.origin == first.origin else hop.url, authorization)
            continue
        location = response.headers.get("Location")
        if response.status not in _REDIRECTS or not location:
            return hop, response
        hop = hop.redirected(guard.redirected(hop.url, location, by_registry=by_registry))
        redirects += 1
    raise UpstreamUnavailable(f"{hop.url.origin} redirects more than {_REDIRECTS_MAX} times")


def headers_of(location: FileAtUrl) -> Fields:
    """Return the client's headers that go to upstream.

    Names are capitalized like those of peerd's default headers (`User-Agent`), so that they override the defaults.
    """
    version = () if location.azure_version is None else (("x-ms-version", location.azure_version),)
    return *version, *((name.title(), value) for name, value in location.headers)


def request_hash(location: Location) -> bytes:
    """Return a keyed hash of a location and its credentials, for use as a cache key.

    A URL is hashed together with its query, because a signature in the query is a credential too.
    """
    if isinstance(location, FileAtUrl):
        fields = ["file", location.url, *map(": ".join, location.headers)]
    else:
        repository = normal_repository(location.registry, location.repository)
        fields = [str(location.digest), normal_registry(location.registry), repository, str(location.as_node)]
    return _HASH.of(location.requester.cache_key(*fields, location.authorization))


@dataclass(frozen=True, slots=True)
class _RedirectEnd:
    """The last request in a chain of redirects, which is the request that received the content.

    Attributes:
        hop: the request's URL and `Authorization`. The client's own credential is left out.
        needs_client_credential: whether to add the client's credential, which is taken from each request and never
            stored.
        client_headers: the names of the client's other headers to add. Their values are not stored either.
        sent_range: whether the response had status 206.
        until: the time after which the redirects are followed again.
    """

    hop: Hop
    needs_client_credential: bool
    client_headers: frozenset[str]
    sent_range: bool
    until: float


class RedirectCache:
    """Remembers where redirects ended, and which upstreams ignored `Range`, for each content and credential."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._ends: LRUCache[bytes, _RedirectEnd] = LRUCache(_LOCATIONS_MAX)
        self._without_ranges: TTLCache[bytes, None] = TTLCache(_LOCATIONS_MAX, _NO_RANGES_SECONDS, clock)

    def remembered(self, location: Location) -> Hop | None:
        """Return the URL and `Authorization` (a `Hop`) at which the redirects for this content recently ended.

        A request to that hop skips the redirects. Returns None if no hop is remembered for this content and credential.
        """
        end = self._ends.get(request_hash(location))
        if end is None or self._clock() >= end.until:
            return None
        url = end.hop.url
        if end.client_headers and isinstance(location, FileAtUrl):
            url = replace(url, headers=tuple(one for one in headers_of(location) if one[0] in end.client_headers))
        return Hop(url, location.authorization if end.needs_client_credential else end.hop.authorization)

    def sent_range(self, location: Location) -> bool:
        """Return whether the remembered redirects for this content ended in a response with a range (status 206)."""
        end = self._ends.get(request_hash(location))
        return end is not None and end.sent_range

    def ignores_ranges(self, location: Location) -> bool:
        """Return whether upstream has recently ignored or rejected a `Range` header for this content."""
        return bool(self._without_ranges) and request_hash(location) in self._without_ranges

    def forget(self, location: Location, *, ignores_ranges: bool = False) -> None:
        """Forget where the redirects for `location` ended, for example because a request there has failed.

        With `ignores_ranges`, also remember for a while that upstream sends no ranges of this content.
        """
        key = request_hash(location)
        self._ends.pop(key, None)
        self._without_ranges.pop(key, None)
        if ignores_ranges:
            self._without_ranges[key] = None

    def remember(self, location: Location, first: UpstreamUrl, last: Hop, status: int) -> None:
        """Record that a request for `location` began at `first`, and ended at `last` with `status`."""
        self.forget(location)
        # A redirect within one origin is not remembered. It may serve to balance load, and a retry must be able to
        # reach another server behind that origin.
        if status not in (200, 206) or (last.url != first and last.url.origin == first.origin):
            return
        is_clients = last.authorization is not None and location.authorization is not None
        if is_clients and last.authorization != location.authorization:
            return  # This token was obtained with the client's credential, so it must not be stored either.
        until = self._clock() + (_REMEMBERED_SECONDS if last.url == first else _REDIRECT_REMEMBERED_SECONDS)
        names = frozenset(name for name, _ in last.url.headers if isinstance(location, FileAtUrl))
        hop = Hop(replace(last.url, headers=()) if names else last.url, None if is_clients else last.authorization)
        self._ends[request_hash(location)] = _RedirectEnd(hop, is_clients, names, status == 206, until)
