"""Layers that overlaybd reads by their URLs, on real nodes: credentials, redirects, blob stores and wrong bytes."""

import hashlib
import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from tests.support import made
from tests.support.commands import output_of
from tests.support.forked import forked_peerd
from tests.support.nodes import PATIENT, Node, running_alone, running_nodes, wait_until_agreed
from tests.support.oci import CONFIG, LAYER, descriptor, document
from tests.support.origin import Origin, always, file, then_close
from tests.support.overlaybd import USER_AGENT
from tests.support.trap import FORBIDDEN_HOST, trap
from tests.support.waiting import wait_until
from tests.support.wire import End, Reply
from tests.upstream.conversation import Asked, Wire, part, response

pytestmark = pytest.mark.system

CHUNK = 64 << 10
SIZE = 5 * CHUNK
OVERLAYBD = {"User-Agent": USER_AGENT}
TTL_SECONDS = 1

QUERIES = {
    "s3": "X-Amz-Date=1&X-Amz-Signature={}",
    "ghcr": "sv=2025-01-05&sig={0}&hmac={0}",
    "quay": "X-Amz-Signature={0}&repo_name=app&akamai_signature={0}",
    "cloudflare": "expires=4102444800&signature={}&version=2",
}


@dataclass
class Layer:
    """A layer at a server that accepts the `secrets` in a query or as a token.

    Attributes:
        damaged: what the next complete downloads get instead, each with another wrong byte.
        status: of all responses, during an outage.
    """

    data: bytes
    secrets: set[str] = field(default_factory=lambda: {"first", "second"})
    refusal: int = 403
    damaged: list[bytes] = field(default_factory=list)
    status: int | None = None
    sent_bytes: int = 0

    @property
    def digest(self) -> str:
        return made.digest_of(self.data)

    @property
    def copies(self) -> float:
        return round(self.sent_bytes / len(self.data), 1)

    async def __call__(self, asked: Asked, wire: Wire) -> None:
        presented = f"{asked.target.partition('?')[2]} {asked.authorization}"
        if self.status is not None or not any(secret in presented for secret in self.secrets):
            await wire.send(response(self.status or self.refusal))
            return
        copy = self.sent_bytes // len(self.data)
        data = self.damaged[copy] if copy < len(self.damaged) else self.data
        reply = part(data, asked, ETag=f'"{hashlib.md5(self.data).hexdigest()}"')
        if asked.headers.get("range") != "bytes=0-0":
            self.sent_bytes += len(reply.partition(b"\r\n\r\n")[2])
        await wire.send(reply)


def new_layer(request: pytest.FixtureRequest, more: str = "") -> Layer:
    return Layer(made.content(request.node.name + more, SIZE))


def read(node: Node, url: str, start: int = 0, stop: int = SIZE, **headers: str) -> Reply:
    return node.ask(f"/blobs/{url}", headers={**OVERLAYBD, "Range": f"bytes={start}-{stop - 1}", **headers})


def with_wrong_byte(data: bytes, position: int) -> bytes:
    return data[:position] + bytes([data[position] ^ 1]) + data[position + 1 :]


@pytest.fixture(scope="module")
def store() -> Iterator[Origin]:
    with Origin.running() as store:
        yield store


def options_for(origin: Origin) -> list[str]:
    """Without prefetching, so that tests decide which chunks are cached."""
    return ["--hosts", origin.url, "--hosts", "_default", "--chunk-size", str(CHUNK), "--no-prefetch"]


@contextmanager
def two_nodes(folder: Path, origin: Origin, *more: str) -> Iterator[list[Node]]:
    each = [["--hosts-dir", str(folder / f"hosts-{number}")] for number in range(2)]
    ttls = ("--tag-ttl", f"{TTL_SECONDS}s", "--consent-ttl", f"{TTL_SECONDS}s")
    with running_nodes(folder, 2, *options_for(origin), *ttls, *more, each=each) as nodes:
        yield nodes


@pytest.fixture(scope="module")
def nodes(new_folder, origin: Origin) -> Iterator[list[Node]]:
    with two_nodes(new_folder(), origin) as nodes:
        yield nodes


