"""What the registries, mirrors and blob stores of one situation respond. Pure, except that it counts."""

import base64
import json
import re
import secrets
import threading
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import parse_qsl

from app.content.digest import Digest
from tests.search.compare.costs import Cost
from tests.search.compare.situations import Change, Server
from tests.support.oci import MANIFEST, OciImage

USER, PASSWORDS = "robot", {"right": "made-up", "wrong": "outdated"}
HEADER, PREFIX = ("X-Company-Key", "made-up"), "/cache"
"""The header that some mirrors need, and the path below `/v2` at which some have their repositories."""
DOMAIN = "example.test"

_IN_REGISTRY = re.compile(r"/v2(?P<prefix>/cache)?/(?P<repository>team/\w+)/(?P<kind>manifests|blobs)/(?P<name>[^/]+)")


@dataclass(frozen=True)
class Request:
    client: str
    method: str
    host: str
    target: str
    headers: Mapping[str, str]
    body: bytes

    @property
    def path(self) -> str:
        return self.target.partition("?")[0]

    @property
    def parameters(self) -> dict[str, str]:
        return dict(parse_qsl(self.target.partition("?")[2]) + parse_qsl(self.body.decode()))


@dataclass(frozen=True)
class Reply:
    """With `hold`, the last byte is sent only when that is set."""

    status: int
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)
    hold: threading.Event | None = None


@dataclass
class Traffic:
    """What the servers of a situation have seen of one pull.

    Attributes:
        hosts: the servers that were asked, such as `mirror` or `origin-store`.
        manifests: how many were sent. Registries count pulls by them.
        tokens: by server and node.
        direct_layers: the size of each layer of which containerd itself got bytes.
        layer_bytes_to_nodes: the bytes of layers that nodes got.
    """

    hosts: set[str] = field(default_factory=set)
    failed_logins: int = 0
    cost: Cost = field(default_factory=Cost)
    manifests: int = 0
    tokens: Counter[tuple[str, str]] = field(default_factory=Counter)
    direct_layers: dict[Digest, int] = field(default_factory=dict)
    layer_bytes_to_nodes: int = 0
    log: list[str] = field(default_factory=list)


