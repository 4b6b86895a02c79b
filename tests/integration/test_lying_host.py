"""Two upstream hosts serve different bytes for the same digest.

Clients of the honest host never receive bytes of the lying one.
"""

import hashlib
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from tests.conftest import Cluster
from tests.support import made
from tests.support.nodes import Node
from tests.support.oci import MANIFEST
from tests.support.origin import Origin, file
from tests.support.seeds import sized
from tests.support.wire import End, Reply

pytestmark = pytest.mark.system

CHUNK_BYTES = sized(128 << 10, soak=1 << 20)
SIZE = 7 * CHUNK_BYTES // 2 + 123
"""Three and a half chunks, in bytes."""

RANGES = [(3 * CHUNK_BYTES // 2 - 77, 5 * CHUNK_BYTES // 2 + 77), (0, 0), (SIZE - CHUNK_BYTES // 15, SIZE - 1)]


@dataclass(frozen=True)
class Claim:
    """A digest for which both hosts serve content.

    `honest` and `liar` are the request targets at a node for the two hosts.
    """

    digest: str
    true: bytes
    honest: str
    liar: str


class Hosts:
    """The two hosts. Nodes can request content from them by URL, or as a registry with `ns`."""

    def __init__(self, honest: Origin, liar: Origin) -> None:
        self._honest = honest
        self._liar = liar

    @property
    def options(self) -> list[str]:
        return ["--registry", f"honest.test={self._honest.url}", "--registry", f"liar.test={self._liar.url}"]

    def claim(self, name: str, endpoints: tuple[str, str], size: int = SIZE) -> Claim:
        """Create content with a new digest. `endpoints` are those for requests to the honest and to the lying host."""
        true, lie = made.content(f"true {name}", size), made.content(f"lie {name}", size)
        hexadecimal = hashlib.sha256(true).hexdigest()
        for host, data in ((self._honest, true), (self._liar, lie)):
            host.at(_storage_path(hexadecimal), file(data, ETag='"1"'))
            host.at(f"/v2/team/app/blobs/sha256:{hexadecimal}", file(data))
        honest, liar = (
            f"/blobs/{host.url}{_storage_path(hexadecimal)}"
            if endpoint == "/blobs"
            else f"/v2/team/app/blobs/sha256:{hexadecimal}?ns={name}"
            for host, name, endpoint in zip(
                (self._honest, self._liar), ("honest.test", "liar.test"), endpoints, strict=True
            )
        )
        return Claim(f"sha256:{hexadecimal}", true, honest, liar)

    def requests_to_liar(self, claim: Claim) -> int:
        """How many requests by URL for this content the lying host has received."""
        return len(self._liar.asked_for(_storage_path(claim.digest.removeprefix("sha256:"))))

    def claim_manifest(self, true: bytes, lie: bytes) -> str:
        digest = f"sha256:{hashlib.sha256(true).hexdigest()}"
        for host, data in ((self._honest, true), (self._liar, lie)):
            host.at(f"/v2/team/app/manifests/{digest}", file(data, Content_Type=MANIFEST))
        return f"/v2/team/app/manifests/{digest}"


def _storage_path(hexadecimal: str) -> str:
    return f"/docker/registry/v2/blobs/sha256/{hexadecimal[:2]}/{hexadecimal}/data"


@pytest.fixture(scope="module")
def hosts() -> Iterator[Hosts]:
    with Origin.running() as honest, Origin.running() as liar:
        yield Hosts(honest, liar)


@pytest.fixture(scope="module")
def nodes(cluster: Cluster, hosts: Hosts) -> list[Node]:
    return cluster(3, *hosts.options, "--chunk-size", str(CHUNK_BYTES))


def ask_range(node: Node, target: str, first: int, last: int) -> Reply:
    return node.ask(target, headers={"Range": f"bytes={first}-{last}"})


def read_liar(node: Node, claim: Claim, how: Sequence[str]) -> None:
    """Read from the lying host, without requiring success."""
    for one in how:
        if one == "whole":
            assert_not_taken_for_true(node.ask(claim.liar), claim)
        else:
            for first, last in RANGES:
                ask_range(node, claim.liar, first, last)


def assert_not_taken_for_true(reply: Reply, claim: Claim) -> None:
    """Check that a response is correct, ends early with an orderly close, or is an error."""
    assert reply.end is not End.RESET
    if reply.correct:
        assert reply.body == claim.true


def assert_all_true(node: Node, claim: Claim) -> None:
    for first, last in RANGES:
        part = ask_range(node, claim.honest, first, last)
        assert (part.status, part.headers["content-range"]) == (206, f"bytes {first}-{last}/{SIZE}")
        assert part.body == claim.true[first : last + 1]
    whole = node.ask(claim.honest)
    assert whole.correct
    assert whole.body == claim.true
    first, last = RANGES[0]
    assert ask_range(node, claim.honest, first, last).body == claim.true[first : last + 1]


WITH_ALL_ENDPOINTS = pytest.mark.parametrize(
    "endpoints",
    [
        pytest.param(("/blobs", "/blobs"), id="both by URL"),
        pytest.param(("/v2", "/v2"), id="both by ns"),
        pytest.param(("/v2", "/blobs"), id="honest host by ns, lying host by URL"),
    ],
)


@WITH_ALL_ENDPOINTS
@pytest.mark.parametrize(
    "before",
    [
        pytest.param(["whole"], id="whole"),
        pytest.param(["ranges"], id="ranges"),
        pytest.param(["ranges", "whole", "ranges"], id="ranges, whole, ranges"),
    ],
)
def test_honest_host_is_read_correctly_after_lying_host(
    nodes: list[Node], hosts: Hosts, endpoints: tuple[str, str], before: list[str]
) -> None:
    claim = hosts.claim(f"{before} {endpoints}", endpoints)
    for node in nodes:
        read_liar(node, claim, before)
    for node in nodes:
        assert_all_true(node, claim)


@WITH_ALL_ENDPOINTS
def test_both_hosts_are_read_concurrently(nodes: list[Node], hosts: Hosts, endpoints: tuple[str, str]) -> None:
    claim = hosts.claim(f"at once {endpoints}", endpoints)
    with ThreadPoolExecutor(2 * len(nodes)) as clients:
        liars = [clients.submit(read_liar, node, claim, ["ranges", "whole"]) for node in nodes]
        honest = [clients.submit(assert_all_true, node, claim) for node in nodes]
        for one in (*liars, *honest):
            one.result()


@WITH_ALL_ENDPOINTS
def test_wrong_bytes_are_never_a_complete_response(nodes: list[Node], hosts: Hosts, endpoints: tuple[str, str]) -> None:
    claim = hosts.claim(f"broken off {endpoints}", endpoints)
    for node in (*nodes, *nodes):
        reply = node.ask(claim.liar)
        assert not reply.correct
        assert reply.end is (End.EARLY if reply.status == 200 else End.WHOLE)
        assert reply.status < 500 or endpoints[1] == "/blobs"


def test_small_file_with_wrong_digest_is_error(nodes: list[Node], hosts: Hosts) -> None:
    by_ns, by_url = (hosts.claim(f"small {endpoint}", (endpoint, endpoint), size=500) for endpoint in ("/v2", "/blobs"))
    for node in nodes:
        assert node.ask(by_ns.liar).status == 404
        assert node.ask(by_url.liar).status == 502
    assert hosts.requests_to_liar(by_url) <= 4 * len(nodes), "wrong content is not downloaded repeatedly"
    for node in nodes:
        assert node.ask(by_ns.honest).body == by_ns.true
        assert node.ask(by_url.honest).body == by_url.true


def test_verified_blob_is_served_for_both_hosts(nodes: list[Node], hosts: Hosts) -> None:
    claim = hosts.claim("proved", ("/blobs", "/blobs"))
    assert nodes[0].ask(claim.honest).body == claim.true
    reply = nodes[0].ask(claim.liar)
    assert reply.correct
    assert reply.body == claim.true
    assert reply.headers["cache-status"] == "peerd; hit"


def test_manifest_with_wrong_digest_is_404(nodes: list[Node], hosts: Hosts) -> None:
    target = hosts.claim_manifest(b'{"schemaVersion": 2, "true": 1}', b'{"schemaVersion": 2, "true": 0}')
    for node in nodes:
        if node is nodes[0]:
            assert node.ask(f"{target}?ns=liar.test").status == 404
        assert node.ask(f"{target}?ns=honest.test").body == b'{"schemaVersion": 2, "true": 1}'
