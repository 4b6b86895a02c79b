"""Runs a real blob store: nginx with a folder of files. Tests can read its access log."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from tests.containerd.network import Host
from tests.support import made
from tests.support.needs import installed
from tests.support.ports import free_port
from tests.support.program import Program, listening
from tests.support.registry import Sent

_CONFIG = """\
daemon off;
master_process off; # A worker would keep serving when a test kills or pauses the master.
pid {folder}/nginx.pid;
error_log stderr warn;
user root;
events {{ worker_connections 1024; }}
http {{
    log_format sent '$request_method $request_uri $status $body_bytes_sent';
    access_log {folder}/access.log sent;
    client_body_temp_path {folder}/temp;
    proxy_temp_path {folder}/temp;
    fastcgi_temp_path {folder}/temp;
    uwsgi_temp_path {folder}/temp;
    scgi_temp_path {folder}/temp;
    sendfile on; keepalive_requests 1000000;
    default_type application/octet-stream;
    server {{
        listen {address}:{port};
        root {files};
        {rules}
    }}
}}
"""


@dataclass(frozen=True)
class BlobStore:
    """A running blob store, which serves the files in `files`."""

    port: int
    files: Path
    program: Program
    access_log: Path
    address: str

    @property
    def url(self) -> str:
        return f"http://{self.address}:{self.port}"

    def publish(self, name: str, size: int) -> tuple[str, bytes]:
        """Add a file of random bytes; returns its URL and the bytes."""
        data = made.content(name, size)
        (self.files / name).write_bytes(data)
        return f"{self.url}/{name}", data

    def log(self) -> list[Sent]:
        """All completed requests so far."""
        lines = (line.split(" ") for line in self.access_log.read_text().splitlines())
        return [Sent(method, target, int(status), int(count)) for method, target, status, count in lines]

    def sent_of(self, path: str) -> int:
        """How many bytes of this file the server has sent."""
        return sum(line.count for line in self.log() if urlsplit(line.target).path == path)


@contextmanager
def running_blob_store(folder: Path, host: Host | None = None, *, rules: str = "") -> Iterator[BlobStore]:
    """Run a blob store within this block, on a host of a test network or on loopback. `rules` are nginx's."""
    address, port, files = host.address if host else "127.0.0.1", free_port(), folder / "files"
    files.mkdir()
    (folder / "temp").mkdir()
    config = folder / "nginx.conf"
    config.write_text(_CONFIG.format(folder=folder, address=address, port=port, files=files, rules=rules))
    command: list[str | Path] = [installed("nginx", "nginx-light"), "-c", config, "-p", folder, "-e", "stderr"]
    with listening("nginx", command, folder, port, host) as program:
        yield BlobStore(port, files, program, folder / "access.log", address)
