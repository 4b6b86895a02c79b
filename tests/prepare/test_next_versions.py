"""Tests of `next_versions`: which nodes hear of a new image, and for how long they want it."""

import asyncio
from collections.abc import Iterable
from typing import Any, cast

from app.concurrency.tasks import Tasks
from app.containerd.store.inventory import Change, SharedImage
from app.content.digest import Digest
from app.content.names import Name
from app.content.reference import ImageReference
from app.errors import SourceUnavailable
from app.peer_rpc.documents import (
    PulledImage,
)
from app.prepare.next_versions import GOSSIP_SECONDS, NEW_SECONDS, PREPARED_MAX, WANTED_SECONDS, NextVersions
from tests.admin.other_nodes import FakeOtherNodes
from tests.support.virtual_time import in_virtual_time

APP = "registry.test/acme/app"


def version(tag: object, repository: str = APP) -> ImageReference:
    return ImageReference.parse(f"{repository}:{tag}@{Digest.of(str(tag).encode())}")


class Node(FakeOtherNodes):
    """A node with its containerd, and its `Advertisements`. All nodes of `cluster` see its facts at once."""

    def __init__(self, cluster: list[Node], *patterns: str) -> None:
        self.me, self.cluster = str(len(cluster)), cluster
        self.advertisements: set[str] = set()
        self.images: dict[ImageReference, SharedImage] = {}
        self.notices = self.failures = 0
        self.has_containers = True
        self.now = asyncio.get_running_loop().time
        self.versions = NextVersions(
            patterns,
            lambda: {Name(""): list(self.images.values())},
            cast("Any", self),
            self,
            has_container=self.has_container,
            tasks=Tasks(),
            clock=self.now,
        )
        cluster.append(self)

    async def has_container(self, repository: str) -> bool:
        return self.has_containers and any(str(image).startswith(f"{repository}:") for image in self.images)

    def publish(self, topic: str, advertisements: Iterable[str]) -> None:
        self.advertisements = set(advertisements)

    def nodes(self, advertisement: str) -> frozenset[str]:
        return frozenset(node.me for node in self.cluster if advertisement in node.advertisements)

    def is_settled(self, running_seconds: float) -> bool:
        return True

    async def pulling(self, name: str, notice: PulledImage) -> None:
        await self.pulled(name, notice, is_tentative=True)

    async def pulled(self, name: str, notice: PulledImage, *, is_tentative: bool = False) -> None:
        await asyncio.sleep(0.01)
        node = self.cluster[int(name)]
        node.notices += 1
        if node.notices <= node.failures:
            raise SourceUnavailable("busy")
        await node.versions.receive(ImageReference.parse(notice.image), is_tentative=is_tentative)

    def pull(self, image: ImageReference, *, age: float = 0.0, is_imported: bool = False) -> None:
        assert image.digest is not None
        location = ImageReference(image.registry, image.repository, None, image.digest).location
        self.images[image] = SharedImage(location, image.digest, frozenset(), is_imported, self.now() - age)
        self.versions.changed(Change(tags_added={str(image).partition("@")[0]: image.digest}))
        self.versions.pull_ended(image)

    @property
    def wanted(self) -> list[object]:
        self.versions.reconcile()
        return list(self.versions.wanted())


def cluster_of(count: int) -> list[Node]:
    """Nodes that have had version 1 for long."""
    cluster: list[Node] = []
    for _ in range(count):
        Node(cluster, "*/acme/*").pull(version(1), age=NEW_SECONDS)
    return cluster


async def run_for(cluster: list[Node], seconds: int) -> None:
    """Let time pass, in which the nodes reconcile every second."""
    for _ in range(seconds):
        await asyncio.sleep(1)
        for node in cluster:
            node.versions.reconcile()


@in_virtual_time
async def test_nodes_hear_once_of_a_pull_when_it_begins() -> None:
    first, *others = cluster = cluster_of(3)
    first.versions.pull_began(version(2))
    await run_for(cluster, 100)
    assert [node.wanted for node in cluster] == [[], [version(2)], [version(2)]]
    assert all(node.versions.is_being_pulled(version(2)) for node in others)
    first.pull(version(2))
    await run_for(cluster, 100)
    assert [(node.notices, node.wanted) for node in cluster] == [(0, [version(2)]), *[(1, [version(2)])] * 2]
    assert not any(node.versions.is_being_pulled(version(2)) for node in others)
    others[0].pull(version(2))
    assert [node.versions.is_pulled_after_notice(version(2)) for node in cluster] == [False, True, False]


