"""The keys of files whose paths name a digest."""

import errno
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from app.cache.document_table import NameTable
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import FileAtUrl
from app.content.names import Name, Resolution
from app.content.requester import Requester
from app.content.source import Stat
from app.content.url_digest import digest_in_path, is_store_of
from app.content.validator import Validator
from app.resolver.file_keys import COPIES_MAX, FileKeys
from app.resolver.fingerprints import Fingerprints
from app.resolver.resolver import Resolver
from tests.content.core import running_core
from tests.resolver.other_nodes import OtherNodes

DIGEST = Digest.of(b"layer")
PLACE = f"https://store.example/blobs/{DIGEST}"
HASH = Validator(f'"{"5e" * 16}"', None, None)
VERSION = Resolution(5, validator=HASH)


@pytest.fixture
def others() -> OtherNodes:
    return OtherNodes()


@pytest.fixture
async def keys(tmp_path: Path, others: OtherNodes) -> AsyncIterator[FileKeys]:
    async with running_core(tmp_path, []) as core:
        resolver = Resolver(NameTable(core.cache), [others], ttl_seconds=1)
        yield FileKeys(core.cache, resolver, Fingerprints())


@pytest.mark.parametrize(
    "path",
    [
        f"/ghcr1/blobs/{DIGEST}",
        f"/containers/images/sha256%3A{DIGEST.hex}",
        f"/quayio-production-s3/sha256/{DIGEST.hex[:2]}/{DIGEST.hex}",
        f"/registry-v2/docker/registry/v2/blobs/sha256/{DIGEST.hex[:2]}/{DIGEST.hex}/data",
        f"/layout/blobs/sha256/{DIGEST.hex}",
        f"/docker-local/app/1/sha256__{DIGEST.hex}",
    ],
)
def test_path_names_a_digest(path: str) -> None:
    assert digest_in_path(f"https://store.example{path}?sig=1") == DIGEST


@pytest.mark.parametrize(
    "target", [f"/xet/{DIGEST.hex}", f"/{DIGEST}.sig", f"/{DIGEST}/readme", f"/{DIGEST}0", f"/file?of=/{DIGEST}"]
)
def test_path_names_no_digest(target: str) -> None:
    assert digest_in_path(f"https://store.example{target}") is None


@pytest.mark.parametrize(
    ("place", "second", "is_shared"),
    [
        (PLACE, VERSION, True),
        (PLACE, Resolution(6, validator=HASH), False),
        (PLACE, Resolution(5, validator=Validator(f'"{"6f" * 16}"', None, None)), False),
        (PLACE, Resolution(5, validator=HASH, encoding="gzip"), False),
        ("https://store.example/blobs/layer", VERSION, False),
    ],
)
async def test_unknown_queries_share_one_version(keys: FileKeys, place: str, second: Resolution, is_shared) -> None:
    first = await keys.key_of(FileAtUrl(f"{place}?hmac=1", requester=Requester.NODE), VERSION)
    assert (await keys.key_of(FileAtUrl(f"{place}?hmac=2", requester=Requester.NODE), second) == first) is is_shared


async def test_known_signature_does_not_change_the_key(keys: FileKeys) -> None:
    assert await keys.key_of(
        FileAtUrl(f"{PLACE}?X-Amz-Signature=1", requester=Requester.NODE), VERSION
    ) == ContentKey.of_url(PLACE, HASH)


async def test_copies_with_ever_new_digests_come_to_an_end(keys: FileKeys) -> None:
    used = set()
    for number in range(2 * COPIES_MAX):
        key = await keys.key_of(FileAtUrl(PLACE, requester=Requester.NODE), VERSION)
        used.add(key)
        await keys.note_digest(key, Digest.of(b"%d" % number), 5, HASH)
    assert len(used) == COPIES_MAX
    assert {key.impersonal for key in used} == {ContentKey.of_url(PLACE, HASH)}, "so that a purge finds them"


async def test_redirect_does_not_revive_a_damaged_copy(keys: FileKeys) -> None:
    damaged = await keys.key_of(FileAtUrl(PLACE, requester=Requester.NODE), VERSION)
    await keys.note_digest(damaged, Digest.of(b"wrong"), 5, HASH)
    await keys.note_redirect(DIGEST, PLACE, Stat(5, HASH))
    assert await keys.key_of(FileAtUrl(PLACE, requester=Requester.NODE), VERSION) != damaged