@dataclass
class Site:
    """A server with three hosts: its own, and those of its token server and its blob store.

    Attributes:
        name: its own host name, such as `with7-origin.example.test` or `without7-mirror.example.test`.
        versions: the first and the second image under its tag, or versions of its file. Empty if it has nothing.
        hold: for responses with the last byte of a layer.
    """

    name: str
    role: str
    server: Server
    versions: list[Any]
    traffic: Traffic
    prefix: str = ""
    needs_header: bool = False
    changes: list[Change] = field(default_factory=list)
    hold: threading.Event | None = None
    _tokens: dict[str, bool] = field(default_factory=dict)
    _links: dict[str, bytes] = field(default_factory=dict)
    _requests: Counter[str] = field(default_factory=Counter)

    @property
    def hosts(self) -> dict[str, str]:
        """The role of each host name."""
        return {self.name.replace(".", f"{part}.", 1): self.role + part for part in ("", "-auth", "-store")}

    def url(self, part: str = "") -> str:
        return f"{'http' if self.server.tls == 'none' else 'https'}://{self.name.replace('.', f'{part}.', 1)}"

    def has(self, kind: str) -> bool:
        """Whether such a change has happened."""
        return any(change.kind == kind for change in self.changes)

    def begin(self, traffic: Traffic) -> None:
        """Prepare for the next pull."""
        self.traffic = traffic
        if self.server.short_tokens or self.has("revoked"):
            self._tokens.clear()

    def respond(self, request: Request) -> Reply:
        agent = request.headers.get("User-Agent", "")[:14]
        if agent == "peerd" and self.name.startswith("without"):  # Nodes ask about all images of their containerd.
            return _error(404)
        self.traffic.hosts.add(self.hosts[request.host])
        reply = self._respond(request)
        self.traffic.cost.requests += 1
        self.traffic.cost.challenges += reply.status == 401
        shown = re.sub(r"(sha256:\w{6})\w+", r"\1", request.path)
        self.traffic.log.append(f"{agent} {request.method} {self.hosts[request.host]} {shown} {reply.status}")
        return reply

    def _respond(self, request: Request) -> Reply:
        found = _IN_REGISTRY.fullmatch(request.path)
        step = "token" if request.path == "/token" else "bytes"
        if found and found["kind"] == "manifests":
            step = "manifest" if ":" in found["name"] else "tag"
        if fault := self._fault("any") or self._limit(request):
            return fault
        if request.path.startswith("/link/"):
            link = self._links.pop if self.server.redirects == "once" else self._links.get
            return _error(403) if (data := link(request.path, None)) is None else self._bytes(request, data)
        if step == "token":
            return self._fault(step) or self._token(request)
        if refusal := self._refusal(request, found["repository"] if found else "") or self._fault(step):
            return refusal
        if not self.versions or (found and (found["prefix"] or "") != self.prefix):
            return _error(404)
        return self._of_image(request, found) if found else self._file(request)

    def _fault(self, step: str) -> Reply | None:
        return next((_error(one.status) for one in self.changes if (one.kind, one.step) == ("fault", step)), None)

    def _limit(self, request: Request) -> Reply | None:
        if not self.server.limits or not request.path.startswith("/v2/"):
            return None
        self._requests[request.path] += 1
        return _error(429) if self._requests[request.path] <= 2 else None

    def _password(self, request: Request) -> bool | None:
        """Whether the request's password or signature is right; None if it has none."""
        given = request.parameters.get("password") or request.parameters.get("sig")
        if (header := request.headers.get("Authorization", "")).startswith("Basic "):
            given = base64.b64decode(header[6:]).decode().partition(":")[2]
        if given is None:
            return None
        is_right = given == PASSWORDS["right"] and not self.has("revoked")
        self.traffic.failed_logins += not is_right
        return is_right

    def _token(self, request: Request) -> Reply:
        if (password := self._password(request)) is False:
            return _error(401)
        if request.method == "HEAD":  # The probe for an outage gets no token, and counts as a request.
            return Reply(200, b"")
        self._tokens[token := secrets.token_hex(8)] = bool(password)
        self.traffic.tokens[self.role, request.client] += request.headers.get("User-Agent") == "peerd"
        self.traffic.cost.tokens = max(self.traffic.tokens.values())
        return Reply(200, json.dumps({"token": token, "access_token": token, "expires_in": 300}).encode())

    def _refusal(self, request: Request, repository: str) -> Reply | None:
        if self.needs_header and request.headers.get(HEADER[0]) != HEADER[1]:
            return _error(403)
        is_private = self.server.is_private or self.has("closed")
        if self.server.login == "token":
            given = request.headers.get("Authorization", "")
            has_password = self._tokens.get(given.removeprefix("Bearer "))
            if has_password or (has_password is False and not is_private):
                return None
            challenge = f'Bearer realm="{self.url("-auth")}/token",service="s",scope="repository:{repository}:pull"'
            error = "invalid_token" if has_password is None else "insufficient_scope"
            return _error(401, {"WWW-Authenticate": challenge + (f',error="{error}"' if given else "")})
        if not is_private or self._password(request):
            return None
        return _error(403) if self.server.login == "signature" else _error(401, {"WWW-Authenticate": 'Basic realm="r"'})

    def _of_image(self, request: Request, found: re.Match[str]) -> Reply:
        images: list[OciImage] = self.versions
        blobs = {str(digest): data for image in images for digest, data in image.blobs.items()}
        if found["kind"] == "blobs":
            return self._content(request, blobs[found["name"]]) if found["name"] in blobs else _error(404)
        manifests = [image.blobs[image.manifest] for image in images]
        if found["repository"] == "team/wrong":
            manifests = list(map(_with_wrong_size, manifests))
        by_name = {str(Digest.of(data)): data for data in manifests}
        if not self.has("deleted"):
            by_name["v1"] = manifests[self.has("moved")]
        if (data := by_name.get(found["name"])) is None:
            return _error(404)
        self.traffic.manifests += request.method == "GET"
        return Reply(200, data, {"Content-Type": MANIFEST, "Docker-Content-Digest": str(Digest.of(data))})

    def _file(self, request: Request) -> Reply:
        is_there = request.path == "/file" and not self.has("deleted")
        return self._content(request, self.versions[self.has("moved")]) if is_there else _error(404)

    def _content(self, request: Request, data: bytes) -> Reply:
        if self.server.redirects is None:
            return self._bytes(request, data)
        self._links[path := f"/link/{secrets.token_hex(8)}"] = data
        return Reply(307, headers={"Location": self.url("-store") + path})

    def _bytes(self, request: Request, data: bytes) -> Reply:
        status, headers = 200, {"Content-Type": "application/octet-stream"}
        is_direct = request.headers.get("User-Agent", "").startswith("containerd/")
        layers = {layer for image in self.versions if isinstance(image, OciImage) for layer in image.layers}
        is_layer = request.method == "GET" and Digest.of(data) in layers
        hold = self.hold if is_layer else None
        if is_layer and is_direct:
            self.traffic.direct_layers[Digest.of(data)] = len(data)
        if self.server.has_etags:
            headers["ETag"] = etag_of(data)
            if request.headers.get("If-None-Match") == headers["ETag"]:
                return Reply(304, headers=headers)
        if self.server.has_ranges and (asked := re.fullmatch(r"bytes=(\d*)-(\d*)", request.headers.get("Range", ""))):
            start = int(asked[1]) if asked[1] else len(data) - int(asked[2])
            stop = min(int(asked[2]) + 1, len(data)) if asked[1] and asked[2] else len(data)
            if start >= len(data):
                return Reply(416, headers={"Content-Range": f"bytes */{len(data)}"})
            headers["Content-Range"] = f"bytes {start}-{stop - 1}/{len(data)}"
            hold = hold if stop == len(data) else None
            status, data = 206, data[start:stop]
        # Without ranges, a request for one byte cannot be told from a download.
        is_probe = request.headers.get("Range") == "bytes=0-0"
        self.traffic.cost.sent_bytes += len(data) if request.method == "GET" and not is_probe else 0
        self.traffic.layer_bytes_to_nodes += len(data) if is_layer and not (is_direct or is_probe) else 0
        return Reply(status, data, headers, hold)


def etag_of(data: bytes) -> str:
    return f'"{Digest.of(data).hex[:32]}"'


def _with_wrong_size(manifest: bytes) -> bytes:
    document = json.loads(manifest)
    document["layers"][0]["size"] += 7
    return json.dumps(document).encode()


def _error(status: int, headers: Mapping[str, str] | None = None) -> Reply:
    body = json.dumps({"errors": [{"code": "UNKNOWN", "message": "as the situation says"}]}).encode()
    return Reply(status, body, {"Content-Type": "application/json", **(headers or {})})
