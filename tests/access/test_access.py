"""Access to private and public content on three nodes, which also have a credential of their own."""

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.access.private_upstreams import CLIENTS, headers_of
from tests.conftest import Cluster
from tests.support import made
from tests.support.events import events_of
from tests.support.nodes import PATIENT, Node, wait_until_agreed
from tests.support.oci import MANIFEST, descriptor, document
from tests.support.registry import AUTHORIZATION, Registry
from tests.support.tables import Figures
from tests.upstream.registry import write_auths

pytestmark = pytest.mark.system

PERMITTED_CLIENTS = ("a user", "another user")
NODES = 3
CONTAINERD = {"User-Agent": "containerd/v2.2.0"}


@dataclass(frozen=True)
class CachedContent:
    """Content that all nodes have. `asked` is the path of requests to upstream."""

    target: str
    data: bytes
    asked: str
    at_blobs: bool = False


@pytest.fixture(scope="module")
def options(new_folder: Callable[[], Path], private: Registry, registry: Registry) -> list[str]:
    """For nodes whose own credential gives access to all content."""
    config = write_auths(new_folder(), {"private.test": {"auth": AUTHORIZATION.removeprefix("Basic ")}})
    return [
        *("--consent", "upstream"),
        *("--registry", f"private.test={private.url}"),
        *("--registry", f"public.test={registry.url}"),
        *("--registry-auth", str(config)),
    ]


@pytest.fixture(scope="module")
def nodes(cluster: Cluster, options: list[str]) -> list[Node]:
    return cluster(NODES, *options)


@pytest.fixture(scope="module")
def patient_nodes(cluster: Cluster, options: list[str]) -> list[Node]:
    return cluster(NODES, *options, *PATIENT)


@pytest.fixture(scope="module")
def contents(nodes: list[Node], private: Registry, registry: Registry) -> dict[str, CachedContent]:
    """Content of each kind, cached on every node."""
    layer, other, public = (made.content(seed, 2_500_000) for seed in ("private layer", "private file", "public layer"))
    digest, by_url = (private.push_blob("team/app", data) for data in (layer, other))
    manifest = document(config=config_of(private), layers=[descriptor("application/octet-stream", layer)])
    private.push_manifest("team/app", "v1", manifest, MANIFEST)
    by_digest = f"/v2/team/app/manifests/{made.digest_of(manifest)}"
    url = f"/v2/team/app/blobs/{by_url}"
    public_blob = f"/v2/team/app/blobs/{registry.push_blob('team/app', public)}"
    by_name = {
        "a private blob": CachedContent(
            f"/v2/team/app/blobs/{digest}?ns=private.test", layer, f"/v2/team/app/blobs/{digest}"
        ),
        "a private manifest by tag": CachedContent("/v2/team/app/manifests/v1?ns=private.test", manifest, by_digest),
        "a private manifest by digest": CachedContent(f"{by_digest}?ns=private.test", manifest, by_digest),
        "a private file": CachedContent(f"/blobs/{private.url}{url}", other, url, at_blobs=True),
        "a public blob": CachedContent(f"{public_blob}?ns=public.test", public, public_blob),
        "a public file": CachedContent(f"/blobs/{registry.url}{public_blob}", public, public_blob, at_blobs=True),
    }
    for node in nodes:
        for kept in by_name.values():
            assert node.ask(kept.target, headers={"Authorization": AUTHORIZATION}).body == kept.data
        node.program.wait_until(lambda node=node: cached_count(node) >= 5, "caching all content")
    wait_until_agreed(nodes)
    return by_name


def cached_count(node: Node) -> int:
    """The number of complete blobs and files in the node's cache."""
    listed = json.loads(node.ask("/api/v1/contents").body)["contents"]
    return sum(one["whole"] for one in listed)


def responses(node: Node, kept: CachedContent, client: str) -> Iterator[tuple[int, bytes]]:
    headers = headers_of(client)
    for method, more in (("GET", {}), ("HEAD", {}), ("GET", {"Range": "bytes=7-99"}), ("GET", {"Range": "bytes=-10"})):
        reply = node.ask(kept.target, method=method, headers={**headers, **more})
        yield reply.status, reply.body


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize(
    "content",
    ["a private blob", "a private manifest by tag", "a private manifest by digest", "a private file"],
)
@pytest.mark.smoke
def test_private_content_is_served_only_to_permitted_clients(
    nodes: list[Node], contents: dict[str, CachedContent], client: str, content: str, figures: Figures
) -> None:
    kept = contents[content]
    sent_bytes = 0
    for node in nodes:
        for status, body in responses(node, kept, client):
            if client in PERMITTED_CLIENTS:
                assert status in (200, 206)
                assert not body or body in kept.data
            else:
                assert status == (401 if kept.at_blobs else 404)
                assert kept.data[:64] not in body
                assert kept.data[7:64] not in body
                assert kept.data[-10:] not in body
            sent_bytes += len(body) if status < 300 else 0
    assert (sent_bytes > NODES * len(kept.data)) is (client in PERMITTED_CLIENTS)
    figures(
        "Consent: bytes sent by three nodes with the content in their caches",
        {"content": content, "client": client, "bytes": sent_bytes},
    )