async def test_record_of_an_unproven_redirect_serves_only_a_kept_file_until_it_is_proven(keys: FileKeys) -> None:
    location = FileAtUrl(PLACE, requester=Requester.NODE)
    key = await keys.key_of(location, VERSION)
    await keys.note_digest(key, DIGEST, 5, None)
    assert await keys.blob_of(location, key) is None
    assert await keys.blob_of(replace(location, is_kept=True), key) == DIGEST

    await keys.note_redirect(DIGEST, PLACE, Stat(5, HASH))
    assert await keys.blob_of(location, key) == DIGEST


async def test_proven_record_of_a_peer_replaces_an_unproven_one(keys: FileKeys, others: OtherNodes) -> None:
    location = FileAtUrl(PLACE, requester=Requester.NODE)
    key = await keys.key_of(location, VERSION)
    await keys.note_digest(key, DIGEST, 5, None)
    others.names[Name.of_copy(key.text)] = Resolution(5, DIGEST, validator=HASH)
    assert await keys.blob_of(location, key) == DIGEST


@pytest.mark.parametrize(
    ("registry", "is_trusted"),
    [
        ("public.ecr.aws", True),
        ("123456789012.dkr.ecr.eu-west-1.amazonaws.com", True),
        ("123456789012.dkr.ecr-fips.us-gov-west-1.amazonaws.com", True),
        ("123456789012.dkr.ecr.cn-north-1.amazonaws.com.cn", True),
        ("123456789012.dkr-ecr.eu-west-1.on.aws", True),
        ("123456789012.dkr.ecr.s3-us-west-1.amazonaws.com", False),
        ("public.ecr.aws.example", False),
        ("registry.example", False),
    ],
)
def test_only_amazon_is_trusted_about_a_url_without_the_digest(registry: str, is_trusted: bool) -> None:
    assert is_store_of(registry, DIGEST, PLACE)
    assert is_store_of(registry, DIGEST, "https://store.example/a6e1?X-Amz-Signature=1") is is_trusted


async def test_damaged_copy_is_replaced_on_a_full_disk(keys: FileKeys, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_path: Path, _text: str) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("app.cache.document_table.write_whole", refuse)
    damaged = await keys.key_of(FileAtUrl(PLACE, requester=Requester.NODE), VERSION)
    await keys.note_digest(damaged, Digest.of(b"wrong"), 5, HASH)
    assert await keys.key_of(FileAtUrl(PLACE, requester=Requester.NODE), VERSION) == damaged.next_copy


async def test_kept_digests_outlast_their_table(tmp_path: Path) -> None:
    async with running_core(tmp_path, []) as core:
        resolver = Resolver(NameTable(core.cache, limit=1), [], ttl_seconds=1)
        keys = FileKeys(core.cache, resolver, Fingerprints())
        damaged = await keys.key_of(FileAtUrl(PLACE, requester=Requester.NODE), VERSION)
        await keys.note_digest(damaged, Digest.of(b"wrong"), 5, HASH)
        resolver.set_kept(await keys.digest_names(FileAtUrl(PLACE, requester=Requester.NODE), VERSION))
        await resolver.note(Name.of_url("https://store.example/other"), VERSION)
        assert keys.has_digest(damaged)
        assert await keys.key_in_outage(FileAtUrl(PLACE, requester=Requester.NODE), VERSION) == damaged.next_copy


async def test_doubtful_copy_is_used_only_in_an_outage(keys: FileKeys, others: OtherNodes) -> None:
    doubtful = await keys.key_of(FileAtUrl(PLACE, requester=Requester.NODE), VERSION)
    others.keys.add(doubtful)
    await keys.note_digest(doubtful, Digest.of(b"another file"), 5, HASH)
    assert await keys.key_of(FileAtUrl(PLACE, requester=Requester.NODE), VERSION) != doubtful
    assert await keys.key_in_outage(FileAtUrl(PLACE, requester=Requester.NODE), VERSION) == doubtful