@in_virtual_time
async def test_a_version_is_given_up_when_its_last_pull_fails_and_wanted_again_with_the_next() -> None:
    first, second, third = cluster = cluster_of(3)
    for node in (first, second):
        node.versions.pull_began(version(2))
    await run_for(cluster, 10)
    first.versions.pull_ended(version(2))
    await run_for(cluster, 100)
    assert third.wanted == [version(2)]
    second.versions.pull_ended(version(2))
    await run_for(cluster, 10)
    assert [node.wanted for node in cluster] == [[], [], []]
    first.versions.pull_began(version(2))
    await run_for(cluster, 1)
    assert third.wanted == [version(2)]


@in_virtual_time
async def test_a_notice_waits_for_its_senders_advertisements_for_a_limited_time() -> None:
    (node,) = cluster_of(1)
    await node.versions.receive(version(2), is_tentative=True)
    await asyncio.sleep(GOSSIP_SECONDS - 1)
    assert (node.wanted, node.versions.is_being_pulled(version(2))) == ([version(2)], True)
    await asyncio.sleep(2)
    assert node.wanted == []


@in_virtual_time
async def test_an_update_costs_one_notice_for_each_node_that_uses_the_repository() -> None:
    cluster = cluster_of(100)
    users = list(cluster)
    Node(cluster).pull(version(1))
    Node(cluster, "docker.io/*").pull(version(1))
    Node(cluster, "*").pull(version(1, "registry.test/acme/other"))
    for node in users:
        node.pull(version(2))
        await asyncio.sleep(10)
    assert [node.notices for node in cluster] == [0, *[1] * 99, 0, 0, 0]
    assert [node.wanted for node in cluster] == [[version(2)]] * 100 + [[]] * 3


@in_virtual_time
async def test_nodes_that_pull_at_the_same_time_share_the_notices() -> None:
    cluster = cluster_of(200)
    for node in cluster[:10]:
        node.pull(version(2))
    await asyncio.sleep(10)
    assert all(node.wanted == [version(2)] for node in cluster[10:])
    assert sum(node.notices for node in cluster) < 3 * 190


@in_virtual_time
async def test_old_and_imported_images_are_no_news_and_a_failed_notice_is_repeated() -> None:
    first, second = cluster_of(2)
    second.failures = 1
    first.pull(version(2), age=NEW_SECONDS)
    first.pull(version(3), is_imported=True)
    first.pull(version(4))
    await asyncio.sleep(10)
    assert second.wanted == [version(4)]


@in_virtual_time
async def test_a_pulled_image_is_not_announced_again_with_the_next_change() -> None:
    (first,) = cluster = cluster_of(1)
    first.pull(version(2))
    await run_for(cluster, 10)
    late = Node(cluster, "*/acme/*")
    late.pull(version(1), age=NEW_SECONDS)
    first.versions.changed(Change())
    await run_for(cluster, 10)
    assert late.notices == 0


@in_virtual_time
async def test_only_the_latest_images_are_wanted_and_only_for_a_while() -> None:
    (node,) = cluster_of(1)
    await node.versions.receive(version(2, "registry.test/acme/unused"))
    await node.versions.receive(ImageReference.parse(f"{APP}:no-digest"))
    assert node.wanted == []
    for tag in range(2, 12):
        await node.versions.receive(version(tag))
    assert node.wanted == [version(tag) for tag in range(12 - PREPARED_MAX, 12)]
    await asyncio.sleep(WANTED_SECONDS)
    assert node.wanted == []


@in_virtual_time
async def test_an_image_that_the_kubelet_has_removed_is_not_prepared_again() -> None:
    (node,) = cluster_of(1)
    await node.versions.receive(version(2))
    node.pull(version(2))
    assert node.versions.is_pulled(version(2))
    del node.images[version(2)]
    node.versions.changed(Change())
    assert node.wanted == []


@in_virtual_time
async def test_an_image_that_is_removed_at_once_is_announced_only_with_its_next_pull() -> None:
    first, second = cluster = cluster_of(2)
    for node in cluster:
        node.pull(version(2))
        await asyncio.sleep(1)
    for node in cluster:
        del node.images[version(2)]
        node.versions.changed(Change())
    await run_for(cluster, 10)
    assert [node.wanted for node in cluster] == [[], []]
    first.pull(version(2))
    await run_for(cluster, 1)
    assert second.wanted == [version(2)]


@in_virtual_time
async def test_a_node_without_a_container_of_the_repository_declines_one_notice() -> None:
    left, *users = cluster = cluster_of(4)
    left.has_containers = False
    newcomers = [Node(cluster, "*") for _ in range(3)]
    for node in (*users, *newcomers):
        node.versions.pull_began(version(2))
        await asyncio.sleep(10)
        node.pull(version(2))
        await asyncio.sleep(10)
    assert (left.notices, left.wanted) == (1, [])
    assert [node.wanted for node in users] == [[version(2)]] * 3
