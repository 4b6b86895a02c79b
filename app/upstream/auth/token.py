"""Logins at registries, and their bearer tokens.

This module exchanges a challenge and a credential for the value of an `Authorization` header (distribution, "Token
Authentication Specification" and "OAuth2 Token Authentication"), and remembers that value.

A credential is sent to its registry and to the token server that this registry names in its challenge, as in
containers/image, containerd and Docker. Logins at token servers need this, and the registry, which gets the password
anyway, is trusted to name the right server. But if the registry uses TLS, the credential is never sent to a token
server without TLS.

containerd logs in to peerd with its pull secret, and gets a `PullToken`, which contains that secret. peerd then uses
the secret at the registry as containerd would: only after a challenge, only at the token server if there is one, and
for one login per pull. The registry's token is used until it expires, but only for that pull. So if the secret is
revoked, the next pull fails. A request that begins a pull gets a new token even without a secret (`LoginMode.is_new`).

`LogIns` decides which host gets which credential:

* The first host gets the one identity that the caller has chosen: the client's credential, the node's, or none.
* If a request with the node credential is redirected to a blob or manifest URL on another host, that host gets the node
  credential that is configured for that same host.
* At any other target of a redirect, peerd logs in anonymously. Otherwise a malicious server could redirect to a private
  path, and peerd would read that path with the node credential.
"""

import asyncio
import re
import secrets
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any
from urllib.parse import quote, urlencode

from cachetools import TLRUCache, TTLCache

from app.concurrency.single_flight import SingleFlight
from app.content.json_text import parsed
from app.content.keyed_hash import KeyedHash
from app.content.location import Login as LoginMode
from app.content.login_pages import is_html
from app.content.pull_token import PullToken, unwrapped
from app.errors import (
    LoginWanted,
    PageInsteadOfToken,
    UpstreamBlocked,
    UpstreamDenied,
    UpstreamDown,
    UpstreamForbidden,
    UpstreamUnavailable,
)
from app.upstream.auth.challenge import Challenge, challenges
from app.upstream.auth.credentials import Credential, CredentialFile
from app.upstream.firewalls import is_token_server_blocked, is_unmarked
from app.upstream.messages import Hop, UpstreamResponse, blocked_text, failure
from app.upstream.policy.guard import Guard
from app.upstream.policy.url import Origin, UpstreamUrl
from app.upstream.redirects import ask
from app.upstream.retry import RetryBudget
from app.upstream.transport.async_client import ControlClient

# The lifetime of a token without `expires_in`. The specification says: "If omitted, this defaults to 60 seconds".
_EXPIRES_SECONDS = 60.0
# Tokens are dropped this long before they expire, because clocks differ and requests take time.
_MARGIN_SECONDS_MAX = 10.0
# Maximum time to use a token, even if it is valid for a year, so that revoked permissions take effect.
_EXPIRES_SECONDS_MAX = 3600.0
_BASIC_SECONDS = 300.0
THIS_PROCESS = secrets.token_hex()
# Maximum time to use a token that was obtained with a client's password, unless the password came in a pull token.
# Without a pull token, the client's pulls cannot be told apart, so a new pull could otherwise use the token long after
# the password was revoked.
_PASSWORD_TOKEN_SECONDS_MAX = 60.0
# How long a registry's challenge is remembered. Each pull logs in anew, and need not be told again where.
_CHALLENGE_SECONDS = 60.0
# containerd logs in twice in a pull: for the tag, and for the content. The second pull token takes over the first one's
# login, if it is not older than this.
_SAME_PULL_SECONDS = 10.0
# Maximum number of remembered logins. It must be limited, because their keys contain names that clients choose.
_LOGINS_MAX = 4096
_TOKEN_BYTES_MAX = 256 * 1024
# Maximum number of threads that look up credentials, which takes seconds if a credential helper hangs. They come from
# asyncio's default pool, which other work needs too, and which may have only five threads.
_LOOKUPS_MAX = 2
# Matches the path of a blob or manifest (distribution-spec, "Pull"). No segment may have an escape or begin with a dot,
# so that a server cannot interpret it as another path.
_PULL = re.compile(r"/v2(?:/\w[\w.-]*)+/(?:blobs|manifests)/\w[\w.:-]*(?:\?.*)?", re.ASCII)
# The statuses with which a token server responds to a GET if it accepts only OAuth2's POST requests.
_MAY_NEED_POST = (400, 404, 405)
_FORM = {"Content-Type": "application/x-www-form-urlencoded"}
_URL = re.compile(r"([a-z][a-z0-9+.-]*:/)?/", re.IGNORECASE)

