"""Which layers a pull has stored, by the times in containerd's listing."""

import re
from dataclasses import replace

from app.containerd.store.inventory import HeldBlob, Image, ShareRule, SnapshotName
from app.containerd.store.pulls import Listing, PullFinder, Snapshot
from app.content.digest import Digest
from app.content.manifest_document import BlobDescriptor
from tests.support.oci import LAYER, MANIFEST

START, PULLED = 100.0, 200.0


class Store:
    """A containerd with one image, whose layers have 1, 2, 3 … bytes. Times are those of each layer, or None."""

    def __init__(self, blobs: list[float | None], snapshots: list[float] | None = None, at: float = PULLED) -> None:
        self.root = BlobDescriptor(MANIFEST, Digest.of(b"manifest"), 9)
        self.children = tuple(BlobDescriptor(LAYER, Digest.of(bytes(size)), size) for size in range(len(blobs) + 1))
        self.images = [Image("r.test/app:1", self.root, at)]
        self.snapshots = snapshots or []
        top = SnapshotName("overlayfs", str(len(blobs) - 1)) if snapshots else None
        self.held = {
            self.root.digest: HeldBlob(9, is_pulled=True, created_at=at),
            self.children[0].digest: HeldBlob(0, snapshot=top),
        }
        for layer, created_at in zip(self.children[1:], blobs, strict=True):
            if created_at is not None:
                self.held[layer.digest] = HeldBlob(layer.size, created_at=created_at)

    async def children_of(self, _manifest: BlobDescriptor) -> tuple[BlobDescriptor, ...]:
        return self.children

    async def snapshot(self, name: SnapshotName) -> Snapshot:
        place = int(name.key)
        return Snapshot(SnapshotName("overlayfs", str(place - 1)) if place else None, self.snapshots[place])

    async def stored(self, finder: PullFinder | None = None) -> list[tuple[str, int]]:
        """The registry and size of each layer that new pulls have stored."""
        finder = finder or PullFinder(ShareRule(frozenset({"other.test"})), START)
        pulls = await finder.new_pulls(Listing(self.images, self.held, self.children_of, self.snapshot))
        return sorted((pull.registry, layer.size) for pull in pulls for layer in pull.layers if layer.is_stored)


async def test_layers_older_than_the_manifest_were_there_or_built() -> None:
    assert await Store([PULLED - 1, PULLED + 1]).stored() == [("r.test", 2)]


async def test_snapshots_stand_for_discarded_layers() -> None:
    store = Store([None, None, None], snapshots=[PULLED - 1, PULLED + 1, PULLED + 2])
    assert await store.stored() == [("r.test", 2), ("r.test", 3)]


async def test_lazy_layers_are_not_stored() -> None:
    assert await Store([None, None]).stored() == []


async def test_pull_that_began_before_the_start_does_not_count() -> None:
    assert await Store([START + 1], at=START - 1).stored() == []


async def test_imports_do_not_count() -> None:
    imported, preloaded = Store([PULLED + 1]), Store([PULLED + 1])
    imported.held[imported.root.digest] = HeldBlob(9, created_at=PULLED)
    preloaded.images = [replace(preloaded.images[0], is_preloaded=True)]
    assert await imported.stored() == await preloaded.stored() == []


async def test_share_filter_leaves_a_registry_out() -> None:
    assert await Store([PULLED + 1]).stored(PullFinder(ShareRule(pattern=re.compile("^(?!r.test/)")), START)) == []


async def test_pull_counts_once_under_its_first_name_and_again_after_removal() -> None:
    finder, store = PullFinder(ShareRule(), START), Store([PULLED + 1])
    store.images.insert(0, Image("localhost/renamed:1", store.root, PULLED + 5))
    assert await store.stored(finder) == [("r.test", 1)]
    assert await store.stored(finder) == []
    assert await Store([PULLED + 11], at=PULLED + 10).stored(finder) == [("r.test", 1)]
