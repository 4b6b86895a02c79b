"""One pull of containerd, with peerd's `hosts.toml`: the node, the registry, and the node again."""

import asyncio
from typing import Any

from tests.search.histories.clients import ask, log_in, tag_path
from tests.search.histories.machine import Machine
from tests.search.histories.rules.violations import Visit
from tests.search.histories.upstream import DROPS, Reply, login
from tests.search.histories.versions import HOST, Version

DIAL_SECONDS = 30.0


class Pull:
    """The user's secret is sent only after a challenge.

    Attributes:
        has_sent_secret: whether the node has challenged it.
        from_node: the digests that the node has sent.
        failed_at: the part that neither the node nor the registry has sent.
        statuses: all of the node's.
        timeouts: how often containerd has waited DIAL_SECONDS for the registry.
    """

    def __init__(self, world: Any, machine: Machine, user: str | None, image: Version, *, in_pod: bool = False) -> None:
        self._world = world
        self.visit = Visit(world, machine, user, is_at_pod_listener=in_pod)
        self.image = image
        self.has_sent_secret = False
        self.from_node: set[str] = set()
        self.failed_at: str | None = None
        self.statuses: list[int] = []
        self.timeouts = 0
        self.has_timed_out_for_tag = False
        self._logins: dict[str, dict[str, str]] = {}
        """By `Cache-Control`, because containerd logs in separately at each entry of `hosts.toml`."""

    async def run(self, *, is_past_node: bool = False) -> bool:
        """Get all that containerd lacks of the image, and return whether that has worked."""
        containerd, image = self.visit.machine.containerd, self.image
        get = self._get_from_registry if is_past_node else self._get
        is_resolved = await get("HEAD", tag_path(image.tag), image.id)
        self.has_timed_out_for_tag = self.timeouts > 0
        if not is_resolved:
            return False
        for digest in image.parts:
            if containerd.is_unpacked(image, digest):
                continue
            limited = self._world.upstream.limited
            before = len(limited)
            if not (containerd.has(digest) or await get("GET", image.path(digest), digest)):
                self.failed_at = digest
                # To ask for a part, a node may have to log in.
                limited[before:] = [
                    (node, digest if what.startswith("token?") else what) for node, what in limited[before:]
                ]
                return False
            if image.layers.get(digest, digest) != digest:  # It unpacks the layer, and finds another diff ID.
                return False
        return True

    async def _get(self, method: str, path: str, digest: str) -> bool:
        return (
            await self.get_from_node(method, path, digest, "max-stale=0")
            or await self._get_from_registry(method, path, digest)
            or await self.get_from_node(method, path, digest, "max-stale")
        )

    async def _get_from_registry(self, _method: str, path: str, _digest: str) -> bool:
        if self._world.upstream.outage == DROPS:
            self.timeouts += 1
            await asyncio.sleep(DIAL_SECONDS)
        return self._world.upstream.answer(path, self.visit.user and login(self.visit.user)).status == 200

    async def get_from_node(self, method: str, path: str, digest: str, cache_control: str) -> bool:
        reply = await self._ask(method, path, cache_control)
        if reply.status == 401 and cache_control not in self._logins:
            self._logins[cache_control] = await self._log_in(reply)
            if self._logins[cache_control]:
                self.has_sent_secret = bool(self.visit.user)
                reply = await self._ask(method, path, cache_control)
        if reply.status == 200:
            self._world.starts.check_right(self, digest, None if method == "HEAD" else reply.body)
            self.from_node |= {digest} if method == "GET" else set()
        return reply.status == 200

    async def _log_in(self, challenged: Reply) -> dict[str, str]:
        secret = self.visit.user and login(self.visit.user)
        if self.visit.is_at_pod_listener:
            return {"Authorization": secret} if secret else {}
        return await log_in(self.visit.machine, challenged, secret, self.image.repository)

    async def _ask(self, method: str, path: str, cache_control: str) -> Reply:
        headers = {"User-Agent": "containerd/2", "Cache-Control": cache_control, **self._logins.get(cache_control, {})}
        in_pod = self.visit.is_at_pod_listener
        reply = await ask(self.visit.machine, method, f"{path}?ns={HOST}", headers, in_pod=in_pod)
        self.statuses.append(reply.status)
        return reply
