"""A client that pulls from a node as containerd does."""

import json
from dataclasses import dataclass, field

from tests.access.in_process import LocalNode
from tests.access.world import Image
from tests.support.nodes import Node
from tests.support.wire import Reply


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
