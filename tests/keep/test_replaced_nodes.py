"""Kept content outlives upstream and every node, with real nodes, docker-registry and huggingface_hub."""

import json
import shutil
import signal
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from app.demo.image import DemoImage
from tests.admin.images import MIB, image, layer
from tests.keep.lists import QUICK, STORAGE_OF_HUB, goals, peerd, wait, write_list
from tests.support.hub import running_hub
from tests.support.hub_client import Client, contents
from tests.support.made import content
from tests.support.nodes import INSECURE, PATIENT, Node, end_node, joining, running_nodes, start_node
from tests.support.registry import AUTHORIZATION, PASSWORD, USER, Registry, running_registry
from tests.support.waiting import wait_until
from tests.support.wire import Wire

pytestmark = pytest.mark.system

PUBLIC, PRIVATE, MODEL = "open.test/app:1", "closed.test/app:1", "hf://org/model"
IMAGES = {name: image(name, [layer(name, 2 * MIB)]) for name in (PUBLIC, PRIVATE, "open.test/other:1")}
FILES = {"__init__.py": b"", "config.json": b"{}", "model.safetensors": content("weights", 2 * MIB)}


@dataclass
class Cluster:
    """Three nodes, all started after the registries lost their images and the hub stopped.

    The first has no credential for the private registry.
    """

    nodes: list[Node]
    folder: Path


def push(registry: Registry, repository: str, built: DemoImage) -> None:
    for blob in built.blobs:
        registry.push_blob(repository, blob.data)
    for reference, document in ((built.manifest.digest, built.manifest), ("1", built.index)):
        headers = {"Authorization": AUTHORIZATION, "Content-Type": document.media_type}
        with Wire("127.0.0.1", registry.port) as wire:
            put = wire.ask(f"/v2/{repository}/manifests/{reference}", method="PUT", headers=headers, body=document.data)
        assert put.status == 201, put.body


def pull(node: Node, name: str, *, by_digest: bool = False) -> list[int]:
    """Request all parts of an image, and check those that are sent. Returns the statuses."""
    built, (registry, _, repository) = IMAGES[name], name.removesuffix(":1").partition("/")
    parts = {
        f"manifests/{built.index.digest if by_digest else 1}": built.index,
        f"manifests/{built.manifest.digest}": built.manifest,
        **{f"blobs/{blob.digest}": blob for blob in built.blobs},
    }
    replies = [(node.ask(f"/v2/{repository}/{path}?ns={registry}"), part) for path, part in parts.items()]
    assert all(reply.body == part.data for reply, part in replies if reply.status == 200)
    return [reply.status for reply, _ in replies]