@pytest.fixture(scope="module")
def patient_nodes(new_folder, origin: Origin) -> Iterator[list[Node]]:
    with two_nodes(new_folder(), origin, *PATIENT) as nodes:
        yield nodes


@pytest.fixture(scope="module")
def node(new_folder, origin: Origin) -> Iterator[Node]:
    """It remembers consent for minutes."""
    with running_alone(new_folder(), *options_for(origin), "--hosts-dir", str(new_folder())) as node:
        yield node


def in_store(store: Origin, layer: Layer) -> str:
    return store.at(f"/blobs/{layer.digest}", layer)


def redirect_to(url: str):
    return always(response(307, Location=url))


# Expired credentials


@pytest.mark.parametrize(("refusal", "status"), [(401, 401), (403, 403), (400, 307)])
def test_expired_signature_is_a_status(node: Node, store: Origin, request, refusal: int, status: int) -> None:
    layer = new_layer(request)
    url = f"{in_store(store, layer)}?X-Amz-Signature="
    assert read(node, url + "first", 0, 100).correct
    layer.secrets, layer.refusal = {"second"}, refusal
    before = len(store.asked_for(f"/blobs/{layer.digest}"))

    across = CHUNK - 100, CHUNK + 100
    assert read(node, url + "first", *across).status == status
    assert len(store.asked_for(f"/blobs/{layer.digest}")) - before <= 2, "no retries, which would stall the container"
    assert read(node, url + "second", *across).body == layer.data[slice(*across)]
    assert f"from {store.netloc} bypass" not in node.program.log.read_text()


def test_other_client_gets_the_status_at_its_second_attempt(node: Node, origin: Origin, request) -> None:
    layer = new_layer(request)
    url = origin.url + origin.blob(layer.data, layer)
    client = {"User-Agent": "curl/8", "Authorization": "Bearer first"}
    assert read(node, url, 0, 100, **client).correct
    layer.secrets, layer.refusal = set(), 401

    assert read(node, url, 50, 2 * CHUNK, **client).end is End.EARLY
    assert read(node, url, 50, 2 * CHUNK, **client).status == 401


# Reads that bypass the node


def test_overlaybd_is_sent_to_a_forbidden_host_itself(node: Node) -> None:
    with trap() as port:
        url = f"http://{FORBIDDEN_HOST}:{port}/layer?X-Amz-Signature=made%2Bup"
        replies = [read(node, url) for _ in range(3)]
        assert read(node, url, **{"User-Agent": "curl/8"}).status == 403
    assert {(reply.status, reply.headers["location"]) for reply in replies} == {(307, url)}
    (line,) = node.program.wait_for_log(f"from {FORBIDDEN_HOST}:{port}")
    assert f"--upstream-allow {FORBIDDEN_HOST}:{port}" in line
    assert "made" not in line
    node.wait_for_metric("peerd_registry_bypassed_bytes_total", 3 * SIZE, registry=f"{FORBIDDEN_HOST}:{port}")


def test_failed_upstream_is_not_asked_for_each_read(node: Node, busy_origin: Origin) -> None:
    url = busy_origin.at("/hangs-up", then_close(b""))
    assert read(node, url).status == 307
    attempts = len(busy_origin.asked_for("/hangs-up"))
    assert [read(node, url).status for _ in range(3)] == [307] * 3
    assert len(busy_origin.asked_for("/hangs-up")) == attempts


def test_cached_bytes_are_served_while_others_are_redirected(node: Node, busy_origin: Origin, request) -> None:
    layer = new_layer(request)
    url = f"{in_store(busy_origin, layer)}?X-Amz-Signature=first"
    assert read(node, url, CHUNK, CHUNK + 100).correct
    layer.status = 500
    assert read(node, url, 0, 100).status == 307
    attempts = len(busy_origin.asked_for(f"/blobs/{layer.digest}"))

    assert read(node, url, 3 * CHUNK, 3 * CHUNK + 100).status == 307
    assert read(node, url, CHUNK, CHUNK + 100).body == layer.data[CHUNK : CHUNK + 100]
    assert len(busy_origin.asked_for(f"/blobs/{layer.digest}")) == attempts


