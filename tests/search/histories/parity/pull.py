"""One pull of containerd. It is the same code with and without peerd, and only the hosts differ."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from tests.search.histories.clients import NODE_URL, ask
from tests.search.histories.logins import authorization_after
from tests.search.histories.machine import Machine
from tests.search.histories.parity.registries import Registries
from tests.search.histories.surroundings import RESPONSE_SECONDS
from tests.search.histories.upstream import HANGS, Reply
from tests.search.histories.versions import Version, digest_of

REGISTRY, BEFORE, AFTER = "registry", "max-stale=0", "max-stale"
"""The hosts of `hosts.toml`. peerd's entries before and after the registry differ in their `Cache-Control`."""

WITH_PEERD, WITHOUT_PEERD = (BEFORE, REGISTRY, AFTER), (REGISTRY,)


@dataclass(frozen=True)
class Wanted:
    """The image of a pod. `reference` is a digest, or the part of a tag after the colon."""

    host: str
    repository: str
    reference: str

    @property
    def tag(self) -> str | None:
        return None if self.reference.startswith("sha256:") else f"{self.repository}:{self.reference}"

    def __str__(self) -> str:
        return f"{self.host}/{self.tag or f'{self.repository}@{self.reference[:15]}'}"


class Pull:
    """It begins with a HEAD request for the tag or digest, and logs in anew at each host that challenges it.

    Attributes:
        from_node: the digests that peerd has named or sent.
        from_registry: those that containerd has got from the registry itself.
        statuses: all responses, each with its host.
    """

    def __init__(
        self, registries: Registries, machine: Machine, secret: str | None, wanted: Wanted, hosts: tuple[str, ...]
    ) -> None:
        self._registries, self._secret, self._hosts = registries, secret, hosts
        self.machine, self.wanted = machine, wanted
        self.from_node: list[str] = []
        self.from_registry: list[str] = []
        self.statuses: list[str] = []
        self._logins: dict[str, str] = {}

    async def run(
        self, image_with: Callable[[str], Version], *, pause_seconds: float = 0, in_pause: Callable[[], None] = bool
    ) -> Version | None:
        """Return the image, or None if the pull fails. The pause is before the last layer."""
        containerd = self.machine.containerd
        if (reply := await self._get("HEAD", f"manifests/{self.wanted.reference}")) is None:
            return None
        image = image_with(reply.headers["Docker-Content-Digest"])
        for digest in image.parts:
            if pause_seconds and digest == list(image.parts)[-1]:
                in_pause()
                await asyncio.sleep(pause_seconds)
            if not (containerd.has(digest) or containerd.is_unpacked(image, digest)):
                reply = await self._get("GET", f"{'manifests' if digest in image.media_types else 'blobs'}/{digest}")
                if reply is None or digest_of(reply.body) != digest:
                    return None
        return image

    async def _get(self, method: str, what: str) -> Reply | None:
        for host in self._hosts:
            if (reply := await self._get_from(host, method, f"/v2/{self.wanted.repository}/{what}")).status == 200:
                digest = reply.headers["Docker-Content-Digest"] if method == "HEAD" else digest_of(reply.body)
                (self.from_registry if host == REGISTRY else self.from_node).append(digest)
                return reply
        return None

    async def _get_from(self, host: str, method: str, path: str) -> Reply:
        name = self.wanted.host
        url = f"https://{name}{path}" if host == REGISTRY else f"{NODE_URL}{path}?ns={name}"

        async def get_token(realm: str, secret: str | None) -> Reply:
            return await self._send("GET", realm, secret, host)

        reply = await self._send(method, url, self._logins.get(host), host)
        if reply.status == 401:
            login = await authorization_after(reply, self._secret, self.wanted.repository, get_token)
            if login not in (None, self._logins.get(host)):
                self._logins[host] = login
                reply = await self._send(method, url, login, host)
        return reply

    async def _send(self, method: str, url: str, authorization: str | None, host: str) -> Reply:
        if url.startswith(NODE_URL):
            headers = {"User-Agent": "containerd/2", "Cache-Control": host}
            headers |= {"Authorization": authorization} if authorization else {}
            reply = await ask(self.machine, method, url.removeprefix(NODE_URL), headers)
        else:
            if self._registries.outage == HANGS and method == "GET" and self._hosts == WITH_PEERD:
                await asyncio.sleep(RESPONSE_SECONDS)  # The second entry of peerd relies on that for an import.
            reply = self._registries.answer_containerd(url, authorization, self.machine.name)
        self.statuses.append(f"{host} {'token ' if '/token' in url else ''}{reply.status}")
        return reply
