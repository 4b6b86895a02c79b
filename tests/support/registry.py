"""Runs a real registry: docker-registry (distribution), with its data in a folder. Tests can read its access log."""

import base64
import hashlib
import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from tests.containerd.network import Host
from tests.support.needs import installed
from tests.support.oci import OciImage
from tests.support.ports import free_port
from tests.support.program import Program, listening
from tests.support.wire import Wire

USER, PASSWORD = "tester", "secret"
AUTHORIZATION = "Basic " + base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
# `htpasswd -nbBC 4 tester secret`. distribution accepts only bcrypt.
HTPASSWD = f"{USER}:$2y$04$peerdpeerdpeerdpeerdpOQCz3F9Ey05/pQLDJtxsv.uUcCWFFnNi\n"

# Apache's combined log format, which distribution writes to standard output.
_LINE = re.compile(r'"(?P<method>[A-Z]+) (?P<target>\S+) HTTP/[\d.]+" (?P<status>\d{3}) (?P<count>\d+) ')


@dataclass(frozen=True)
class Sent:
    """One line of an access log: a request, the status, and the number of bytes sent in the body."""

    method: str
    target: str
    status: int
    count: int


@dataclass(frozen=True)
class Registry:
    """A running registry, with its files in `folder`."""

    port: int
    program: Program
    folder: Path

    @property
    def storage(self) -> Path:
        return self.folder / "data"

    @property
    def netloc(self) -> str:
        return f"127.0.0.1:{self.port}"

    @property
    def url(self) -> str:
        return f"http://{self.netloc}"

    def log(self) -> list[Sent]:
        """All requests so far."""
        lines = _LINE.finditer(self.program.log.read_text(errors="replace"))
        return [Sent(line["method"], line["target"], int(line["status"]), int(line["count"])) for line in lines]

    def requests_for(self, path: str) -> int:
        """The number of requests for this path so far."""
        return sum(urlsplit(line.target).path == path for line in self.log())

    def sent_of(self, digest: str) -> int:
        """How many bytes of this blob the registry has sent."""
        return sum(
            line.count
            for line in self.log()
            if line.method == "GET" and line.status in (200, 206) and urlsplit(line.target).path.endswith(digest)
        )

    def sent(self, image: OciImage) -> int:
        """How many bytes of the image's blobs the registry has sent so far."""
        return sum(self.sent_of(str(digest)) for digest in image.blobs)

    def publish(self, image: OciImage, repository: str, tag: str = "1") -> str:
        """Store an image in the registry. Returns its name for pulls."""
        image.publish(self.storage, repository, tag)
        return f"{self.netloc}/{repository}:{tag}"

    def push_blob(self, repository: str, data: bytes, algorithm: str = "sha256") -> str:
        """Upload a blob in one piece (distribution-spec, Pushing a blob monolithically). Returns its digest."""
        digest = f"{algorithm}:{hashlib.new(algorithm, data).hexdigest()}"
        headers = {"Authorization": AUTHORIZATION, "Content-Type": "application/octet-stream"}
        with Wire("127.0.0.1", self.port) as wire:
            begun = wire.ask(f"/v2/{repository}/blobs/uploads/", method="POST", headers=headers, body=b"")
            place = urlsplit(begun.headers["location"])
            target = f"{place.path}?{place.query}&digest={digest}"
            put = wire.ask(target, method="PUT", headers=headers, body=data)
        assert put.status == 201, (put.status, put.body)
        return digest

    def push_manifest(self, repository: str, tag: str, data: bytes, media_type: str) -> None:
        headers = {"Authorization": AUTHORIZATION, "Content-Type": media_type}
        with Wire("127.0.0.1", self.port) as wire:
            put = wire.ask(f"/v2/{repository}/manifests/{tag}", method="PUT", headers=headers, body=data)
        assert put.status == 201, (put.status, put.body)


@contextmanager
def running_registry(
    folder: Path,
    *,
    with_password: bool = False,
    auth: Mapping[str, object] | None = None,
    host: Host | None = None,
    port: int = 0,
    tls: Path | None = None,
    client_ca: Path | None = None,
) -> Iterator[Registry]:
    """Run a registry within this block, on `host` or on loopback.

    `with_password` requires `USER` and `PASSWORD`; `auth` sets another login.
    `tls` is a file with a key and its certificate. With `client_ca`, clients need a certificate from that CA.
    """
    address, port = host.address if host else "127.0.0.1", port or free_port()
    clients = {"clientcas": [str(client_ca)]} if client_ca else {}
    https = {"tls": {"certificate": str(tls), "key": str(tls), **clients}} if tls else {}
    config: dict[str, object] = {
        "version": "0.1",
        "log": {"level": "warn", "accesslog": {"disabled": False}},
        "storage": {"filesystem": {"rootdirectory": str(folder / "data")}},
        "http": {"addr": f"{address}:{port}", "secret": "of-uploads", **https},
    }
    if auth is not None:
        config["auth"] = auth
    if with_password:
        (folder / "htpasswd").write_text(HTPASSWD)
        config["auth"] = {"htpasswd": {"realm": "tests", "path": str(folder / "htpasswd")}}
    written = folder / "config.yml"
    written.write_text(json.dumps(config))  # JSON is YAML.
    command: list[str | Path] = [installed("docker-registry", "docker-registry"), "serve", written]
    with listening("docker-registry", command, folder, port, host) as program:
        yield Registry(port, program, folder)
