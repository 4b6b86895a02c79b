"""Mirrors behind `--hub`, which differ from the hub; and storage buckets."""

import hashlib
import json
import random
import socket
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from app.upstream.hub_api import BODY_BYTES_MAX
from tests.support.hub import Hub
from tests.support.hub_client import Client, contents
from tests.support.nodes import Node, running_alone, wait_until_agreed
from tests.support.origin import Origin, always
from tests.upstream.conversation import Asked, Wire, response

pytestmark = pytest.mark.system

TOKENS = frozenset({"hf_one", "hf_two"})


@pytest.fixture(scope="module", autouse=True)
def _hub_is_a_mirror(hub: Hub) -> None:
    hub.is_mirror = True


@pytest.mark.parametrize("has_lists", [True, False])
def test_etag_that_is_not_the_sha256(
    hub: Hub, nodes: list[Node], client: Callable[..., Client], has_lists: bool
) -> None:
    name, weights = f"org/etag-{has_lists}", random.Random(has_lists).randbytes(300_000)
    hub.has_lists = has_lists
    hub.repository(name).push({"w.bin": weights})
    assert contents(client(nodes[0], is_old=True).call("snapshot_download", repo_id=name)) == {"w.bin": weights}
    reply = nodes[0].ask(f"/hf/{name}/resolve/main/w.bin", method="HEAD")
    assert reply.headers["docker-content-digest"] == f"sha256:{hashlib.sha256(weights).hexdigest()}"


def test_large_private_file_without_sha256_is_cached(hub: Hub, patient_nodes: list[Node]) -> None:
    weights, target = random.Random(1).randbytes(BODY_BYTES_MAX + 1), "/hf/org/large/resolve/main/w.bin"
    hub.has_lists = False
    hub.repository("org/large", tokens=TOKENS, is_private=True).push({"w.bin": weights})
    for node, token in zip(patient_nodes[:2], sorted(TOKENS), strict=True):
        assert node.ask(target, headers={"Authorization": f"Bearer {token}"}).body == weights
        wait_until_agreed(patient_nodes)
        assert [node.ask(one).status for one in (target, f"/blobs/{hub.url}{target[3:]}")] == [401, 401]
    assert hub.copies(weights) == 1


@pytest.mark.parametrize("etags", [("one", "two"), ("", "")], ids=["the mirror's", "none"])
def test_large_files_without_hashes_have_different_etags(
    origin: Origin, tmp_path: Path, etags: tuple[str, str]
) -> None:
    commit, size = "c" * 40, BODY_BYTES_MAX + 1
    entries = [{"type": "file", "path": f"{number}.bin", "size": size} for number in range(2)]
    origin.at(f"/api/models/org/m/tree/{commit}", always(response(200, json.dumps(entries).encode())))
    targets = [f"/org/m/resolve/{commit}/{number}.bin" for number in range(2)]
    for target, etag in zip(targets, etags, strict=True):
        origin.at(target, always(response(200, X_Linked_Size=str(size), X_Linked_Etag=f'"{etag}"')))
    with running_alone(tmp_path, "--hub", f"hf={origin.url}") as node:
        found = [node.ask(f"/hf{target}", method="HEAD").headers["etag"].strip('"') for target in targets]
        assert node.ask(f"/hf/org/m/resolve/{commit}/none", method="HEAD").headers["x-error-code"] == "EntryNotFound"
    assert found[0] != found[1]
    assert all(etag in ("", one) for etag, one in zip(etags, found, strict=True))


def test_request_ends_when_its_client_leaves(origin: Origin, tmp_path: Path) -> None:
    arrived, ended = threading.Event(), threading.Event()

    async def hang(_asked: Asked, wire: Wire) -> None:
        arrived.set()
        await wire.gone()
        ended.set()

    origin.at("/slow", hang)
    with running_alone(tmp_path, "--hub", f"hf={origin.url}") as node:
        with socket.create_connection((node.host, node.http_port)) as connection:
            connection.sendall(b"GET /hf/slow HTTP/1.1\r\nHost: node\r\n\r\n")
            assert arrived.wait(30)
        assert ended.wait(30)


def test_clients_of_buckets_get_what_xet_needs(origin: Origin, tmp_path: Path) -> None:
    entry = {"type": "file", "path": "a.bin", "size": 5, "xetHash": "c" * 64, "uploadedAt": "2026-03-01T00:00:00.000Z"}
    listed = always(response(200, json.dumps([entry]).encode(), Content_Type="application/json"))
    for page in ("tree", "paths-info"):
        origin.at(f"/api/buckets/org/data/{page}", listed)
    link = f'<{origin.url}/api/buckets/org/data/xet-read-token>; rel="xet-auth"'
    redirect = response(302, Location="/storage", X_Xet_Hash="c" * 64, X_Linked_Size="5", Link=link)
    origin.at("/buckets/org/data/resolve/a.bin", always(redirect))
    program = """if True:
        from huggingface_hub import HfApi
        (listed,), (asked,) = HfApi().list_bucket_tree("org/data"), HfApi().get_bucket_paths_info("org/data", ["a.bin"])
        found = HfApi().get_bucket_file_metadata("org/data", "a.bin")
        print(listed.xet_hash, asked.xet_hash, found.xet_file_data.file_hash, found.size)
    """
    with running_alone(tmp_path, "--hub", f"hf={origin.url}") as node:
        run = Client(f"http://{node.netloc}/hf", tmp_path / "home").run("python", "-c", program)
    assert run.stdout.split() == [*["c" * 64] * 3, "5"], run.stderr
