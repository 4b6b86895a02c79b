"""Which requests resolve a tag, whose name for it counts in an outage, and which host must send a manifest."""

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import cast

import pytest

from app.cache.document_table import NameTable
from app.content.digest import Digest
from app.content.location import Login, ManifestInRegistry
from app.content.names import Name, Resolution
from app.content.requester import Requester
from app.content.source import ManifestStat, Upstream
from app.errors import ContentUnknown, LoginWanted
from app.resolver.blobs import Sources
from app.resolver.manifests import Manifests, Origins
from app.resolver.resolver import Resolver
from app.resolver.tag_answers import NoTagPeers, TagAnswers
from tests.content import core as cores
from tests.resolver.other_nodes import OtherNodes
from tests.support.oci import CONFIG, MANIFEST, descriptor, document

TAG = ManifestInRegistry("reg.test", "app", "v1", requester=Requester.NODE)
BEFORE_LOGIN = replace(TAG, login=Login(stops_at_challenge=True))
NAME = Name.of_tag("reg.test", "app", "v1")
OLD, NEW = (document(config=descriptor(CONFIG, text), layers=[]) for text in (b"old", b"new"))


@dataclass
class Registries(Origins):
    """Each registry claims that the tag refers to `current`, but only reg.test has manifests. All use tokens."""

    current: bytes = OLD
    seconds: float = 0.0
    heads: int = 0
    gets: list[str] = field(default_factory=list)
    sent: set[tuple[str, Digest]] = field(default_factory=set)

    async def manifest_stat(self, location: ManifestInRegistry) -> ManifestStat:
        self.heads += 1
        data = self.current
        await asyncio.sleep(self.seconds)
        if location.login.stops_at_challenge:
            raise LoginWanted("log in", status=401)
        return ManifestStat(Digest.of(data), MANIFEST, len(data))

    async def manifest(self, location: ManifestInRegistry) -> tuple[bytes, str]:
        self.gets.append(location.registry)
        if location.registry != TAG.registry:
            raise ContentUnknown("it has only claimed the digest")
        return {Digest.of(data): data for data in (OLD, NEW)}[location.reference], MANIFEST

    async def vouches(self, location: ManifestInRegistry, digest: Digest) -> bool:
        return (location.registry, digest) in self.sent

    def note_sent(self, location: ManifestInRegistry, digest: Digest) -> None:
        self.sent.add((location.registry, digest))


@pytest.fixture
def registries() -> Registries:
    return Registries()


@pytest.fixture
def others() -> OtherNodes:
    return OtherNodes()


@pytest.fixture
async def new_manifests(tmp_path: Path, registries: Registries, others: OtherNodes) -> AsyncIterator[Callable]:
    async with cores.running_core(tmp_path, [], chunk_size=1 << 16) as core:
        resolver = Resolver(NameTable(core.cache), [others], ttl_seconds=5)
        sources = Sources(cast("Upstream", registries), cores.Sources([]), [others], cores.no_limits(core.tasks))

        def new(**options) -> Manifests:
            manifests = Manifests(
                core.reader, resolver, sources, TagAnswers(resolver, NoTagPeers()), pull_through=True, **options
            )
            manifests.origins = registries
            return manifests

        yield new


async def is_here(_: Resolution) -> bool:
    return True


@pytest.mark.parametrize(("tag_seconds", "expected"), [(0, NEW), (30, OLD)], ids=["by default", "with --tag-ttl"])
async def test_pull_after_a_push_joins_no_earlier_request(
    new_manifests, registries: Registries, tag_seconds: float, expected: bytes
) -> None:
    manifests, registries.seconds = new_manifests(tag_seconds=tag_seconds), 2
    earlier = asyncio.create_task(manifests.resolve(TAG))
    await asyncio.sleep(1)
    registries.current = NEW
    assert (await manifests.resolve(TAG)).digest == Digest.of(expected)
    assert (await earlier).digest == Digest.of(OLD)


async def test_client_does_not_get_the_challenge_for_another_client(new_manifests, registries: Registries) -> None:
    manifests, registries.seconds = new_manifests(tag_seconds=30), 1
    first, second = await asyncio.gather(*map(manifests.resolve, (BEFORE_LOGIN, TAG)), return_exceptions=True)
    assert isinstance(first, LoginWanted)
    assert second == Resolution(len(OLD), Digest.of(OLD), MANIFEST)


async def test_challenge_does_not_discard_the_response_to_an_earlier_request(
    new_manifests, registries: Registries
) -> None:
    manifests, registries.seconds = new_manifests(), 2
    earlier = asyncio.create_task(manifests.resolve(TAG))
    await asyncio.sleep(1)
    registries.seconds = 0
    with pytest.raises(LoginWanted):
        await manifests.resolve(BEFORE_LOGIN)
    assert await earlier == await manifests.last_known(TAG, is_here)


async def test_each_pull_asks_but_the_manifest_is_downloaded_once(new_manifests, registries: Registries) -> None:
    manifests = new_manifests()
    for _ in range(3):
        await manifests.resolve(TAG)
    assert (registries.heads, registries.gets) == (3, [TAG.registry])


async def test_host_that_claims_a_cached_manifest_must_send_it(new_manifests, others: OtherNodes) -> None:
    manifests, claimed = new_manifests(), replace(TAG, registry="other.test")
    found = await manifests.resolve(TAG)
    with pytest.raises(ContentUnknown):
        await manifests.resolve(claimed)
    with pytest.raises(ContentUnknown):
        await manifests.find(replace(claimed, reference=found.digest))
    assert await manifests.last_known(claimed, is_here) is None


@pytest.mark.parametrize(
    ("kind", "is_air_gapped", "was_named", "expected"),
    [
        pytest.param(Name.of_pulled, False, True, OLD, id="the registry's name outranks a newer one in containerd"),
        pytest.param(Name.of_pulled, False, False, NEW, id="containerd's name counts if there is no other"),
        pytest.param(Name.of_imported, False, False, None, id="an import does not count"),
        pytest.param(Name.of_imported, True, True, NEW, id="in an air gap, a newer import wins"),
    ],
)
async def test_version_for_an_outage(
    new_manifests,
    registries: Registries,
    others: OtherNodes,
    kind: Callable[[Name], Name],
    *,
    is_air_gapped: bool,
    was_named: bool,
    expected: bytes | None,
) -> None:
    manifests = new_manifests(shares_imports=is_air_gapped)
    if was_named:
        await manifests.resolve(TAG)
    registries.current = NEW
    newer = await manifests.resolve(replace(TAG, reference="v2"))
    others.names[kind(NAME)] = replace(newer, seen_at=newer.seen_at + 1)
    found = await manifests.last_known(TAG, is_here)
    assert (found and found.digest) == (expected and Digest.of(expected))
    assert await manifests.is_imported(TAG) == (expected is None)


@pytest.mark.parametrize(("kind", "is_taken"), [(Name.of_pulled, False), (Name.of_kept, True)], ids=["pulled", "kept"])
async def test_keeper_does_not_go_back_to_a_replaced_version(
    new_manifests, others: OtherNodes, kind: Callable[[Name], Name], *, is_taken: bool
) -> None:
    manifests = new_manifests()
    old = others.names[kind(NAME)] = await manifests.resolve(TAG)
    assert (await manifests.last_seen_unless_replaced(TAG)).digest == old.digest
    await manifests.answers.take(NAME, replace(old, digest=Digest.of(NEW), seen_at=old.seen_at + 0.5))
    assert await manifests.last_seen_unless_replaced(TAG) == (old if is_taken else None)
