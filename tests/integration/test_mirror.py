"""Requests of containerd and similar clients for `/v2`, and responses that a mirror must never send."""

import asyncio
import json
import re
import threading
import tomllib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from app.containerd.mirrors.hosts_toml import Mirror, install
from tests.conftest import Cluster
from tests.support import made
from tests.support.nodes import PATIENT, Node, running_alone, wait_until_agreed
from tests.support.origin import Origin, always
from tests.support.ports import free_port
from tests.support.wire import Reply
from tests.upstream.conversation import Asked, Script, Wire, part, response, silent

pytestmark = pytest.mark.system

MANIFEST = b'{"schemaVersion": 2, "config": {}}'
MANIFEST_DIGEST = made.digest_of(MANIFEST)
MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"
CONTAINERD = {"User-Agent": "containerd/v2.1.4"}
"""Headers of containerd, which falls back to the registry after an error."""
FIRST_HOST = {**CONTAINERD, "Cache-Control": "max-stale=0"}
"""Its headers for the first host of peerd's mirror files."""
ABSENT = f"sha256:{'0' * 64}"


@pytest.fixture(scope="module")
def options(origin: Origin, busy_origin: Origin) -> list[str]:
    origin.manifest("team/app", MANIFEST, "latest")
    return [
        *("--registry", f"origin.test={origin.url}"),
        *("--registry", f"busy.test={busy_origin.url}"),
        *("--registry", f"away.test=http://127.0.0.1:{free_port()}"),
        *("--default-registry", "origin.test"),
    ]


@pytest.fixture(scope="module")
def hasty_node(new_folder: Callable[[], Path], options: list[str]) -> Iterator[Node]:
    """For requests that must fail. Its time-out gives the same status as upstream's failure, only sooner."""
    with running_alone(new_folder(), *options, "--mirror-timeout", "1s") as node:
        yield node


def blob_at(origin: Origin, name: str, size: int = 1000) -> tuple[str, bytes]:
    """Create a new blob. Returns its path and its bytes."""
    data = made.content(name, size)
    return origin.blob(data), data


def code_of(reply: Reply) -> str:
    """The code in an OCI error document (distribution-spec, Error Codes)."""
    assert reply.headers["content-type"] == "application/json"
    (error,) = json.loads(reply.body)["errors"]
    assert error["message"]
    return str(error["code"])


@pytest.mark.parametrize("path", ["/v2/", "/v2"])
@pytest.mark.parametrize("method", ["GET", "HEAD"])
def test_api_version(node: Node, path: str, method: str) -> None:
    reply = node.ask(path, method=method)
    assert (reply.status, reply.headers["docker-distribution-api-version"]) == (200, "registry/2.0")


@pytest.mark.parametrize(
    "mirror",
    [Mirror("http://node.test", "https://ghcr.io", registry="ghcr.io"), Mirror("http://node.test", None)],
    ids=["one registry", "_default"],
)
def test_login_through_a_mirror_file_is_left_to_the_registry(node: Node, mirror: Mirror) -> None:
    hosts = tomllib.loads(install("", mirror))["host"]
    entries = [table for url, table in hosts.items() if url.startswith(mirror.url)]
    assert [node.ask("/v2/", headers=table["header"]).status for table in entries] == [404, 404]
    assert node.ask("/v2/", headers={"OCI-Namespace": "ghcr.io"}).status == 200


@pytest.mark.smoke
@pytest.mark.parametrize("reference", ["latest", MANIFEST_DIGEST])
@pytest.mark.parametrize("method", ["HEAD", "GET"])
def test_manifest_by_tag_or_digest(node: Node, reference: str, method: str) -> None:
    reply = node.ask(f"/v2/team/app/manifests/{reference}?ns=origin.test", method=method)
    assert reply.status == 200
    assert reply.headers["content-type"] == MANIFEST_TYPE
    assert reply.headers["docker-content-digest"] == MANIFEST_DIGEST
    assert reply.headers["content-length"] == str(len(MANIFEST))
    assert reply.headers["oci-namespace"] == "origin.test"
    assert reply.body == (MANIFEST if method == "GET" else b"")


def test_unchanged_manifest_is_304(node: Node) -> None:
    reply = node.ask("/v2/team/app/manifests/latest", headers={"If-None-Match": f'"{MANIFEST_DIGEST}"'})
    assert (reply.status, reply.headers["docker-content-digest"]) == (304, MANIFEST_DIGEST)


