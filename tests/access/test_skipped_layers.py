"""A manifest does not prove that a blob is in its repository, so the registry confirms what containerd skips."""

from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import Mock, patch

import pytest

from app.access.background.skipped_layers import BATCH_MAX, REQUESTS_AT_ONCE
from app.access.outages import BACKGROUND_SECONDS
from app.access.records.peers import Question
from app.access.records.store import now_ms
from app.access.rules.decision import ANONYMOUS, Identity
from app.access.rules.facts import PUBLIC, Outcome, Verdict
from app.containerd.store.inventory import ImageRecord, ShareRule, SourceRepository, StoredBlob, take_inventory
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import BlobInRegistry
from app.content.manifest_document import BlobDescriptor
from app.content.names import Name
from app.content.requester import Requester
from app.errors import PeerdError, UpstreamBlocked, UpstreamDenied, UpstreamDown, UpstreamLimited, UpstreamUnavailable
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


async def get_manifest(authorizers: Authorizers, node: GatedNode, client: Identity, *, is_pull: bool = True) -> None:
    assert await node.admits(MANIFEST, client)
    node.skipped.manifest_served(replace(IMAGE, authorization=client.authorization), FOUND, is_pull=is_pull)
    await authorizers.settled()


@pytest.mark.parametrize("client", [ANONYMOUS, ALICE], ids=["public", "private"])
@pytest.mark.parametrize("is_kept", [False, True], ids=["cached", "kept"])
@pytest.mark.parametrize("is_forged", [False, True], ids=["honest", "forged"])
async def test_skipped_layer_needs_a_confirmation(
    authorizers: Authorizers, client: Identity, is_kept: bool, is_forged: bool
) -> None:
    first, new = authorizers.node(), authorizers.node()
    authorizers.keepers = [] if is_kept else None
    authorizers.registry.sizes, authorizers.registry.lacks = {client: SIZE}, {LAYER} if is_forged else set()
    first.hold(WITH_SKIPPED_LAYER)
    await get_manifest(authorizers, first, client)
    await first.restart()  # A 404 would be remembered.
    authorizers.begin_outage()
    assert [await node.admits(LAYER, client) for node in (first, new)] == [not is_forged] * 2
    assert await new.admits(CONFIG, client)
    assert await new.may_copy(LAYER) is not is_forged


@pytest.mark.parametrize("is_forged", [False, True], ids=["honest", "forged"])
async def test_public_image_that_was_pulled_without_peerd_needs_one_too(
    authorizers: Authorizers, is_forged: bool
) -> None:
    first, new = authorizers.node(), authorizers.node()
    authorizers.registry.sizes, authorizers.registry.lacks = {ANONYMOUS: SIZE}, {LAYER} if is_forged else set()
    first.hold(WITH_SKIPPED_LAYER)
    await first.public_images.check()
    assert len(authorizers.registry.asked) == 2
    authorizers.begin_outage()
    assert [await new.admits(one) for one in (MANIFEST, CONFIG, LAYER)] == [True, True, not is_forged]


async def test_public_copy_of_a_private_manifest_does_not_open_its_layers(authorizers: Authorizers) -> None:
    node = authorizers.node()
    authorizers.registry.sizes = {ANONYMOUS: SIZE}
    assert await node.admits(MANIFEST, repository="other/public")
    authorizers.registry.sizes = {ALICE: SIZE}
    node.hold(held_image(MANIFEST, LAYER))
    await node.public_images.check()
    authorizers.begin_outage()
    assert not await node.admits(LAYER)


async def test_only_the_first_pull_costs_a_request_for_a_skipped_layer(authorizers: Authorizers) -> None:
    node = authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE}
    await get_manifest(authorizers, node, ALICE)
    assert authorizers.registry.asked == [ANONYMOUS, ALICE], "containerd has no other image, so it skips nothing"
    node.hold(WITH_DISCARDED_LAYER)
    for _ in range(3):
        await get_manifest(authorizers, node, ALICE)
        assert authorizers.registry.asked == [ANONYMOUS, ALICE, ALICE]


async def test_refused_layer_is_requested_again_only_for_a_pull_of_its_image(authorizers: Authorizers) -> None:
    node = authorizers.node()
    authorizers.registry.sizes, authorizers.registry.lacks = {ALICE: SIZE}, {LAYER}
    node.hold(WITH_SKIPPED_LAYER)
    await get_manifest(authorizers, node, ALICE)
    authorizers.registry.lacks = set()

    await get_manifest(authorizers, node, ALICE, is_pull=False)
    assert not await node.may_copy(LAYER)
    await get_manifest(authorizers, node, ALICE)
    assert await node.may_copy(LAYER)


async def test_node_asks_itself_if_the_denial_of_its_peer_has_ended(authorizers: Authorizers) -> None:
    node, denial = authorizers.node(), Verdict(PUBLIC, Outcome.DENIED, now_ms())
    authorizers.accept(ANONYMOUS)
    node.hold(WITH_SKIPPED_LAYER)
    with patch.object(node.facts.peers, "first_check", return_value=nullcontext([denial])):
        await get_manifest(authorizers, node, ANONYMOUS)
    authorizers.begin_outage()
    assert await node.admits(LAYER)


