"""The real Ollama pulls models through nodes, from registries that are less complete than those for images."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.fake_registry import FakeRegistry, Login
from tests.support.made import content, digest_of
from tests.support.nodes import PATIENT, Node, running_alone, running_nodes, wait_until_agreed
from tests.support.oci import Part
from tests.support.ollama import CONFIG, GGUF, Ollama, manifest_of, running_ollama
from tests.support.origin import Origin, file

pytestmark = pytest.mark.system

TENSOR = "application/vnd.ollama.image.tensor"
"""Ollama has a second downloader for models with such layers."""

IN_TWO_RANGES = 101_000_000
"""Ollama reads ranges of 100 MB in parallel."""


def publish(registry: FakeRegistry, repository: str, tag: str, media_type: str, size: int) -> dict[str, bytes]:
    """Publish a model; returns its blobs by digest. The manifest is served only by tag, as text, without its digest."""
    description = json.dumps({"model_format": "gguf", "model_family": repository}).encode()
    config = Part(CONFIG, description)
    weights = Part(media_type, content(repository, size))
    manifest = manifest_of(config, [weights])
    registry.origin.at(f"/v2/{repository}/manifests/{tag}", file(manifest, Content_Type="text/plain; charset=utf-8"))
    for blob in (config, weights):
        registry.put(repository, blob.path, blob)
    return {digest_of(blob.data): blob.data for blob in (config, weights)}


@pytest.fixture(scope="module")
def ollamas(new_folder: Callable[[], Path]) -> Iterator[list[Ollama]]:
    with running_ollama(new_folder()) as first, running_ollama(new_folder()) as second:
        yield [first, second]


@pytest.fixture(scope="module")
def registries() -> Iterator[dict[str, FakeRegistry]]:
    with Origin.running() as ollama, Origin.running() as hf, Origin.running() as store:
        origins = {"registry.ollama.ai": ollama, "hf.co": hf}
        yield {name: FakeRegistry(origin, name, Login.NONE, store=store) for name, origin in origins.items()}


def options_for(registries: dict[str, FakeRegistry]) -> list[str]:
    options = [word for one in registries.values() for word in one.options]
    return [*options, "--upstream-allow", registries["hf.co"].store.netloc]


@pytest.fixture(scope="module")
def nodes(new_folder: Callable[[], Path], registries: dict[str, FakeRegistry]) -> Iterator[list[Node]]:
    with running_nodes(new_folder(), 2, *options_for(registries)) as nodes:
        yield nodes


@pytest.fixture(scope="module")
def patient_nodes(new_folder: Callable[[], Path], registries: dict[str, FakeRegistry]) -> Iterator[list[Node]]:
    with running_nodes(new_folder(), 2, *options_for(registries), *PATIENT) as nodes:
        yield nodes


@pytest.mark.parametrize(
    ("registry", "repository", "name", "media_type", "size"),
    [
        pytest.param("registry.ollama.ai", "library/tiny", "library/tiny", GGUF, IN_TWO_RANGES, id="library"),
        pytest.param("registry.ollama.ai", "Ann/Painter", "Ann/Painter", TENSOR, 3 << 20, id="tensors"),
        pytest.param("hf.co", "Org/Tiny-1.5B_-_GGUF", "hf--Org/Tiny-1.5B_-_GGUF", GGUF, 12 << 20, id="hf.co"),
    ],
)
def test_two_nodes_pull_one_copy(
    *,
    ollamas: list[Ollama],
    patient_nodes: list[Node],
    registries: dict[str, FakeRegistry],
    registry: str,
    repository: str,
    name: str,
    media_type: str,
    size: int,
) -> None:
    upstream = registries[registry]
    blobs = publish(upstream, repository, "Q4_K_M", media_type, size)
    for ollama, node in zip(ollamas, patient_nodes, strict=True):
        pulled = ollama.pull(f"{node.netloc}/{name}:Q4_K_M")
        assert pulled.returncode == 0, pulled.stderr[-500:]
        assert ollama.has(blobs)
        wait_until_agreed(patient_nodes)
    for digest, data in blobs.items():
        # A node may ask for one byte, to learn the size.
        assert 0 <= upstream.sent_of(digest) - len(data) <= len(patient_nodes)


def test_default_registry_replaces_ollamas(
    new_folder: Callable[[], Path], ollamas: list[Ollama], registries: dict[str, FakeRegistry]
) -> None:
    blobs = publish(registries["hf.co"], "Org/Other", "latest", GGUF, 1000)
    with running_alone(new_folder(), *options_for(registries), "--default-registry", "hf.co") as node:
        assert ollamas[0].pull(f"{node.netloc}/Org/Other").returncode == 0
    assert ollamas[0].has(blobs)


def test_unknown_model_fails(ollamas: list[Ollama], nodes: list[Node]) -> None:
    pulled = ollamas[0].pull(f"{nodes[0].netloc}/library/absent")
    assert pulled.returncode != 0
    assert "file does not exist" in pulled.stderr


def test_only_ollama_gets_a_location(nodes: list[Node], registries: dict[str, FakeRegistry]) -> None:
    digest, _ = publish(registries["hf.co"], "Org/Shared", "latest", GGUF, 1000)
    target = f"/v2/Org/Shared/blobs/{digest}?ns=hf.co"
    for agent, location in 2 * [("curl/8.0", None), ("ollama/0.24.0", target)]:
        reply = nodes[0].ask(target, headers={"User-Agent": agent})
        assert (reply.status, reply.headers.get("location")) == (200, location)
