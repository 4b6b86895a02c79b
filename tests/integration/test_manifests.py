"""Manifests from registries with unusual responses, and from nodes with different upstream servers."""

import gzip
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import httpx
import pytest

from tests.conftest import Cluster
from tests.support import made
from tests.support.commands import completed
from tests.support.forked import forked_peerd
from tests.support.nodes import PATIENT, Node
from tests.support.oci import CONFIG, INDEX, LAYER, MANIFEST, descriptor, document
from tests.support.origin import Origin, always, file, manifest_file
from tests.support.registry import Registry
from tests.upstream.conversation import Asked, Script, Wire, response

pytestmark = pytest.mark.system

ARTIFACT = "application/vnd.oci.artifact.manifest.v1+json"
PAGE = b"<!DOCTYPE html><title>Sign in</title>"
TAGS = [f"v{number}" for number in range(8)]
"""Enough tags that each node is among the first to be asked for some of them."""


def manifest_of(name: str, **more: object) -> bytes:
    """A unique image manifest."""
    config, layer = (descriptor(kind, made.content(f"{name} {kind}", 100)) for kind in (CONFIG, LAYER))
    return document(config=config, layers=[layer], **more)


@pytest.fixture(scope="module")
def other_origin() -> Iterator[Origin]:
    """The upstream server of the first node. The others use `origin`."""
    with Origin.running() as other_origin:
        yield other_origin


@pytest.fixture(scope="module")
def nodes(cluster: Cluster, origin: Origin, other_origin: Origin, registry: Registry) -> list[Node]:
    each = [["--registry", f"reg.test={place.url}"] for place in (other_origin, origin, origin, origin)]
    return cluster(4, "--registry", f"real.test={registry.url}", "--mirror-timeout", "20s", each=each)


@pytest.mark.parametrize("wrong", ["a login page", "an older image"])
def test_wrong_upstream_of_one_node_does_not_affect_others(
    nodes: list[Node], origin: Origin, other_origin: Origin, wrong: str
) -> None:
    repository = f"/v2/{wrong.replace(' ', '-')}/manifests"
    images = {tag: manifest_of(f"{wrong} {tag}") for tag in TAGS}
    for tag, image in images.items():
        older = PAGE if wrong == "a login page" else manifest_of(f"old {tag}")
        media_type = "text/html" if older is PAGE else MANIFEST
        for place, data, kind in ((origin, image, MANIFEST), (other_origin, older, media_type)):
            script = manifest_file(data, kind)
            for reference in (tag, made.digest_of(data)):
                place.at(f"{repository}/{reference}", script)
    for node in nodes:  # Ask the first node first, so that the others know its result.
        named = {tag: node.ask(f"{repository}/{tag}?ns=reg.test", method="HEAD") for tag in TAGS}
        if node is not nodes[0]:
            assert {tag: reply.headers.get("docker-content-digest") for tag, reply in named.items()} == {
                tag: made.digest_of(image) for tag, image in images.items()
            }


GOOD = manifest_of("odd answers")
UNTYPED = GOOD.replace(f'"mediaType": "{MANIFEST}", "config"'.encode(), b'"config"')


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        pytest.param(file(GOOD, Content_Type="text/plain; charset=utf-8"), None, id="text-plain"),
        pytest.param(file(GOOD), None, id="no-type"),
        pytest.param(file(UNTYPED, Content_Type="Application/JSON"), None, id="json"),
        pytest.param(file(GOOD, Content_Type=f"{MANIFEST.upper()};v=1"), None, id="capitals"),
        pytest.param(file(b"", Content_Type=MANIFEST), "an empty document", id="no-byte"),
        pytest.param(file(GOOD[:-9], Content_Type=MANIFEST), "not valid JSON", id="truncated"),
        pytest.param(file(b'{"errors":[{"code":"DENIED"}]}', Content_Type=MANIFEST), "DENIED", id="error"),
        pytest.param(file(gzip.compress(GOOD), Content_Encoding="gzip"), "Content-Encoding", id="encoded"),
        pytest.param(file(b"\xef\xbb\xbf" + GOOD, Content_Type=MANIFEST), "byte order mark", id="byte-order-mark"),
        pytest.param(
            file(GOOD, Content_Type=MANIFEST, Docker_Content_Digest=made.digest_of(b"x")),
            "Docker-Content-Digest",
            id="wrong-digest",
        ),
        pytest.param(file(PAGE, Content_Type="text/html", Docker_Content_Digest="none"), "web page", id="login-page"),
    ],
)
def test_unusual_response_gives_manifest_or_404_with_reason(
    nodes: list[Node], origin: Origin, request: pytest.FixtureRequest, script: Script, reason: str | None
) -> None:
    node = nodes[1]
    path = f"/v2/odd/manifests/{request.node.callspec.id}"
    origin.at(path, script)
    head, reply = (node.ask(f"{path}?ns=reg.test", method=method) for method in ("HEAD", "GET"))
    if reason is not None:
        assert (head.status, reply.status) == (404, 404)
        node.program.wait_until(
            lambda: node.program.logged(path),
            f"logging {reason!r}",
            holds=lambda lines: any(reason in line for line in lines),
        )
        return
    data = UNTYPED if "json" in path else GOOD
    assert (head.status, reply.status, reply.body) == (200, 200, data)
    assert head.headers["docker-content-digest"] == made.digest_of(data)
    assert head.headers["content-type"] == reply.headers["content-type"] == MANIFEST


