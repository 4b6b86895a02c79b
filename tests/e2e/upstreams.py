"""What the cluster sees of the internet: four registries, a file server and a model hub, under the manual's names."""

import itertools
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from tests.containerd.network import Host, Network
from tests.support import made
from tests.support.commands import output_of
from tests.support.http_server import Handler, Server
from tests.support.hub import Hub
from tests.support.needs import installed
from tests.support.oci import OciImage, image_of, layer, random_layer
from tests.support.origin import Origin
from tests.support.registry import PASSWORD, USER, Registry, running_registry
from tests.support.slow_line import slow_line
from tests.support.token_server import TokenServer
from tests.upstream.certificates import Authority

MIB = 1 << 20
TOKEN_SERVER = "tokens.example"
FILE_SERVER = "www.rfc-editor.org"
FILE = made.content("rfc", 6 * MIB)
"""What the file server has at each path."""


def app_image(name: str, size: int = MIB) -> OciImage:
    """An image with BusyBox, and a last layer that no other image has."""
    busybox = Path(installed("busybox", "busybox-static")).read_bytes()
    return image_of([layer({"bin/busybox": busybox, "bin/sh": busybox}), random_layer(name, size)], label=name)


@dataclass(frozen=True)
class App:
    """Such an image in a registry, and its last layer."""

    name: str
    layer: str
    layer_bytes: int
    registry: Registry

    def copies(self) -> float:
        """How many copies of that layer the registry has sent."""
        return self.registry.sent_of(self.layer) / self.layer_bytes


class Upstreams:
    """The running servers. All registries have the images in `storage`.

    Attributes:
        own: registry.example, from which peerd's image comes.
        public: Docker Hub, quay.io and registry.k8s.io.
        with_password: public.ecr.aws, which wants `Basic`.
        with_tokens: ghcr.io and gcr.io. The password may pull acme/private, and the nodes' provider acme/cloud.
        rights: the repositories that each `user:password` may pull there.
        addresses: by name, for the cluster's DNS.
        file_bytes: the size of each body that the file server has sent.
    """

    def __init__(self, stack: ExitStack, network: Network, folder: Path, storage: Path, authority: Authority) -> None:
        self.addresses: dict[str, str] = {}
        self.file_bytes: list[int] = []
        self._storage = storage
        self._authority = authority
        self._hosts: dict[str, Host] = {}
        numbers = itertools.count(200)

        def host(*names: str) -> Host:
            new = network.host(next(numbers))
            self.addresses |= dict.fromkeys(names, new.address)
            self._hosts |= dict.fromkeys(names, new)
            return new

        self._registries: dict[str, Registry] = {}

        def registry(*names: str, **login: Any) -> Registry:
            home = folder / names[0]
            home.mkdir()
            (home / "data").symlink_to(storage)
            tls = authority.issue(*names)
            running = stack.enter_context(running_registry(home, host=host(*names), port=443, tls=tls, **login))
            self._registries |= dict.fromkeys(names, running)
            return running

        self.own = registry("registry.example")
        self.public = registry("registry-1.docker.io", "quay.io", "registry.k8s.io")
        self._quay_tls = authority.server("quay.io")
        self.with_password = registry("public.ecr.aws", with_password=True)
        self._tokens = _Tokens(stack, host(TOKEN_SERVER), folder, authority)
        self.rights = self._tokens.rights
        self.with_tokens = registry("ghcr.io", "gcr.io", auth=self._tokens.config)
        web = host(FILE_SERVER)
        files = web.inside(lambda: Server((web.address, 443), _Files, self, authority.server(FILE_SERVER)))
        stack.callback(files.close)
        self.hub = web.inside(lambda: Hub(web.address, 8080))
        stack.callback(self.hub.stop)

    def push(self, name: str, size: int = MIB) -> App:
        """Publish a new image, such as `quay.io/acme/app:1`."""
        host, _, path = name.partition("/")
        image = app_image(name, size)
        image.publish(self._storage, *path.split(":"))
        registry = self._registries.get(host, self.public)
        return App(name, str(image.layers[-1]), len(image.blobs[image.layers[-1]]), registry)

    @contextmanager
    def outage(self) -> Iterator[None]:
        """Within this block, all registries and the token server refuse connections, and the hub answers 503."""
        with self._tokens.stopped(), ExitStack() as stack:
            for registry in (self.own, self.public, self.with_password, self.with_tokens):
                stack.enter_context(registry.program.stopped())
            self.hub.failing = 503
            try:
                yield
            finally:
                self.hub.failing = None

    @contextmanager
    def dropping_packets(self) -> Iterator[None]:
        """Within this block, all upstreams drop the packets for their HTTPS port."""
        rules = "table inet outage { chain input { type filter hook input priority 0; tcp dport 443 drop; }; }"
        with ExitStack() as stack:
            for host in {one.address: one for one in self._hosts.values()}.values():
                output_of(host.command(installed("nft", "nftables"), rules))
                stack.callback(output_of, host.command(installed("nft", "nftables"), "delete table inet outage"))
            yield

    @contextmanager
    def rate_limiting(self) -> Iterator[None]:
        """Within this block, all registries respond with 429."""
        with ExitStack() as stack:
            for registry in (self.own, self.public, self.with_password, self.with_tokens):
                names = [name for name, one in self._registries.items() if one is registry]
                host, tls = self._hosts[names[0]], ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                tls.load_cert_chain(self._authority.issue(*names))
                stack.enter_context(registry.program.stopped())
                stack.enter_context(closing(host.inside(partial(Server, (host.address, 443), _RateLimit, self, tls))))
            yield

    @contextmanager
    def quay_failing(self) -> Iterator[set[str]]:
        """Within this block, quay.io responds with 503. Yields the `User-Agent` of its clients."""
        clients: set[str] = set()
        host = self._hosts["quay.io"]
        with self.public.program.stopped():
            server = host.inside(lambda: Server((host.address, 443), _Unavailable, clients, self._quay_tls))
            with closing(server):
                yield clients


