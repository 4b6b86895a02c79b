"""A relay that makes a real registry behave like a public one, and records each request.

The relay requires a token from a token server, and redirects each blob to a store. Each of the three has its own port.
By default it adds no delay, so that tests can count requests. Benchmarks give it a `Distance`.
"""

import base64
import hashlib
import http.client
import json
import re
import secrets
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Literal, override
from urllib.parse import parse_qs, urlsplit

from tests.containerd.fleet import RegistryHost
from tests.support.http_server import Handler, Server
from tests.support.registry import PASSWORD, USER, Registry

RELAY_PORT = 5080
"""The relay's port on a registry's own host. A fleet needs it as its `registry_port`."""

ANONYMOUS = "anonymous"
TOKEN_SECONDS = 300
"""The lifetime of Docker Hub's tokens."""

_INITIAL_WINDOW_BYTES = 14_600
"""Ten segments (RFC 6928)."""

_PIECE_BYTES = 256 << 10
_REGISTRY_TIMEOUT_SECONDS = 60
_SO_MAX_PACING_RATE = 47
_CONTENT_PATH = re.compile(r"/v2/(?P<repository>.+)/(?P<kind>manifests|blobs)/(?P<reference>[^/]+)")
_REQUEST_HEADERS = ("Accept", "Range")
_STORE_HEADERS = ("Content-Length", "Content-Type", "Content-Range", "Accept-Ranges")
_REGISTRY_HEADERS = (*_STORE_HEADERS, "ETag", "Docker-Content-Digest", "Docker-Distribution-Api-Version")
_JSON = {"Content-Type": "application/json"}

type Kind = Literal["token", "root", "tag", "manifest", "blob", "store", "other"]


@dataclass(frozen=True)
class Distance:
    """The delays between a client and the relay's servers.

    A new connection costs two round trips, as with TCP and TLS 1.3. Each response costs one more, and `server_seconds`.
    Each body begins with TCP's slow start, and `mbit_per_s` is the top speed of a connection.
    """

    round_trip_seconds: float = 0.0
    server_seconds: float = 0.0
    mbit_per_s: int | None = None


NO_DISTANCE = Distance()


@dataclass
class Request:
    """A request to the registry, its token server or its store. Times are those of `time.monotonic`.

    Attributes:
        began_at: when the client could send the request, which on a new connection is after the handshake.
        client: the client's IP address.
        kind: `manifest` is a manifest or an index by digest, `blob` is the registry's redirect, and `store` its target.
        reference: the tag or the digest, if the request has one.
        identity: the user or `ANONYMOUS`, for a request that obtains or sends a valid token.
        status: 0 until the response has begun.
        ended_at: when the relay wrote the last byte to its socket.
    """

    began_at: float
    client: str
    is_new_connection: bool
    method: str
    range: str | None
    kind: Kind = "other"
    reference: str = ""
    identity: str | None = None
    status: int = 0
    ended_at: float | None = None


@dataclass(frozen=True)
class _Token:
    identity: str
    repositories: frozenset[str]


class Relay:
    """The three servers in front of a registry that needs no login.

    Attributes:
        requests: all requests so far, in the order of their arrival. Callers may clear the list.
        is_private: whether all repositories need `USER` and `PASSWORD`. Otherwise an anonymous token is enough.
    """

    def __init__(self, registry: Registry, port: int, distance: Distance, *, is_private: bool) -> None:
        self.requests: list[Request] = []
        self.is_private = is_private
        self.distance = distance
        self.registry_netloc = registry.netloc
        self.tokens: dict[str, _Token] = {}
        self.signed_paths: dict[str, str] = {}
        address = registry.netloc.partition(":")[0]
        self.registry = Server((address, port), _RegistryHandler, self)
        self.token_server = Server((address, 0), _TokenHandler, self)
        self.store = Server((address, 0), _StoreHandler, self)

    @property
    def url(self) -> str:
        """The URL that clients use in place of the registry's."""
        return self.registry.url

    def need_no_token(self, repository: str) -> None:
        """Serve this repository, and no earlier one, also to requests without a token."""
        self.tokens[""] = _Token(ANONYMOUS, frozenset({repository}))

    def close_connections(self) -> None:
        """Close all connections, as servers do after some idle minutes. Tokens and redirects stay valid."""
        for server in (self.registry, self.token_server, self.store):
            server.close_connections()

    def close(self) -> None:
        """Stop listening, and close all connections."""
        for server in (self.registry, self.token_server, self.store):
            server.close()


