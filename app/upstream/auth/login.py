"""Logins during one request and its redirects.

This module decides which host gets which credential. The first host gets the client's or the node's, as the caller
says. The target of a redirect never gets another host's credential. It gets the node's credential for exactly that
host only if a pull from a registry is redirected to a blob or manifest there, and otherwise an anonymous token: any
server can redirect to any path, and the client receives the response.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass

from app.upstream.auth.challenge import Challenge, challenges
from app.upstream.auth.token import LoginScope, Tokens
from app.upstream.messages import Answer, Hop
from app.upstream.policy.guard import Guard
from app.upstream.policy.url import Origin, UpstreamUrl
from app.upstream.retry import RetryBudget

# distribution-spec, "Pull". No segment has an escape or begins with a dot, so a server cannot take it for another path.
_PULL = re.compile(r"/v2(?:/\w[\w.-]*)+/(?:blobs|manifests)/\w[\w.:-]*(?:\?.*)?", re.ASCII)


@dataclass(slots=True)
class _Host:
    """One host of the request: its latest challenges, and the number of logins tried."""

    offered: Sequence[Challenge] = ()
    attempts: int = 0


class LogIns:
    """Handles 401 and 403 for one request and its redirects; a `LogIn` for `exchange.ask`.

    Args:
        scope: the scope of logins at the first host; None if the client must answer its challenge itself.
        first: the first host.

    Attributes:
        challenge: the first `WWW-Authenticate` of the first host; None if there was none.
    """

    def __init__(
        self, tokens: Tokens, guard: Guard, budget: RetryBudget, *, first: Origin, scope: LoginScope | None
    ) -> None:
        self._tokens = tokens
        self._guard = guard
        self._budget = budget
        self._scope = scope
        self._first = first
        self._hosts: dict[Origin, _Host] = {}
        self.challenge: str | None = None

    async def __call__(self, hop: Hop, refusal: Answer) -> str | None:
        """The `Authorization` to send next to `hop`; None if there is nothing more to try.

        Raises the same errors as `Tokens.login`.
        """
        origin = hop.url.origin
        if origin == self._first:
            self.challenge = self.challenge or refusal.headers.get("WWW-Authenticate")
        scope = self._scope if origin == self._first else self._redirected(hop.url)
        host = self._hosts.setdefault(origin, _Host())
        # A 403 after a login has no challenge, but another credential may have the missing permission. If a remembered
        # password is refused, look for another one: ECR answers 403 to an expired password. A remembered token is kept,
        # because a 403 may apply to a single image.
        challenge = refusal.headers.get("WWW-Authenticate")
        remembered = [one for one in challenges(hop.authorization) if one.scheme == "basic"]
        host.offered = challenges(challenge) or host.offered or remembered
        if scope is None or not host.offered:
            return None
        login = await self._tokens.login(scope, host.offered, hop.authorization, host.attempts, self._budget)
        if login is None:
            return None
        host.attempts = login.next_attempt
        return login.authorization

    def _redirected(self, url: UpstreamUrl) -> LoginScope:
        # Without TLS, send credentials only to hosts that options name, because any server can redirect to any host.
        is_unencrypted = url.origin.scheme != "https" and not self._guard.is_listed(url)
        is_pull = self._scope is not None and not self._scope.client_only and _PULL.fullmatch(url.target) is not None
        return LoginScope(None, url, url.repository, client_only=is_unencrypted or not is_pull)