@pytest.mark.parametrize("by", ["tag", "digest"])
@pytest.mark.parametrize(
    ("document", "content_type", "served_type"),
    [
        ({"mediaType": ARTIFACT, "blobs": []}, ARTIFACT, ARTIFACT),
        ({"mediaType": ARTIFACT, "blobs": [1]}, "application/json", ARTIFACT),
        ({"spec": 1}, "application/vnd.example.v1+json", "application/vnd.example.v1+json"),
        ({"mediaType": "a/b\r\nSet-Cookie: c"}, ARTIFACT, "application/json"),
    ],
)
def test_manifest_of_unknown_type_is_served_if_a_digest_proves_it(
    nodes: list[Node], origin: Origin, by: str, document: dict[str, object], content_type: str, served_type: str
) -> None:
    data = json.dumps({**document, "by": by}).encode()
    digest = made.digest_of(data)
    path = f"/v2/unknown/manifests/{digest if by == 'digest' else digest[7:20]}"
    origin.at(path, file(data, Content_Type=content_type, **({"Docker_Content_Digest": digest} if by == "tag" else {})))
    for node in (nodes[1], nodes[1], nodes[2]):
        reply = node.ask(f"{path}?ns=reg.test")
        assert (reply.status, reply.body, reply.headers["content-type"]) == (200, data, served_type)
    for unproven in ("/v2/unknown/manifests/no-digest", f"/v2/unknown/manifests/{made.digest_of(data + b'?')}"):
        origin.at(unproven, file(data, Content_Type=content_type))
        assert nodes[1].ask(f"{unproven}?ns=reg.test").status == 404


@pytest.mark.parametrize("by", ["tag", "digest"])
def test_manifest_whose_head_is_404_until_the_first_get(nodes: list[Node], origin: Origin, by: str) -> None:
    """As in the proxy repositories of Harbor and Nexus."""
    data = manifest_of(f"fetched late, by {by}")
    path = f"/v2/proxied/manifests/{made.digest_of(data) if by == 'digest' else 'v1'}"

    async def script(asked: Asked, wire: Wire) -> None:
        is_fetched = any(one.method == "GET" for one in origin.asked_for(path))
        await (file(data, Content_Type=MANIFEST) if is_fetched else always(response(404)))(asked, wire)

    origin.at(path, script)
    assert nodes[1].ask(f"{path}?ns=reg.test").body == data


def test_manifest_that_upstream_has_only_by_tag(nodes: list[Node], origin: Origin) -> None:
    data = manifest_of("by tag only")
    by_tag, by_digest = (f"/v2/tagged/manifests/{reference}" for reference in ("v1", made.digest_of(data)))
    origin.at(by_tag, file(data, Content_Type="text/plain"))
    origin.at(by_digest, always(response(500)))
    for node in nodes[1:]:
        assert node.ask(f"{by_tag}?ns=reg.test", method="HEAD").headers["docker-content-digest"] in by_digest
        for path in (by_digest, by_tag):
            assert node.ask(f"{path}?ns=reg.test").body == data


def test_first_response_reports_source_of_manifest(cluster: Cluster, origin: Origin) -> None:
    nodes = cluster(2, "--registry", f"reg.test={origin.url}", *PATIENT)
    paths, size = [], 0
    for tag in TAGS:
        data = manifest_of(f"source of {tag}")
        size += len(data)
        paths.append(f"/v2/source/manifests/{made.digest_of(data)}")
        origin.manifest("source", data)
    assert nodes[0].ask(f"{paths[0]}?ns=reg.test").status == 200
    before = served_bytes(nodes[1])
    first, second = ({nodes[1].ask(f"{path}?ns=reg.test").headers["cache-status"] for path in paths} for _ in range(2))
    assert first == {"peerd; fwd=miss; detail=peer", "peerd; fwd=miss; detail=upstream"}
    assert second == {"peerd; hit"}
    assert [now - then for now, then in zip(served_bytes(nodes[1]), before, strict=True)] == [size, size]


def served_bytes(node: Node) -> tuple[float, float]:
    """Bytes sent from the cache, and from other sources."""
    node.wait_until_idle()
    cached, *other = (
        node.metric("peerd_served_bytes_total", source=source) for source in ("cache", "peer", "upstream")
    )
    return cached, sum(other)


