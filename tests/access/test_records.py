"""Records of consent on disk."""

from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from app.access.formats import AccessRecord, anonymous_denial_mark
from app.access.records.local import Denials, LocalRecords
from app.cache.chunk_cache import ChunkCache
from app.cache.document_table import DocumentTable
from app.cache.layout import Meta
from app.cache.small_content import store
from app.concurrency.threads import Threads
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.names import Name
from app.content.requester import Requester
from app.content.validator import Validator
from app.hub.formats import RESPONSE_TYPE
from app.resolver.fingerprints import Fingerprints
from app.response_date import ResponseDate
from tests.access.authorizers import Listed, held_image

PRIVATE, SCOPE = AccessRecord(is_private=True, grants={"alice": 4}), Name.of_scope("reg.test/team/app")


@pytest.fixture
async def cache(tmp_path: Path) -> AsyncIterator[ChunkCache]:
    async with (
        Threads() as threads,
        ChunkCache(tmp_path, quota=1 << 20, chunk_size=4096, threads=threads).open() as cache,
    ):
        yield cache


def cached(cache: ChunkCache, data: bytes, **more: str) -> ContentKey:
    key = ContentKey.of_digest(Digest.of(data))
    store(cache, Meta(key, len(data), 4096, Digest.of(data), source="reg.test", **more), data)
    return key


async def test_record_survives_a_restart_and_a_damaged_one_is_private(cache: ChunkCache) -> None:
    key = cached(cache, b"data")
    LocalRecords(cache, dict, Listed()).put(key, PRIVATE)
    assert LocalRecords(cache, dict, Listed()).get(key) == PRIVATE
    (file,) = cache.layout.access_records()
    file.write_text("")
    assert LocalRecords(cache, dict, Listed()).get(key) == AccessRecord(is_private=True)


async def test_record_that_the_disk_refused_is_saved_later(cache: ChunkCache) -> None:
    records, key = LocalRecords(cache, dict, Listed()), cached(cache, b"data")
    cache.layout.records.touch()
    records.put(key, PRIVATE)
    cache.layout.records.unlink()
    records.put(SCOPE, AccessRecord())
    assert LocalRecords(cache, dict, Listed()).get(key) == PRIVATE


async def test_revision_grows_until_a_refused_record_is_saved(cache: ChunkCache) -> None:
    records = LocalRecords(cache, dict, Listed())

    def grows_by_put() -> bool:
        before = records.revision
        records.put(SCOPE, PRIVATE)
        return records.revision > before

    cache.layout.records.touch()
    assert [grows_by_put(), grows_by_put()] == [True, True]
    cache.layout.records.unlink()
    assert [grows_by_put(), grows_by_put()] == [True, False]


def test_denials_survive_a_restart_and_a_flood_displaces_none_of_a_known_credential(tmp_path: Path) -> None:
    denials = Denials(tmp_path / "refused", limit=3)
    denials.add("e", was_accepted=True)
    for mark in "abcad":
        denials.add(mark, was_accepted=False)
    denials.discard("c")
    assert [mark for mark in "abcde" if mark in Denials(tmp_path / "refused")] == ["a", "d", "e"]


@pytest.mark.parametrize("is_full", [False, True], ids=["saved", "full disk"])
async def test_anonymous_denial_ends_for_good_only_if_the_disk_takes_the_news(
    cache: ChunkCache, monkeypatch: pytest.MonkeyPatch, is_full: bool
) -> None:
    if is_full:
        monkeypatch.setattr(DocumentTable, "write", Mock(side_effect=OSError("No space left on device")))
    records = LocalRecords(cache, dict, Listed())
    records.denials.add(anonymous_denial_mark(SCOPE), was_accepted=True)
    records.put(SCOPE, AccessRecord(is_private=True, is_refused=True))
    records.end_anonymous_denial(SCOPE)
    assert not records.get(SCOPE).is_refused
    assert LocalRecords(cache, dict, Listed()).get(SCOPE).is_refused is is_full


