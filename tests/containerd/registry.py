"""A registry with one image that records requests.

Tests use it in place of peerd, of a cache and of the registry itself.
"""

import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

from app.content.digest import Digest
from tests.containerd.oci import OciImage

_TLS_HANDSHAKE = b"\x16"


class TinyRegistry:
    """Serves `image` at `/v2`; without one, answers 404 to all requests."""

    def __init__(self, host: str, port: int, image: OciImage | None) -> None:
        self.port = port
        self.url = f"http://{host}:{port}"
        self.image = image
        self.asked: list[str] = []
        self.namespaces: set[str] = set()
        self.namespace_headers: set[str | None] = set()


class _Handler(BaseHTTPRequestHandler):
    """Answers TLS handshakes like a Go server without TLS."""

    protocol_version = "HTTP/1.1"

    def handle_one_request(self) -> None:
        if self.rfile.peek(1)[:1] == _TLS_HANDSHAKE:
            # The response of Go's servers, by which containerd 2 recognises a server without TLS.
            self.wfile.write(b"HTTP/1.0 400 Bad Request\r\n\r\n")
            self.close_connection = True
        else:
            super().handle_one_request()

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def tiny_registry(
    image: OciImage | None,
    order: list[str] | None = None,
    address: str = "127.0.0.1",
    tls: ssl.SSLContext | None = None,
    root: str = "/v2/",
) -> Iterator[TinyRegistry]:
    """Run a registry within this block.

    Each request appends the registry's URL to `order`. Repositories are below `root`.
    """

    class Handler(_Handler):
        def do_HEAD(self) -> None:
            self.do_GET()

        def do_GET(self) -> None:
            parts = urlsplit(self.path)
            registry.asked.append(f"{self.command} {parts.path}")
            registry.namespaces.update(parse_qs(parts.query).get("ns", []))
            registry.namespace_headers.add(self.headers.get("OCI-Namespace"))
            if order is not None:
                order.append(registry.url)
            is_served = registry.image is not None and parts.path.startswith(root)
            found = lookup(registry.image, parts.path.rsplit("/", 1)[-1]) if registry.image and is_served else None
            if found is None:
                self.send_error(404)
                return
            digest, media_type, data = found
            start = int(self.headers.get("Range", "bytes=0-").removeprefix("bytes=").partition("-")[0])
            self.send_response(206 if start else 200)
            if start:  # containerd's ranges have no end.
                self.send_header("Content-Range", f"bytes {start}-{len(data) - 1}/{len(data)}")
                data = data[start:]
            self.send_header("Content-Type", media_type)
            self.send_header("Content-Length", str(len(data)))
            self.send_header("Docker-Content-Digest", str(digest))
            self.end_headers()
            if self.command == "GET":
                self.wfile.write(data)

    class Server(ThreadingHTTPServer):
        address_family = socket.AF_INET6 if ":" in address else socket.AF_INET

    with Server((address, 0), Handler) as server:
        registry = TinyRegistry(address, server.server_port, image)
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
            registry.url = f"https://{address}:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield registry
        finally:
            server.shutdown()
            thread.join()


def lookup(image: OciImage, reference: str) -> tuple[Digest, str, bytes] | None:
    digest = Digest.parse(reference) if reference.startswith("sha256:") else image.target
    if digest not in image.blobs:
        return None
    return digest, image.media_types[digest], image.blobs[digest]
