"""Commands and `peerd doctor` recognise a node, and identify other programs at its address."""

import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.cli.conftest import Peerd, encoded
from tests.support.http_server import Handler, Server
from tests.support.nodes import running_alone
from tests.support.registry import Registry

COMMANDS = [("pull", "example.local/app:v1"), ("preheat", "example.local/app:v1"), ("purge", "alpine"), ("status",)]

OTHER_SERVERS: dict[str, tuple[bytes, str]] = {
    "macOS AirPlay": (encoded((403, {"Server": "AirTunes/845.5.1", "Content-Length": "0"}, b"")), "AirTunes/845.5.1"),
    "web server": (encoded((200, {"Content-Length": "6", "Server": "nginx"}, b"<html>")), "nginx"),
    "registry that requires a login": (
        encoded((401, {"Docker-Distribution-Api-Version": "registry/2.0", "Content-Length": "0"}, b"")),
        "it answers like a registry",
    ),
    "registry without its own header": (
        encoded((401, {"Content-Length": "42"}, b'{"errors":[{"code":"UNAUTHORIZED"}]}      ')),
        "it answers like a registry",
    ),
    "TLS server": (
        encoded(
            (400, {"Content-Type": "text/plain; charset=utf-8"}, b"Client sent an HTTP request to an HTTPS server.\n")
        ),
        "it answers 400 Reason: Client sent an HTTP request to an HTTPS server.",
    ),
    "libp2p": (b"\x13/multistream/1.0.0\n", "it does not speak HTTP"),
    "control characters in a header": (encoded((404, {"Server": "\x1b[2Jx"}, b"")), "(Server: ?[2Jx)"),
    "control characters in the status": (
        b"HTTP/1.1 404 \x1b[2JNo\r\nContent-Length: 0\r\n\r\n",
        "it answers 404 ?[2JNo;",
    ),
}


@contextmanager
def other_server(response: bytes) -> Iterator[tuple[str, list[bytes]]]:
    """A server that always sends the same bytes. Yields its address and the request lines that it receives."""
    request_lines: list[bytes] = []

    class Other(Handler):
        def handle(self) -> None:
            request_lines.append(self.connection.recv(65536).partition(b"\r\n")[0])
            self.connection.sendall(response)

    with closing(Server(("127.0.0.1", 0), Other, None)) as server:
        yield f"127.0.0.1:{server.server_port}", request_lines


@pytest.mark.system
@pytest.mark.parametrize("words", COMMANDS, ids=lambda words: words[0])
def test_commands_refuse_a_registry_as_node(words: tuple[str, ...], docker_registry: Registry, peerd: Peerd) -> None:
    error = peerd(*words, "--node", docker_registry.url).error(1)
    assert f"{docker_registry.netloc} is not peerd: it answers like a registry; " in error
    assert "--node" in error


@pytest.mark.parametrize(("response", "description"), OTHER_SERVERS.values(), ids=OTHER_SERVERS.keys())
def test_other_server_is_identified_with_one_request(response: bytes, description: str, peerd: Peerd) -> None:
    with other_server(response) as (address, request_lines):
        error = peerd("purge", "alpine", "--node", f"http://{address}").error(1)
    assert f"{address} is not peerd: " in error
    assert description in error
    assert request_lines == [b"GET /v2/ HTTP/1.1"]


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_error_about_the_wrong_listener_names_the_right_one(scheme: str, peerd: Peerd) -> None:
    """The listener for other nodes closes connections without TLS, and the one for clients does not speak TLS."""
    with other_server(b"" if scheme == "http" else b"HTTP/1.1 400 Bad Request\r\n\r\n") as (address, _):
        error = peerd("status", "--node", f"{scheme}://{address}").error(1)
    assert error.endswith("; set --node or PEERD_NODE to http:// and the node's --http-addr\n")
    assert "RemoteDisconnected(" not in error


def findings(peerd: Peerd, folder: Path, address: str) -> dict[str, dict[str, Any]]:
    options = {"--hosts": "ghcr.io", "--hosts-dir": folder, "--containerd-config": folder / "config.toml"}
    options |= {"--containerd-socket": folder / "sock", "--cache-dir": folder, "--http-addr": address}
    result = peerd("doctor", "--json", *(str(part) for option in options.items() for part in option))
    return {finding["subject"]: finding for finding in json.loads(result.stdout)}


@pytest.mark.system
def test_doctor_distinguishes_node_and_registry(docker_registry: Registry, peerd: Peerd, tmp_path: Path) -> None:
    found = findings(peerd, tmp_path, docker_registry.netloc)
    assert found["mirror door"]["verdict"] == found["node"]["verdict"] == "failed"
    assert "is not peerd: it answers like a registry" in found["node"]["seen"]
    with running_alone(tmp_path, "--hosts", "ghcr.io", "--hosts-dir", str(tmp_path)) as node:
        found = findings(peerd, tmp_path, node.netloc)
        assert found["mirror door"]["verdict"] == "ok"
        assert found["node"]["verdict"] != "failed"
        assert peerd("status", "--node", f"http://{node.netloc}").exit_code == 0