def test_repeated_denial_has_the_date_of_upstreams_newest_answer(tmp_path: Path) -> None:
    denials = Denials(tmp_path)
    with patch("time.time", return_value=100.0):
        denials.add("repeated", ResponseDate.ago(2.0), was_accepted=True)
        denials.add("refused again", was_accepted=True)
        denials.add("refused again", ResponseDate.ago(2.0), was_accepted=True)
    for known in (denials, Denials(tmp_path)):
        assert [known.date_of("repeated"), known.date_of("refused again")] == [98_000, 100_000]


async def test_flood_of_records_does_not_displace_those_of_held_content(cache: ChunkCache) -> None:
    in_containerd = Digest.of(b"in containerd")
    held = [cached(cache, b"data"), ContentKey.of_digest(in_containerd), SCOPE]
    records = LocalRecords(cache, lambda: {SCOPE: [held_image(in_containerd)]}, Listed(), limit=20)
    for subject in (*held, *(Name.of_scope(f"reg.test/made-up-{number}") for number in range(200))):
        records.put(subject, PRIVATE)
    assert len(list(cache.layout.access_records())) <= 20
    assert [LocalRecords(cache, dict, Listed()).get(subject) for subject in held] == [PRIVATE] * 3


async def test_content_is_only_from_its_own_host(cache: ChunkCache) -> None:
    records, blob, response = (
        LocalRecords(cache, dict, Listed()),
        cached(cache, b"blob"),
        cached(cache, b"said", media_type=RESPONSE_TYPE),
    )
    asked = [(blob, "reg.test"), (blob, "REG.test:443"), (blob, "other.test"), (response, "reg.test")]
    assert [records.report(key, SCOPE, host).is_from_host for key, host in asked] == [True, True, False, False]


async def test_fingerprints_are_the_same_in_every_process_and_differ_by_host() -> None:
    """Stored records depend on the value."""
    one = await Fingerprints().of("Basic a", "reg.test", Requester.NODE)
    assert one == "6ba1079520d46eba92663ce6a25b4f65c518c0e64f2300c5249c9235537373a4"
    assert one not in (
        await Fingerprints().of("Basic b", "reg.test", Requester.NODE),
        await Fingerprints().of("Basic a", "other.test", Requester.NODE),
    )


async def test_record_that_was_trimmed_before_its_content_came_is_saved_again(cache: ChunkCache) -> None:
    records = LocalRecords(cache, dict, Listed(), limit=1)
    records.put(cached(cache, b"other"), PRIVATE)
    key = ContentKey.of_digest(Digest.of(b"data"))
    records.put(key, PRIVATE)
    assert LocalRecords(cache, dict, Listed()).get(key) == AccessRecord()
    records.put(cached(cache, b"data"), PRIVATE)
    assert LocalRecords(cache, dict, Listed()).get(key) == PRIVATE


@pytest.mark.parametrize("restarts", [False, True])
async def test_records_of_files_displace_none_of_images(cache: ChunkCache, restarts: bool) -> None:
    """Other nodes may have the image, so its records count although this node has no byte of it."""
    records = LocalRecords(cache, dict, Listed(), limit=10)
    of_image = SCOPE, ContentKey.of_digest(Digest.of(b"layer"))
    for subject in of_image:
        records.put(subject, PRIVATE)
    for url in (f"https://files.test/{number}" for number in range(30)):
        if restarts:
            records = LocalRecords(cache, dict, Listed(), limit=10)
        records.put(Name.of_file_scope(url), PRIVATE)
        records.put(ContentKey.of_url(url, Validator('"1"', None, None)), PRIVATE)
    assert [LocalRecords(cache, dict, Listed()).get(subject) for subject in of_image] == [PRIVATE] * 2
    assert len(list(cache.layout.access_records())) <= 12
