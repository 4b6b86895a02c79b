"""Finds the scope of the facts that `access_facts` could not place, because 0.8.0 stored only hashes.

Such facts are stored under `UNKNOWN_SCOPE`, where they allow and deny nothing. Once a request names a scope, the hashes
can be computed again, and `app.access` copies the facts that match.
"""

import hashlib
from typing import Final

from app.cache.chunk_cache import ChunkCache
from app.content.key import ContentKey
from app.content.names import Name

UNKNOWN_SCOPE: Final = Name("unknown")

UNKNOWN_HOST: Final = "unknown"
"""The host in a migrated fact about a digest."""

PUBLIC: Final = "anonymous"
"""Today's principal of anonymous requests. Under `UNKNOWN_SCOPE`, it marks content that was public in some scope."""


def anonymous_in(scope: Name) -> str:
    """Return the principal by which 0.8.0 knew the anonymous requests in a scope."""
    return hashlib.sha256(repr((scope.identity, None, None)).encode()).hexdigest()[:32]


def anonymous_denial_in(scope: Name) -> str:
    """Return the principal under which the denial of a scope's anonymous requests is stored."""
    return scope.identity[:32]


def viewers(scope: Name, key: ContentKey, host: str, cache: ChunkCache, *, is_listed: bool) -> set[str]:
    """Return the values of `shown_to` which mean that anonymous requests have got the content `key` in `scope`.

    That the content was public somewhere is enough only if it is tied to this scope: its key is made from a URL, it was
    requested by a URL at this host, or a public image of the repository in containerd lists it (`is_listed`).
    """
    entry = cache.get(key)
    is_by_url = not key.names_digest or (entry is not None and entry.meta.kind == "file" and entry.meta.source == host)
    return {anonymous_in(scope), PUBLIC} if is_by_url or is_listed else {anonymous_in(scope)}
