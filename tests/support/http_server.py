"""What the fake servers with a thread for each connection have in common."""

import socket
import ssl
import threading
from collections.abc import Mapping
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from weakref import WeakSet


class Server(ThreadingHTTPServer):
    """Serves from its creation until `close`. Handlers find their state in `owner`."""

    request_queue_size = 128

    def __init__(
        self, address: tuple[str, int], handler: type[Handler], owner: Any, tls: ssl.SSLContext | None = None
    ) -> None:
        self.address_family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        super().__init__(address, handler)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        self.owner = owner
        self.url = f"{'https' if tls else 'http'}://{address[0]}:{self.server_port}"
        self._connections: WeakSet[socket.socket] = WeakSet()
        self._accepting = threading.Thread(target=self._accept, daemon=True)
        self._accepting.start()

    def _accept(self) -> None:
        """Accept connections until the socket is shut down. `serve_forever` would poll for its end."""
        with suppress(OSError):
            while True:
                self.process_request(*self.get_request())

    def close(self) -> None:
        """Stop listening, and close all connections."""
        with suppress(OSError):  # The server may have been closed.
            self.socket.shutdown(socket.SHUT_RDWR)
        self._accepting.join()
        self.server_close()
        self.close_connections()

    def close_connections(self) -> None:
        """Close all connections that are open now."""
        for connection in list(self._connections):
            with suppress(OSError):  # The connection may have been closed.
                connection.shutdown(socket.SHUT_RDWR)

    def process_request(self, request: Any, client_address: Any) -> None:
        self._connections.add(request)
        super().process_request(request, client_address)

    def finish_request(self, request: Any, client_address: Any) -> None:
        with suppress(OSError):  # Either side may close a connection early.
            super().finish_request(request, client_address)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Server

    def respond(self) -> None:
        """Answer a request with any method."""
        raise NotImplementedError

    def do_GET(self) -> None:
        self.respond()

    do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = do_GET  # noqa: N815 -- http.server requires these names

    def send_head(self, status: int, headers: Mapping[str, str]) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()

    def send(self, status: int, body: bytes, headers: Mapping[str, str]) -> None:
        self.send_head(status, {"Content-Length": str(len(body)), **headers})
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        """Log nothing. The owner records what tests need."""