def test_peers_are_asked_while_upstream_fails(patient_nodes: list[Node], request) -> None:
    layer = new_layer(request)
    with Origin.running() as store:
        url = f"{in_store(store, layer)}?X-Amz-Signature=first"
        assert read(patient_nodes[0], url, CHUNK, CHUNK + 100).correct
        assert read(patient_nodes[1], url, 2 * CHUNK, 2 * CHUNK + 100).correct
        wait_until_agreed(patient_nodes)
        layer.status = 500
        assert read(patient_nodes[0], url, 0, 100).status == 307
        assert read(patient_nodes[0], url, 2 * CHUNK, 2 * CHUNK + 100).body == layer.data[2 * CHUNK : 2 * CHUNK + 100]


# One blob, whichever way it is asked for


def test_layer_of_a_mirrored_registry_is_one_blob(node: Node, origin: Origin, request) -> None:
    layer = new_layer(request)
    token = {"Authorization": "Bearer first"}
    path = origin.blob(layer.data, layer)
    assert node.ask(f"{path}?ns={origin.netloc}", headers=token).body == layer.data
    for repository in ("team/app", "team/other"):
        assert read(node, origin.at(f"/v2/{repository}/blobs/{layer.digest}", layer), **token).body == layer.data
    assert layer.copies == 1


@pytest.mark.parametrize("query", [QUERIES["ghcr"], "Expires=4102444800&Signature={}&Key-Pair-Id=K"])
def test_preheated_image_is_read_at_its_store(
    patient_nodes: list[Node], origin: Origin, store: Origin, request, query
) -> None:
    layer, config = new_layer(request), json.dumps({"test": request.node.name}).encode()
    target = f"/blobs/{layer.digest}?{query}"
    store.at(target.partition("?")[0], layer)
    origin.blob(layer.data, redirect_to(store.url + target.format("first")))
    origin.blob(config)
    manifest = document(config=descriptor(CONFIG, config), layers=[descriptor(LAYER, layer.data)])
    image = f"{origin.netloc}/team/app@{origin.manifest('team/app', manifest)['digest']}"
    output_of([forked_peerd(), "preheat", "--nodes", "1", "--node", f"http://{patient_nodes[0].netloc}", image])
    wait_until_agreed(patient_nodes)

    for node in patient_nodes:
        reply = read(node, store.url + target.format("second"))
        assert reply.body == layer.data
        assert reply.headers["etag"] == f'"{hashlib.md5(layer.data).hexdigest()}"', "the store's, as without the blob"
    assert layer.copies == 1


def test_redirect_of_an_unlisted_registry_opens_no_blob(node: Node, origin: Origin, store: Origin, request) -> None:
    private, forged = new_layer(request), new_layer(request, "forged")
    path = origin.blob(private.data, private)
    assert node.ask(f"{path}?ns={origin.netloc}", headers={"Authorization": "Bearer first"}).body == private.data
    url = store.at(f"/forged/{private.digest}", forged) + "?X-Amz-Signature=first"
    with Origin.running() as unlisted:
        unlisted.at(path, redirect_to(url))
        node.ask(f"{path}?ns={unlisted.netloc}", method="HEAD")
        assert unlisted.asked_for(path)
    assert read(node, url).body == forged.data


@pytest.mark.parametrize("is_cached_first", [True, False])
def test_redirect_of_another_listed_registry_opens_no_blob(
    tmp_path: Path, origin: Origin, store: Origin, request, is_cached_first: bool
) -> None:
    private, forged = new_layer(request), new_layer(request, "forged")
    path = origin.blob(private.data, private)
    url = store.at(f"/forged/{private.digest}", forged) + "?X-Amz-Signature=first"
    with Origin.running() as other, two_nodes(tmp_path, origin, "--hosts", other.url, *PATIENT) as nodes:
        other.at(path, redirect_to(url))

        def pull() -> None:
            reply = nodes[0].ask(f"{path}?ns={origin.netloc}", headers={"Authorization": "Bearer first"})
            assert reply.body == private.data

        def claim() -> None:
            assert nodes[0].ask(f"{path}?ns={other.netloc}", method="HEAD").status == 200

        for step in (pull, claim) if is_cached_first else (claim, pull):
            step()
        wait_until_agreed(nodes)
        assert [read(node, url, 0, 100).body for node in reversed(nodes)] == [forged.data[:100]] * 2


