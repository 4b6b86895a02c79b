"""A registry on a socket, for what docker-registry cannot do: tests change its rights, its login and its faults.

Use the real one (`registry.py`) where it is enough, and a script of `Origin` for a single unusual response.
"""

import base64
import json
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Protocol
from urllib.parse import parse_qs, urlsplit

from tests.support.made import digest_of
from tests.support.oci import Part
from tests.support.origin import Origin
from tests.support.registry import Sent
from tests.upstream.conversation import Asked, Wire, part, response

PASSWORD_CHALLENGE = 'Basic realm="tests"'


class Login(Enum):
    """How clients show who they are."""

    NONE = auto()
    """All clients may read all repositories."""
    PASSWORD = auto()
    """Each request has the secret."""
    TOKEN = auto()
    """As at Docker Hub, all clients need a token. It stays valid for what its owner could read when it was issued."""


class Pushable(Protocol):
    @property
    def parts(self) -> Mapping[str, Part]:
        """The manifests and blobs by their paths in a repository. The first is the one that gets a tag."""


@dataclass
class _Token:
    secret: str | None
    repositories: set[str]
    uses: int = 0


@dataclass
class FakeRegistry:
    """It serves its repositories and `/token` at `origin`. A secret is the value of an `Authorization` header.

    Attributes:
        name: its name in image references.
        root: the path below which it has its repositories.
        rights: the private repositories that each valid secret may read.
        public: the repositories that all clients may read.
        locked: the secrets whose logins get a 429.
        is_down: whether all requests get a 503.
        missing: the status for a tag or digest that does not exist. Artifactory's is 403.
        intercept: returns the response to a request for content, or None to let the registry respond.
        uses_per_token: the number of requests after which a token expires.
        offers_password: whether a challenge for a token follows one for a password, in a separate header.
        store: the server to which requests for blobs are redirected, if there is one.
        sent: the responses with content, also those of the store.
    """

    origin: Origin
    name: str = "reg.test"
    login: Login = Login.TOKEN
    root: str = "/v2/"
    rights: dict[str, set[str]] = field(default_factory=dict)
    public: set[str] = field(default_factory=set)
    locked: set[str] = field(default_factory=set)
    is_down: bool = False
    missing: int = 404
    intercept: Callable[[Asked], bytes | None] = lambda _asked: None
    uses_per_token: float = math.inf
    offers_password: bool = False
    store: Origin | None = None
    sent: list[Sent] = field(default_factory=list)
    _tokens: dict[str, _Token] = field(default_factory=dict)
    _content: dict[str, Part] = field(default_factory=dict)
    _hidden: dict[str, Part] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if self.login is Login.TOKEN:
            self.origin.at("/token", self._log_in)
            self.origin.at(self.root, self._respond)

    @property
    def options(self) -> tuple[str, ...]:
        return "--registry", f"{self.name}={self.origin.url}"

    @property
    def token_count(self) -> int:
        return len(self._tokens)

    def sent_of(self, digest: str) -> int:
        """How many bytes of this blob the registry has sent."""
        return sum(one.count for one in self.sent if one.target.endswith(digest))

    def push(self, repository: str, image: Pushable, tag: str = "v1", *, is_hidden: bool = False) -> None:
        """Add an image with a tag. If it `is_hidden`, only accounts with a right to the repository see it."""
        top, *_ = image.parts.values()
        for path, one in {f"manifests/{tag}": top, **image.parts}.items():
            self.put(repository, path, one, is_hidden=is_hidden)

    def put(self, repository: str, path: str, one: Part, *, is_hidden: bool = False) -> None:
        """Add one manifest or blob. `path` is below the repository, such as `manifests/v1`."""
        path = f"{self.root}{repository}/{path}"
        (self._hidden if is_hidden else self._content)[path] = one
        self.origin.at(path, self._respond)
        if self.store is not None:
            self.store.at(path, lambda asked, wire: wire.send(self._with_content(asked, one)))

    def untag(self, repository: str, tag: str = "v1") -> None:
        """Let a tag be missing."""
        self._content.pop(f"{self.root}{repository}/manifests/{tag}", None)
        self.origin.at(f"{self.root}{repository}/manifests/{tag}", self._respond)

    async def _log_in(self, asked: Asked, wire: Wire) -> None:
        fields = parse_qs(urlsplit(asked.target).query) | parse_qs(asked.body.decode())
        secret = asked.authorization or _secret_in(fields)
        if self.is_down or secret in self.locked:
            await wire.send(response(503 if self.is_down else 429))
        elif secret is not None and secret not in self.rights:
            await wire.send(response(401))
        else:
            wanted = {scope.split(":")[1] for scopes in fields.get("scope", ()) for scope in scopes.split()}
            token = f"token-{self.token_count}"
            self._tokens[f"Bearer {token}"] = _Token(secret, wanted & self._readable_with(secret))
            document = {"token": token, "access_token": token, "expires_in": 900}
            await wire.send(response(200, json.dumps(document).encode(), Content_Type="application/json"))

    async def _respond(self, asked: Asked, wire: Wire) -> None:
        answer = self.intercept(asked) or self._response_to(asked)
        head, end, _ = answer.partition(b"\r\n\r\n")
        await wire.send(head + end if asked.method == "HEAD" else answer)

    def _response_to(self, asked: Asked) -> bytes:
        if self.is_down:
            return response(503)
        path = urlsplit(asked.target).path
        repository = path.removeprefix(self.root).rsplit("/", 2)[0]
        secret = asked.authorization
        if self.login is Login.PASSWORD and repository not in self._readable_with(secret):
            return response(401, WWW_Authenticate=PASSWORD_CHALLENGE)
        if self.login is Login.TOKEN:
            token = self._tokens.get(asked.authorization or "")
            if token is None or token.uses >= self.uses_per_token:
                return self._challenge(repository, is_invalid=asked.authorization is not None)
            if repository not in token.repositories:
                return self._challenge(repository, is_invalid=False)
            token.uses += 1
            secret = token.secret

        hidden = self._hidden.get(path) if repository in self.rights.get(secret, ()) else None
        if (found := hidden or self._content.get(path)) is None:
            return response(self.missing, Content_Type="application/json")
        if self.store is not None and "/blobs/" in path:
            return response(307, Location=f"{self.store.url}{path}?Signature=abc")
        return self._with_content(asked, found, Docker_Content_Digest=digest_of(found.data))

    def _readable_with(self, secret: str | None) -> set[str]:
        return self.public | self.rights.get(secret, set())

    def _challenge(self, repository: str, *, is_invalid: bool) -> bytes:
        challenge = f'Bearer realm="{self.origin.url}/token",service="tokens",scope="repository:{repository}:pull"'
        if is_invalid:
            challenge += ',error="invalid_token"'
        if self.offers_password:
            challenge = f"{PASSWORD_CHALLENGE}\r\nWWW-Authenticate: {challenge}"
        return response(401, WWW_Authenticate=challenge)

    def _with_content(self, asked: Asked, found: Part, **headers: str) -> bytes:
        """The response with a manifest or blob, or with the requested range. It is recorded in `sent`."""
        headers["Content_Type"] = found.media_type
        if asked.method == "HEAD":
            answer = response(length=len(found.data), **headers)
        else:
            answer = part(found.data, asked, **headers)
        head = answer[: answer.index(b"\r\n\r\n") + 4]
        self.sent.append(Sent(asked.method, urlsplit(asked.target).path, int(head.split()[1]), len(answer) - len(head)))
        return answer


def _secret_in(form: Mapping[str, list[str]]) -> str | None:
    """The secret of a client that posts its password, as containerd does (RFC 6749, 4.3)."""
    if "username" not in form:
        return None
    return "Basic " + base64.b64encode(f"{form['username'][0]}:{form['password'][0]}".encode()).decode()
