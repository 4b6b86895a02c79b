"""A repository whose response to each password a test can change, and what the clients of a node get of it."""

from tests.access.world import basic
from tests.support.fake_registry import PASSWORD_CHALLENGE, FakeRegistry, Login
from tests.support.made import content, digest_of
from tests.support.nodes import Node
from tests.support.oci import CONFIG, LAYER, MANIFEST, Part, descriptor, document
from tests.support.origin import Origin
from tests.upstream.conversation import Asked, response

UNAUTHORIZED = response(401, WWW_Authenticate=PASSWORD_CHALLENGE)
NOT_FOUND = response(404, Content_Type="application/json")
OUTAGE = response(500)

ALICE, BOB = basic("alice"), basic("bob")


class Repository:
    """A repository of reg.test with one image, whose tag is 1. Without `readers`, it is public.

    Attributes:
        refusals: the responses to some credentials, instead of the content.
        trouble: the response to all requests, instead of any other.
    """

    def __init__(self, origin: Origin, name: str, readers: set[str] | None = None, *, layer_size: int = 20_000) -> None:
        self.name = name
        self.image = f"reg.test/{name}:1"
        self.layer = content(f"{name} layer", layer_size)
        self.refusals: dict[str, bytes] = {}
        self.trouble: bytes | None = None
        self._registry = FakeRegistry(origin, login=Login.PASSWORD, intercept=self._instead_of_content)
        self.allow(readers)

        config = content(f"{name} config", 1000)
        manifest = document(config=descriptor(CONFIG, config), layers=[descriptor(LAYER, self.layer)])
        self.size = len(manifest) + len(config) + len(self.layer)
        parts = {"manifest": Part(MANIFEST, manifest), "config": Part(CONFIG, config), "layer": Part(LAYER, self.layer)}
        self._parts = {"tag": ("manifests/1", parts["manifest"])} | {
            kind: (one.path, one) for kind, one in parts.items()
        }
        for path, one in self._parts.values():
            self._registry.put(name, path, one)

    @property
    def copies(self) -> float:
        """How many times the registry has sent the layer."""
        return self._registry.sent_of(digest_of(self.layer)) / len(self.layer)

    def allow(self, readers: set[str] | None) -> None:
        """Let only these credentials read the image from now on, or all clients if `readers` is None."""
        self._registry.rights = {reader: {self.name} for reader in readers or ()}
        self._registry.public = {self.name} if readers is None else set()

    def gets(self, node: Node, name: str, credential: str | None = None) -> bool:
        """Whether a client of a node gets the `tag`, the `manifest`, the `config` or the `layer`."""
        path, expected = self._parts[name]
        headers = {"Authorization": credential} if credential else {}
        reply = node.ask(f"/v2/{self.name}/{path}?ns=reg.test", headers=headers)
        assert (reply.status == 200) == (reply.body == expected.data), reply
        return reply.status == 200

    def parts_for(self, node: Node, credential: str | None = None) -> set[str]:
        """The parts that a client of a node gets."""
        return {name for name in self._parts if self.gets(node, name, credential)}

    def _instead_of_content(self, asked: Asked) -> bytes | None:
        return self.trouble or self.refusals.get(asked.authorization or "")


ALL_PARTS = {"tag", "manifest", "config", "layer"}
