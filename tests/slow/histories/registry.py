"""The model of the registry: what it has, whom it allows, and what it has told which node."""

import base64
import hashlib
import json
from dataclasses import dataclass, field
from functools import cache

from tests.support.oci import CONFIG, LAYER, MANIFEST

HOST = "reg.test"
PUBLIC, PRIVATE = "open/app", "team/app"
ROBOT = "robot"
"""The user of the nodes that have a credential."""


def digest_of(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def basic(user: str) -> str:
    return "Basic " + base64.b64encode(f"{user}:secret".encode()).decode()


def repository_of(tag: str) -> str:
    return tag.partition(":")[0]


@dataclass(frozen=True, eq=False)
class Image:
    """A version of a tag. `parts` begin with the manifest; the last one is in all images of the repository."""

    tag: str
    number: int
    parts: dict[str, bytes]

    @property
    def digest(self) -> str:
        return next(iter(self.parts))

    @property
    def repository(self) -> str:
        return repository_of(self.tag)

    def path(self, digest: str) -> str:
        return f"/v2/{self.repository}/{'manifests' if digest == self.digest else 'blobs'}/{digest}"

    def __repr__(self) -> str:
        return f"version {self.number} of {self.tag}"


@cache
def image_of(tag: str, number: int) -> Image:
    own, shared = (hashlib.shake_128(text.encode()).digest(size) for text, size in
                   ((f"{tag} {number}", 3900), (repository_of(tag), 600)))  # fmt: skip
    config, layer = (
        {"mediaType": kind, "digest": digest_of(data), "size": len(data)}
        for kind, data in ((CONFIG, own), (LAYER, shared))
    )
    manifest = json.dumps({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": [layer]}).encode()
    return Image(tag, number, {digest_of(data): data for data in (manifest, own, shared)})


@dataclass
class Reply:
    status: int
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""


@dataclass(frozen=True)
class Answered:
    """A response to a node. `is_allowed` tells a refusal from a 404 for something that is not there."""

    node: str
    user: str | None
    repository: str
    reference: str
    status: int
    is_allowed: bool
    is_download: bool


class Registry:
    """`refusal` is its status for a credential without the right: 401, or 404 to hide the repository."""

    def __init__(self, refusal: int) -> None:
        self.refusal = refusal
        self.tags: dict[str, Image] = {}
        self.pushed: dict[str, list[Image]] = {}
        self.images: list[Image] = []
        self.private = {PRIVATE}
        self.users = {"alice", "bob", ROBOT}
        self.outage: str | None = None
        self.answers: list[Answered] = []

    def push(self, tag: str) -> None:
        """A new version. The one before remains under its digest."""
        versions = self.pushed.setdefault(tag, [])
        versions.append(image_of(tag, len(versions) + 1))
        self.tags[tag] = versions[-1]
        self.images.append(versions[-1])

    def delete(self, tag: str) -> None:
        """With all its versions, and their blobs unless another image has them."""
        self.tags.pop(tag, None)
        self.images = [image for image in self.images if image.tag != tag]

    def allows(self, user: str | None, repository: str) -> bool:
        return repository not in self.private or user in self.users

    def answer(
        self, path: str, authorization: str | None, node: str | None = None, *, is_download: bool = False
    ) -> Reply:
        """The response to a node, or to a client that asks it directly."""
        if self.outage is not None:
            return Reply(429 if self.outage == "429" else 502)
        user = authorization and base64.b64decode(authorization.split()[1]).decode().partition(":")[0]
        _, _, team, name, kind, reference = path.split("/")
        repository = f"{team}/{name}"
        tagged = self.tags.get(f"{repository}:{reference}")
        digest = tagged.digest if tagged else reference
        data = next((one.parts[digest] for one in self.images if one.repository == repository and digest in one.parts), None)  # fmt: skip
        if not (is_allowed := self.allows(user, repository)):
            reply = Reply(self.refusal if user else 401, {"WWW-Authenticate": 'Basic realm="registry"'})
        elif data is None:
            reply = Reply(404)
        else:
            media_type = MANIFEST if kind == "manifests" else "application/octet-stream"
            reply = Reply(200, {"Content-Type": media_type, "Docker-Content-Digest": digest}, data)
        if node is not None:
            self.answers.append(Answered(node, user, repository, digest, reply.status, is_allowed, is_download))
        return reply
