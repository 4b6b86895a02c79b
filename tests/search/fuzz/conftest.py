"""Fixtures: a node with all its listeners, and an origin on this machine as its only upstream."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.search.leaks.resources import wait_for_stable_resources
from tests.support.made import content, digest_of
from tests.support.nodes import Node, running_nodes
from tests.support.origin import Origin, always, file
from tests.support.ports import free_port
from tests.support.seeds import sized
from tests.upstream.conversation import response

REGISTRY_NAME = "registry.test"
FILE = content("fuzz", 40_000)
MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"
MANIFEST = b'{"schemaVersion": 2, "mediaType": "%s", "config": {}, "layers": []}' % MANIFEST_TYPE.encode()

SLACK = {"files": 8, "sockets": 24, "threads": 16, "tasks": 0}
"""Allowed growth: the pools of connections and threads fill up to their limits."""

CASES = sized(250, soak=10_000)
"""Number of connections to all listeners together."""


@dataclass(frozen=True)
class Fuzzed:
    """The node under test."""

    node: Node
    metrics_port: int
    origin: str

    @property
    def ports(self) -> dict[str, int]:
        """The port of each HTTP listener."""
        return {"node": self.node.http_port, "metrics": self.metrics_port, "peer": self.node.peer_port}

    def warm_up(self) -> None:
        """Send each kind of request once, so that the node has created everything that it creates on demand."""
        for target in (
            f"/blobs/http://{self.origin}/file",
            f"/v2/app/manifests/1?ns={REGISTRY_NAME}",
            f"/v2/app/blobs/{digest_of(FILE)}?ns={REGISTRY_NAME}",
            "/api/v1/status",
        ):
            assert self.node.ask(target).correct


def publish(origin: Origin) -> None:
    """Add a file, an image and some errors to the origin."""
    origin.at("/file", file(FILE, ETag='"1"', Last_Modified="Sun, 01 Jun 2025 08:00:00 GMT"))
    origin.at("/empty", file(b"", ETag='"0"'))
    for status in (401, 403, 404):
        origin.at(f"/{status}", always(response(status)))
    origin.manifest("app", MANIFEST, "1")
    origin.at(f"/v2/app/blobs/{digest_of(FILE)}", file(FILE))


@pytest.fixture(scope="module")
def fuzzed(new_folder: Callable[[], Path], origin: Origin) -> Iterator[Fuzzed]:
    """Afterwards the node must be ready, use no more resources than before, and have logged no traceback."""
    publish(origin)
    port = free_port()
    with running_nodes(
        new_folder(),
        1,
        *("--metrics-addr", f"127.0.0.1:{port}"),
        *("--registry", f"{REGISTRY_NAME}={origin.url}", "--default-registry", REGISTRY_NAME),
        *("--upstream-deny-unlisted", "--chunk-size", "16KiB"),
    ) as [node]:
        fuzzed = Fuzzed(node, port, origin.netloc)
        fuzzed.warm_up()
        before = wait_for_stable_resources(node)
        yield fuzzed
        assert node.ask("/readyz").status == 200
        fuzzed.warm_up()
        after = wait_for_stable_resources(node)
        growth = {
            kind: (before[kind], after[kind]) for kind, slack in SLACK.items() if after[kind] > before[kind] + slack
        }
        assert not growth, f"before and after: {growth}"
