"""Images in containerd about which no client has asked peerd: imported ones, and those pulled past it."""

import pytest

from app.access.rules.decision import ANONYMOUS
from app.cache.layout import Meta
from app.cache.small_content import store
from app.containerd.store.inventory import (
    ImageRecord,
    Inventory,
    ShareRule,
    SourceRepository,
    StoredBlob,
    difference,
    take_inventory,
)
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.manifest_document import BlobDescriptor
from app.content.names import Name
from app.errors import UpstreamUnavailable
from tests.access.authorizers import (
    ALICE,
    HOST,
    LAYER,
    MANIFEST,
    REPOSITORY,
    SCOPE,
    SIZE,
    Authorizers,
    GatedNode,
    held_image,
)

PULLED, IMPORTED = held_image(MANIFEST, LAYER), held_image(MANIFEST, LAYER, is_imported=True)


async def admitted(node: GatedNode) -> list[bool]:
    return [await node.admits(MANIFEST), await node.admits(LAYER)]


async def test_pulled_image_is_refused_in_an_outage(authorizers: Authorizers) -> None:
    keeper, other = authorizers.node(), authorizers.node()
    keeper.hold(PULLED)
    authorizers.begin_outage()
    await keeper.public_images.check()
    assert [await admitted(keeper), await admitted(other)] == [[False, False]] * 2
    assert not await other.admits(LAYER, ALICE)


async def test_copy_of_a_pulled_manifest_stays_refused_without_the_image(authorizers: Authorizers) -> None:
    """To resolve an old tag, a node fetches the manifest from another one before the gate decides."""
    keeper, other = authorizers.node(), authorizers.node()
    keeper.hold(PULLED)
    meta = Meta(ContentKey.of_digest(MANIFEST), 8, other.cache.chunk_size, MANIFEST, kind="manifest", source=HOST)
    store(other.cache, meta, b"manifest")
    authorizers.begin_outage()
    assert not await other.admits(MANIFEST)
    keeper.hold()
    await other.restart()
    assert not await other.admits(MANIFEST)


async def test_import_is_not_shared_by_default(authorizers: Authorizers) -> None:
    importer, other = authorizers.node(), authorizers.node()
    importer.hold(IMPORTED)
    authorizers.begin_outage()
    assert await admitted(other) == [False, False]
    assert [await other.may_copy(LAYER), await other.may_copy(LAYER, takes_imports=True)] == [False, True]


async def test_import_is_shared_if_it_is_kept(authorizers: Authorizers) -> None:
    authorizers.keeper().hold(IMPORTED)
    assert await authorizers.in_outage(ANONYMOUS) == [True]


async def test_imported_image_opens_no_other_image_of_its_repository(authorizers: Authorizers) -> None:
    node, imported = authorizers.node(shares_imports=True), Digest.of(b"imported")
    node.hold(PULLED, held_image(imported, is_imported=True))
    authorizers.begin_outage()
    assert (await node.admits(imported), await admitted(node)) == (True, [False, False])


async def test_imported_image_needs_an_outage_and_its_own_name(authorizers: Authorizers) -> None:
    node = authorizers.node(shares_imports=True)
    node.hold(IMPORTED)
    authorizers.registry.failure = UpstreamUnavailable("429")
    assert not await node.admits(LAYER)
    authorizers.begin_outage()
    assert [await node.admits(LAYER), await node.admits(LAYER, host="other.test")] == [True, False]


async def test_imported_image_stays_open_when_only_nodes_that_pulled_it_are_left(authorizers: Authorizers) -> None:
    importer, second, third = (authorizers.node(shares_imports=True) for _ in range(3))
    importer.hold(IMPORTED)
    authorizers.begin_outage()
    assert await second.admits(MANIFEST)  # Its containerd has the layer from another image.
    second.hold(held_image(MANIFEST, skipped=[LAYER]))
    await second.public_images.check()
    await second.restart()
    await importer.stop()
    assert await admitted(third) == [True, True]


@pytest.mark.parametrize("is_public", [True, False], ids=["public", "private"])
async def test_cluster_asks_once_in_advance_whether_a_pulled_image_is_public(
    authorizers: Authorizers, is_public: bool
) -> None:
    first, second, other = authorizers.node(), authorizers.node(), authorizers.node()
    authorizers.registry.sizes = {ANONYMOUS if is_public else ALICE: SIZE}
    for node in (first, second, first, second):
        node.hold(PULLED)
        await node.public_images.check()
        await node.restart()
    assert authorizers.registry.asked == [ANONYMOUS]
    authorizers.begin_outage()
    assert await admitted(other) == [is_public] * 2


async def test_registry_without_an_answer_is_asked_once_in_each_check(authorizers: Authorizers) -> None:
    node = authorizers.node()
    node.hold(held_image(Digest.of(b"imported"), is_imported=True), PULLED, held_image(Digest.of(b"another")))
    images = node.public_images
    authorizers.begin_outage()
    await images.check()
    assert len(authorizers.registry.asked) == 1
    authorizers.registry.failure, authorizers.registry.sizes = None, {ANONYMOUS: SIZE}
    await images.check()
    assert len(authorizers.registry.asked) == 3
    authorizers.begin_outage()
    assert await admitted(node) == [True, True]


@pytest.mark.parametrize(
    ("is_pulled", "is_preloaded", "is_imported"), [(False, False, True), (True, False, False), (True, True, True)]
)
async def test_inventory_tells_and_advertises_imported_images(
    is_pulled: bool, is_preloaded: bool, is_imported: bool
) -> None:
    async def children_of(_manifest: BlobDescriptor) -> tuple[BlobDescriptor, ...]:
        return (BlobDescriptor("layer", LAYER, 5),)

    target = BlobDescriptor("application/vnd.oci.image.manifest.v1+json", MANIFEST, 8)
    images = [
        ImageRecord(f"{HOST}/{REPOSITORY}@{MANIFEST}", target),
        ImageRecord(f"{HOST}/{REPOSITORY}:1", target, 0, is_preloaded),
    ]
    # The layer is also part of some pulled image.
    pull = frozenset([SourceRepository(HOST, REPOSITORY)])
    held = {
        MANIFEST: StoredBlob(8, frozenset([LAYER]), pull if is_pulled else frozenset()),
        LAYER: StoredBlob(5, sources=pull),
    }
    inventory = await take_inventory(images, held, ShareRule(), children_of)
    assert inventory.images == {SCOPE: [IMPORTED if is_imported else PULLED]}
    assert (Name.of_imports(SCOPE) in difference(Inventory(), inventory).names_added) is is_imported


async def test_inventory_has_only_the_images_that_may_be_shared() -> None:
    async def children_of(_manifest: BlobDescriptor) -> tuple[BlobDescriptor, ...]:
        return ()

    target = BlobDescriptor("application/vnd.oci.image.manifest.v1+json", MANIFEST, 8)
    images = [ImageRecord(f"{HOST}/{REPOSITORY}:1", target)]
    held = {MANIFEST: StoredBlob(8)}
    assert MANIFEST in (await take_inventory(images, held, ShareRule(frozenset({HOST})), children_of)).blobs
    assert await take_inventory(images, held, ShareRule(frozenset({"other.test"})), children_of) == Inventory()