class _Tokens:
    """The token server. It listens on its host's loopback, behind a relay. `config` is for docker-registry."""

    def __init__(self, stack: ExitStack, host: Host, folder: Path, authority: Authority) -> None:
        origin = host.inside(lambda: stack.enter_context(Origin.running(authority.server(TOKEN_SERVER))))
        of_nodes = {f"cloud:of-node-{number}": ["acme/cloud"] for number in range(100)}
        self.rights = {f"{USER}:{PASSWORD}": ["acme/private"], **of_nodes}
        self.config = TokenServer(origin, folder, self.rights).config
        self.config["token"]["realm"] = f"https://{TOKEN_SERVER}/token"
        self._host = host
        self._target = "127.0.0.1", urlsplit(origin.url).port
        self._relay = stack.enter_context(ExitStack())
        self._listen()

    def _listen(self) -> None:
        self._host.inside(lambda: self._relay.enter_context(slow_line(self._host.address, self._target, 0, port=443)))

    @contextmanager
    def stopped(self) -> Iterator[None]:
        self._relay.close()
        try:
            yield
        finally:
            self._listen()


class _Unavailable(Handler):
    def respond(self) -> None:
        self.server.owner.add(self.headers.get("User-Agent", ""))
        self.send(503, b"", {})


class _RateLimit(Handler):
    def respond(self) -> None:
        self.send(429, b"", {})


class _Files(Handler):
    def respond(self) -> None:
        status, body, headers = 200, FILE, {"ETag": '"1"', "Accept-Ranges": "bytes"}
        if wanted := self.headers.get("Range"):
            first, _, last = wanted.removeprefix("bytes=").partition("-")
            status, body = 206, FILE[int(first) : int(last or len(FILE)) + 1]
            headers["Content-Range"] = f"bytes {first}-{int(first) + len(body) - 1}/{len(FILE)}"
        if self.command == "GET":
            self.server.owner.file_bytes.append(len(body))
        self.send(status, body, headers)