_SendForToken = Callable[..., Awaitable[UpstreamResponse]]


@dataclass(frozen=True, slots=True)
class LoginScope:
    """What a login is for: the host, the repository and the credential.

    Attributes:
        registry: the registry's name as clients write it; None for the target of a redirect.
        url: the requested URL.
        repository: the repository's name as clients write it; empty for a login without a scope.
        client_credential: the client's own `Authorization`, if the request is sent with it.
        as_node: whether the request is sent with the node credential. Without either, it is anonymous.
        is_mirror: whether `url` is at a mirror, and not at the registry itself.
        provided: the node's passwords from the kubelet's credential providers. They are tried after the entries of
            `--registry-auth`.
    """

    registry: str | None
    url: UpstreamUrl
    repository: str
    client_credential: str | None = None
    as_node: bool = False
    provided: tuple[Credential, ...] = ()
    login: LoginMode = field(default_factory=LoginMode)
    is_mirror: bool = False

    @property
    def pull_token(self) -> PullToken | None:
        """`client_credential` as a `PullToken`, or None if it is another kind of credential.

        A pull token is a bearer token that peerd issues to containerd, and that contains containerd's pull secret.
        peerd logs in at upstream with that secret, and never forwards the pull token.
        """
        return PullToken.of(self.client_credential)


@dataclass(frozen=True, slots=True)
class Login:
    """The result of a login.

    Attributes:
        authorization: the value of `Authorization` to send.
        next_attempt: the `attempt` to pass to `Tokens.login` if the host rejects `authorization`, so that the next
            credential or challenge is tried.
        seconds: how long to remember the login.
        began_at: when the login began, by the clock of `Tokens`.
    """

    authorization: str = field(repr=False)
    next_attempt: int
    seconds: float
    began_at: float