@pytest.mark.smoke
@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("content", ["a public blob", "a public file"])
def test_public_content_is_served_to_all_clients(
    nodes: list[Node], contents: dict[str, CachedContent], client: str, content: str
) -> None:
    kept = contents[content]
    for node in nodes:
        assert node.ask(kept.target, headers=headers_of(client)).body == kept.data


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("content", ["a private blob", "a private manifest by digest", "a private file"])
def test_only_refused_clients_cost_a_request_each_time(
    patient_nodes: list[Node], private: Registry, client: str, content: str
) -> None:
    """Each client requests different content, so that no decision is remembered from another one."""
    node = patient_nodes[0]
    data = made.content(f"{client} and {content}", 5_000)
    if content == "a private manifest by digest":
        data = document(config=config_of(private), layers=[], annotations={"for": client})
        private.push_manifest("team/app", "once", data, MANIFEST)
        path = f"/v2/team/app/manifests/{made.digest_of(data)}"
    else:
        path = f"/v2/team/app/blobs/{private.push_blob('team/app', data)}"
    target = f"/blobs/{private.url}{path}" if content == "a private file" else f"{path}?ns=private.test"
    assert node.ask(target, headers={"Authorization": AUTHORIZATION}).body == data
    before = private.requests_for(path)
    for _ in range(5):  # Another client's request for a manifest would begin a pull, which always asks.
        node.ask(target, headers={**headers_of(client), **(CONTAINERD if "manifest" in content else {})})
    requests = private.requests_for(path) - before
    if client in PERMITTED_CLIENTS:
        assert requests == (0 if client == "a user" else 1)
    elif client == "no credential":  # A 401 to an anonymous request counts for its repository for a moment.
        assert requests <= 5
    else:  # Each attempt is sent, as without peerd, and may be repeated anonymously.
        assert 5 <= requests <= 10


def config_of(private: Registry) -> dict[str, object]:
    digest = private.push_blob("team/app", b"{}")
    return {"mediaType": "application/vnd.oci.image.config.v1+json", "digest": digest, "size": 2}


def test_error_has_challenge_of_upstream(nodes: list[Node], contents: dict[str, CachedContent]) -> None:
    reply = nodes[1].ask(contents["a private file"].target)
    assert reply.headers["www-authenticate"] == 'Basic realm="tests"'
    assert json.loads(reply.body)["status"] == 401
    reply = nodes[1].ask(contents["a private blob"].target)
    assert json.loads(reply.body)["errors"][0]["code"] == "DENIED"
    assert "www-authenticate" not in reply.headers


def test_blob_in_private_and_public_repository(nodes: list[Node], private: Registry, registry: Registry) -> None:
    """Clients get the blob by the public registry's name, but not by the private registry's."""
    data = made.content("in both", 300_000)
    digest = private.push_blob("team/app", data)
    assert registry.push_blob("public/app", data) == digest
    target = f"/v2/team/app/blobs/{digest}?ns=private.test"
    assert nodes[2].ask(target, headers={"Authorization": AUTHORIZATION}).body == data
    assert nodes[2].ask(target).status == 404
    assert nodes[2].ask(f"/v2/public/app/blobs/{digest}?ns=public.test").body == data
    assert nodes[2].ask(f"/v2/no/app/blobs/{digest}?ns=public.test").status == 404


@pytest.mark.smoke
def test_private_blob_is_not_served_by_a_public_name(nodes: list[Node], private: Registry, registry: Registry) -> None:
    data = made.content("only private", 300_000)
    digest = private.push_blob("team/app", data)
    public = registry.push_blob("public/app", b"public")
    target = f"/v2/team/app/blobs/{digest}?ns=private.test"
    assert nodes[2].ask(target, headers={"Authorization": AUTHORIZATION}).body == data
    for node in nodes:
        assert node.ask(f"/v2/public/app/blobs/{public}?ns=public.test").body == b"public"
        assert node.ask(f"/v2/public/app/blobs/{digest}?ns=public.test").status == 404


def test_metrics_count_decisions_without_identities(nodes: list[Node], contents: dict[str, CachedContent]) -> None:
    for number, client in enumerate(2 * ["a user", "no credential"]):
        # A node repeats its response to an identical request for a second, without a decision.
        nodes[0].ask(contents["a private blob"].target, headers={**headers_of(client), "User-Agent": f"tool/{number}"})
    for answer in ("given", "refused"):
        for source in ("memory", "upstream"):
            assert nodes[0].metric("peerd_consents_total", answer=answer, source=source) > 0
    text = nodes[0].ask("/metrics/prometheus").body.decode()
    assert AUTHORIZATION.removeprefix("Basic ") not in text
    lines = [line for line in text.splitlines() if line.startswith("peerd_consents")]
    assert not any("sha256" in line or "private" in line for line in lines)


@pytest.mark.usefixtures("contents")
def test_events_name_only_registries_and_hosts(nodes: list[Node], private: Registry, registry: Registry) -> None:
    with events_of(nodes[0]) as events:
        images_event = next(document for name, document in events if name == "images" and document["members"] == NODES)
    names = {image["name"] for image in images_event["images"]}
    assert names >= {"private.test", "public.test", private.netloc, registry.netloc}
    assert not any("/" in name for name in names)
