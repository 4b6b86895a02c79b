"""A registry with one image that records requests.

Tests use it in place of peerd, of a cache and of the registry itself.
"""

import ssl
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from app.containerd.mirrors.certificate import MirrorCertificate, key_file, new_key
from app.content.digest import Digest
from tests.support.http_server import Handler, Server
from tests.support.oci import OciImage

_TLS_HANDSHAKE = b"\x16"


@dataclass
class TinyRegistry:
    """Serves `image` below `root`; without one, answers 404 to all requests.

    With a `challenge`, it answers requests below `root` with 401 and this `WWW-Authenticate`. The next request for each
    digest in `busy_for` gets a 503.
    """

    image: OciImage | None
    order: list[str]
    root: str
    challenge: str = ""
    busy_for: set[Digest] = field(default_factory=set)
    port: int = 0
    url: str = ""
    asked: list[str] = field(default_factory=list)
    namespaces: set[str] = field(default_factory=set)
    namespace_headers: set[str | None] = field(default_factory=set)


class _Handler(Handler):
    """Answers TLS handshakes like a Go server without TLS."""

    def handle_one_request(self) -> None:
        if self.rfile.peek(1)[:1] == _TLS_HANDSHAKE:
            # The response of Go's servers, by which containerd 2 recognises a server without TLS.
            self.wfile.write(b"HTTP/1.0 400 Bad Request\r\n\r\n")
            self.close_connection = True
        else:
            super().handle_one_request()

    def respond(self) -> None:
        registry, parts = self.server.owner, urlsplit(self.path)
        registry.asked.append(f"{self.command} {parts.path}")
        registry.namespaces.update(parse_qs(parts.query).get("ns", []))
        registry.namespace_headers.add(self.headers.get("OCI-Namespace"))
        registry.order.append(registry.url)
        if registry.challenge and parts.path.startswith(registry.root):
            self.send(401, b"", {"WWW-Authenticate": registry.challenge})
            return
        image, reference = registry.image, parts.path.rpartition("/")[2]
        digest = image and (Digest.parse(reference) if reference.startswith("sha256:") else image.target)
        if image is None or digest not in image.blobs or not parts.path.startswith(registry.root):
            self.send_error(404)
            return
        if digest in registry.busy_for:
            registry.busy_for.remove(digest)
            self.send_error(503)
            return
        data = image.blobs[digest]
        headers = {"Content-Type": image.media_types[digest], "Docker-Content-Digest": str(digest)}
        start = int(self.headers.get("Range", "bytes=0-").removeprefix("bytes=").partition("-")[0])
        if start:  # containerd's ranges have no end.
            headers["Content-Range"] = f"bytes {start}-{len(data) - 1}/{len(data)}"
        self.send(206 if start else 200, data[start:], headers)


@contextmanager
def tiny_registry(
    image: OciImage | None,
    order: list[str] | None = None,
    address: str = "127.0.0.1",
    tls: ssl.SSLContext | None = None,
    root: str = "/v2/",
    port: int = 0,
) -> Iterator[TinyRegistry]:
    """Run a registry within this block.

    Each request appends the registry's URL to `order`. Repositories are below `root`.
    """
    registry = TinyRegistry(image, [] if order is None else order, root)
    with closing(Server((address, port), _Handler, registry, tls)) as server:
        registry.port, registry.url = server.server_port, server.url
        yield registry


def tiny_peerd(
    hosts_dir: Path, image: OciImage | None, order: list[str] | None = None
) -> AbstractContextManager[TinyRegistry]:
    """Run a registry in the place of peerd's mirror listener, with its key in `hosts_dir`."""
    key_file(hosts_dir, "127.0.0.1").write_text(new_key("127.0.0.1"))
    return tiny_registry(image, order, tls=MirrorCertificate(hosts_dir, "127.0.0.1").context())
