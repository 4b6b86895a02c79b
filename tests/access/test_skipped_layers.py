"""A manifest does not prove that a blob is in its repository, so the registry confirms what containerd skips."""

import asyncio
from dataclasses import replace
from unittest.mock import Mock

import pytest

from app.access.background.public_images import PublicImages
from app.access.formats import GRANTS_MAX, AccessRecord, AccessReport, confirmed_in, copied_in
from app.access.rules.decision import ANONYMOUS, Identity
from app.containerd.store.inventory import ImageRecord, ShareRule, SourceRepository, StoredBlob, take_inventory
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import BlobInRegistry
from app.content.manifest_document import BlobDescriptor
from app.content.names import Name
from app.content.requester import Requester
from app.errors import PeerdError, UpstreamBlocked, UpstreamDenied, UpstreamDown, UpstreamUnavailable
from app.resolver.manifests import FoundManifest
from tests.access.authorizers import (
    ALICE,
    BOB,
    HOST,
    IMAGE,
    LAYER,
    MANIFEST,
    REPOSITORY,
    SCOPE,
    SIZE,
    Authorizers,
    GatedNode,
    held_image,
)
from tests.support import oci

CONFIG, OTHER = Digest.of(b"config"), Digest.of(b"other manifest")
DOCUMENT = oci.document(config=oci.descriptor(oci.CONFIG, b"config"), layers=[oci.descriptor(oci.LAYER, b"layer")])
FOUND = FoundManifest(MANIFEST, oci.MANIFEST, DOCUMENT, Mock())
WITH_SKIPPED_LAYER = held_image(MANIFEST, CONFIG, skipped=[LAYER])
WITH_DISCARDED_LAYER = replace(held_image(OTHER), absent=frozenset([LAYER]))
KEY = ContentKey.of_digest(LAYER)


async def settled(authorizers: Authorizers) -> None:
    while len(authorizers.tasks):
        await asyncio.sleep(0.001)


async def get_manifest(authorizers: Authorizers, node: GatedNode, client: Identity, *, is_pull: bool = True) -> None:
    assert await node.admits(MANIFEST, client)
    node.skipped.manifest_served(replace(IMAGE, authorization=client.authorization), FOUND, is_pull=is_pull)
    await settled(authorizers)


async def check_images(node: GatedNode) -> None:
    await PublicImages(node.records, lambda: {SCOPE: node.images}, node.learn, node.skipped.confirm_public).check()


@pytest.mark.parametrize("client", [ANONYMOUS, ALICE], ids=["public", "private"])
@pytest.mark.parametrize("is_kept", [False, True], ids=["cached", "kept"])
@pytest.mark.parametrize("is_forged", [False, True], ids=["honest", "forged"])
async def test_skipped_layer_needs_a_confirmation(
    authorizers: Authorizers, client: Identity, is_kept: bool, is_forged: bool
) -> None:
    first, new = await authorizers.node(), await authorizers.node()
    authorizers.replicas = [] if is_kept else None
    authorizers.registry.sizes, authorizers.registry.lacks = {client: SIZE}, {LAYER} if is_forged else set()
    first.images = [WITH_SKIPPED_LAYER]
    await get_manifest(authorizers, first, client)
    first.restart()  # A 404 would be remembered.
    authorizers.begin_outage()
    assert [await node.admits(LAYER, client) for node in (first, new)] == [not is_forged] * 2
    assert await new.admits(CONFIG, client)
    assert await new.cluster_records.authorize_copy(KEY, SCOPE, HOST, is_trusted=True) is not is_forged


@pytest.mark.parametrize("is_forged", [False, True], ids=["honest", "forged"])
async def test_public_image_that_was_pulled_without_peerd_needs_one_too(
    authorizers: Authorizers, is_forged: bool
) -> None:
    first, new = await authorizers.node(), await authorizers.node()
    authorizers.registry.sizes, authorizers.registry.lacks = {ANONYMOUS: SIZE}, {LAYER} if is_forged else set()
    first.images = [WITH_SKIPPED_LAYER]
    await check_images(first)
    assert len(authorizers.registry.asked) == 2
    authorizers.begin_outage()
    assert [await new.admits(one) for one in (MANIFEST, CONFIG, LAYER)] == [True, True, not is_forged]


async def test_public_copy_of_a_private_manifest_does_not_open_its_layers(authorizers: Authorizers) -> None:
    node = await authorizers.node()
    authorizers.registry.sizes = {ANONYMOUS: SIZE}
    assert await node.admits(MANIFEST, repository="other/public")
    authorizers.registry.sizes = {ALICE: SIZE}
    node.images = [held_image(MANIFEST, LAYER)]
    await check_images(node)
    authorizers.begin_outage()
    assert not await node.admits(LAYER)


