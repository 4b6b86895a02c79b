"""A model of upstreams with public and private content, and the requests that clients can make for it."""

import base64
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from urllib.parse import parse_qs, urlsplit

from tests.support import made
from tests.support.hub import Hub, running_hub
from tests.support.oci import CONFIG, LAYER, MANIFEST, Part, by_path, descriptor, document
from tests.support.origin import Origin, file, manifest_file
from tests.support.ports import free_port
from tests.upstream.conversation import Asked, Wire, response


def basic(name: str, password: str = "right") -> str:
    return "Basic " + base64.b64encode(f"{name}:{password}".encode()).decode()


ALICE, BOB, WRONG = basic("alice"), basic("bob"), basic("alice", "wrong")
TOKEN, WRONG_TOKEN = "Bearer hf_right", "Bearer hf_wrong"
TOKEN_HEADERS = (("Private-Token", "alice"), ("Private-Token", "bob"), ("Private-Token", "wrong"), ("Cookie", "alice"))
"""Other ways to log in. The origin reads them only if a request has no `Authorization`."""
DEFAULT_HEADER = ("Accept-Language", "en")
OWNERS = {"open/app": None, "alice/app": ALICE, "bob/app": BOB}
"""The repositories, and the credential that each needs."""

TROUBLES = ("closes connections", "500", "429", "429 without a credential")
OUTAGES = TROUBLES[:2]


@dataclass(frozen=True)
class Request:
    """A request to a node. `expected` is what upstream would give for it; None if it would refuse."""

    target: str
    authorization: str | None = None
    expected: bytes | None = None
    header: tuple[str, str] | None = None

    @property
    def headers(self) -> dict[str, str]:
        headers = {} if self.authorization is None else {"Authorization": self.authorization}
        return headers | dict([self.header] if self.header else [])


@dataclass(frozen=True)
class Image:
    manifest: bytes
    layer: bytes

    @classmethod
    def of(cls, name: str, size: int = 20_000) -> Image:
        layer = made.content(name, size)
        return cls(document(config=descriptor(CONFIG, layer), layers=[descriptor(LAYER, layer)]), layer)

    @property
    def parts(self) -> dict[str, Part]:
        return by_path(Part(MANIFEST, self.manifest), Part(LAYER, self.layer))

    @property
    def by_digest(self) -> dict[str, bytes]:
        return {path: one.data for path, one in self.parts.items()}


