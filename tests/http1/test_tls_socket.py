"""One connection's failure must not end another one that the same thread uses."""

import socket
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from app.http1 import TlsSocket
from tests.upstream.certificates import Authority


@contextmanager
def connected(authority: Authority) -> Iterator[tuple[ssl.SSLSocket, ssl.SSLSocket]]:
    """A client and its server, after the client has read all that belongs to the handshake."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(authority.ca)
    context.sslsocket_class = TlsSocket
    near, far = socket.socketpair()
    with ThreadPoolExecutor(1) as thread, ExitStack() as stack:
        accepting = thread.submit(authority.server("store.test").wrap_socket, far, server_side=True)
        client = stack.enter_context(context.wrap_socket(near, server_hostname="store.test"))
        server = stack.enter_context(accepting.result())
        server.send(b"!")
        assert client.recv(1) == b"!"
        yield client, server


@pytest.mark.parametrize(("method", "argument"), [("send", b"?"), ("recv", 1)])
def test_broken_connection_leaves_others_alone(tmp_path: Path, method: str, argument: bytes | int) -> None:
    authority = Authority(tmp_path / "ca")
    with connected(authority) as (broken, gone), connected(authority) as (healthy, _):
        gone.close()
        with suppress(OSError):
            getattr(broken, method)(argument)
        healthy.setblocking(False)
        with pytest.raises(ssl.SSLWantReadError):
            healthy.recv(1)