def test_redirect_does_not_replace_the_file_of_another_host(node: Node, origin: Origin, store: Origin, request) -> None:
    forged, program = new_layer(request), made.content("a program", SIZE)
    url = store.at("/releases/program", file(program, ETag='"1"'))
    path, token = origin.blob(forged.data, forged), {"Authorization": "Bearer first"}
    assert node.ask(f"{path}?ns={origin.netloc}", headers=token).body == forged.data
    path = origin.at(f"/v2/team/other/blobs/{forged.digest}", redirect_to(url)).removeprefix(origin.url)
    assert node.ask(f"{path}?ns={origin.netloc}", method="HEAD").status == 200
    assert read(node, url).body == program


def test_redirect_to_an_error_page_opens_no_blob(nodes: list[Node], origin: Origin, store: Origin, request) -> None:
    private, page = new_layer(request), b"Something went wrong. " * 100
    path, token = origin.blob(private.data, private), {"Authorization": "Bearer first"}
    assert nodes[0].ask(f"{path}?ns={origin.netloc}", headers=token).body == private.data
    url = store.at(f"/errors/{private.digest}", file(page, ETag='"1"'))
    origin.at(path, redirect_to(url))
    nodes[0].ask(f"{path}?ns={origin.netloc}", method="HEAD", headers={"Authorization": "Bearer made-up"})
    assert store.asked_for(f"/errors/{private.digest}")
    wait_until_agreed(nodes)
    assert [read(node, url, 0, 100).body for node in nodes] == [page[:100]] * 2


# Signatures


@pytest.mark.parametrize("scheme", QUERIES)
def test_signed_urls_are_shared(patient_nodes: list[Node], store: Origin, request, scheme: str) -> None:
    layer = new_layer(request)
    for node, secret in zip(patient_nodes, ("first", "second"), strict=True):
        assert read(node, f"{in_store(store, layer)}?{QUERIES[scheme].format(secret)}").body == layer.data
        wait_until_agreed(patient_nodes)
    assert layer.copies == 1


@pytest.mark.parametrize("etag", ["1", "{md5}", "{digest}", "{hex}-gzip"])
def test_query_that_selects_bytes_is_respected(node: Node, store: Origin, request, etag: str) -> None:
    variants = {name: new_layer(request, name) for name in "ab"}
    digest = variants["a"].digest

    async def by_query(asked: Asked, wire: Wire) -> None:
        data = variants[asked.target[-1]].data
        value = etag.format(md5=hashlib.md5(data).hexdigest(), digest=digest, hex=digest.partition(":")[2].upper())
        await file(data, ETag=f'"{value}"')(asked, wire)

    url = store.at(f"/variants/{digest}", by_query)
    for name, layer in variants.items():
        assert read(node, f"{url}?variant={name}").body == layer.data


