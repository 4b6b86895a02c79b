"""The upstream of one side of a workload: a registry and file server that counts what each file costs."""

import re
import socketserver
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler

from tests.containerd.network import Host
from tests.search.compare.costs import Cost
from tests.search.compare.workloads import CHUNK, File, Workload
from tests.support import made

_ERROR_EVERY = 7


@dataclass
class Record:
    """What has happened to a file.

    Attributes:
        errors: those that upstream has sent.
        failures: those that clients have seen.
        slowly_read: the chunks that a slow client has taken.
    """

    cost: Cost = field(default_factory=Cost)
    ranges: list[str] = field(default_factory=list)
    errors: int = 0
    failures: list[str] = field(default_factory=list)
    slowly_read: int = 0


class Store(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 256

    def __init__(self, workload: Workload, contents: Mapping[File, bytes]) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.port = self.server_address[1]
        self.url = f"http://127.0.0.1:{self.port}"
        self.error, self.contents = workload.error, contents
        self.targets = {file: _target(file, data) for file, data in contents.items()}
        self.records = {file: Record() for file in contents}
        self.lock = threading.Lock()


@contextmanager
def running_store(host: Host, workload: Workload, contents: Mapping[File, bytes]) -> Iterator[Store]:
    with host.inside(lambda: Store(workload, contents)) as store:
        threading.Thread(target=store.serve_forever, args=(0.1,), daemon=True).start()
        try:
            yield store
        finally:
            store.shutdown()


def _target(file: File, data: bytes) -> str:
    if file.kind == "layer":
        return f"/v2/team/app/blobs/{made.digest_of(data)}"
    return f"/{file.name}" + "?sv=2024-11-04&se=2099-01-01&sp=r&sr=b&sig=made-up" * (file.kind == "signed")


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Store

    def handle(self) -> None:
        with suppress(OSError):
            super().handle()

    def do_HEAD(self) -> None:
        """A node asks whether a slow upstream is down."""
        self._head(405, 0, {})

    def do_GET(self) -> None:
        store, asked = self.server, re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))
        file = next(file for file, target in store.targets.items() if target == self.path)
        record, status, headers, error = store.records[file], 200, {"ETag": '"1"'}, None
        start, stop = 0, file.size
        if asked and file.kind != "no ranges":
            status, start, stop = 206, int(asked[1]), min(file.size, int(asked[2] or file.size) + 1)
            headers["Content-Range"] = f"bytes {start}-{stop - 1}/{file.size}"
        with store.lock:
            record.cost.requests += 1
            if not asked or asked[0] != "bytes=0-0":
                error = None if len(record.ranges) % _ERROR_EVERY else store.error
                record.errors += error is not None
                record.ranges.append(f"{start / CHUNK:.4g}-{stop / CHUNK:.4g}" + (f" ({error})" if error else ""))
        if isinstance(error, int):
            self._head(error, 0, {})
            return
        self._head(status, stop - start, headers)
        if error == "cut":
            stop, self.close_connection = (start + stop) // 2, True
        for position in range(start, stop, CHUNK):
            self._send(record, memoryview(store.contents[file])[position : min(stop, position + CHUNK)])

    def _head(self, status: int, length: int, headers: Mapping[str, str]) -> None:
        self.send_response_only(status)
        for name, value in {**headers, "Content-Length": str(length)}.items():
            self.send_header(name, value)
        self.end_headers()

    def _send(self, record: Record, data: memoryview) -> None:
        before = record.slowly_read
        self.wfile.write(data)
        with self.server.lock:
            record.cost.sent_bytes += len(data)
            record.cost.standstill = max(record.cost.standstill, record.slowly_read - before)
