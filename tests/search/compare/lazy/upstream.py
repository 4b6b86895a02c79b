"""What the registry and the store of one side of a situation respond. Pure, except that it counts."""

import base64
import hashlib
import json
import re
import secrets
import threading
from dataclasses import dataclass, field
from functools import cached_property

from tests.search.compare.costs import Cost
from tests.search.compare.lazy.situations import Host, Situation
from tests.search.compare.sites import DOMAIN, PASSWORDS, USER, Reply, Request, Site, Traffic
from tests.search.compare.situations import Server
from tests.support import made

BASIC = "Basic " + base64.b64encode(f"{USER}:{PASSWORDS['right']}".encode()).decode()

_AMZ = "X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Expires=600&X-Amz-SignedHeaders=host&X-Amz-Signature={secret}"
_TARGETS = {
    "s3": "/docker/registry/v2/blobs/sha256/{folder}/{hex}/data?" + _AMZ,
    "ghcr": "/ghcr1/blobs/sha256:{hex}?se=2099&sig={secret}&sp=r&spr=https&sr=b&sv=2025-01-05&hmac={secret}",
    "quay": "/quayio/sha256/{folder}/{hex}?" + _AMZ + "&repo_name={repository}&akamai_signature=exp=1~hmac={secret}",
    "cloudflare": "/registry-v2/docker/registry/v2/blobs/sha256/{folder}/{hex}/data?expires=4102444800&signature={secret}&version=2",
    "ecr": "/v2/aa3b1c/4f0e6b0c-8a51?Expires=4102444800&Signature={secret}&Key-Pair-Id=K1",
    "unsigned": "/containers/images/sha256:{hex}",
    "opaque": "/download/1234?ticket={secret}",
    "lookalike": "/sha256/{other}?" + _AMZ,
}
_SECRET = re.compile(r"secret[0-9a-f]{16}")


def host_name(situation: Situation, role: str, *, with_peerd: bool) -> str:
    """The name of the `registry` or the `store`. It ends with its reach, for the patterns of `--upstream-allow`."""
    host = situation.registry if role == "registry" else situation.store
    return f"{'with' if with_peerd else 'without'}{situation.seed}-{role}-{host.reach}.{DOMAIN}"


@dataclass
class Upstream:
    """A registry with one layer in all its repositories, and its store. `log` has a line for each request."""

    situation: Situation
    with_peerd: bool
    cost: Cost = field(default_factory=Cost)
    log: list[str] = field(default_factory=list)
    _valid: set[str] = field(default_factory=set)
    _has_sent_damage: bool = False
    _lock: threading.Lock = field(default_factory=threading.Lock)

    @cached_property
    def layer(self) -> bytes:
        return made.content(f"layer {self.situation.seed} {self.with_peerd}", self.situation.size)

    @cached_property
    def digest(self) -> str:
        return made.digest_of(self.layer)

    @cached_property
    def registry(self) -> Site:
        return self._site("registry", self.situation.registry)

    @cached_property
    def store(self) -> Site | None:
        return self.situation.store and self._site("store", self.situation.store)

    def _site(self, role: str, host: Host) -> Site:
        name = host_name(self.situation, role, with_peerd=self.with_peerd)
        site = Site(name, role, Server(tls=host.tls), [], Traffic())
        site.respond = self._respond
        return site

    def blob_url(self, repository: str) -> str:
        return f"{self.registry.url()}/v2/{repository}/blobs/{self.digest}"

    def expire(self) -> None:
        """End all tokens and signatures."""
        with self._lock:
            self._valid.clear()

    def _respond(self, request: Request) -> Reply:
        with self._lock:
            reply = self._of_registry(request) if request.host == self.registry.name else self._of_store(request)
            self.cost.requests += 1
            asked = f"{request.headers['User-Agent'][:9]} at {request.client}: {request.host} {request.path[:12]}"
            self.log.append(f"{asked} {request.headers.get('Range')} {reply.status}")
            return reply

    def _new_secret(self) -> str:
        secret = f"secret{secrets.token_hex(8)}"
        self._valid.add(secret)
        return secret

    def _of_registry(self, request: Request) -> Reply:
        situation, authorization = self.situation, request.headers.get("Authorization", "")
        if request.path == "/token":
            if situation.is_private and authorization != BASIC:
                return Reply(401)
            return Reply(200, json.dumps({"token": self._new_secret()}).encode())
        found = re.fullmatch(rf"/v2/(team/\w+)/blobs/{self.digest}", request.path)
        if found is None:
            return Reply(404)
        if situation.login == "basic" and authorization != BASIC:
            return Reply(401, headers={"WWW-Authenticate": 'Basic realm="r"'})
        if situation.login == "token" and authorization.removeprefix("Bearer ") not in self._valid:
            challenge = f'Bearer realm="{self.registry.url()}/token",service="s",scope="repository:{found[1]}:pull"'
            return Reply(401, headers={"WWW-Authenticate": challenge})
        if self.store is None:
            return self._bytes(request, f'"{self.digest}"')
        return Reply(307, headers={"Location": self.store.url() + self._target(found[1], self._new_secret())})

    def _target(self, repository: str, secret: str) -> str:
        hexadecimal = self.digest.removeprefix("sha256:")
        return _TARGETS[self.situation.scheme].format(
            hex=hexadecimal, folder=hexadecimal[:2], other=hexadecimal[::-1], repository=repository, secret=secret
        )

    def _of_store(self, request: Request) -> Reply:
        if request.path != self._target("", "").partition("?")[0]:
            return Reply(404)
        given = set(_SECRET.findall(request.target))
        if self.situation.scheme != "unsigned" and not (given and given <= self._valid):
            return Reply(self.situation.expired_status)
        return self._bytes(request, self._etag)

    @cached_property
    def _etag(self) -> str:
        return f'"{hashlib.md5(self.layer).hexdigest()}"'

    def _bytes(self, request: Request, etag: str) -> Reply:
        size, headers = len(self.layer), {"Content-Type": "application/octet-stream", "ETag": etag}
        status, start, stop = 200, 0, size
        if asked := re.fullmatch(r"bytes=(\d+)-(\d*)", request.headers.get("Range", "")):
            status, start, stop = 206, int(asked[1]), min(size, int(asked[2] or size) + 1)
            headers["Content-Range"] = f"bytes {start}-{stop - 1}/{size}"
        data = bytearray(self.layer[start:stop])
        if request.method == "GET":
            self.cost.sent_bytes += len(data)
            damaged_at = self.situation.damaged_at
            if damaged_at is not None and start <= damaged_at < stop and not self._has_sent_damage:
                data[damaged_at - start] ^= 1
                self._has_sent_damage = True
        return Reply(status, bytes(data), headers)
