"""A proxy in front of a registry that holds back the end of a blob, so that a test decides when a pull goes on."""

import http.client
import re
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field

from app.content.digest import Digest
from tests.containerd.fleet import RegistryHost
from tests.support.http_server import Handler, Server

_PIECE_BYTES = 64 << 10
_HOLD_SECONDS_MAX = 120.0
_NOT_FORWARDED = ("connection", "date", "server")


@dataclass
class Hold:
    """The bytes of a blob from `position` on wait for `released`. If it `is_deleted` then, they are never sent.

    `asked_by` has the addresses that have requested a range of these bytes, whatever the registry answered.
    """

    position: int
    released: threading.Event = field(default_factory=threading.Event)
    is_deleted: bool = False
    asked_by: set[str] = field(default_factory=set)


@dataclass
class HoldingProxy:
    """`sent` has the bytes of each blob that were sent to each address, by the blob's digest."""

    registry: RegistryHost
    holds: dict[str, Hold] = field(default_factory=dict)
    sent: dict[str, Counter[str]] = field(default_factory=dict)
    lock: threading.Lock = field(default_factory=threading.Lock)

    def count(self, digest: str, address: str, size: int) -> None:
        with self.lock:
            self.sent.setdefault(digest, Counter())[address] += size

    @contextmanager
    def holding(self, digest: Digest, position: int) -> Iterator[Hold]:
        """Hold a blob within this block."""
        hold = self.holds[str(digest)] = Hold(position)
        try:
            yield hold
        finally:
            hold.released.set()


def _start_of(header: str | None) -> int:
    """The first position in a `Range` or `Content-Range`."""
    found = re.search(r"(\d+)-", header or "")
    return int(found[1]) if found else 0


class _Handler(Handler):
    def respond(self) -> None:
        proxy: HoldingProxy = self.server.owner
        name = self.path.partition("?")[0].rpartition("/")[2]
        hold = proxy.holds.get(name)
        if hold is not None and _start_of(self.headers.get("Range")) >= hold.position:
            hold.asked_by.add(self.client_address[0])
        if hold is not None and hold.is_deleted:
            self.send(404, b"", {})
            return
        with closing(http.client.HTTPConnection(proxy.registry.netloc, timeout=30)) as connection:
            connection.request(self.command, self.path, headers=dict(self.headers))
            response = connection.getresponse()
            headers = {key: value for key, value in response.getheaders() if key.lower() not in _NOT_FORWARDED}
            self.send_head(response.status, headers)
            position = _start_of(response.getheader("Content-Range"))
            while piece := response.read(_PIECE_BYTES):
                if hold is not None and position >= hold.position:
                    hold.released.wait(_HOLD_SECONDS_MAX)
                    if hold.is_deleted:
                        self.close_connection = True
                        return
                self.wfile.write(piece)
                position += len(piece)
                if response.status in (200, 206):
                    proxy.count(name, self.client_address[0], len(piece))


@contextmanager
def holding_proxy(registry: RegistryHost, port: int) -> Iterator[HoldingProxy]:
    """Run the proxy on the registry's host within this block."""
    proxy = HoldingProxy(registry)
    with closing(registry.host.inside(lambda: Server((registry.host.address, port), _Handler, proxy))):
        yield proxy
