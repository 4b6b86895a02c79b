"""A node reports the registries whose pulls bypass it."""

import re
from collections.abc import Callable
from pathlib import Path

import pytest

from app.containerd.store.inventory import (
    ImageRecord,
    ShareRule,
    SourceRepository,
    StoredBlob,
    Unmirrored,
    find_unmirrored,
)
from app.content.digest import Digest
from app.content.manifest_document import BlobDescriptor, Platform
from app.doctor.helm_advice import HelmRelease
from app.doctor.report import unmirrored_text
from app.settings import load_settings
from tests.containerd.fleet import REGISTRY_NAME, running_fleet
from tests.support.commands import completed
from tests.support.forked import forked_peerd
from tests.support.nodes import PATIENT
from tests.support.oci import LAYER, MANIFEST, build_image

RULE = ShareRule(frozenset({"mirrored.test"}))


def layer(size: int) -> BlobDescriptor:
    return BlobDescriptor(LAYER, Digest.of(bytes(size)), size)


class Store:
    """A containerd that discards layers. Each manifest has one byte."""

    def __init__(self) -> None:
        self.images: list[ImageRecord] = []
        self.held: dict[Digest, StoredBlob] = {}
        self.children: dict[Digest, tuple[BlobDescriptor, ...]] = {}

    def add(
        self, names: str, *children: BlobDescriptor, is_pulled: bool = True, platform: Platform | None = None
    ) -> BlobDescriptor:
        root = BlobDescriptor(MANIFEST, Digest.of(repr((names, children)).encode()), 1, platform)
        self.images += [ImageRecord(name, root) for name in names.split()]
        sources = frozenset([SourceRepository("any.test", "app")] if is_pulled else [])
        self.held[root.digest], self.children[root.digest] = StoredBlob(1, sources=sources), children
        return root

    async def unmirrored(self, rule: ShareRule = RULE) -> list[Unmirrored]:
        async def children_of(descriptor: BlobDescriptor) -> tuple[BlobDescriptor, ...]:
            return self.children[descriptor.digest]

        return await find_unmirrored(self.images, self.held, rule, children_of)


async def test_aliases_and_common_layers_count_once() -> None:
    store = Store()
    store.add(f"other.test/a:1 other.test/a@{Digest.of(b'')} {Digest.of(b'')}", layer(1000), layer(10))
    store.add("other.test/b:1", layer(1000), layer(100))
    assert await store.unmirrored() == [("other.test", 2, 1112)]


async def test_other_platforms_do_not_count() -> None:
    store = Store()
    own = store.add("", layer(10), platform=Platform.here())
    store.add("other.test/a:1", own, store.add("", layer(1000), platform=Platform("windows", "amd64")))
    assert await store.unmirrored() == [("other.test", 1, 12)]


async def test_imported_and_renamed_images_do_not_count() -> None:
    store = Store()
    store.add("other.test/imported:1", is_pulled=False)
    store.add("mirrored.test/a:1 other.test/renamed:1")
    store.images.append(ImageRecord("other.test/preloaded:1", store.add(""), is_preloaded=True))
    assert await store.unmirrored() == []


async def test_pinned_image_does_not_count_under_any_name() -> None:
    store = Store()
    store.images.append(ImageRecord("localhost/kubernetes/pause:latest", store.add("ecr.test/pause:3"), is_pinned=True))
    assert await store.unmirrored() == []


async def test_no_warning_if_all_are_mirrored_or_the_filter_excludes_the_image() -> None:
    store = Store()
    store.add("other.test/a:1")
    for rule in (ShareRule(), ShareRule(frozenset({"_default"})), ShareRule(RULE.registries, re.compile("^(?!other)"))):
        assert await store.unmirrored(rule) == []


async def test_only_the_five_largest_are_reported() -> None:
    store = Store()
    for number in range(9):
        store.add(f"r{number}.test/a:1", layer(number))
    assert [one.registry for one in await store.unmirrored()] == [f"r{number}.test" for number in (8, 7, 6, 5, 4)]


@pytest.mark.parametrize(
    ("release", "remedy"),
    [
        (None, "--hosts 'a.test http://b.test:5000 c.test'"),
        (
            HelmRelease("r", "n", ("cache", "peerd")),
            "{cache: {peerd: {hosts: [a.test, 'http://b.test:5000', c.test]}}}",
        ),
    ],
)
def test_advice_keeps_the_mirrored_registries(release: HelmRelease | None, remedy: str) -> None:
    settings = load_settings({"hosts": "https://a.test http://b.test:5000"}, {})
    assert str(unmirrored_text([Unmirrored("c.test", 2, 1)], settings, release)).endswith(f"set {remedy}")


def test_advice_for_capitals_is_lower_case() -> None:
    text = unmirrored_text([Unmirrored("A.test", 2, 1)], load_settings({"hosts": "a.test"}, {}), None)
    assert str(text).endswith("write registries in lower case in image names")


@pytest.mark.system
def test_commands_warn_of_a_pull_and_the_metric_ends_with_its_image(new_folder: Callable[[], Path]) -> None:
    image, option = build_image(layers=1, layer_size=1 << 20), ("--registry", "selftest.test=http://127.0.0.1:5007")
    with running_fleet(new_folder(), 2, *option, *PATIENT) as fleet:
        machine, registry = fleet.machines[0], fleet.registry.netloc

        def has_metric() -> bool:
            return b"peerd_unmirrored_bytes{" in machine.node.ask("/metrics/prometheus").body

        fleet.registry.publish(image, "secret/app")
        machine.containerd.ctr("images", "pull", "--plain-http", f"{registry}/secret/app:1")
        machine.node.program.wait_until(has_metric, "reporting the registry")
        assert machine.node.metric("peerd_unmirrored_bytes", registry=registry) == sum(map(len, image.blobs.values()))
        doctor = ("doctor", "--containerd-socket", str(machine.containerd.socket))
        for words in (("status",), ("selftest", *option), doctor):
            command = machine.host.command(forked_peerd(), *words)
            run = completed(command, timeout=120)
            output = " ".join((run.stdout + run.stderr).split())
            assert run.returncode == 0, output
            assert f"warning {registry} (1.0 MiB): downloads bypassed peerd: it is not mirrored" in output
            assert f"--hosts '{REGISTRY_NAME} {registry}'" in output
            assert "secret" not in output
        machine.containerd.remove_images()
        machine.node.program.wait_until(lambda: not has_metric(), "forgetting the registry")
