"""Test doubles that speak HTTP: a node with scripted responses, and the demo's registry as a stand-in for a node."""

import os
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from app.cli import main
from app.client.node import Node
from app.demo.image import Image, Platform, make_image
from app.demo.registry import Registry, serving

ScriptedResponse = tuple[int, dict[str, str], bytes]
"""Status, headers and body of a response. The double sends them unchanged, then closes the connection, even if the body
is incomplete."""


def encoded(scripted: ScriptedResponse) -> bytes:
    status, headers, body = scripted
    lines = [f"HTTP/1.1 {status} Reason", *(f"{name}: {value}" for name, value in headers.items())]
    return "\r\n".join([*lines, "Connection: close", "", ""]).encode() + body


IDENTITY = encoded((200, {"X-MS-Peerd-Node": "node-a", "Content-Length": "2"}, b"{}"))
"""A node's response to `GET /v2/`, by which commands recognise it. The doubles do not record these requests."""


class ScriptedNode:
    """A server that sends scripted responses, one per connection, and records the requests."""

    def __init__(self, script: list[ScriptedResponse]) -> None:
        self.requests: list[tuple[str, dict[str, str]]] = []
        self._script = script
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._url = "http://{}:{}".format(*self._listener.getsockname())
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    @property
    def node(self) -> Node:
        return Node(self._url)

    def close(self) -> None:
        with suppress(OSError):  # Already closed if the script has ended.
            self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._listener.close()

    def _serve(self) -> None:
        script = list(self._script)
        while script:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            with connection:
                head = b""
                while b"\r\n\r\n" not in head:
                    head += connection.recv(65536)
                request, *lines = head.decode().split("\r\n\r\n")[0].split("\r\n")
                if request.startswith("GET /v2/ "):
                    connection.sendall(IDENTITY)
                    continue
                self.requests.append((request, dict(line.split(": ", 1) for line in lines)))
                connection.sendall(encoded(script.pop(0)))
        self._listener.close()


@pytest.fixture
def scripted_node() -> Iterator[Callable[..., ScriptedNode]]:
    nodes: list[ScriptedNode] = []

    def start(*script: ScriptedResponse) -> ScriptedNode:
        nodes.append(ScriptedNode(list(script)))
        return nodes[-1]

    yield start
    for node in nodes:
        node.close()


@dataclass
class ApiNode:
    """A stand-in for a node's /api/v1. Records the requests.

    Attributes:
        documents: status and body of the responses, by method and path.
        requests: request line and body of each request.
    """

    url: str
    documents: dict[str, list[tuple[int, str]]] = field(default_factory=dict)
    requests: list[tuple[str, str]] = field(default_factory=list)

    def answers(self, request: str, *texts: str, status: int = 200) -> None:
        """Answer a request with these texts in turn; the last one repeats."""
        self.documents[request] = [(status, text) for text in texts]


@pytest.fixture
def api_node() -> Iterator[ApiNode]:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def answer(self) -> None:
            request = f"{self.command} {self.path}"
            if self.path == "/v2/":
                self.wfile.write(IDENTITY)
                self.close_connection = True
                return
            body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
            node.requests.append((request, body))
            responses = node.documents.get(
                request, [(404, '{"title": "Not Found", "status": 404, "detail": "no such thing"}')]
            )
            status, text = responses.pop(0) if len(responses) > 1 else responses[0]
            self.send_response(status)
            self.send_header("Content-Length", str(len(text.encode())))
            self.end_headers()
            self.wfile.write(text.encode())

        def do_GET(self) -> None:
            self.answer()

        def do_POST(self) -> None:
            self.answer()

        def do_DELETE(self) -> None:
            self.answer()

        def log_message(self, *args: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    node = ApiNode(f"http://127.0.0.1:{server.server_address[1]}")
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05})
    thread.start()
    yield node
    server.shutdown()
    thread.join()
    server.server_close()


@pytest.fixture
def registry(monkeypatch: pytest.MonkeyPatch) -> Iterator[Registry]:
    """The demo's registry with a node's identity header, so that commands accept its /v2 as a node's."""

    def end_headers(handler: BaseHTTPRequestHandler) -> None:
        handler.send_header("X-MS-Peerd-Node", "node-a")
        BaseHTTPRequestHandler.end_headers(handler)

    monkeypatch.setattr("app.demo.registry._Handler.end_headers", end_headers, raising=False)
    registry = Registry()
    with serving(registry):
        yield registry


@pytest.fixture(scope="session")
def image() -> Image:
    return make_image(256 * 1024, Platform("linux", "amd64"))


@dataclass(frozen=True)
class Result:
    """The result of a command."""

    exit_code: int
    stdout: str
    stderr: str


@pytest.fixture
def peerd(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Callable[..., Result]:
    """Runs the command line without options from the environment."""
    for variable in [name for name in os.environ if name.startswith("PEERD_")]:
        monkeypatch.delenv(variable)

    def run(*words: str) -> Result:
        capsys.readouterr()
        with pytest.raises(SystemExit) as exit_:
            main(list(words), prog_name="peerd")
        captured = capsys.readouterr()
        return Result(int(exit_.value.code or 0), captured.out, captured.err)

    return run