@pytest.mark.smoke
def test_headers_of_blob(node: Node, origin: Origin) -> None:
    path, data = blob_at(origin, "headers")
    digest = path.rpartition("/")[2]
    for cache_status in ("peerd; fwd=miss; detail=upstream", "peerd; hit"):
        reply = node.ask(f"{path}?ns=origin.test")
        assert (reply.status, reply.body) == (200, data)
        assert reply.headers["accept-ranges"] == "bytes"
        assert reply.headers["docker-content-digest"] == digest
        assert reply.headers["etag"] == f'"{digest}"'
        assert reply.headers["oci-namespace"] == "origin.test"
        assert reply.headers["x-ms-peerd-node"] == "node-1"
        assert reply.headers["cache-status"] == cache_status


@pytest.mark.parametrize(
    ("query", "headers", "registry"),
    [
        pytest.param("", {}, "origin.test", id="no ns: default registry"),
        pytest.param("?ns=", {}, "origin.test", id="empty ns: default registry"),
        pytest.param("", {"OCI-Namespace": "origin.test"}, "origin.test", id="header instead of ns"),
        pytest.param(
            "?ns=origin.test", {"OCI-Namespace": "away.test"}, "origin.test", id="ns takes precedence over the header"
        ),
        pytest.param("?ns=ORIGIN.test", {}, "origin.test", id="hosts are case-insensitive"),
    ],
)
def test_registry_of_request(node: Node, origin: Origin, query: str, headers: dict[str, str], registry: str) -> None:
    path, data = blob_at(origin, f"{query} {headers}")
    reply = node.ask(path + query, headers=headers)
    assert (reply.status, reply.body, reply.headers["oci-namespace"]) == (200, data, registry)


def test_correlation_id_is_kept_or_created(node: Node) -> None:
    kept = node.ask("/v2/", headers={"X-MS-Peerd-CorrelationId": "pull-42"})
    assert kept.headers["x-ms-peerd-correlationid"] == "pull-42"
    made_up = {node.ask(path).headers["x-ms-peerd-correlationid"] for path in ("/v2/", "/v2/x", "/nowhere")}
    assert len(made_up) == 3


@pytest.mark.parametrize("method", ["POST", "PUT", "PATCH", "DELETE"])
@pytest.mark.parametrize(
    "path",
    [
        "/v2",
        "/v2/",
        "/v2/a%0Ab",
        "/v2/team/app/blobs/uploads/",
        f"/v2/team/app/blobs/{ABSENT}",
        "/v2/team/app/manifests/latest",
    ],
)
def test_writes_are_405(node: Node, method: str, path: str) -> None:
    reply = node.ask(path, method=method)
    assert (reply.status, reply.headers["allow"], code_of(reply)) == (405, "GET, HEAD", "UNSUPPORTED")