@contextmanager
def running_relay(registry: Registry, distance: Distance = NO_DISTANCE, *, is_private: bool = False) -> Iterator[Relay]:
    """Run a relay within this block: at `RELAY_PORT` of the registry's own host, or else at a free port of loopback."""
    start = partial(Relay, registry, distance=distance, is_private=is_private)
    # The servers' threads inherit the host's network namespace.
    relay = registry.host.inside(partial(start, RELAY_PORT)) if isinstance(registry, RegistryHost) else start(0)
    with closing(relay):
        yield relay


class _DistantHandler(Handler):
    """Serves one connection with the relay's delays, and records its requests."""

    disable_nagle_algorithm = True

    @override
    def handle(self) -> None:
        self.relay: Relay = self.server.owner
        self._is_new_connection = True
        if (mbit_per_s := self.relay.distance.mbit_per_s) is not None:
            self.connection.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, mbit_per_s * 1_000_000 // 8)
        time.sleep(2 * self.relay.distance.round_trip_seconds)
        self._registry = http.client.HTTPConnection(self.relay.registry_netloc, timeout=_REGISTRY_TIMEOUT_SECONDS)
        with closing(self._registry):
            super().handle()

    @override
    def respond(self) -> None:
        client, wanted = self.client_address[0], self.headers.get("Range")
        self.record = Request(time.monotonic(), client, self._is_new_connection, self.command, wanted)
        self._is_new_connection = False
        self.relay.requests.append(self.record)
        try:
            self.serve()
        finally:
            self.record.ended_at = time.monotonic()

    def serve(self) -> None:
        """Describe the request in `record`, and send the response."""
        raise NotImplementedError

    @override
    def send_head(self, status: int, headers: Mapping[str, str]) -> None:
        """Send the headers when they are due. The real registry's time counts as part of the server's time."""
        distance = self.relay.distance
        due_at = self.record.began_at + distance.round_trip_seconds + distance.server_seconds
        time.sleep(max(0.0, due_at - time.monotonic()))
        self.record.status = status
        super().send_head(status, headers)

    def send_failure(self, status: int, code: str, headers: Mapping[str, str] | None = None) -> None:
        """Send an error in the format of the distribution-spec."""
        body = json.dumps({"errors": [{"code": code, "message": code.lower()}]}).encode()
        self.send(status, body, {**_JSON, **(headers or {})})

    def ask_registry(self, method: str, path: str, headers: Mapping[str, str]) -> http.client.HTTPResponse:
        """Send a request to the real registry. The caller must read the whole response."""
        self._registry.request(method, path, headers=headers)
        return self._registry.getresponse()

    def forward(self, path: str, response_headers: tuple[str, ...]) -> None:
        """Send the real registry's response for `path`, with only these headers."""
        headers = {name: ", ".join(values) for name in _REQUEST_HEADERS if (values := self.headers.get_all(name))}
        with self.ask_registry(self.command, path, headers) as response:
            kept = {name: value for name in response_headers if (value := response.getheader(name)) is not None}
            if response.chunked:
                self.send(response.status, response.read(), kept)
                return
            self.send_head(response.status, kept)
            self._start_slowly(response)
            with memoryview(bytearray(_PIECE_BYTES)) as buffer:
                while count := response.readinto(buffer):
                    self.wfile.write(buffer[:count])

    def _start_slowly(self, response: http.client.HTTPResponse) -> None:
        """Send one window in each round trip, and double it until the body has ended or the top speed is reached."""
        distance, window, due_at = self.relay.distance, _INITIAL_WINDOW_BYTES, time.monotonic()
        if distance.mbit_per_s is None:
            return
        full_window = distance.round_trip_seconds * distance.mbit_per_s * 1_000_000 / 8
        while window < full_window and response.length:
            self.wfile.write(response.read(window))
            window, due_at = 2 * window, due_at + distance.round_trip_seconds
            if response.length:
                time.sleep(max(0.0, due_at - time.monotonic()))


