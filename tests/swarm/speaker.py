"""A peer whose responses are scripted by the test."""

import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from app.cache.hashing import checksum_of
from app.content.key import ContentKey
from app.swarm import protocol
from peerd_gossip import Member

DATA = bytes(range(256)) * 4096
KEY = ContentKey("url:test")
NAME = "speaker"


class Speaker:
    """A node that answers each request with the beginning of DATA, sent by the function `say`.

    After the header, `say` is called with the connection and the number of bytes to send.
    """

    def __init__(self, say: Callable[[socket.socket, int], None], tls: ssl.SSLContext | None, *headers: str) -> None:
        self._say = say
        self._headers = headers
        self._tls = tls
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._threads: list[threading.Thread] = []
        self.connections = 0
        self.status = "206 Partial Content"
        address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.member = Member(NAME, 1, address, address)
        self._start(self._accept)

    def _start(self, work: Callable[..., None], *args: object) -> None:
        self._threads.append(threading.Thread(target=work, args=args))
        self._threads[-1].start()

    def _accept(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            self.connections += 1
            self._start(self._converse, connection)

    def _converse(self, connection: socket.socket) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        try:
            with self._tls.wrap_socket(connection, server_side=True) if self._tls is not None else connection as spoken:
                while request := spoken.recv(65536):
                    self._answer(spoken, request)
        except OSError:
            return

    def _answer(self, connection: socket.socket, request: bytes) -> None:
        """Answer a request, which arrives in one piece because it is short."""
        last = request.lower().partition(b"bytes=0-")[2].split(b"\r\n")[0]
        size = int(last) + 1 if last else len(DATA)
        head = (
            f"HTTP/1.1 {self.status}\r\nContent-Length: {size}\r\n"
            f"Content-Range: bytes 0-{size - 1}/{len(DATA)}\r\n"
            f"{protocol.CHECKSUM_HEADER}: {checksum_of(DATA[:size]).hex()}\r\n"
        )
        connection.sendall((head + "".join(f"{header}\r\n" for header in self._headers) + "\r\n").encode())
        self._say(connection, size)

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        for thread in self._threads:
            thread.join()


@contextmanager
def speaking(
    say: Callable[[socket.socket, int], None], tls: ssl.SSLContext | None = None, *headers: str
) -> Iterator[Speaker]:
    speaker = Speaker(say, tls, *headers)
    try:
        yield speaker
    finally:
        speaker.close()
