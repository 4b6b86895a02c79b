"""A registry with a token server, and a client that pulls from a node as containerd does."""

import json
from dataclasses import dataclass, field
from urllib.parse import parse_qs, urlsplit

from tests.access.in_process import LocalNode
from tests.access.world import Image
from tests.support import made
from tests.support.nodes import Node
from tests.support.oci import MANIFEST
from tests.support.origin import Origin, file
from tests.support.wire import Reply
from tests.upstream.conversation import Asked, Wire, response


@dataclass
class TokenRegistry:
    """As at Docker Hub, a token stays valid for what its owner could read when it was issued.

    Attributes:
        rights: the private repositories that each valid secret may read.
        public: the repositories that all clients may read.
        locked: the secrets whose logins get a 429.
        is_down: whether all requests get a 503.
        missing: the status for a tag or digest that does not exist. Artifactory's is 403.
    """

    origin: Origin
    name: str = "reg.test"
    rights: dict[str, set[str]] = field(default_factory=dict)
    public: set[str] = field(default_factory=set)
    locked: set[str] = field(default_factory=set)
    is_down: bool = False
    missing: int = 404
    _tokens: dict[str, tuple[str | None, set[str]]] = field(default_factory=dict)
    _content: dict[tuple[str, bool], bytes] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.origin.at("/token", self._log_in)
        self.origin.at("/v2/", self._respond)

    @property
    def options(self) -> tuple[str, ...]:
        return "--registry", f"{self.name}={self.origin.url}"

    def push(self, repository: str, image: Image, *, is_hidden: bool = False) -> None:
        """Give an image the tag v1. If it `is_hidden`, only accounts with a right to the repository see it."""
        for path, data in {"manifests/v1": image.manifest, **image.by_digest}.items():
            self._content[f"/v2/{repository}/{path}", is_hidden] = data
            self.origin.at(f"/v2/{repository}/{path}", self._respond)

    def untag(self, repository: str, tag: str = "v1") -> None:
        """Let a tag be missing."""
        self._content.pop((f"/v2/{repository}/manifests/{tag}", False), None)
        self.origin.at(f"/v2/{repository}/manifests/{tag}", self._respond)

    async def _log_in(self, asked: Asked, wire: Wire) -> None:
        secret = asked.authorization
        if self.is_down or secret in self.locked:
            await wire.send(response(503 if self.is_down else 429))
        elif secret is not None and secret not in self.rights:
            await wire.send(response(401))
        else:
            wanted = {one.split(":")[1] for one in parse_qs(urlsplit(asked.target).query).get("scope", ())}
            token = f"token-{len(self._tokens)}"
            self._tokens[f"Bearer {token}"] = secret, wanted & (self.public | self.rights.get(secret, set()))
            await wire.send(response(200, json.dumps({"token": token, "expires_in": 900}).encode()))

    async def _respond(self, asked: Asked, wire: Wire) -> None:
        repository = asked.target.removeprefix("/v2/").rsplit("/", 2)[0]
        secret, readable = self._tokens.get(asked.authorization or "", (None, set()))
        hidden = self._content.get((asked.target, True)) if repository in self.rights.get(secret, ()) else None
        if self.is_down:
            await wire.send(response(503))
        elif repository not in readable:
            challenge = f'Bearer realm="{self.origin.url}/token",scope="repository:{repository}:pull"'
            await wire.send(response(401, WWW_Authenticate=challenge))
        elif (data := hidden or self._content.get((asked.target, False))) is None:
            await wire.send(response(self.missing, Content_Type="application/json"))
        elif "/manifests/" in asked.target:
            await file(data, Content_Type=MANIFEST, Docker_Content_Digest=made.digest_of(data))(asked, wire)
        else:
            await file(data)(asked, wire)


@dataclass
class Pull:
    """One pull of containerd. By default, it accepts all that the node serves after the registry itself has failed."""

    node: Node | LocalNode
    repository: str
    secret: str | None = None
    registry: str = "reg.test"
    cache_control: str = "max-stale"
    _login: dict[str, str] = field(default_factory=dict)

    def image(self, reference: str = "v1") -> Image | None:
        """The image with this tag or digest, or None if the pull fails."""
        if (digest := self.ask(f"manifests/{reference}", "HEAD").headers.get("docker-content-digest")) is None:
            return None
        if (manifest := self.get(f"manifests/{digest}")) is None:
            return None
        layer = self.get(f"blobs/{json.loads(manifest)['layers'][0]['digest']}")
        return None if layer is None else Image(manifest, layer)

    def get(self, path: str) -> bytes | None:
        reply = self.ask(path)
        return reply.body if reply.status == 200 and reply.correct else None

    def ask(self, path: str, method: str = "GET") -> Reply:
        target = f"/v2/{self.repository}/{path}?ns={self.registry}"
        headers = {"User-Agent": "containerd/v2.2.0", "Host": "localhost:5000", "Cache-Control": self.cache_control}
        reply = self.node.ask(target, method=method, headers=headers | self._login)
        if reply.status == 401 and not self._login:
            secret = {"Authorization": self.secret} if self.secret else {}
            token = json.loads(self.node.ask(f"/v2/token?service={self.registry}", headers=secret).body)["token"]
            self._login = {"Authorization": f"Bearer {token}"}
            return self.ask(path, method)
        return reply