class Tokens:
    """Logs in to registries, and remembers their tokens."""

    def __init__(
        self, client: ControlClient, guard: Guard, credentials: CredentialFile, clock: Callable[[], float]
    ) -> None:
        self._client = client
        self._guard = guard
        self._credentials = credentials
        self._logins = TLRUCache[str, Login](_LOGINS_MAX, lambda _key, login, now: now + login.seconds, clock)
        self._clock = clock
        self._challenges = TTLCache[str, str](_LOGINS_MAX, _CHALLENGE_SECONDS, clock)
        self._in_flight: SingleFlight[str, Login | None] = SingleFlight()
        self._hash = KeyedHash()
        self._lookups = asyncio.Semaphore(_LOOKUPS_MAX)

    @property
    def has_credentials(self) -> bool:
        """Whether `--registry-auth` is set on this node."""
        return not self._credentials.is_absent

    def key(self, scope: LoginScope) -> str:
        """Return the key under which the login for `scope` is remembered. The credential in the key is hashed."""
        default = "node" if self.has_credentials and scope.as_node else "anonymous"
        if scope.provided:
            default += self._hash.of(" ".join(one.basic for one in scope.provided)).hex()
        own = self._hash.of(scope.client_credential).hex() if scope.client_credential else default
        return scope.url.requester.cache_key(scope.url.origin, scope.registry, scope.repository, own)

    def first_authorization(self, scope: LoginScope) -> str | None:
        """Return the `Authorization` to send before any challenge, or None to send none.

        The result is the remembered login, if there is one that may be reused. Otherwise it is the client's credential,
        unless that is a `PullToken`, which only peerd understands.
        """
        if (login := self._remembered(scope)) is not None:
            return login.authorization
        return None if scope.pull_token else scope.client_credential

    def _remembered(self, scope: LoginScope) -> Login | None:
        if scope.login.is_new or scope.login.stops_at_challenge:
            return None
        if (key := self.key(scope)) not in self._logins and scope.pull_token is not None:
            latest = self._logins.get(self._key_of_latest(scope))
            if latest is not None and (age := self._clock() - latest.began_at) < _SAME_PULL_SECONDS:
                self._remember(key, replace(latest, seconds=latest.seconds - age))
        return self._young(key, scope)

    def _young(self, key: str, scope: LoginScope) -> Login | None:
        login = self._logins.get(key)
        return login if login and self._clock() - login.began_at < scope.login.age_seconds_max else None

    def _remember(self, key: str, login: Login) -> None:
        self._logins[key] = login
        # Otherwise the expired token would stay in memory until the next login.
        asyncio.get_running_loop().call_later(login.seconds + 0.1, self._logins.expire)

    def _key_of_latest(self, scope: LoginScope) -> str:
        return f"latest {self.key(replace(scope, client_credential=unwrapped(scope.client_credential)))}"

    def _key_of_challenge(self, scope: LoginScope) -> str:
        # With the path, because a host may have the repository in several projects, each with its own challenge.
        anonymous = replace(scope, client_credential=None, as_node=False, provided=())
        return f"{self.key(anonymous)} {scope.url.target.rsplit('/', 2)[0]}"

    def age_seconds(self, scope: LoginScope) -> float:
        """Return the age of the remembered login that a request would use; 0 if it would log in."""
        login = self._remembered(scope)
        return self._clock() - login.began_at if login else 0.0

    def known_challenge(self, scope: LoginScope) -> str | None:
        """Return the challenge that the registry has recently sent, if a login need not wait for a new one.

        A password is sent unasked only for a new login with the node credential.
        """
        challenge = None if scope.url.headers else self._challenges.get(self._key_of_challenge(scope))
        return challenge if token_server(challenge) or (scope.login.is_for_verdict and scope.as_node) else None

    def note_challenge(self, scope: LoginScope, challenge: str) -> None:
        """Remember the challenge that the registry has sent in response to a request without `Authorization`."""
        if not scope.url.headers:
            self._challenges[self._key_of_challenge(scope)] = challenge

    def forget(self, scope: LoginScope) -> None:
        """Let the next request log in again."""
        self._logins.pop(self.key(scope), None)

    async def login(
        self, scope: LoginScope, offered: Sequence[Challenge], refused: str | None, attempt: int, budget: RetryBudget
    ) -> Login | None:
        """Log in with one of the challenges in `offered`, after the host has rejected the `Authorization` `refused`.

        Each combination of a credential and a challenge is an attempt. Attempts are numbered from 0, and those before
        `attempt` are skipped. Returns None if there is nothing more to try.

        Raises:
            UpstreamForbidden: the guard forbids requests to the token server.
            UpstreamUnavailable: the token server cannot be reached, or its response is invalid.
            UpstreamDenied: the token server rejects all credentials.
        """
        key = self.key(scope)

        async def replace_login() -> Login | None:
            known = None if scope.login.is_new and not attempt else self._young(key, scope)
            if known is not None and known.authorization != refused and known.next_attempt > attempt:
                return known
            keys = [key, *([self._key_of_latest(scope)] if scope.pull_token else [])]
            # Running pulls still need a token that was not refused, in case this login fails.
            for one in keys if known is not None and known.authorization == refused else keys[1:]:
                self._logins.pop(one, None)
            if login := await self._log_in(scope, offered, refused, attempt, budget):
                for one in keys:
                    self._remember(one, login)
            return login

        if scope.login.is_new:  # A login that is in progress may have got its token before this pull began.
            return await replace_login()
        # Concurrent logins share one call, so a hundred chunks request one token, and none deletes another's new login.
        return await self._in_flight.ask(f"{key} {attempt}", replace_login)

    async def _log_in(
        self, scope: LoginScope, offered: Sequence[Challenge], refused: str | None, attempt: int, budget: RetryBudget
    ) -> Login | None:
        """Try each of the identity's passwords with each challenge, and return the first login. See `login`."""
        is_for_password = scope.client_credential is not None and scope.pull_token is None
        seconds_max = _PASSWORD_TOKEN_SECONDS_MAX if is_for_password else _EXPIRES_SECONDS_MAX
        denial: UpstreamDenied | None = None
        began_at = self._clock()
        usable = _usable(offered)[:1] if scope.pull_token else _usable(offered)
        attempts = [(credential, one) for credential in await self._credentials_for(scope) for one in usable]
        for number, (credential, challenge) in enumerate(attempts[attempt:], attempt + 1):
            if challenge.scheme == "bearer":
                try:
                    authorization, seconds = await self._token(scope, challenge, credential, budget)
                except UpstreamBlocked as error:
                    denial = denial or error  # It must not hide the denial of an earlier credential.
                except UpstreamDenied as error:
                    denial = error
                else:
                    return Login(authorization, number, min(seconds, seconds_max), began_at)
            elif credential is not None and credential.identity_token is None and credential.basic != refused:
                # A client's password is remembered for 0 seconds, because it must not outlast its request.
                return Login(credential.basic, number, 0.0 if scope.client_credential else _BASIC_SECONDS, began_at)
        if denial is not None:
            raise denial
        return None

    async def _credentials_for(self, scope: LoginScope) -> Sequence[Credential | None]:
        """Return the credentials to try for `scope`, in order. An item that is None means an anonymous token."""
        if (token := scope.pull_token) is not None:
            if (secret := Credential.from_basic(token.basic)) is None:
                return []
            return [secret if secret.username else Credential("", "", identity_token=secret.password)]
        if scope.client_credential is not None:
            return list(filter(None, [Credential.from_basic(scope.client_credential)]))  # None is a bearer token.
        if not scope.as_node:
            return [None]
        passwords = [*await self._of_node(scope), *scope.provided]
        # A mirror may be open to all, and know nothing of the password for its registry.
        return [*passwords, None] if scope.is_mirror or not passwords else passwords

    async def node_secret(self, scope: LoginScope) -> str | None:
        """Return a secret text that identifies the node credentials for `scope`; None without `--registry-auth`.

        The text consists of the credentials that the `--registry-auth` file has for `scope`. A hash of the text is
        stored in facts about access. A migration cannot convert a hash, so another format would invalidate those facts.

        If the file has none for `scope`, the text is THIS_PROCESS, a random value that is unique to this process. The
        request may still not be anonymous, because the registry may redirect it to a host that is in the file.
        """
        if self._credentials.is_absent:
            return None
        return " ".join(one.identity_token or one.basic for one in await self._of_node(scope)) or THIS_PROCESS

    async def has_entry(self, scope: LoginScope) -> bool:
        """Return whether `--registry-auth` has a credential for `scope`."""
        return bool(await self._of_node(scope))

    async def _of_node(self, scope: LoginScope) -> Sequence[Credential]:
        if self._credentials.is_absent:
            return []
        found = await self._find(scope.url.netloc, scope.url.repository)
        # Use the registry's entry only if the host has no entry of its own. Otherwise a mirror that rejects its own
        # password would get the password for Docker Hub.
        if not found and scope.registry is not None:
            found = await self._find(scope.registry, scope.repository)
        return found

    async def _find(self, registry: str, repository: str) -> Sequence[Credential]:
        async with self._lookups:
            return await asyncio.to_thread(self._credentials.find, registry, repository)

    async def _token(
        self, scope: LoginScope, challenge: Challenge, credential: Credential | None, budget: RetryBudget
    ) -> tuple[str, float]:
        """Request a token. Return the value of `Authorization`, and how many seconds to remember it."""
        realm = self._realm(scope, challenge, credential)

        async def send(method: str, hop: Hop, **more: Any) -> UpstreamResponse:
            try:
                return await self._client.send(method, hop, body_bytes_max=_TOKEN_BYTES_MAX, **more)
            except UpstreamDown:
                # The registry may be down too, or name another server by now. Only a request to it can show that.
                self._challenges.pop(self._key_of_challenge(scope), None)
                raise

        wanted = {"service": challenge.parameters.get("service", "")}
        if scope.repository or scope.registry is None:
            wanted["scope"] = challenge.parameters.get("scope") or f"repository:{scope.url.repository}:pull"
        if credential is not None and credential.identity_token is not None:
            grant = {"grant_type": "refresh_token", "refresh_token": credential.identity_token}
            response = await _post(send, realm, grant | wanted, budget)
        else:
            response = await self._get(send, realm, wanted, credential, budget)
            # containerd also tries both methods. It begins with POST, so a wrong password causes two failed logins
            # there.
            if scope.pull_token and credential is not None and response.status in _MAY_NEED_POST:
                grant = {"grant_type": "password", "username": credential.username, "password": credential.password}
                posted = await _post(send, realm, grant | wanted, budget)
                response = response if posted.status == 405 else posted
        if is_unmarked(response, 404):
            raise UpstreamDown(f"{realm.origin} answers 404 in place of its token server")
        if response.status in (400, 404) or (credential is None and response.status in _MAY_NEED_POST):
            # An expired identity token is a 400 (RFC 6749, section 5.2). None of these statuses is about the image.
            raise UpstreamDenied(f"{realm.origin} answers {response.status} to a request for a token", status=403)
        if await is_token_server_blocked(self._client, realm, response):
            raise UpstreamBlocked(blocked_text(realm), status=403)
        if response.status != 200:
            raise failure(response, f"a token from {realm.origin}")
        # As in containerd, a pull uses a token without a stated lifetime until the registry rejects it.
        return _token_of(response, realm, _EXPIRES_SECONDS_MAX if scope.pull_token else _EXPIRES_SECONDS)

    async def _get(
        self,
        send: _SendForToken,
        realm: UpstreamUrl,
        wanted: dict[str, str],
        credential: Credential | None,
        budget: RetryBudget,
    ) -> UpstreamResponse:
        query = urlencode({name: value for name, value in wanted.items() if value}, quote_via=quote)
        url = replace(realm, target=f"{realm.target}{'&' if '?' in realm.target else '?'}{query}")
        hop = Hop(url, credential.basic if credential else None)
        _, response = await ask(hop, partial(send, "GET", headers={}), guard=self._guard, budget=budget)
        return response

    def _realm(self, scope: LoginScope, challenge: Challenge, credential: Credential | None) -> UpstreamUrl:
        """Return the URL of the token server that `challenge` names.

        Raises UpstreamForbidden if the guard forbids the URL, or if the registry uses TLS and the token server would
        get a credential without TLS.
        """
        realm = self._guard.redirected(scope.url, challenge.parameters["realm"], by_registry=scope.registry is not None)
        if scope.url.origin.scheme == "https" and realm.origin.scheme != "https" and credential is not None:
            with self._guard.counting_refusals():
                raise UpstreamForbidden(
                    f"{scope.url.origin} requests a login at {realm.origin}, but peerd does not send credentials without TLS",
                    reason="redirect",
                )
        return realm


