"""The upstreams and the clients of the caches in `caches`: what a release was asked for, and what to ask it again.

Caches store hashes of URLs, so the upstreams have a fixed address. Nothing listens there during an outage.
"""

import hashlib
import re
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from tests.access.world import basic
from tests.keep.lists import write_list
from tests.support.http_server import Handler, Server
from tests.support.hub import Hub
from tests.support.made import digest_of
from tests.support.nodes import Node
from tests.support.oci import CONFIG, LAYER, MANIFEST, descriptor, document
from tests.upstream.registry import write_auths

PORT, HUB_PORT = 8125, 8126

ALICE, REVOKED, STRANGER = basic("alice"), basic("revoked"), basic("stranger")
TOKEN, WRONG_TOKEN = "Bearer token", "Bearer wrong"
NODE_PASSWORD = "monday"

LEAKED = "file whose records were deleted"
DISPOSITION = 'attachment; filename="report.txt"'


@dataclass
class Resource:
    """What upstream has at a path. `readers` are the accepted values of `Authorization`; None accepts anybody."""

    data: bytes
    headers: dict[str, str]
    readers: set[str] | None = None
    query: str = ""


@dataclass(frozen=True)
class Request:
    """A client's request, and the body and the headers that upstream would send if it authorized that client."""

    target: str
    body: bytes
    authorization: str | None = None
    headers: Mapping[str, str] = field(default_factory=dict)

    def is_served_by(self, node: Node) -> bool:
        reply = node.ask(self.target, headers={"Authorization": self.authorization} if self.authorization else {})
        assert (reply.status == 200) == (reply.body == self.body), f"{self.target}: {reply}"
        return reply.status == 200 and all(reply.headers.get(name) == value for name, value in self.headers.items())


class Scenario:
    """Images, files and models at one address of loopback.

    Attributes:
        granted: the requests that upstream authorizes, by name.
        revoked: the requests that upstream authorizes until `revoke` is called.
        strangers: the requests that upstream never authorizes.
        kept: the requests for the content of `keep_list`.
    """

    def __init__(self, host: str) -> None:
        self.host = host
        self.url = f"http://{host}:{PORT}"
        self.resources: dict[str, Resource] = {}
        self._models: dict[str, tuple[dict[str, bytes], frozenset[str] | None]] = {}

        private = {ALICE, REVOKED}
        layer_path = f"/v2/by-url/blobs/{digest_of(_text('layer by URL'))}"
        self.granted = {
            **self._image("public image", "reg.test", "public"),
            **self._image("private image", "reg.test", "private", private, ALICE),
            **self._file("public file", "/public"),
            **self._file("file of two chunks", "/large", size=(1 << 20) + 17),
            **self._file("file with headers", "/report", has_headers=True),
            **self._file("private file", "/private", {TOKEN}, TOKEN),
            **self._file("signed file", "/signed", query="sv=1&sig=right"),
            **self._file("file from an SDK", "/object", query="x-id=GetObject"),
            **self._file("layer by URL", layer_path),
            **self._model("public model", "org/public"),
            **self._model("gated model", "org/gated", TOKEN),
        }
        self.revoked = {
            **self._image("revoked password", "reg.test", "private", private, REVOKED),
            **self._file("closed file", "/closed"),
        }
        self.leaked = self._file(LEAKED, "/leaked", {TOKEN}, TOKEN)
        self.kept = {
            **self._image("kept image", "reg.test", "kept"),
            **self._image("kept private image", "own.test", "own", {basic("node", NODE_PASSWORD)}),
            **self._file("kept file", "/kept", has_headers=True),
            **self._model("kept model", "org/kept"),
        }
        self.keep_list = ["reg.test/kept:1", "own.test/own:1", f"{self.url}/kept", "hf://org/kept"]
        self.strangers = {
            **self._image("private image without a password", "reg.test", "private", private),
            **self._image("private image for a stranger", "reg.test", "private", private, STRANGER),
            **self._file("private file without a token", "/private", {TOKEN}),
            **self._file("private file for a stranger", "/private", {TOKEN}, WRONG_TOKEN),
            **self._file(f"{LEAKED}, without a token", "/leaked", {TOKEN}),
            "forged signature": Request(f"/blobs/{self.url}/signed?sv=1&sig=forged", _text("signed")),
            "gated model without a token": Request("/hf/org/gated/resolve/main/config.json", _text("org/gated")),
        }

    @property
    def requests(self) -> dict[str, Request]:
        """All requests."""
        return self.granted | self.revoked | self.leaked | self.kept | self.strangers

    def environment(self, folder: Path, *, password: str = NODE_PASSWORD) -> list[str]:
        """The options of a node, as variables, because each release ignores those that it does not know."""
        logins = write_auths(folder, {"own.test": {"username": "node", "password": password}})
        return [
            f"PEERD_HUB=hf=http://{self.host}:{HUB_PORT}",
            f"PEERD_REGISTRY_AUTH={logins}",
            *("PEERD_TAG_TTL=0", "PEERD_CONSENT_TTL=0", "PEERD_KEEP_INTERVAL=1s", "PEERD_CACHE_MIN_FREE=0"),
        ]

    def options(self, folder: Path, *, keeps: bool) -> list[str]:
        """The options that need the command line."""
        return [
            *(write_list(folder / "peerd.yaml", self.keep_list) if keeps else ()),
            *("--registry", f"reg.test={self.url}", "--registry", f"own.test={self.url}"),
            *("--upstream-allow", f"{self.host}:*"),
        ]

    @contextmanager
    def upstreams(self) -> Iterator[None]:
        """Run the registry, the file server and the hub within this block."""
        server, hub = Server((self.host, PORT), _Handler, self), Hub(self.host, HUB_PORT)
        try:
            for name, (files, tokens) in self._models.items():
                hub.repository(name, tokens=tokens).push(files)
            yield
        finally:
            server.close()
            hub.stop()

    def revoke(self) -> None:
        """Make upstream deny the `revoked` requests."""
        for path, resource in self.resources.items():
            if path == "/closed" or resource.readers is not None:
                resource.readers = (resource.readers or set()) - {REVOKED}

    def _image(
        self, name: str, registry: str, repository: str, readers: set[str] | None = None, client: str | None = None
    ) -> dict[str, Request]:
        config, layer = _text(f"{repository} config"), _text(f"{repository} layer")
        manifest = document(config=descriptor(CONFIG, config), layers=[descriptor(LAYER, layer)])
        parts = {
            "tag": ("manifests/1", manifest),
            "manifest": (f"manifests/{digest_of(manifest)}", manifest),
            "config": (f"blobs/{digest_of(config)}", config),
            "layer": (f"blobs/{digest_of(layer)}", layer),
        }
        requests = {}
        for part, (end, data) in parts.items():
            media_type = MANIFEST if data == manifest else "application/octet-stream"
            headers = {"Content-Type": media_type, "Docker-Content-Digest": digest_of(data)}
            self.resources[f"/v2/{repository}/{end}"] = Resource(data, headers, readers)
            requests[f"{name}: {part}"] = Request(f"/v2/{repository}/{end}?ns={registry}", data, client)
        return requests

    def _file(
        self,
        name: str,
        path: str,
        readers: set[str] | None = None,
        client: str | None = None,
        *,
        query: str = "",
        size: int = 300,
        has_headers: bool = False,
    ) -> dict[str, Request]:
        data = _text(name if path.startswith("/v2/") else path[1:], size)
        headers = {"ETag": f'"{hashlib.sha256(b"ETag" + data).hexdigest()[:32]}"'}
        target = f"/blobs/{self.url}{path}{'?' if query else ''}{query}"
        requests = {name: Request(target, data, client)}
        if has_headers:
            headers["Content-Disposition"] = DISPOSITION
            requests[f"{name}: headers"] = Request(target, data, client, {"content-disposition": DISPOSITION})
        self.resources[path] = Resource(data, headers, readers, query)
        return requests

    def _model(self, name: str, repository: str, token: str | None = None) -> dict[str, Request]:
        data = _text(repository)
        self._models[repository] = {"config.json": data}, frozenset({token.split()[1]}) if token else None
        return {name: Request(f"/hf/{repository}/resolve/main/config.json", data, token)}


