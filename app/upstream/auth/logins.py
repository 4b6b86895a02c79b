"""Remembers logins at registries, in memory.

The login of a pull must last as long as the pull, but peerd must not keep it afterwards, and cannot tell when a client
has sent its last request. So each login is encrypted with the `Authorization` of the client that it is for, which peerd
has only during that client's requests and their downloads. The nonce in a pull token makes that key unguessable.
"""

import asyncio
import hashlib
import operator
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from cachetools import TLRUCache

LOGINS_MAX = 4096
"""Keys contain names from clients, so their number must be limited."""


@dataclass(frozen=True, slots=True)
class Login:
    """An `Authorization`, the number of the next attempt in case it is refused, and how long to remember it."""

    authorization: str = field(repr=False)
    next_attempt: int
    seconds: float
    began_at: float


@dataclass(frozen=True, slots=True)
class _Encrypted:
    salt: bytes
    authorization: bytes = field(repr=False)
    rest: Login


class LoginMemory:
    """Each `key` belongs to one `client_credential`, which is None for anonymous logins and the node's own."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._logins = TLRUCache[str, _Encrypted](LOGINS_MAX, lambda _key, one, now: now + one.rest.seconds, clock)

    def get(self, key: str, client_credential: str | None) -> Login | None:
        """The login, unless it has expired."""
        if (found := self._logins.get(key)) is None:
            return None
        return replace(found.rest, authorization=_xor(found.authorization, found.salt, client_credential).decode())

    def put(self, key: str, client_credential: str | None, login: Login) -> None:
        """Remember a login for its `seconds`."""
        salt = secrets.token_bytes(16)
        authorization = _xor(login.authorization.encode(), salt, client_credential)
        self._logins[key] = _Encrypted(salt, authorization, replace(login, authorization=""))
        # Otherwise the expired token would stay in memory until the next login.
        asyncio.get_running_loop().call_later(login.seconds + 0.1, self._logins.expire)

    def forget(self, key: str) -> None:
        """Drop a login, if there is one."""
        self._logins.pop(key, None)


def _xor(data: bytes, salt: bytes, secret: str | None) -> bytes:
    """Encrypt or decrypt, with SHAKE256 as the key stream. A serving node does not load `cryptography`."""
    if secret is None:
        return data
    return bytes(map(operator.xor, data, hashlib.shake_256(salt + secret.encode()).digest(len(data))))