class LogIns:
    """Logs in after each 401 or 403 of one request and its redirects. Implements `LogIn` for `redirects.ask`.

    Args:
        scope: the scope of logins at the first host; None if the client itself must log in there.
        first: the host to which the request is sent first.

    Attributes:
        challenge: the first `WWW-Authenticate` that the first host has sent; None if it has sent none.
        redirected_to: the name of another registry that has asked for a login after a redirect, or None.
    """

    def __init__(
        self, tokens: Tokens, guard: Guard, budget: RetryBudget, *, first: Origin, scope: LoginScope | None
    ) -> None:
        self._tokens = tokens
        self._guard = guard
        self._budget = budget
        self._scope = scope
        self._first = first
        self._offered: dict[Origin, Sequence[Challenge]] = {}  # The latest challenges of each host.
        self._attempts: dict[Origin, int] = {}
        self.challenge: str | None = None
        self.redirected_to: str | None = None

    async def first_hop(self, scope: LoginScope) -> Hop:
        """Return the first request, after logging in if the registry is known to ask for that."""
        hop = Hop(scope.url, self._tokens.first_authorization(scope))
        if hop.authorization is None and (challenge := self._tokens.known_challenge(scope)) is not None:
            return Hop(scope.url, await self._log_in(hop, challenge))
        return hop

    async def __call__(self, hop: Hop, denial: UpstreamResponse) -> str | None:
        """Log in after `denial`, and return the `Authorization` to send next; None if there is nothing more to try.

        Raises the same errors as `Tokens.login`.
        """
        challenge = denial.headers.get("WWW-Authenticate")
        if challenge and denial.status == 401 and self._scope is not None and hop == Hop(self._scope.url):
            self._tokens.note_challenge(self._scope, challenge)
        return await self._log_in(hop, challenge)

    async def _log_in(self, hop: Hop, challenge: str | None) -> str | None:
        origin = hop.url.origin
        if origin == self._first:
            self.challenge = self.challenge or challenge
        elif _PULL.fullmatch(hop.url.target):
            self.redirected_to = hop.url.netloc
        scope = self._scope if origin == self._first else self._redirected(hop.url)
        # A 403 after a login has no challenge, but another credential may have the missing permission. So reuse the
        # host's earlier challenges. If a remembered password is denied, look for another password: ECR responds with
        # 403 to an expired password. A remembered token is not replaced, because a 403 may apply to a single image.
        remembered = [one for one in challenges(hop.authorization) if one.scheme == "basic"]
        offered = self._offered[origin] = challenges(challenge) or self._offered.get(origin) or remembered
        if scope is None or not offered:
            return None
        if scope.login.stops_at_challenge and token_server(challenge) is not None:
            raise LoginWanted(f"{origin} wants a login", status=401, challenge=challenge)
        login = await self._tokens.login(scope, offered, hop.authorization, self._attempts.get(origin, 0), self._budget)
        if login is None:
            return None
        self._attempts[origin] = login.next_attempt
        return login.authorization

    def _redirected(self, url: UpstreamUrl) -> LoginScope:
        """Return the `LoginScope` for the target of a redirect.

        The scope has no client credential. If the node credential must not be used there either, the login is
        anonymous.
        """
        # Without TLS, send credentials only to hosts that options name, because any server can redirect to any host.
        is_unencrypted = url.origin.scheme != "https" and not self._guard.is_listed(url)
        is_pull = self._scope is not None and self._scope.as_node and _PULL.fullmatch(url.target) is not None
        return LoginScope(None, url, url.repository, as_node=is_pull and not is_unencrypted)


