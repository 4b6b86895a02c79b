"""What one real node does for its list: following changes, eviction, purges, and the reasons that it gives."""

import asyncio
import json
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from app.cache.layout import Layout
from app.content.key import ContentKey
from app.content.url_names import public_name
from app.demo.image import DemoImage
from app.demo.registry import serving
from tests.admin.images import MIB, NAME, GatedRegistry, image, layer
from tests.keep.lists import QUICK, STORAGE_OF_HUB, goals, peerd, wait, write_list
from tests.support.disks import memory_disk
from tests.support.hub import Hub, running_hub
from tests.support.made import content
from tests.support.nodes import AtLeast, Node, running_alone
from tests.support.origin import Origin, always, file

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def images() -> Iterator[GatedRegistry]:
    registry = GatedRegistry()
    with serving(registry):
        yield registry


@pytest.fixture(scope="module")
def hub() -> Iterator[Hub]:
    with running_hub() as server:
        yield server


@pytest.fixture(scope="module")
def config(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("one") / "peerd.yaml"


@pytest.fixture(scope="module")
def node(config: Path, images: GatedRegistry, hub: Hub) -> Iterator[Node]:
    auth = config.with_name("auth.json")
    auth.write_text(json.dumps({"auths": {hub.url: {"username": "any", "password": "of-node"}}}))
    options = (
        "--registry",
        f"{NAME}=http://127.0.0.1:{images.port}",
        "--hub",
        f"hf={hub.url}",
        "--cache-size",
        "32MiB",
    )
    more = ("--registry-auth", str(auth), "--node-label", "pool=gpu", *STORAGE_OF_HUB)
    with running_alone(config.parent, *write_list(config, []), *QUICK, *options, *more) as running:
        yield running


def pushed(images: GatedRegistry, repository: str, size: int, seed: str = "") -> DemoImage:
    built = image(repository + seed, [layer(repository + seed, size)])
    images.push(repository, "1", built)
    return built


def read_layer(node: Node, repository: str, built: DemoImage) -> None:
    assert node.ask(f"/v2/{repository}/blobs/{built.blobs[1].digest}?ns={NAME}").body == built.blobs[1].data


def reasons(node: Node, name: str) -> str:
    return " ".join(remark["why"] or "" for remark in goals(node).get(name, {}).get("remarks", ()))


@pytest.mark.smoke
def test_kept_image_outlasts_other_pulls_and_a_restart(node: Node, config: Path, images: GatedRegistry) -> None:
    kept, other = pushed(images, "kept", 8 * MIB), pushed(images, "other", 40 * MIB)
    write_list(config, [f"{NAME}/kept:1"])
    assert wait(node, f"{NAME}/kept:1") == f"{NAME}/kept:1: kept on 1 of 1 nodes\n"
    node.program.end()
    config.write_text("keep: [{image: 1, typo: 2}]")
    node.program.start_again()

    read_layer(node, "other", other)

    node.wait_for_metric("peerd_kept_bytes", kept.size)
    node.wait_for_metric("peerd_keep_faults", 1)
    assert "entry 1: typo" in peerd(node, "ls").stderr
    read_layer(node, "kept", kept)
    assert images.copies_of(kept) == 1
    write_list(config, [])
    node.wait_for_metric("peerd_kept_bytes", 0)
    node.wait_for_metric("peerd_keep_faults", 0)


def test_tag_branch_and_url_are_followed(
    node: Node, config: Path, images: GatedRegistry, hub: Hub, origin: Origin
) -> None:
    repository, url = hub.repository("org/moving"), f"{origin.url}/moving"
    write_list(config, [f"{NAME}/moving:1", "hf://org/moving", url])
    for size in (3 * MIB, MIB):
        built, commit = pushed(images, "moving", size, str(size)), repository.push({"a.bin": content("a", size)})
        origin.at("/moving", file(bytes(size), ETag=f'"{size}"'))
        wait(node, f"{NAME}/moving@{built.index.digest}")
        node.program.wait_until(lambda c=commit: goals(node)["hf://org/moving@main"]["version"] == c, "at the commit")
        node.program.wait_until(lambda s=size: goals(node)[public_name(url)]["size_bytes"] == s, "at the new file")
        wait(node, "hf://org/moving", url)
        assert 3 * size < node.settled_metric("peerd_kept_bytes") < 3 * size + 50_000


def test_kept_content_cannot_be_purged_by_any_of_its_names(
    node: Node, config: Path, images: GatedRegistry, origin: Origin
) -> None:
    built, name, url = pushed(images, "purged", MIB), f"{NAME}/purged:1", f"{origin.url}/purged"
    origin.at("/purged", file(b"kept", ETag='"1"'))
    write_list(config, [name, url])
    wait(node, name, url)
    images.delete("purged")

    for target in (name, f"{NAME}/purged@{built.index.digest}", str(built.blobs[1].digest), url):
        refused = peerd(node, "purge", target)
        assert refused.returncode == 1
        assert "is kept on node-1; remove it from the keep list first" in " ".join(refused.stderr.split())
    for cached in json.loads(node.ask("/api/v1/contents").body)["contents"]:
        node.ask(f"/api/v1/contents/{cached['key']}", method="DELETE")

    wait(node, name, url)
    read_layer(node, "purged", built)
    assert images.copies_of(built) == 1


def test_image_is_listed_after_its_deletion_and_purged_by_its_tag(
    node: Node, config: Path, images: GatedRegistry
) -> None:
    built, name = pushed(images, "late", MIB), f"{NAME}/late:1"
    assert peerd(node, "preheat", name).returncode == 0
    images.delete("late")
    node.program.wait_until(lambda: node.ask(f"/v2/late/manifests/1?ns={NAME}").status == 404, "noticing the deletion")

    write_list(config, [name])

    assert "exists only in the cluster" in wait(node, name)
    assert node.ask(f"/v2/late/manifests/1?ns={NAME}").body == built.index.data
    assert peerd(node, "purge", name).returncode == 1
    write_list(config, [])
    node.wait_for_metric("peerd_kept_bytes", 0)
    assert peerd(node, "purge", name).returncode == 0
    assert str(built.blobs[1].digest) not in node.ask("/api/v1/contents").body.decode()


def test_gated_model_uses_the_token_of_the_node_only_to_keep_it(node: Node, config: Path, hub: Hub) -> None:
    weights = content("gated", MIB)
    hub.repository("org/gated", tokens=frozenset({"of-node"})).push({"model.bin": weights})
    write_list(config, ["hf://org/gated"])
    assert "only for credentials accepted before" in wait(node, "hf://org/gated")
    assert list(goals(node)) == ["entry 1 of the list"]
    assert node.ask("/hf/org/gated/resolve/main/model.bin").status in (401, 403)
    assert node.ask("/hf/org/gated/resolve/main/model.bin", headers={"Authorization": "Bearer of-node"}).body == weights
    assert hub.copies(weights) == pytest.approx(1, abs=0.001)


def test_public_model_and_file_fail_when_a_client_is_refused_and_not_only_at_the_next_check(
    tmp_path: Path, hub: Hub, origin: Origin
) -> None:
    repository, url = hub.repository("org/closing"), f"{origin.url}/closing"
    repository.push({"model.bin": content("closing", MIB)})
    origin.at("/closing", file(b"public", ETag='"1"'))
    options = ("--keep-interval", "1h", "--tag-ttl", "0s", "--consent-ttl", "0s", "--hub", f"hf={hub.url}")
    listed = write_list(tmp_path / "peerd.yaml", ["hf://org/closing", url])
    with running_alone(tmp_path, *listed, *options, *STORAGE_OF_HUB) as node:
        wait(node, "hf://org/closing", url)
        repository.tokens, repository.is_private = frozenset({"secret"}), True
        origin.at("/closing", always(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n"))

        assert node.ask("/hf/org/closing/resolve/main/model.bin").status == 401
        assert node.ask(f"/blobs/{url}").status == 403

        assert [goal["ready_nodes"] for goal in goals(node).values()] == [0, 0]


def test_reasons_are_named(node: Node, config: Path, images: GatedRegistry) -> None:
    large = pushed(images, "large", 25 * MIB)
    pushed(images, "few", MIB)
    expected = {"absent": "404", "large": "raise --cache-size", "few": "too few", "elsewhere": "too few"}
    more = {"few": {"copies": 2, "node-selector": {"pool": ["gpu", "tpu"]}}, "elsewhere": {"nodeSelector": {"a": "b"}}}
    write_list(config, [{"image": f"{NAME}/{name}:1", **more.get(name, {})} for name in expected])
    for name, why in expected.items():
        node.program.wait_until(lambda n=name, w=why: w in reasons(node, f"{NAME}/{n}:1"), f"saying {why!r}")
    node.program.wait_until(lambda: goals(node)[f"{NAME}/few:1"]["ready_nodes"] == 1, "keeping one copy")

    ran = peerd(node, "wait", "--timeout", "0", f"{NAME}/large:1", f"{NAME}/few:1", f"{NAME}/elsewhere:1", "unlisted")

    assert (ran.returncode, ran.stdout) == (1, "")
    for text in ("failed on node-1: no room", "kept on 1 of 2 nodes", "0 of 0", "no node keeps or prepares it"):
        assert text in ran.stderr
    node.wait_for_metric("peerd_kept_missing_copies", 3)
    assert node.metric("peerd_kept_only_in_cluster") == images.copies_of(large) == 0


def test_replaced_version_is_shown_and_makes_room(node: Node, config: Path, images: GatedRegistry) -> None:
    for tag in ("1", "2"):
        images.push("released", tag, image(tag, [layer(f"released {tag}", 13 * MIB)]))
    first, second, cuda = (f"{NAME}/released:{tag}" for tag in ("1", "2", "cuda"))
    write_list(config, [first])
    wait(node, first)
    for_empty_pool = {"image": cuda, "nodeSelector": {"pool": "empty"}}
    write_list(config, [for_empty_pool])
    remark = "replaced versions (14 MiB) stay kept until this entry has a keeper"
    node.program.wait_until(lambda: remark in reasons(node, cuda), "showing the replaced version")

    write_list(config, [for_empty_pool, second])

    wait(node, second)
    assert "replaced" not in reasons(node, cuda)


def test_damaged_chunk_is_repaired_after_a_start(node: Node, config: Path, images: GatedRegistry) -> None:
    built, name = pushed(images, "damaged", 3 * MIB), f"{NAME}/damaged:1"
    write_list(config, [name])
    wait(node, name)
    node.program.end(signal.SIGKILL)
    with (Layout(config.with_name(node.name)).content(ContentKey.of_digest(built.blobs[1].digest)) / "data").open(
        "r+b"
    ) as data:
        data.write(b"rot")
    node.program.start_again()

    wait(node, name)

    assert images.copies_of(built) == pytest.approx(4 / 3, abs=0.001)
    images.delete("damaged")
    read_layer(node, "damaged", built)
    assert images.copies_of(built) == pytest.approx(4 / 3, abs=0.001)


def test_silent_host_does_not_hold_up_other_entries(
    node: Node, config: Path, images: GatedRegistry, origin: Origin
) -> None:
    async def silent(*_: object) -> None:
        asked.append(1)
        await asyncio.sleep(20)

    asked: list[int] = []
    for number in range(3):
        origin.at(f"/silent{number}", silent)
    urls = [f"{origin.url}/silent{number}" for number in range(3)]
    write_list(config, urls)
    node.program.wait_until(lambda: len(asked) >= 3, "asking for all three at once")
    pushed(images, "healthy", MIB)
    write_list(config, [*urls, f"{NAME}/healthy:1"])
    wait(node, f"{NAME}/healthy:1")
    assert [reasons(node, url) for url in urls] == [""] * 3, "they have timed out first"


def test_only_content_that_upstream_still_has_yields_to_the_reserve(
    tmp_path: Path, images: GatedRegistry, hub: Hub, origin: Origin
) -> None:
    built, deleted = pushed(images, "yielding", 8 * MIB), pushed(images, "deleted", 8 * MIB)
    hub.repository("org/yielding").push({"model.bin": content("yielding", 8 * MIB)})
    origin.at("/yielding", file(bytes(8 * MIB), ETag='"1"'))
    names = [f"{NAME}/yielding:1", "hf://org/yielding@main", f"{origin.url}/yielding"]
    shown = [*names[:2], public_name(names[2])]
    (tmp_path / "disk").mkdir()
    with memory_disk(tmp_path / "disk", 100 * MIB) as disk:
        options = ["--cache-dir", f"{disk}/cache", "--cache-min-free", "16%", "--hub", f"hf={hub.url}", *STORAGE_OF_HUB]
        options += ["--registry", f"{NAME}=http://127.0.0.1:{images.port}", "--keep-interval", "1h"]
        with running_alone(
            tmp_path, *write_list(tmp_path / "peerd.yaml", [*names, f"{NAME}/deleted:1"]), *options
        ) as node:
            wait(node, *names, f"{NAME}/deleted:1")
            images.delete("deleted")  # The next check is an hour away.
            (disk / "other").write_bytes(bytes(62 * MIB))
            node.program.wait_until(lambda: shutil.disk_usage(disk).free >= 15 * MIB, "above the kubelet's threshold")
            (disk / "more").write_bytes(bytes(10 * MIB))
            node.program.wait_until(lambda: shutil.disk_usage(disk).free >= 15 * MIB, "above it again")
            (disk / "yet more").write_bytes(bytes(10 * MIB))

            node.program.wait_until(
                lambda: all("free space on its disk" in reasons(node, one) for one in shown), "out of room"
            )

            node.wait_for_metric("peerd_kept_bytes", deleted.size)
            node.wait_for_metric("peerd_kept_excess_bytes", AtLeast(1))
            read_layer(node, "deleted", deleted)
            assert images.copies_of(built) == images.copies_of(deleted) == 1
            (disk / "other").unlink()
            wait(node, *names)
            node.wait_for_metric("peerd_kept_excess_bytes", 0)
