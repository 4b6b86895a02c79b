"""A registry whose answer to each credential a test can change."""

from dataclasses import dataclass, field

from tests.access.world import basic
from tests.support.made import content, digest_of
from tests.support.nodes import Node
from tests.support.oci import CONFIG, LAYER, MANIFEST, descriptor, document
from tests.support.origin import Origin, file
from tests.upstream.conversation import Asked, Wire, part, response

UNAUTHORIZED = response(401, WWW_Authenticate='Basic realm="tests"')
NOT_FOUND = response(404, Content_Type="application/json")
OUTAGE = response(500)

ALICE, BOB = basic("alice"), basic("bob")


@dataclass
class Repository:
    """A repository with one image, whose tag is 1.

    Attributes:
        readers: the credentials that may read it; None if it is public.
        refusals: the responses to some credentials, instead of the content.
        trouble: the response to all requests, instead of any other.
        copies: how many times it has sent the layer.
    """

    origin: Origin
    name: str
    readers: set[str] | None = None
    registry: str = "reg.test"
    refusals: dict[str, bytes] = field(default_factory=dict)
    trouble: bytes | None = None
    layer_size: int = 20_000
    copies: float = 0.0

    def __post_init__(self) -> None:
        config, layer = content(f"{self.name} config", 1000), content(f"{self.name} layer", self.layer_size)
        manifest = document(config=descriptor(CONFIG, config), layers=[descriptor(LAYER, layer)])
        self.image = f"{self.registry}/{self.name}:1"
        self.layer = layer
        self.size = len(manifest) + len(config) + len(layer)
        self._paths = {
            "tag": f"/v2/{self.name}/manifests/1",
            "manifest": f"/v2/{self.name}/manifests/{digest_of(manifest)}",
            "config": f"/v2/{self.name}/blobs/{digest_of(config)}",
            "layer": f"/v2/{self.name}/blobs/{digest_of(layer)}",
        }
        self._data = dict(zip(self._paths.values(), (manifest, manifest, config, layer), strict=True))
        for path in self._data:
            self.origin.at(path, self._answer)

    def gets(self, node: Node, name: str, credential: str | None = None) -> bool:
        """Whether a client of a node gets the `tag`, the `manifest`, the `config` or the `layer`."""
        path = self._paths[name]
        reply = node.ask(f"{path}?ns={self.registry}", headers={"Authorization": credential} if credential else {})
        assert (reply.status == 200) == (reply.body == self._data[path]), reply
        return reply.status == 200

    def parts_for(self, node: Node, credential: str | None = None) -> set[str]:
        """The parts that a client of a node gets."""
        return {name for name in self._paths if self.gets(node, name, credential)}

    async def _answer(self, asked: Asked, wire: Wire) -> None:
        if (answer := self.trouble or self.refusals.get(asked.authorization or "")) is not None:
            head, end, _ = answer.partition(b"\r\n\r\n")
            await wire.send(head + end if asked.method == "HEAD" else answer)
        elif self.readers is not None and asked.authorization not in self.readers:
            await wire.send(UNAUTHORIZED)
        else:
            data = self._data[asked.target]
            if data is self.layer and asked.method == "GET":
                self.copies += len(part(data, asked).partition(b"\r\n\r\n")[2]) / len(data)
            media_type = MANIFEST if "/manifests/" in asked.target else "application/octet-stream"
            await file(data, Content_Type=media_type, Docker_Content_Digest=digest_of(data))(asked, wire)


ALL_PARTS = {"tag", "manifest", "config", "layer"}