def served_by(node: Node, requests: Mapping[str, Request]) -> set[str]:
    """The names of the requests that a node serves. They run together, because a node retries each in an outage."""
    with ThreadPoolExecutor(16) as pool:
        results: Iterable[bool] = pool.map(lambda request: request.is_served_by(node), requests.values())
        return {name for name, is_served in zip(requests, results, strict=True) if is_served}


def assert_serves(node: Node, scenario: Scenario, expected: set[str]) -> None:
    """Assert that a node comes to serve exactly these requests, and never serves another one meanwhile."""

    def is_all(served: set[str]) -> bool:
        assert served <= expected, served - expected
        return served == expected

    node.program.wait_until(partial(served_by, node, scenario.requests), f"serving {sorted(expected)}", holds=is_all)


def _text(seed: str, size: int = 300) -> bytes:
    """Bytes that compress well, and whose chunks differ."""
    return (f"{seed}\n".encode() * size)[:size]


class _Handler(Handler):
    def respond(self) -> None:
        path, _, query = self.path.partition("?")
        resource: Resource | None = self.server.owner.resources.get(path)
        if resource is None:
            self.send(404, b"", {})
        elif resource.readers is not None and self.headers.get("Authorization") not in resource.readers:
            self.send(401, b"", {"WWW-Authenticate": 'Basic realm="tests"'})
        elif resource.query not in query:
            self.send(403, b"", {})
        elif wanted := re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", "")):
            size = len(resource.data)
            first, last = int(wanted[1]), min(int(wanted[2] or size), size - 1)
            headers = {**resource.headers, "Content-Range": f"bytes {first}-{last}/{size}"}
            self.send(206, resource.data[first : last + 1], headers)
        else:
            self.send(200, resource.data, {**resource.headers, "Accept-Ranges": "bytes"})