@pytest.mark.parametrize(
    ("path", "status", "code"),
    [
        pytest.param("/v2/team/app/blobs/sha256:abc", 400, "DIGEST_INVALID", id="digest too short"),
        pytest.param(f"/v2/team/app/blobs/sha256:{'G' * 64}", 400, "DIGEST_INVALID", id="digest not hexadecimal"),
        pytest.param(f"/v2/team/app/blobs/md5:{'0' * 32}", 400, "DIGEST_INVALID", id="unknown digest algorithm"),
        pytest.param("/v2/team/app/blobs/latest", 400, "DIGEST_INVALID", id="tag instead of a digest"),
        pytest.param("/v2/team/app/manifests/sha256:abc", 400, "DIGEST_INVALID", id="digest of a manifest too short"),
        pytest.param("/v2/team/app/manifests/.tag", 400, "MANIFEST_INVALID", id="invalid tag"),
        pytest.param(f"/v2/te%20am/app/blobs/{ABSENT}", 400, "NAME_INVALID", id="name with a space"),
        pytest.param(f"/v2/team/../app/blobs/{ABSENT}", 400, "NAME_INVALID", id="name with .."),
        pytest.param(f"/v2/{'a' * 300}/blobs/{ABSENT}", 400, "NAME_INVALID", id="name too long"),
        pytest.param(f"/v2/team/app/blobs/{ABSENT}?ns=a%2Fb", 400, "NAME_INVALID", id="ns with a path"),
        pytest.param(f"/v2/team/app/blobs/{ABSENT}?ns=user@host", 400, "NAME_INVALID", id="ns with a user"),
        pytest.param(f"/v2/team/app/blobs/{ABSENT}?ns=%00", 400, "NAME_INVALID", id="ns with a control character"),
        pytest.param(f"/v2/team/app/blobs/{ABSENT}", 404, "BLOB_UNKNOWN", id="unknown blob"),
        pytest.param("/v2/team/app/manifests/absent", 404, "MANIFEST_UNKNOWN", id="unknown tag"),
        pytest.param(f"/v2/team/app/manifests/{ABSENT}", 404, "MANIFEST_UNKNOWN", id="unknown manifest"),
        pytest.param(f"/v2/team/app/blobs/{ABSENT}?ns=away.test", 404, "UNAVAILABLE", id="blob of an unreachable registry"),
        pytest.param("/v2/team/app/manifests/latest?ns=away.test", 404, "UNAVAILABLE", id="tag of an unreachable registry"),
        pytest.param(f"/v2/team/app/blobs/{ABSENT}?ns=127.0.0.5", 404, "DENIED", id="forbidden registry"),
        pytest.param("/v2/_catalog", 404, "UNSUPPORTED", id="catalogue"),
        pytest.param("/v2/%0A", 404, "UNSUPPORTED", id="line break after a known path"),
        pytest.param("/v2/team/absent/tags/list", 404, "UNSUPPORTED", id="tags of an unknown repository"),
        pytest.param("/v2/team/app/referrers/x", 400, "DIGEST_INVALID", id="referrers without a digest"),
        pytest.param("/v2/team/app", 404, "UNSUPPORTED", id="unknown path"),
        pytest.param("/v2//blobs/", 404, "UNSUPPORTED", id="neither name nor digest"),
    ],
)  # fmt: skip
@pytest.mark.smoke
def test_errors_are_oci_documents(node: Node, path: str, status: int, code: str) -> None:
    reply = node.ask(path)
    assert (reply.status, code_of(reply)) == (status, code)
    assert reply.headers["docker-distribution-api-version"] == "registry/2.0"
    assert node.ask(path, method="HEAD").status == status


@pytest.mark.parametrize(
    ("script", "status"),
    [
        *(pytest.param(always(response(status)), status, id=str(status)) for status in (401, 403, 404)),
        *(
            pytest.param(always(response(status)), 502, id=str(status))
            for status in (400, 402, 405, 408, 418, 451, 500, 501, 502, 504)
        ),
        pytest.param(always(response(410)), 404, id="410"),
        pytest.param(always(response(503, Retry_After="100")), 502, id="503 with a long Retry-After"),
        pytest.param(always(response(302, Location="/v2/team/app/blobs/other")), 404, id="redirect to a missing path"),
        pytest.param(always(response(307)), 502, id="redirect without Location"),
        pytest.param(always(response(302, Location="file:///etc/passwd")), 404, id="redirect to a file URL"),
        pytest.param(always(b"nonsense\r\n\r\n"), 502, id="not HTTP"),
        pytest.param(silent, 502, id="no response"),
    ],
)
@pytest.mark.parametrize("kind", ["blob", "manifest", "tag"])
def test_errors_of_upstream_let_containerd_go_on(
    origin: Origin, script: Script, status: int, kind: str, request: pytest.FixtureRequest
) -> None:
    node: Node = request.getfixturevalue("hasty_node" if status == 502 else "node")
    digest = made.digest_of(request.node.name.encode())
    repository = f"/v2/team/odd-{digest[7:15]}"  # A 401 is remembered for the whole repository.
    path = {
        "blob": f"{repository}/blobs/{digest}",
        "manifest": f"{repository}/manifests/{digest}",
        "tag": f"{repository}/manifests/{digest[7:47]}",
    }[kind]
    origin.at(path, script)
    reply = node.ask(path, headers=CONTAINERD)
    assert (reply.status, reply.headers.get("www-authenticate")) == (status, None)
    assert code_of(reply) in {"BLOB_UNKNOWN", "MANIFEST_UNKNOWN", "DENIED", "UNAVAILABLE"}
    assert node.ask(path, method="HEAD", headers=FIRST_HOST).status == 404, "so that the registry's own error counts"


def test_status_line_of_head_names_the_cause(hasty_node: Node) -> None:
    """containerd's error quotes nothing else of this response."""
    with closing(HTTPConnection(hasty_node.netloc, timeout=40)) as connection:
        connection.request("HEAD", "/v2/team/app/manifests/v1?ns=away.test", headers=CONTAINERD)
        reply = connection.getresponse()
    assert reply.status == 502
    assert re.search(r"cannot be reached: .*refused|no source made progress", reply.reason, re.IGNORECASE)


