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

_NODE: Final = "node"

_EXTENTS: Final = {"CONTENT": "refused", "CONTENT_UNLESS_DELETED": "missing"}
"""How 0.8.0 told apart the refusals of one blob or manifest, each with today's outcome."""


def anonymous_in(scope: Name) -> str:
    """Return the principal by which 0.8.0 knew the anonymous requests in a scope."""
    return hashlib.sha256(repr((scope.identity, None, None)).encode()).hexdigest()[:32]


def former_name(scope: Name, principal: str) -> str:
    """Return the name under which the verdicts on a principal of `scope` are stored in `UNKNOWN_SCOPE`."""
    return {PUBLIC: f"closed-{scope.identity[:32]}", _NODE: f"node-{scope.identity[:32]}"}.get(principal, principal)


def refusals(name: str, key: str) -> dict[str, str]:
    """Return the marks which say that the principal with this former name was refused one content, and their outcomes.

    Such a mark looks like a denied principal, and is stored as one in `UNKNOWN_SCOPE`.
    """
    return {
        hashlib.sha256(f"{name} {extent} {key}".encode()).hexdigest()[:32]: outcome
        for extent, outcome in _EXTENTS.items()
    }


def with_scope(shown_to: str, scope_id: str) -> str:
    """Return the `shown_to` in `UNKNOWN_SCOPE` of a fact for which only the start of its scope's ID is known."""
    return f"{shown_to} in {scope_id[:32]}"


def viewers(scope: Name, key: ContentKey, host: str, cache: ChunkCache, *, is_listed: bool) -> dict[str, str]:
    """Map each `shown_to` which means that the content `key` is in `scope` to its value in that scope.

    That the content was public somewhere is enough only if it is tied to this scope: its key is made from a URL, it was
    requested by a URL at this host, or a public image of the repository in containerd lists it (`is_listed`).
    """
    entry = cache.get(key)
    is_by_url = not key.names_digest or (entry is not None and entry.meta.kind == "file" and entry.meta.source == host)
    public = (anonymous_in(scope), PUBLIC) if is_by_url or is_listed else (anonymous_in(scope),)
    others = {with_scope(one, scope.identity): one for one in ("credential", "import", "sent")}
    return dict.fromkeys(public, PUBLIC) | others
