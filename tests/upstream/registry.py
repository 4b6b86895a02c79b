"""A registry and a token server with adjustable responses."""

import json
from base64 import b64encode
from dataclasses import dataclass, field, replace
from pathlib import Path

from app.content.digest import Digest
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.requester import Requester
from app.upstream.config import UpstreamConfig
from tests.upstream.conversation import Asked, Wire, part, response

BLOB = bytes(range(256)) * 64
DIGEST = Digest.of(BLOB)
MANIFEST = json.dumps({"schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json"}).encode()
MEDIA_TYPE = "application/vnd.oci.image.manifest.v1+json"


def blob(registry: str, repository: str = "test/app", authorization: str | None = None) -> BlobInRegistry:
    return BlobInRegistry(registry, repository, DIGEST, authorization, requester=Requester.NODE)


def manifest(registry: str, reference: Digest | str = "v1", authorization: str | None = None) -> ManifestInRegistry:
    return ManifestInRegistry(registry, "test/app", reference, authorization, requester=Requester.NODE)


def of_node[At: (BlobInRegistry, ManifestInRegistry)](location: At) -> At:
    """The same request, with the node credential."""
    return replace(location, as_node=True)


def configured(port: int, auth: Path | None = None) -> UpstreamConfig:
    return UpstreamConfig({"example.local": f"http://127.0.0.1:{port}"}, allow=("127.0.0.1:*",), auth_file=auth)


def basic(name: str, password: str = "password") -> str:
    return "Basic " + b64encode(f"{name}:{password}".encode()).decode()


def write_auths(folder: Path, auths: dict) -> Path:
    """Write a Docker configuration with these entries."""
    (folder / "config.json").write_text(json.dumps({"auths": auths}))
    return folder / "config.json"


@dataclass
class TokenServer:
    """Issues `token-1`, `token-2` … for the credential `accepts`; None: for requests without one."""

    accepts: str | None = None
    expires_in: float | None = 300
    answer: bytes | None = None
    asked: list[Asked] = field(default_factory=list)

    async def __call__(self, asked: Asked, wire: Wire) -> None:
        self.asked.append(asked)
        if self.answer is not None:
            await wire.send(self.answer)
        elif asked.authorization != self.accepts and asked.method == "GET":
            await wire.send(response(401, b"who are you?"))
        else:
            document = {"token": f"token-{len(self.asked)}"}
            if self.expires_in is not None:
                document["expires_in"] = self.expires_in
            await wire.send(response(200, json.dumps(document).encode()))


@dataclass
class Registry:
    """Serves one blob and one manifest to clients with a credential in `accepts`; None: to all clients."""

    challenge: str = ""
    accepts: set[str] | None = None
    redirect: str | None = None

    async def __call__(self, asked: Asked, wire: Wire) -> None:
        if self.accepts is not None and asked.authorization not in self.accepts:
            await wire.send(response(401, b"{}", WWW_Authenticate=self.challenge))
        elif asked.target.partition("?")[0].endswith(f"/blobs/{DIGEST}"):
            if self.redirect:
                await wire.send(response(307, b"", Location=self.redirect))
            else:
                await wire.send(part(BLOB, asked))
        elif "/manifests/" in asked.target:
            head = response(
                200,
                b"" if asked.method == "HEAD" else MANIFEST,
                length=len(MANIFEST),
                Content_Type=MEDIA_TYPE,
                Docker_Content_Digest=str(Digest.of(MANIFEST)),
            )
            await wire.send(head)
        else:
            await wire.send(response(404))