async def test_what_a_peer_knows_costs_no_request_and_outlasts_that_peer(authorizers: Authorizers) -> None:
    first, second = authorizers.node(), authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE, BOB: SIZE}
    assert await first.admits(LAYER, BOB)
    second.hold(WITH_DISCARDED_LAYER)
    await get_manifest(authorizers, second, ALICE)
    assert authorizers.registry.asked.count(ALICE) == 1
    await first.stop()
    authorizers.begin_outage()
    assert [await second.admits(LAYER, one) for one in (ALICE, BOB, ANONYMOUS)] == [True, False, False]


async def test_pull_counts_even_if_the_anonymous_check_got_no_response(authorizers: Authorizers) -> None:
    """The layer has no grant for this secret, so the start depends on the grant for the repository."""
    first, second = authorizers.node(), authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE, BOB: SIZE}
    authorizers.registry.anonymous_failure = UpstreamUnavailable("too many anonymous requests")
    assert await first.admits(LAYER, BOB)
    second.hold(WITH_DISCARDED_LAYER)
    await get_manifest(authorizers, second, ALICE)
    authorizers.begin_outage()
    assert await first.admits(LAYER, ALICE)


async def test_pull_that_has_met_a_rate_limit_asks_about_no_skipped_layer(authorizers: Authorizers) -> None:
    node = authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE}
    await get_manifest(authorizers, node, ALICE)
    node.hold(WITH_DISCARDED_LAYER)
    authorizers.begin_outage()
    authorizers.registry.failure = UpstreamLimited("429")
    assert await node.admits(MANIFEST, ALICE)
    asked = list(authorizers.registry.asked)
    await get_manifest(authorizers, node, ALICE)
    assert authorizers.registry.asked == asked


async def test_layer_of_two_simultaneous_pulls_is_confirmed(authorizers: Authorizers) -> None:
    """The later pull may unpack it first. Then containerd skips it in the earlier one."""
    node = authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE}
    await get_manifest(authorizers, node, ALICE)
    other = oci.document(config=oci.descriptor(oci.CONFIG, b"other"), layers=[oci.descriptor(oci.LAYER, b"layer")])
    assert not await node.admits(MANIFEST, repository="other/app")
    node.skipped.manifest_served(replace(IMAGE, repository="other/app"), replace(FOUND, data=other), is_pull=True)
    await authorizers.settled()
    assert await node.admits(CONFIG, ALICE)
    node.skipped.blob_served(BlobInRegistry(HOST, REPOSITORY, CONFIG, ALICE.authorization, requester=Requester.NODE))
    await authorizers.settled()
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
    node = authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE}
    assert await node.admits(MANIFEST, ALICE)
    node.hold(WITH_DISCARDED_LAYER)
    authorizers.registry.failure = failure
    await get_manifest(authorizers, node, ALICE)
    authorizers.registry.failure = None
    await get_manifest(authorizers, node, ALICE)
    authorizers.begin_outage()
    assert await node.admits(LAYER, ALICE)


async def test_denial_of_a_skipped_layer_is_no_denial(authorizers: Authorizers) -> None:
    node = authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE}
    assert await node.admits(MANIFEST, ALICE)
    authorizers.registry.sizes = {}
    node.hold(WITH_SKIPPED_LAYER)
    await get_manifest(authorizers, node, ALICE)
    authorizers.begin_outage()
    assert [await node.admits(one, ALICE) for one in (MANIFEST, LAYER)] == [True, False]


async def test_forged_manifest_does_not_let_a_registry_vouch_for_a_layer(authorizers: Authorizers) -> None:
    """That registry confirms any digest, but the bytes are from another."""
    node = authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE}
    own = frozenset([MANIFEST, CONFIG])
    node.hold(replace(WITH_SKIPPED_LAYER, labelled=own, from_host=own))
    await get_manifest(authorizers, node, ALICE)
    origins = [await node.facts.origin(Question(SCOPE, ContentKey.of_digest(one), HOST)) for one in (CONFIG, LAYER)]
    assert [(one.has_copy, one.is_vouched) for one in origins] == [(True, True), (True, False)]


@pytest.mark.parametrize("is_still_public", [True, False])
async def test_public_base_of_another_registry_counts_for_the_registry_that_confirms_it(
    authorizers: Authorizers, is_still_public: bool
) -> None:
    node, base = authorizers.node(), held_image(OTHER, LAYER)
    authorizers.accept(ANONYMOUS)
    assert await node.admits(LAYER, host="hub.test")
    node.hold_too(replace(base, location=replace(base.location, registry="hub.test")))
    authorizers.accept(ALICE)
    assert await node.admits(MANIFEST, ALICE)
    authorizers.registry.sizes |= {ANONYMOUS: SIZE} if is_still_public else {}

    await get_manifest(authorizers, node, ALICE)

    authorizers.begin_outage()
    origin = await authorizers.node().facts.origin(Question(SCOPE, ContentKey.of_digest(LAYER), HOST))
    assert origin.is_vouched is is_still_public