@pytest.fixture(scope="module")
def replaced(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    folder, registries = tmp_path_factory.mktemp("replaced"), {}
    with ExitStack() as stack:
        for name in ("open", "closed"):
            (folder / name).mkdir()
            registries[name] = stack.enter_context(running_registry(folder / name, with_password=name == "closed"))
        for name, built in IMAGES.items():
            push(registries[name.partition(".")[0]], name.partition("/")[2].removesuffix(":1"), built)
        hub = stack.enter_context(running_hub())
        hub.repository("org/model").push({**FILES, "model.onnx": content("other format", MIB)})
        entries = [
            {"image": PUBLIC, "copies": 2},
            {"image": PRIVATE, "copies": 2, "node-selector": {"login": "yes"}},
            {"model": MODEL, "copies": 2, "exclude": "*.onnx"},
        ]
        auths = {"closed.test": {"username": USER, "password": PASSWORD}}
        (folder / "auth.json").write_text(json.dumps({"auths": auths}))
        login = ("--registry-auth", str(folder / "auth.json"), "--node-label", "login=yes")
        options = [
            *write_list(folder / "peerd.yaml", []),
            *QUICK,
            *PATIENT,
            *STORAGE_OF_HUB,
            *("--registry", " ".join(f"{name}.test={one.url}" for name, one in registries.items())),
            *("--hub", f"hf={hub.url}"),
        ]
        each: Sequence[Sequence[str]] = [(), login, login]
        nodes = stack.enter_context(running_nodes(folder, 3, *options, each=each))
        write_list(folder / "peerd.yaml", entries)  # Only nodes that know each other share a download.
        wait(nodes[0], PUBLIC, PRIVATE, MODEL)
        assert registries["open"].sent_of(str(IMAGES[PUBLIC].blobs[1].digest)) <= 2 * MIB + 2
        assert pull(nodes[0], "open.test/other:1") == [200] * 4

        for name in registries:  # With all tags, manifests and layers.
            shutil.rmtree(folder / name / "data/docker/registry/v2/repositories")
        hub.stop()
        stack.callback(hub.start)
        nodes[0].program.wait_until(
            lambda: all(goal["remarks"] for goal in goals(nodes[0]).values()), "noticing that upstream has nothing"
        )
        # Its --tag-ttl began later than that of the kept tags.
        nodes[0].program.wait_until(
            lambda: pull(nodes[0], "open.test/other:1")[0] == 404, "refusing a tag that is cached, but not kept"
        )

        for place, old in enumerate(nodes.copy()):
            old.program.end(signal.SIGKILL if place == 1 else signal.SIGTERM)
            shutil.rmtree(folder / old.name)
            seed = nodes[place - 1]
            more = [*INSECURE, *joining(seed, "static"), *each[place], *options]
            nodes[place] = start_node(folder, f"new-{place}", old.host, more)
            stack.callback(end_node, nodes[place])
            nodes[place].program.wait_until_ready()
            for node in nodes:
                node.program.wait_until(partial(node.sees_alive, 3), "seeing three members alive")
            wait(seed, PUBLIC, PRIVATE, MODEL)
        yield Cluster(nodes, folder)


def test_deleted_public_image_is_pulled_by_tag_and_by_digest(replaced: Cluster) -> None:
    for node in replaced.nodes:
        assert pull(node, PUBLIC) == pull(node, PUBLIC, by_digest=True) == [200] * 4


def test_containerd_asks_the_registry_before_it_gets_a_deleted_tag(replaced: Cluster) -> None:
    """With its pull secrets, it may find a newer image there."""
    ask = partial(replaced.nodes[0].ask, "/v2/app/manifests/1?ns=open.test", method="HEAD")
    assert ask(headers={"Cache-Control": "max-stale=0"}).status == 404
    assert ask(headers={"Cache-Control": "max-stale"}).status == 200


def test_deleted_private_image_needs_a_credential_that_was_accepted(replaced: Cluster) -> None:
    without, *with_login = replaced.nodes
    for node in with_login:
        assert pull(node, PRIVATE) == [200] * 4
    assert 200 not in pull(without, PRIVATE) + pull(without, PRIVATE, by_digest=True)


def test_model_is_downloaded_without_its_hub(replaced: Cluster) -> None:
    client = Client(f"http://{replaced.nodes[0].netloc}/hf", replaced.folder / "client")
    assert contents(client.call("snapshot_download", repo_id="org/model", ignore_patterns="*.onnx")) == FILES


def test_ls_and_metrics_say_that_it_exists_only_in_the_cluster(replaced: Cluster) -> None:
    [row] = [line for line in peerd(replaced.nodes[0], "ls").stdout.splitlines() if f"kept  {PUBLIC}" in line]
    assert "2 of 2  all clients" in row
    assert "exists only in the cluster" in row
    wait_until(
        lambda: sum(node.metric("peerd_kept_only_in_cluster") for node in replaced.nodes), holds=lambda n: n >= 4
    )
    for node in replaced.nodes:
        node.wait_for_metric("peerd_kept_missing_copies", 0)


def test_ready_says_for_whom(replaced: Cluster) -> None:
    without, *with_login = replaced.nodes
    assert [goal["ready_for"] for goal in goals(without).values()] == ["everybody", "nodes", "everybody"]
    assert "without upstream, only for nodes with the credential" in wait(without, PRIVATE)
    assert [node.metric("peerd_kept_ready", audience="nodes") for node in (without, *with_login)] == [0, 1, 1]