class _RegistryHandler(_DistantHandler):
    """Checks the token, forwards manifests, and redirects blobs."""

    @override
    def serve(self) -> None:
        path = urlsplit(self.path).path
        content = _CONTENT_PATH.fullmatch(path)
        token = self.relay.tokens.get(self.headers.get("Authorization", "").removeprefix("Bearer "))
        self.record.identity = token.identity if token else None
        self.record.kind = _kind_of(path, content)
        self.record.reference = content["reference"] if content else ""
        if token is None or (content and content["repository"] not in token.repositories):
            self._challenge(content["repository"] if content else None, has_token=token is not None)
        elif self.record.kind == "blob":
            self._redirect(path)
        else:
            self.forward(self.path, _REGISTRY_HEADERS)

    def _challenge(self, repository: str | None, *, has_token: bool) -> None:
        challenge = f'Bearer realm="{self.relay.token_server.url}/token",service="relay"'
        if repository is not None:
            challenge += f',scope="repository:{repository}:pull"'
        if has_token:
            challenge += ',error="insufficient_scope"'
        headers = {"WWW-Authenticate": challenge, "Docker-Distribution-Api-Version": "registry/2.0"}
        self.send_failure(401, "UNAUTHORIZED", headers)

    def _redirect(self, path: str) -> None:
        with self.ask_registry("HEAD", path, {}) as response:
            exists = response.status == 200
        if not exists:
            self.send_failure(404, "BLOB_UNKNOWN")
            return
        signature = secrets.token_hex()
        self.relay.signed_paths[signature] = path
        algorithm, _, hex_digits = self.record.reference.partition(":")
        location = f"{self.relay.store.url}/blobs/{algorithm}/{hex_digits[:2]}/{hex_digits}/data?signature={signature}"
        self.send(307, b"", {"Location": location})


class _TokenHandler(_DistantHandler):
    """Issues tokens for `GET` with or without a password, and for OAuth's `POST` with a password."""

    @override
    def serve(self) -> None:
        self.record.kind = "token"
        body = self.rfile.read(int(self.headers.get("Content-Length", "0")))
        fields = parse_qs(urlsplit(self.path).query) | parse_qs(body.decode())
        secret = self._secret(fields)
        if secret not in (None, f"{USER}:{PASSWORD}"):
            self.send_failure(401, "UNAUTHORIZED")
            return
        self.record.identity = USER if secret else ANONYMOUS
        wanted = re.findall(r"repository:(\S+):\S*pull", " ".join(fields.get("scope", [])))
        granted = wanted if secret or not self.relay.is_private else []
        token = secrets.token_hex()
        self.relay.tokens[token] = _Token(self.record.identity, frozenset(granted))
        self.send(200, json.dumps({"token": token, "access_token": token, "expires_in": TOKEN_SECONDS}).encode(), _JSON)

    def _secret(self, fields: Mapping[str, list[str]]) -> str | None:
        if (authorization := self.headers.get("Authorization")) is not None:
            return base64.b64decode(authorization.removeprefix("Basic ")).decode()
        if self.command == "POST":
            return ":".join(fields.get(name, [""])[0] for name in ("username", "password"))
        return None


class _StoreHandler(_DistantHandler):
    """Sends the blob of a signed URL. As at real stores, its `ETag` is another hash than its digest."""

    @override
    def send_head(self, status: int, headers: Mapping[str, str]) -> None:
        etag = hashlib.md5(self.record.reference.encode(), usedforsecurity=False).hexdigest()
        super().send_head(status, {**headers, "ETag": f'"{etag}"'})

    @override
    def serve(self) -> None:
        self.record.kind = "store"
        path = self.relay.signed_paths.get(self.path.rpartition("?signature=")[2])
        if path is None:
            self.send(403, b"", {})
            return
        self.record.reference = path.rpartition("/")[2]
        self.forward(path, _STORE_HEADERS)


def _kind_of(path: str, content: re.Match[str] | None) -> Kind:
    if content is None:
        return "root" if path == "/v2/" else "other"
    if content["kind"] == "blobs":
        return "blob"
    return "manifest" if ":" in content["reference"] else "tag"