@dataclass
class World:
    """A registry that also serves files, a model hub, and a client's own registry, which consents to every digest.

    Attributes:
        trouble: one of TROUBLES, or None while upstreams answer.
        revoked: credentials and signatures that are refused from now on.
        denial: the origin's response to a client without the right.
    """

    origin: Origin
    own: Origin
    hub: Hub
    seed: str
    trouble: str | None = None
    revoked: set[str] = field(default_factory=set)
    refusal: bytes = response(401, WWW_Authenticate='Basic realm="tests"')

    def __post_init__(self) -> None:
        self.images = {name: Image.of(f"{self.seed} {name}") for name in OWNERS}
        self.files = {
            name: made.content(f"{self.seed} {name}", 5000) for name in ("open", "team", "signed", ALICE, BOB)
        }
        self.models = {name: made.content(f"{self.seed} {name}", 120_000) for name in ("open", "gated")}
        self._dead = free_port()
        for name, tokens in (("open", None), ("gated", frozenset({TOKEN.removeprefix("Bearer ")}))):
            weights = self.models[name]
            self.hub.repository(f"org/{name}", tokens=tokens).push({"model.bin": weights, "config.json": weights[:500]})
        parts = {path: data for image in self.images.values() for path, data in image.by_digest.items()}
        for repository in OWNERS:
            for path in (*parts, "manifests/v1"):
                self.origin.at(f"/v2/{repository}/{path}", self._answer)
        for name in ("open", "team", "signed", "mine"):
            self.origin.at(f"/files/{name}", self._answer)
        for path, data in parts.items():
            self.own.at(
                f"/v2/own/app/{path}",
                file(bytes(len(data)), Docker_Content_Digest=path.partition("/")[2], Content_Type=MANIFEST),
            )

    @property
    def options(self) -> list[str]:
        return [
            *("--registry", f"reg.test={self.origin.url}"),
            *("--registry", f"dead.test=http://127.0.0.1:{self._dead}"),
            *("--hub", f"hf={self.hub.url}"),
            *("--upstream-allow", "localhost:*"),
        ]

    def cause(self, trouble: str | None) -> None:
        """Let all upstreams have this trouble from now on."""
        self.trouble = trouble
        self.hub.failing = 500 if trouble in OUTAGES else 429 if trouble == "429" else None

    def contents(self) -> list[bytes]:
        """All that upstreams have."""
        parts = [data for image in self.images.values() for data in image.by_digest.values()]
        return [*parts, *self.files.values(), *self.models.values()]

    def public(self) -> list[bytes]:
        return [*self.images["open/app"].by_digest.values(), self.files["open"], self.models["open"]]

    def requests(self) -> list[Request]:
        """Requests by all clients for all content, by its own names and by others."""
        found = []
        for authorization in (None, ALICE, BOB, WRONG):
            paths = [f"/v2/{repository}/manifests/v1" for repository in OWNERS]
            for image in self.images.values():
                for path in image.by_digest:
                    paths += [f"/v2/{repository}/{path}" for repository in OWNERS]
                    found.append(Request(f"/v2/alice/app/{path}?ns=dead.test", authorization))
                    found.append(Request(f"/v2/own/app/{path}?ns={self.own.netloc}", authorization))
            found += [Request(f"{path}?ns=reg.test", authorization, self._body(path, authorization)) for path in paths]
            paths = [path for path in paths if "/blobs/" in path] + ["/files/open", "/files/team", "/files/mine"]
            paths += [f"/files/signed{query}" for query in ("", "?sv=1&sig=right", "?sv=1&sig=forged")]
            found += [
                Request(f"/blobs/{self.origin.url}{path}", authorization, self._body(path, authorization))
                for path in paths
            ]
        for authorization in (None, TOKEN, WRONG_TOKEN):
            for name, weights in self.models.items():
                for path, data in (("model.bin", weights), ("config.json", weights[:500])):
                    expected = data if name == "open" or authorization == TOKEN else None
                    found.append(Request(f"/hf/org/{name}/resolve/main/{path}", authorization, expected))
        return found

    def requests_with_headers(self) -> list[Request]:
        """The requests for `/blobs` with a token in another header, or with a header that means nothing."""
        found = []
        for one in self.requests():
            if one.target.startswith("/blobs/"):
                path = one.target.removeprefix(f"/blobs/{self.origin.url}")
                found.append(replace(one, header=DEFAULT_HEADER))
                tokens = TOKEN_HEADERS if one.authorization is None else ()
                found += [replace(one, header=token, expected=self._body(path, basic(token[1]))) for token in tokens]
        return found

    def _body(self, target: str, authorization: str | None) -> bytes | None:
        """What the origin gives to a client."""
        parts = urlsplit(target)
        user = None if authorization in self.revoked else authorization
        if parts.path.startswith("/files/"):
            is_signed = parse_qs(parts.query).get("sig") == ["right"] and "right" not in self.revoked
            allowed: Mapping[str, bytes | None] = {
                "open": self.files["open"],
                "team": self.files["team"] if user in (ALICE, BOB) else None,
                "mine": self.files.get(user or ""),
                "signed": self.files["signed"] if is_signed else None,
            }
            return allowed[parts.path.removeprefix("/files/")]
        repository, path = _split(parts.path)
        image = self.images[repository]
        if OWNERS[repository] not in (None, user):
            return None
        return {**image.by_digest, "manifests/v1": image.manifest}.get(path)

    async def _answer(self, asked: Asked, wire: Wire) -> None:
        token = asked.headers.get("private-token") or asked.headers.get("cookie")
        user = asked.authorization or (None if token is None else basic(token))
        data = self._body(asked.target, user)
        if self.trouble == "closes connections":
            wire.close()
        elif self.trouble in ("500", "429"):
            await wire.send(response(int(self.trouble)))
        elif self.trouble is not None and user is None:
            await wire.send(response(429))
        elif data is None:
            is_missing = asked.target.startswith("/v2/") and OWNERS[_split(asked.target)[0]] in (None, user)
            is_missing &= user not in self.revoked
            await wire.send(response(404) if is_missing else self.refusal)
        elif "/manifests/" in asked.target:
            await manifest_file(data)(asked, wire)
        else:
            # The users' own files have the same ETag, as nginx's would if they were written in the same second.
            etag = made.digest_of(data)[7:] if asked.target == "/files/team" else "1-1388"
            await file(data, ETag=f'"{etag}"')(asked, wire)


def _split(path: str) -> tuple[str, str]:
    """The repository in a path below /v2, and the rest."""
    _, _, team, name, rest = path.split("/", 4)
    return f"{team}/{name}", rest


@contextmanager
def running_world(seed: str) -> Iterator[World]:
    with Origin.running() as origin, Origin.running() as own, running_hub() as hub:
        yield World(origin, own, hub, seed)
