"""Remembers upstream's latest responses, to tell whether a verdict is still fresh.

The responses are only in memory. They are stored under a keyed hash of the request, so that the cache does not hold
clients' credentials.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from cachetools import FIFOCache

from app.access.request import AccessRequest
from app.access.rules.decision import Identity
from app.content.key import ContentKey
from app.content.keyed_hash import KeyedHash
from app.content.location import FileAtUrl
from app.content.names import Name
from app.content.pull_token import PullToken
from app.content.requester import Requester
from app.errors import LoginDenied, PeerdError, UpstreamDenied

RESULTS_MAX = 16_384

DENIED_PULL_SECONDS, DENIED_SECONDS = 60.0, 2.0
"""How long a denied login is not repeated for the same pull, and outside a pull. New permissions should work soon."""


@dataclass(frozen=True, slots=True)
class Authorized:
    """The result of a successful access check: the content's key, and the size in bytes that upstream reported."""

    key: ContentKey | None
    size: int | None


class CheckCache:
    """The last authorization of each combination of request and identity, and the logins that were denied.

    Beyond `limit` results, the oldest are dropped. Files have a separate limit, so that the many requests of a build do
    not displace the results for images. A pod's request and the same request from a local client are cached separately,
    but a refusal of either ends the authorizations of both.
    """

    def __init__(self, clock: Callable[[], float], limit: int = RESULTS_MAX) -> None:
        self.clock = clock
        self._hash = KeyedHash()
        self._of_files: FIFOCache[bytes, tuple[float, Authorized]] = FIFOCache(limit)
        self._of_registries: FIFOCache[bytes, tuple[float, Authorized]] = FIFOCache(limit)
        self._denied_logins: FIFOCache[bytes, tuple[float, PeerdError]] = FIFOCache(limit)
        self._allowed_at: FIFOCache[tuple[bytes, Requester], float] = FIFOCache(limit)
        self._refused_at: FIFOCache[bytes, float] = FIFOCache(2 * limit)

    def request(self, request: AccessRequest[Any], identity: Identity) -> bytes:
        """Return a hash that identifies the requested content, the requester and the identity."""
        location = request.location
        text = location.url if isinstance(location, FileAtUrl) else str(location)
        return self._key(location.requester.cache_key(type(location).__name__, request.stale_kind, text), identity)

    def pull(self, repository: Name, identity: Identity) -> bytes:
        """Return a hash that is the same for all requests of one identity in one repository."""
        return self._key(repository.identity, identity)

    def get(self, request: AccessRequest[Any], identity: Identity, seconds: float = math.inf) -> Authorized | None:
        """Return the last authorization, unless it is `seconds` old, or upstream has refused the identity since."""
        requested_at, result = self._table(request).get(self.request(request, identity), (-math.inf, None))
        is_current = self.clock() - requested_at < seconds and not self._is_ended(request, identity, requested_at)
        return result if is_current else None

    def is_fresh(self, request: AccessRequest[Any], identity: Identity, seconds: float) -> bool:
        """Return whether the registry has given an identity a manifest of the repository within `seconds`."""
        allowed_at = self._last_allowed(request, identity)
        return self.clock() - allowed_at < seconds and not self._is_ended(request, identity, allowed_at)

    def put(self, request: AccessRequest[Any], identity: Identity, result: Authorized, *, requested_at: float) -> None:
        """Cache the result of an access check that was sent at `requested_at`, on this cache's clock."""
        self._table(request)[self.request(request, identity)] = requested_at, result

    def forget(self, request: AccessRequest[Any], identity: Identity) -> None:
        """End the authorization of one request."""
        self._table(request).pop(self.request(request, identity), None)

    def note_allowed(self, request: AccessRequest[Any], identity: Identity, *, requested_at: float) -> None:
        """Remember that the registry has given an identity a manifest, for `is_fresh`."""
        key = self.pull(request.scope, identity), request.location.requester
        self._allowed_at[key] = max(requested_at, self._allowed_at.get(key, -math.inf))

    def note_refused(self, request: AccessRequest[Any], identity: Identity, error: PeerdError) -> None:
        """End all authorizations that are cached so far for an identity in the scopes of a request."""
        for scope in request.scopes:
            self._refused_at[self.pull(scope, identity)] = self.clock()
        token = PullToken.of(identity.secret)
        if token is not None and isinstance(error, LoginDenied):
            for nonce in (token.nonce, ""):
                self._denied_logins[self._login(request, identity, nonce)] = self.clock(), error
        elif token is None and request.is_in_registry and isinstance(error, UpstreamDenied) and error.status == 401:
            self._denied_logins[self._login(request, identity, "")] = self.clock(), error

    def repeated_denial(self, request: AccessRequest[Any], identity: Identity, seconds: float) -> PeerdError | None:
        """Return a registry's last 401 for an identity in this repository, if another request would only repeat it.

        Registries lock an account or an address after a few failed logins. So a pull's denied login is not repeated for
        that pull, nor for containerd's next attempt at it. Any other 401 lasts for `seconds` at most, or until a pull
        begins.
        """
        if (token := PullToken.of(identity.secret)) is not None:
            nonce, seconds = "" if token.is_retry else token.nonce, DENIED_PULL_SECONDS
        elif request.begins_pull or identity.authorization is not None:
            return None
        else:
            nonce, seconds = "", min(seconds, DENIED_SECONDS)
        denied_at, error = self._denied_logins.get(self._login(request, identity, nonce), (-math.inf, None))
        is_current = max(self.clock() - seconds, self._last_allowed(request, identity)) < denied_at
        return error if is_current else None

    def _login(self, request: AccessRequest[Any], identity: Identity, nonce: str) -> bytes:
        return self._key(request.location.requester.cache_key("login", request.scope.identity, nonce), identity)

    def _last_allowed(self, request: AccessRequest[Any], identity: Identity) -> float:
        return self._allowed_at.get((self.pull(request.scope, identity), request.location.requester), -math.inf)

    def _is_ended(self, request: AccessRequest[Any], identity: Identity, at: float) -> bool:
        return any(at < self._refused_at.get(self.pull(scope, identity), -math.inf) for scope in request.scopes)

    def _table(self, request: AccessRequest[Any]) -> FIFOCache[bytes, tuple[float, Authorized]]:
        return self._of_registries if request.is_in_registry else self._of_files

    def _key(self, what: object, identity: Identity) -> bytes:
        return self._hash.of(repr((what, identity.credential, identity.signature, identity.is_node)))