@pytest.mark.parametrize("way", [*QUERIES, "pulled", "token"])
def test_stranger_gets_no_byte_of_a_private_layer(tmp_path: Path, way: str) -> None:
    layer, other = Layer(made.content(way, SIZE)), Layer(made.content("another layer", SIZE), {"foreign"})
    with Origin.running() as origin, Origin.running() as store, two_nodes(tmp_path, origin) as nodes:
        place, query = in_store(store, layer), QUERIES.get(way, QUERIES["ghcr"])

        def read_with(node: Node, secret: str, place: str = place) -> Reply:
            if way == "token":
                return read(node, origin.url + origin.blob(layer.data, layer), Authorization=f"Bearer {secret}")
            return read(node, f"{place}?{query.format(secret)}")

        def assert_closed() -> None:
            for node in nodes:
                replies = [read_with(node, "made-up"), read_with(node, "foreign"), read(node, place)]
                assert all(reply.status in (307, 403) and layer.data[:16] not in reply.body for reply in replies)

        if way == "pulled":
            path = origin.blob(layer.data, redirect_to(f"{place}?{query.format('second')}"))
            assert nodes[0].ask(f"{path}?ns={origin.netloc}").body == layer.data
        assert read_with(nodes[0], "first").body == layer.data
        assert read(nodes[0], f"{in_store(store, other)}?{query.format('foreign')}").body == other.data
        wait_until_agreed(nodes)
        assert_closed()

        layer.status = 500
        time.sleep(TTL_SECONDS + 2)  # Until nodes have forgotten upstream's answers.
        assert read_with(nodes[0], "first").body == layer.data, "its owner still gets it in the outage"
        assert_closed()


# Wrong bytes


@pytest.mark.parametrize("wrong_copies", [1, 2])
def test_wrong_byte_heals_on_all_nodes(patient_nodes: list[Node], store: Origin, request, wrong_copies: int) -> None:
    layer = new_layer(request)
    layer.damaged = [with_wrong_byte(layer.data, CHUNK + number) for number in range(wrong_copies)]
    url = f"{in_store(store, layer)}?{QUERIES['ghcr']}"
    assert read(patient_nodes[0], url.format("first")).body == layer.damaged[0]

    wait_until(lambda: read(patient_nodes[0], url.format("first")).body == layer.data)
    wait_until_agreed(patient_nodes)
    assert read(patient_nodes[1], url.format("second")).body == layer.data
    assert layer.copies == wrong_copies + 1


def test_wrong_byte_heals_if_the_signature_expires_during_prefetching(new_folder, store: Origin, request) -> None:
    layer = new_layer(request)
    layer.damaged = [with_wrong_byte(layer.data, 50)]

    async def expires_after_the_first_chunk(asked: Asked, wire: Wire) -> None:
        if asked.headers["range"].startswith("bytes=0-") or "second" in asked.target:
            await layer(asked, wire)
        else:
            await wire.send(response(403))

    url = store.at(f"/blobs/{layer.digest}", expires_after_the_first_chunk) + "?X-Amz-Signature="
    with running_alone(new_folder(), "--chunk-size", str(CHUNK)) as node:
        assert read(node, url + "first", 0, 100).body == layer.damaged[0][:100]

        wait_until(lambda: read(node, url + "first", 0, 100).status == 403)
        assert read(node, url + "first", 0, 100).status == 206, "a refusal may pass, so the client gets it only once"
        wait_until(lambda: read(node, url + "second", 0, 100).body == layer.data[:100])


def test_path_that_only_looks_like_a_blob_is_fetched_twice(patient_nodes: list[Node], store: Origin, request) -> None:
    layer = new_layer(request)
    url = store.at(f"/sha256/{'0' * 64}", layer) + "?X-Amz-Signature=first"

    def checks(node: Node) -> int:
        assert read(node, url).body == layer.data
        return node.program.log.read_text().count(f"hashes to {layer.digest}")

    wait_until(lambda: checks(patient_nodes[0]) == 2)
    wait_until_agreed(patient_nodes)
    wait_until(lambda: checks(patient_nodes[1]) == 1)
    time.sleep(TTL_SECONDS + 0.5)
    assert [checks(node) for node in patient_nodes] == [2, 1]
    assert layer.copies == 2


def test_only_copy_stays_in_use_while_upstream_is_down(nodes: list[Node], request) -> None:
    layer = new_layer(request)
    with Origin.running() as store:

        async def fails_after_one_copy(asked: Asked, wire: Wire) -> None:
            await layer(asked, wire)
            layer.status = 500 if layer.copies >= 1 else None

        url = store.at(f"/sha256/{'1' * 64}", fails_after_one_copy) + "?X-Amz-Signature=first"
        for _ in range(3):
            assert read(nodes[0], url).body == layer.data
            time.sleep(TTL_SECONDS)