@pytest.mark.parametrize(
    "headers", [{}, {"Retry_After": "100"}], ids=["without Retry-After", "with a long Retry-After"]
)
@pytest.mark.parametrize("kind", ["blobs", "manifests"])
def test_429_of_registry_is_not_passed_on(
    hasty_node: Node, busy_origin: Origin, headers: dict[str, str], kind: str
) -> None:
    path = f"/v2/team/busy/{kind}/{ABSENT}"
    busy_origin.at(path, always(response(429, **headers)))
    for method in ("GET", "HEAD"):
        assert hasty_node.ask(f"{path}?ns=busy.test", method=method).status == 404
    reply = hasty_node.ask(f"{path}?ns=busy.test", headers=CONTAINERD)
    assert (reply.status, b"keeps answering 429" in reply.body) == (502, True)


def test_blob_without_first_byte_fails_after_timeout(hasty_node: Node, origin: Origin) -> None:
    data = made.content("no first byte", 100_000)

    async def script(asked: Asked, wire: Wire) -> None:
        await (wire.send(part(data, asked)) if asked.headers.get("range") == "bytes=0-0" else wire.gone())

    path = origin.blob(data, script)
    assert hasty_node.ask(path, headers=CONTAINERD).status == 502
    assert hasty_node.ask(path, method="HEAD").headers["content-length"] == "100000", "upstream has sent the size"


@pytest.mark.parametrize(
    ("headers", "start"),
    [
        pytest.param({"User-Agent": "containers/5.23.1 (github.com/containers/image)"}, 0, id="skopeo"),
        pytest.param({**CONTAINERD, "Range": "bytes=50000-"}, 50_000, id="later range of containerd"),
        pytest.param({}, 0, id="unknown client"),
    ],
)
def test_clients_without_fallback_wait_for_slow_layer(
    hasty_node: Node, origin: Origin, headers: dict[str, str], start: int
) -> None:
    data = made.content(f"slow {headers}", 100_000)
    released = threading.Event()

    async def script(asked: Asked, wire: Wire) -> None:
        if asked.headers.get("range") != "bytes=0-0":  # All requests except the one that finds the size.
            while not released.is_set():
                await asyncio.sleep(0.01)
        await wire.send(part(data, asked))

    path = origin.blob(data, script)
    with ThreadPoolExecutor(1) as clients:
        waiting = clients.submit(hasty_node.ask, path, headers=headers)
        try:
            assert hasty_node.ask(path, headers=CONTAINERD).status == 502, "containerd asks the registry itself"
            assert not waiting.done()
        finally:
            released.set()
        reply = waiting.result()
    assert (reply.status, reply.body) == (206 if start else 200, data[start:])


def test_nodes_share_cached_blobs(cluster: Cluster, origin: Origin) -> None:
    nodes = cluster(2, "--default-registry", "origin.test", "--registry", f"origin.test={origin.url}", *PATIENT)
    blobs = [blob_at(origin, f"shared {number}") for number in range(8)]
    for path, data in blobs:
        assert nodes[0].ask(path).body == data
    wait_until_agreed(nodes)
    seen = set()
    for path, data in blobs:
        asked = len(origin.asked_for(path))
        reply = nodes[1].ask(path)
        assert (reply.status, reply.body, reply.headers["x-ms-peerd-node"]) == (200, data, "node-2")
        assert [one.headers.get("range") for one in origin.asked_for(path)[asked:]] in ([], ["bytes=0-0"])
        seen.add(reply.headers["cache-status"])
    # The second node is the owner of some blobs, and has downloaded these for the first node. It gets the others from
    # the first node.
    assert "peerd; fwd=miss; detail=peer" in seen


def test_status_has_time_of_last_containerd_request(node: Node) -> None:
    def asked_at() -> str | None:
        found: str | None = json.loads(node.ask("/api/v1/status").body)["node"]["containerd_asked_at"]
        return found

    before = asked_at()
    node.ask("/v2/team/app/manifests/latest", method="HEAD", headers={"User-Agent": "skopeo/1.16"})
    assert asked_at() == before
    node.ask("/v2/team/app/manifests/latest", method="HEAD", headers=CONTAINERD)
    assert asked_at() not in (None, before)