@pytest.mark.parametrize("is_forged", [False, True], ids=["honest", "forged"])
async def test_only_the_first_pull_costs_a_request_for_a_skipped_layer(
    authorizers: Authorizers, is_forged: bool
) -> None:
    node = await authorizers.node()
    authorizers.registry.sizes, authorizers.registry.lacks = {ALICE: SIZE}, {LAYER} if is_forged else set()
    await get_manifest(authorizers, node, ALICE)
    assert authorizers.registry.asked == [ANONYMOUS, ALICE], "containerd has no other image, so it skips nothing"
    node.images = [WITH_DISCARDED_LAYER]
    for _ in range(3):
        await get_manifest(authorizers, node, ALICE)
        assert authorizers.registry.asked == [ANONYMOUS, ALICE, ALICE]


async def test_what_a_peer_knows_costs_no_request_and_outlasts_that_peer(authorizers: Authorizers) -> None:
    first, second = await authorizers.node(), await authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE, BOB: SIZE}
    assert await first.admits(LAYER, BOB)
    second.images = [WITH_DISCARDED_LAYER]
    await get_manifest(authorizers, second, ALICE)
    assert authorizers.registry.asked.count(ALICE) == 1
    authorizers.nodes.remove(first)
    authorizers.begin_outage()
    assert [await second.admits(LAYER, one) for one in (ALICE, BOB, ANONYMOUS)] == [True, False, False]


async def test_pull_counts_even_if_the_anonymous_check_got_no_response(authorizers: Authorizers) -> None:
    """The layer has no grant for this secret, so the start depends on the grant for the repository."""
    first, second = await authorizers.node(), await authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE, BOB: SIZE}
    authorizers.registry.anonymous_failure = UpstreamUnavailable("too many anonymous requests")
    assert await first.admits(LAYER, BOB)
    second.images = [WITH_DISCARDED_LAYER]
    await get_manifest(authorizers, second, ALICE)
    authorizers.begin_outage()
    assert await first.admits(LAYER, ALICE)


async def test_layer_of_two_simultaneous_pulls_is_confirmed(authorizers: Authorizers) -> None:
    """The later pull may unpack it first. Then containerd skips it in the earlier one."""
    node = await authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE}
    await get_manifest(authorizers, node, ALICE)
    other = oci.document(config=oci.descriptor(oci.CONFIG, b"other"), layers=[oci.descriptor(oci.LAYER, b"layer")])
    node.cluster_records.record_private(Name.of_scope(f"{HOST}/other/app"))
    node.skipped.manifest_served(replace(IMAGE, repository="other/app"), replace(FOUND, data=other), is_pull=True)
    await settled(authorizers)
    assert await node.admits(CONFIG, ALICE)
    node.skipped.blob_served(BlobInRegistry(HOST, REPOSITORY, CONFIG, ALICE.authorization, requester=Requester.NODE))
    await settled(authorizers)
    authorizers.begin_outage()
    assert await node.admits(LAYER, ALICE)


@pytest.mark.parametrize(
    "failure",
    [UpstreamDown("no connection"), UpstreamBlocked("firewall", status=403), UpstreamDenied("expired", status=401)],
    ids=str,
)
async def test_next_pull_asks_again_if_the_answer_was_not_about_the_layer(
    authorizers: Authorizers, failure: PeerdError
) -> None:
    node = await authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE}
    assert await node.admits(MANIFEST, ALICE)
    node.images = [WITH_DISCARDED_LAYER]
    authorizers.registry.failure = failure
    await get_manifest(authorizers, node, ALICE)
    authorizers.registry.failure = None
    await get_manifest(authorizers, node, ALICE)
    authorizers.begin_outage()
    assert await node.admits(LAYER, ALICE)


async def test_denial_of_a_skipped_layer_is_no_denial(authorizers: Authorizers) -> None:
    node = await authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE}
    assert await node.admits(MANIFEST, ALICE)
    authorizers.registry.sizes, node.images = {}, [WITH_SKIPPED_LAYER]
    await get_manifest(authorizers, node, ALICE)
    authorizers.begin_outage()
    assert [await node.admits(one, ALICE) for one in (MANIFEST, LAYER)] == [True, False]


async def test_forged_manifest_does_not_let_an_unlisted_registry_vouch_for_a_layer(authorizers: Authorizers) -> None:
    """That registry confirms any digest, but the bytes are from another."""
    node = await authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE}
    node.images = [replace(WITH_SKIPPED_LAYER, from_host=frozenset([MANIFEST, CONFIG]))]
    await get_manifest(authorizers, node, ALICE)
    shared = [
        await node.cluster_records.is_shared_with_host(ContentKey.of_digest(one), SCOPE, HOST, SIZE)
        for one in (CONFIG, LAYER)
    ]
    assert shared == [True, False]
    assert not await node.cluster_records.authorize_copy(KEY, SCOPE, HOST, is_trusted=False)


