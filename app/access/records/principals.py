"""Computes principals: the hashes by which facts know an identity within a repository or URL.

Facts contain only these hashes, so that no credential is stored or sent to peers. No migration could convert them.
"""

import hashlib
from functools import partial
from typing import Any, Final

from cachetools import LRUCache

from app.access.request import AccessRequest
from app.access.rules.decision import ANONYMOUS, Identity, Principals
from app.access.rules.facts import PUBLIC
from app.content.names import Name
from app.content.pull_token import unwrapped
from app.resolver.fingerprints import Fingerprints
from app.upstream.auth.credentials import Credential
from app.upstream.config import normal_registry

REPOSITORIES_MAX = 4096
"""For how many repositories a node remembers the hashes of its current and previous password."""

_NODE_USER: Final = "node"
TOKEN_USER: Final = "pull"  # noqa: S105 -- not a password
"""The `Verdict.user` of a registry's tokens. They last for one pull, so they should displace only each other."""

PROVIDER_USER: Final = "provider"
"""The `Verdict.user` of a node credential that is no single password, such as a provider. No client can send it."""


def principal_in(scope: Name, fingerprint: str | None, signature: str | None = None) -> str:
    """Return the principal of a credential or a signature within a repository or URL.

    `fingerprint` is a slow hash of the credential, which makes guessing expensive. `signature` is the query of a signed
    URL, and is too long to be guessed.
    """
    return hashlib.sha256(repr((scope.identity, fingerprint, signature)).encode()).hexdigest()[:32]


class PrincipalNames:
    """Computes principals, and remembers those of this node's last two passwords in each repository."""

    def __init__(self, fingerprints: Fingerprints) -> None:
        self._fingerprints = fingerprints
        self._passwords: LRUCache[Name, tuple[str, ...]] = LRUCache(REPOSITORIES_MAX)

    async def of(self, request: AccessRequest[Any], identity: Identity, *, is_accepted: bool = False) -> Principals:
        """Return the principals of an identity for a request.

        `is_accepted` says whether upstream has accepted the credential. Hashing is slow, and clients can make up any
        number of credentials. So unaccepted credentials are hashed in a separate queue, where they do not delay the
        accepted ones.
        """
        scope, parent = request.scope, request.parent
        if identity == ANONYMOUS:
            return Principals(PUBLIC, parent=None if parent is None or parent.may_stay_public else PUBLIC)
        if (credential := identity.credential) is None:
            return Principals(principal_in(scope, None, identity.signature))
        is_accepted = is_accepted or identity.is_node
        fingerprint_at = partial(
            self._fingerprints.of, credential, is_accepted=is_accepted, requester=request.location.requester
        )
        fingerprint = await fingerprint_at(request.location.host)
        presented = principal_in(scope, fingerprint, identity.signature)
        login = _login_of(request, credential, fingerprint)
        if identity.is_own_node_credential:
            former = tuple(one for one in self._passwords.get(scope, ()) if one != presented)[:1]
            self._passwords[scope] = (presented, *former)
            is_provider = request.is_in_registry and Credential.from_basic(identity.secret) is None
            user = PROVIDER_USER if is_provider else _NODE_USER
            return Principals(presented, user, is_node=True, former=former, login=login)
        in_parent = None if parent is None else principal_in(parent.scope, await fingerprint_at(parent.host))
        return Principals(presented, _user_of(request, identity), parent=in_parent, login=login)


def _login_of(request: AccessRequest[Any], credential: str, fingerprint: str) -> tuple[Name, str] | None:
    """Return `Principals.login`. Each user has a scope, so that one user's passwords displace no others."""
    if not request.is_in_registry or (password := Credential.from_basic(credential)) is None:
        return None
    host = normal_registry(request.location.host)
    scope = Name.of_scope(f"login at {host} as {_short_hash(host, password)}")
    return scope, principal_in(scope, fingerprint)


def _user_of(request: AccessRequest[Any], identity: Identity) -> str:
    if (credential := Credential.from_basic(unwrapped(identity.authorization))) is None:
        return TOKEN_USER if request.is_in_registry else ""
    return _short_hash(request.scope.identity, credential)


def _short_hash(salt: str, credential: Credential) -> str:
    """Return a hash of the user name of a password. It is too short to reveal the name, which may be a secret too."""
    return hashlib.sha256(repr((salt, credential.username)).encode()).hexdigest()[:4]
