"""Computes *fingerprints*: hashes of credentials that are the same on all nodes and after a restart.

Fingerprints are stored and exchanged, and a credential may be a weak password. So they are salted and slow to compute,
like the hashes in /etc/shadow.

The stored facts about access contain fingerprints, which no migration could convert. So with another salt or function,
all grants and denials would be lost (docs/development/design.md, Formats).
"""

import asyncio
import hashlib
from collections import defaultdict

from cachetools import LRUCache

from app.content.keyed_hash import KeyedHash
from app.content.requester import Requester

ITERATIONS = 100_000
"""The number of iterations of PBKDF2-HMAC-SHA256. It makes guessing a credential slow: one fingerprint takes some tens
of milliseconds. Changing the number would invalidate the stored fingerprints."""

REMEMBERED_MAX = 4096


class Fingerprints:
    """Computes fingerprints in threads, and remembers the latest ones."""

    def __init__(self) -> None:
        self._hash = KeyedHash()
        self._known: LRUCache[bytes, str] = LRUCache(REMEMBERED_MAX)
        self._queues: defaultdict[tuple[bool, Requester], asyncio.Lock] = defaultdict(asyncio.Lock)

    async def of(self, secret: str, host: str, requester: Requester, *, is_accepted: bool = True) -> str:
        """Return the fingerprint, in hexadecimal, of a secret that is presented to `host`.

        Fingerprints are slow to compute, so a client could delay others by sending many made-up secrets. Secrets that
        upstream has not accepted (`is_accepted` is False) therefore wait in a separate queue. Pods have separate queues
        too, because for a public file upstream accepts even a made-up secret.
        """
        key = self._hash.of(f"{host} {secret}")
        if key not in self._known:
            async with self._queues[is_accepted, requester]:
                if key not in self._known:
                    self._known[key] = await asyncio.to_thread(_stretched, secret, host)
        return self._known[key]


def _stretched(secret: str, host: str) -> str:
    return hashlib.pbkdf2_hmac("sha256", secret.encode(), f"peerd {host.lower()}".encode(), ITERATIONS).hex()