async def test_label_on_a_prepared_layer_proves_nothing(authorizers: Authorizers) -> None:
    """peerd has written it into containerd, so the first pull that labels it has not downloaded it."""
    source, node = await authorizers.node(), await authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE, BOB: SIZE}
    assert await source.admits(LAYER, BOB, repository="other/app")
    assert await node.cluster_records.authorize_copy(KEY, Name.of_scope(f"{HOST}/other/app"), HOST, is_trusted=True)
    assert await node.admits(MANIFEST, ALICE)
    node.images = [held_image(MANIFEST, LAYER)]
    authorizers.begin_outage()
    assert not await node.admits(LAYER, ALICE)


async def test_grant_confirms_a_layer_whose_record_has_dropped_the_mark(authorizers: Authorizers) -> None:
    node = await authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE, BOB: SIZE}
    assert [await node.admits(LAYER, BOB), await node.admits(MANIFEST, ALICE)] == [True, True]
    node.records.put(KEY, node.records.get(KEY).without({confirmed_in(SCOPE)}))
    authorizers.begin_outage()
    assert await node.admits(LAYER, ALICE)


async def test_image_in_a_peers_containerd_confirms_no_layer(authorizers: Authorizers) -> None:
    """A manifest can list any digest."""
    peer, node = await authorizers.node(), await authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE}
    assert await node.admits(MANIFEST, ALICE)
    peer.records = Mock(report=lambda *_: AccessReport(is_in_closed_image=True))
    authorizers.begin_outage()
    assert not await node.admits(LAYER, ALICE)


def test_tokens_do_not_push_out_a_confirmation() -> None:
    record = AccessRecord().granted(confirmed_in(SCOPE), SIZE).granted(copied_in(SCOPE), None)
    for number in range(GRANTS_MAX + 1):
        record = record.granted(f"token {number}", SIZE)
    assert record.grants_to(confirmed_in(SCOPE))
    assert record.is_copied


OWN, NEIGHBOUR, ELSEWHERE = (
    SourceRepository(HOST, REPOSITORY),
    SourceRepository(HOST, "other/app"),
    SourceRepository("other.test", REPOSITORY),
)


@pytest.mark.parametrize(
    ("sources", "other", "expected"),
    [
        pytest.param({OWN}, None, (True, True), id="downloaded"),
        pytest.param({NEIGHBOUR}, None, (True, False), id="skipped for its snapshot"),
        pytest.param({OWN, NEIGHBOUR}, None, (True, False), id="needed by two repositories"),
        pytest.param({OWN, ELSEWHERE}, None, (False, False), id="needed by two registries"),
        pytest.param(set(), None, (False, False), id="prepared"),
        pytest.param({OWN}, "imported", (False, False), id="imported"),
        pytest.param({OWN}, "older", (False, False), id="stored before the pull"),
        pytest.param({OWN}, "port", (False, False), id="another port of the host"),
    ],
)
async def test_only_a_single_label_shows_where_containerd_has_downloaded_a_blob(
    sources: set[SourceRepository], other: str | None, expected: tuple[bool, bool]
) -> None:
    async def children_of(_manifest: BlobDescriptor) -> tuple[BlobDescriptor, ...]:
        return BlobDescriptor(oci.LAYER, LAYER, 5), BlobDescriptor(oci.CONFIG, CONFIG, 6)

    images = [ImageRecord(f"{HOST}:5000/{REPOSITORY}:1", BlobDescriptor(oci.MANIFEST, MANIFEST, 8))]
    images += [ImageRecord("not-shared", BlobDescriptor(oci.MANIFEST, OTHER, 8))] if other == "imported" else []
    images += [ImageRecord(f"{HOST}/gone:1", BlobDescriptor(oci.MANIFEST, CONFIG, 8))] if other == "port" else []
    held = {
        MANIFEST: StoredBlob(8, frozenset([LAYER]), frozenset([OWN]), created_at=2.0),
        OTHER: StoredBlob(8, frozenset([LAYER])),
        LAYER: StoredBlob(5, sources=frozenset(sources), created_at=1.0 if other == "older" else 3.0),
    }
    ((image,),) = (await take_inventory(images, held, ShareRule(), children_of)).images.values()
    assert (LAYER in image.from_host, LAYER in image.from_repository) == expected
    assert (image.documents, image.absent) == ({MANIFEST}, {CONFIG})