def test_busy_registry_gets_no_second_request_by_tag(nodes: list[Node], origin: Origin) -> None:
    data = manifest_of("busy")
    by_tag, by_digest = (f"/v2/busy/manifests/{reference}" for reference in ("v1", made.digest_of(data)))
    origin.at(by_tag, manifest_file(data))
    origin.at(by_digest, always(response(503, Retry_After="60")))
    assert nodes[1].ask(f"{by_tag}?ns=reg.test", method="HEAD").status >= 400
    assert origin.asked_for(by_digest)
    assert {asked.method for asked in origin.asked_for(by_tag)} == {"HEAD"}


def test_blobs_and_manifests_are_served_on_their_own_paths(nodes: list[Node], registry: Registry) -> None:
    """The node responds like the registry, also for a blob whose bytes are a manifest, and one pushed as both."""
    config, layer = b"{}", made.content("a layer", 5 << 20)
    for data in (config, layer):
        registry.push_blob("kinds", data)
    fields = {"schemaVersion": 2, "mediaType": MANIFEST, "config": descriptor(CONFIG, config)}
    image = json.dumps({**fields, "layers": [descriptor(LAYER, layer)]}).encode()
    both = json.dumps({**fields, "layers": []}).encode()
    only_a_blob = manifest_of("attached to another image")
    registry.push_manifest("kinds", "image", image, MANIFEST)
    registry.push_manifest("kinds", "both", both, MANIFEST)
    index = json.dumps({"schemaVersion": 2, "manifests": [descriptor(MANIFEST, image)]}).encode()
    registry.push_manifest("kinds", "index", index, INDEX)
    for data in (both, only_a_blob):
        registry.push_blob("kinds", data)
    digests = [made.digest_of(data) for data in (image, layer, config, both, only_a_blob)]
    places = [f"/v2/kinds/{kind}/{digest}" for digest in digests for kind in ("blobs", "manifests", "blobs")]
    with httpx.Client(base_url=registry.url, headers={"Accept": f"{INDEX}, {MANIFEST}"}, trust_env=False) as client:
        expected = {place: client.head(place).status_code == 200 for place in places}
    assert {expected[f"/v2/kinds/{kind}/{digests[0]}"] for kind in ("blobs", "manifests")} == {True, False}

    def check(node: Node, digest: str) -> None:
        for place in (place for place in places if place.endswith(digest)):
            for method in ("HEAD", "GET"):
                reply = node.ask(f"{place}?ns=real.test", method=method)
                assert reply.status == (200 if expected[place] else 404), (method, place)
                assert reply.status == 404 or method == "HEAD" or made.digest_of(reply.body) == digest

    for node in nodes[:2]:
        assert node.ask("/v2/kinds/manifests/index?ns=real.test").status == 200
        for _ in range(2):
            check(node, digests[0])
            # At the same time, because the registry answers 500 for some, which nodes retry after pauses.
            with ThreadPoolExecutor(len(digests)) as clients:
                list(clients.map(partial(check, node), digests[1:]))


@pytest.mark.parametrize("command", [["pull"], ["preheat", "--nodes", "1"]], ids=["pull", "preheat"])
def test_foreign_layers_are_downloaded_or_reported(nodes: list[Node], origin: Origin, command: list[str]) -> None:
    """Foreign layers of older Windows images are not in the registry. The manifest has their URLs."""
    [kind, *_] = command
    node = nodes[1]
    config, own, given, forbidden = (made.content(f"{kind} {name}", 3000) for name in ("config", "own", "a", "b"))
    origin.at(f"/{kind}/given", file(given, ETag='"1"'))
    foreign = "application/vnd.docker.image.rootfs.foreign.diff.tar.gzip"
    layers = [
        {**descriptor(foreign, given), "urls": [f"{origin.url}/{kind}/missing", f"{origin.url}/{kind}/given"]},
        {**descriptor(foreign, forbidden), "urls": [f"http://{node.netloc}/readyz"]},  # Not in --upstream-allow.
        descriptor(LAYER, own),
    ]
    manifest = json.dumps({"schemaVersion": 2, "config": descriptor(CONFIG, config), "layers": layers}).encode()
    for path, data in (
        ("manifests/v1", manifest),
        (f"manifests/{made.digest_of(manifest)}", manifest),
        *((f"blobs/{made.digest_of(blob)}", blob) for blob in (config, own)),
    ):
        origin.at(f"/v2/{kind}/{path}", file(data))
    peerd = forked_peerd()
    ended = completed([peerd, *command, "--node", f"http://{node.netloc}", f"reg.test/{kind}:v1"])
    assert ended.returncode == 0, ended.stderr
    assert f"skipped: foreign layer {made.digest_of(forbidden)}" in ended.stderr
    assert made.digest_of(given) not in ended.stderr.partition("skipped")[2]
    if kind == "preheat":
        assert node.ask(f"/v2/{kind}/manifests/v1?ns=reg.test").body == manifest, "a pull begins"
        assert node.ask(f"/v2/{kind}/blobs/{made.digest_of(given)}?ns=reg.test").body == given