async def test_label_on_a_prepared_layer_proves_nothing(authorizers: Authorizers) -> None:
    """peerd has written it into containerd, so the first pull that labels it has not downloaded it."""
    source, node = authorizers.node(), authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE, BOB: SIZE}
    assert await source.admits(LAYER, BOB, repository="other/app")
    assert await node.may_copy(LAYER, repository="other/app")
    download = Question(Name.of_scope(f"{HOST}/other/app"), ContentKey.of_digest(LAYER), HOST)
    node.facts.local.note_use(download, is_here=False, is_vouched=True)
    assert await node.admits(MANIFEST, ALICE)
    node.hold(held_image(MANIFEST, LAYER))
    authorizers.begin_outage()
    assert not await node.admits(LAYER, ALICE)


async def test_response_to_one_credential_confirms_a_layer_for_all_members(authorizers: Authorizers) -> None:
    node = authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE, BOB: SIZE}
    assert [await node.admits(LAYER, BOB), await node.admits(MANIFEST, ALICE)] == [True, True]
    authorizers.begin_outage()
    assert await node.admits(LAYER, ALICE)


async def test_image_in_a_peers_containerd_confirms_no_layer(authorizers: Authorizers) -> None:
    """A manifest can list any digest."""
    peer, node = authorizers.node(), authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE}
    assert await node.admits(MANIFEST, ALICE)
    peer.hold(WITH_SKIPPED_LAYER)
    authorizers.begin_outage()
    assert not await node.admits(LAYER, ALICE)


def layers_of(name: str, count: int) -> list[bytes]:
    return [f"{name} {number}".encode() for number in range(count)]


def pull_of(layers: list[bytes]) -> FoundManifest:
    listed = [oci.descriptor(oci.LAYER, one) for one in layers]
    return replace(FOUND, data=oci.document(config=oci.descriptor(oci.CONFIG, b"config"), layers=listed))


async def test_slow_registry_confirms_all_layers(authorizers: Authorizers) -> None:
    """Together, its responses take many times longer than one may."""
    node, layers = authorizers.node(), layers_of("base", 10 * REQUESTS_AT_ONCE)
    authorizers.registry.sizes = {ALICE: SIZE}
    node.hold(replace(held_image(OTHER), absent=frozenset(map(Digest.of, layers))))
    assert await node.admits(MANIFEST, ALICE)
    authorizers.registry.seconds, authorizers.registry.asked = BACKGROUND_SECONDS / 4, []
    node.skipped.manifest_served(replace(IMAGE, authorization=ALICE.authorization), pull_of(layers), is_pull=True)
    await authorizers.settled()
    assert (len(authorizers.registry.asked), authorizers.registry.at_once_max) == (len(layers), REQUESTS_AT_ONCE)
    authorizers.registry.seconds = 0.0
    authorizers.begin_outage()
    assert all([await node.admits(Digest.of(one), ALICE) for one in layers])


async def test_node_warns_if_it_gives_up(authorizers: Authorizers, caplog: pytest.LogCaptureFixture) -> None:
    node = authorizers.node()
    authorizers.registry.sizes = {ALICE: SIZE}
    assert await node.admits(MANIFEST, ALICE)
    node.hold(WITH_DISCARDED_LAYER)
    authorizers.registry.seconds = 2 * BACKGROUND_SECONDS
    await get_manifest(authorizers, node, ALICE)
    (record,) = (one for one in caplog.records if one.levelname == "WARNING")
    assert f"{LAYER} stays unconfirmed" in record.getMessage()


async def test_huge_manifest_costs_no_more_than_the_largest_image(authorizers: Authorizers) -> None:
    node, huge = authorizers.node(), pull_of(layers_of("made up", 20 * BATCH_MAX))
    authorizers.registry.sizes = {ANONYMOUS: SIZE}
    with patch.object(node.facts.local, "images_with", wraps=node.facts.local.images_with) as lookups:
        for repository in (REPOSITORY, "other/app"):
            node.skipped.manifest_served(replace(IMAGE, repository=repository), huge, is_pull=True)
        assert lookups.call_count < 4 * BATCH_MAX
    await authorizers.settled()
    assert len(authorizers.registry.asked) == BATCH_MAX


async def test_repeated_pull_checks_no_more_parts_on_a_node_with_many_images(authorizers: Authorizers) -> None:
    authorizers.registry.sizes = {ALICE: SIZE}

    async def parts_checked(count: int) -> int:
        node = authorizers.node()
        others = (
            held_image(*map(Digest.of, layers_of(f"version {number}", 5)), skipped=[LAYER]) for number in range(count)
        )
        node.hold(*others)
        for _ in range(2):
            await get_manifest(authorizers, node, ALICE)
        with patch.object(node.authorizer, "is_confirmed", wraps=node.authorizer.is_confirmed) as checks:
            await get_manifest(authorizers, node, ALICE)
        await node.stop()
        return checks.call_count

    assert await parts_checked(200) == await parts_checked(2)
    assert authorizers.registry.asked.count(ALICE) == 4, "each node asks about the manifest and the shared layer"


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
