"""Reads a layer as overlaybd does (`registryfs_v2.cpp`), with or without a proxy.

It asks the registry for a token and a location, and keeps both until a read gets an error status. It tries four times
at once. After that, and after an aborted body or a wrong checksum, the container stalls while the read is repeated.
"""

import json
import re
import socket
import ssl
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPMessage, IncompleteRead
from urllib.parse import urlsplit

from tests.search.compare.lazy.upstream import BASIC
from tests.support.overlaybd import TRIES, USER_AGENT

BLOCK_BYTES = 256 << 10
"""Without a proxy, overlaybd fetches aligned blocks of this size into its own cache."""

_SECONDS_MAX = 30
"""Of one request, as in overlaybd."""

_REPEATS = 10
_FIRST_PAUSE_SECONDS = 0.02

_ANY_CERTIFICATE = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
_ANY_CERTIFICATE.check_hostname = False
_ANY_CERTIFICATE.verify_mode = ssl.CERT_NONE


@dataclass(frozen=True)
class Response:
    """`body` is None if it was aborted."""

    status: int
    headers: HTTPMessage
    body: bytes | None


class Connections:
    """One persistent connection for each host. `address_of` stands in for DNS."""

    def __init__(self, address_of: Callable[[str], str]) -> None:
        self._address_of = address_of
        self._open: dict[str, HTTPConnection] = {}

    def get(self, url: str, headers: Mapping[str, str]) -> Response:
        """Send one request, and follow no redirect."""
        netloc = urlsplit(url).netloc
        connection = self._open.get(netloc)
        if connection is None or connection.sock is None:
            connection = self._open[netloc] = self._connect(url)
        connection.request("GET", url.partition(netloc)[2], headers={"User-Agent": USER_AGENT, **headers})
        with connection.getresponse() as response:
            try:
                return Response(response.status, response.headers, response.read())
            except IncompleteRead:
                connection.close()
                return Response(response.status, response.headers, None)

    def _connect(self, url: str) -> HTTPConnection:
        parts = urlsplit(url)
        has_tls = parts.scheme == "https"
        address = self._address_of(parts.hostname), parts.port or (443 if has_tls else 80)
        connection = HTTPConnection(parts.netloc)
        connection.sock = socket.create_connection(address, _SECONDS_MAX)
        if has_tls:
            connection.sock = _ANY_CERTIFICATE.wrap_socket(connection.sock)
        return connection

    def close(self) -> None:
        for connection in self._open.values():
            connection.close()


@dataclass
class Experience:
    """What containers have met.

    Attributes:
        stalls: reads that had to be repeated for another reason than a wrong checksum.
        wrong_checksums: the offsets of reads that got wrong bytes.
        failures: reads that never succeeded.
        detours: redirects by the proxy that led to bytes.
    """

    stalls: list[str] = field(default_factory=list)
    wrong_checksums: set[int] = field(default_factory=set)
    failures: list[str] = field(default_factory=list)
    detours: int = 0


@dataclass
class Reader:
    """One open layer. `layer` stands in for the checksums of its blocks, and `proxy` is empty without one."""

    url: str
    layer: bytes
    proxy: str
    connections: Connections
    experience: Experience
    _place: tuple[str, dict[str, str]] | None = None
    _cached_blocks: set[int] = field(default_factory=set)

    def read(self, offset: int, count: int) -> None:
        """Read for a program."""
        if self.proxy:
            self._read_until_right(offset, count)
            return
        for block in range(offset // BLOCK_BYTES, (offset + count - 1) // BLOCK_BYTES + 1):
            if block not in self._cached_blocks:
                start = block * BLOCK_BYTES
                self._read_until_right(start, min(BLOCK_BYTES, len(self.layer) - start))
                self._cached_blocks.add(block)

    def _read_until_right(self, offset: int, count: int) -> None:
        for repeat in range(_REPEATS + 1):
            time.sleep(_FIRST_PAUSE_SECONDS * (2**repeat - 1))
            response = self._read_once(offset, count)
            if response.status != 206 or response.body is None:
                problem = "aborted" if response.body is None else response.body.decode()
                self.experience.stalls.append(f"{count} bytes at {offset}: {response.status} {problem}")
            elif response.body != self.layer[offset : offset + count]:
                self.experience.wrong_checksums.add(offset)
                continue
            else:
                return
            if repeat == TRIES:  # Only wrong bytes may need more time.
                break
        self.experience.failures.append(f"{count} bytes at {offset}")

    def _read_once(self, offset: int, count: int) -> Response:
        for _ in range(TRIES):
            url, credential = self._place = self._place or self.locate()
            headers = {**credential, "Range": f"bytes={offset}-{offset + count - 1}"}
            response = self.connections.get(self.proxy + url, headers)
            if response.status == 307 and self.proxy:
                response = self.connections.get(response.headers["Location"], headers)
                self.experience.detours += response.status == 206
            if response.status == 206:
                break
            self._place = None
        return response

    def locate(self) -> tuple[str, dict[str, str]]:
        """The URL of the layer's bytes, and the headers that it needs. A token may expire before its first use."""
        for _ in range(_REPEATS):
            credential = self.log_in()
            response = self.connections.get(self.url, credential | {"Range": "bytes=0-0"})
            if response.status == 307:
                return response.headers["Location"], {}
            if response.status == 206:
                return self.url, credential
        raise AssertionError(f"{self.url} still answers {response.status}")

    def log_in(self) -> dict[str, str]:
        """The header that the registry asks for, if any."""
        challenge = self.connections.get(self.url, {"Range": "bytes=0-0"}).headers.get("WWW-Authenticate")
        if challenge is None:
            return {}
        if (realm := re.match(r'Bearer realm="([^"]+)"', challenge)) is None:
            return {"Authorization": BASIC}
        token = json.loads(self.connections.get(realm[1], {"Authorization": BASIC}).body)["token"]
        return {"Authorization": f"Bearer {token}"}