async def _post(send: _SendForToken, realm: UpstreamUrl, form: dict[str, str], budget: RetryBudget) -> UpstreamResponse:
    """Post a form to a token server. This does not use `ask`, because the credential must not follow redirects."""
    content = urlencode({**form, "client_id": "peerd"}, errors="surrogateescape").encode()
    return await budget.send(Hop(realm), partial(send, "POST", headers=_FORM, content=content))


def token_server(challenge: str | None) -> str | None:
    """Return the URL of the token server in a `WWW-Authenticate` header, which may be relative, or None."""
    return next((one.parameters["realm"] for one in _usable(challenges(challenge)) if one.scheme == "bearer"), None)


def _usable(offered: Iterable[Challenge]) -> list[Challenge]:
    """Return the challenges that peerd supports: first Bearer, then Basic.

    A Bearer challenge is usable only if its `realm` is a URL. Some servers put a mere description there, as for Basic.
    """
    bearer = [one for one in offered if one.scheme == "bearer" and _URL.match(one.parameters.get("realm", ""))]
    return bearer + [one for one in offered if one.scheme == "basic"]


def _token_of(answer: UpstreamResponse, realm: UpstreamUrl, default_seconds: float) -> tuple[str, float]:
    """Parse a token server's response into a value of `Authorization`, and how many seconds to use it.

    Raises UpstreamUnavailable if the response has no valid token.
    """
    try:
        document = parsed(answer.body or b"")
        token = document.get("token") or document.get("access_token")
        expires_seconds = int(float(document.get("expires_in") or default_seconds))  # `int` refuses NaN.
    except (ValueError, TypeError, AttributeError, OverflowError) as error:
        kind = PageInsteadOfToken if is_html(answer.headers.get("Content-Type")) else UpstreamUnavailable
        raise kind(f"{realm.origin} sent no valid token document") from error
    # Other characters could inject a header (RFC 6750, section 2.1: b64token).
    if not isinstance(token, str) or not token.isascii() or not token.isprintable() or " " in token or not token:
        raise UpstreamUnavailable(f"{realm.origin} sent no valid token")
    margin_seconds = min(_MARGIN_SECONDS_MAX, expires_seconds / 4)
    return f"Bearer {token}", expires_seconds - margin_seconds


def is_own_secret(secret: str) -> bool:
    """Return whether `secret`, a result of `Tokens.node_secret`, contains a real credential.

    THIS_PROCESS does not count. It is a placeholder for a registry that has no entry in `--registry-auth`.
    """
    return bool(set(secret.split()) - {THIS_PROCESS})
