"""A node's facts on disk."""

import asyncio
import errno
import os
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from app.access.records.local import PUBLIC_MS, LocalFacts
from app.access.records.peers import Question
from app.access.records.store import RETRY_SECONDS, FactStore, keys_of, now_ms
from app.access.repositories import Repositories
from app.access.rules.facts import (
    LOGIN_USER,
    PASSWORDS_MAX,
    PUBLIC,
    SOME_CREDENTIAL,
    THIS_NODE,
    Contains,
    Fact,
    Outcome,
    Verdict,
    content_id,
)
from app.cache.chunk_cache import ChunkCache
from app.cache.layout import Meta
from app.cache.small_content import store as store_content
from app.concurrency.threads import Threads
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.names import Name
from app.hub.formats import RESPONSE_TYPE
from tests.access.authorizers import HOST, SCOPE, Listed, held_image
from tests.cache.unopened import unopened_cache

ALICE, BOB, LAYER, OTHER_LAYER = "a" * 32, "b" * 32, "1" * 32, "2" * 32
OTHER_SCOPE = Name.of_scope(f"{HOST}/other/app")
GRANT, DENIAL = Verdict(ALICE, Outcome.MEMBER, 1), Verdict(ALICE, Outcome.DENIED, 2)
SHOWN = Contains(LAYER, SOME_CREDENTIAL, 1, 1000, "host")
LIMIT = 20


class Gossip(set[str]):
    def advertise(self, keys: Iterable[str]) -> None:
        self.update(keys)

    def withdraw(self, keys: Iterable[str]) -> None:
        self.difference_update(keys)


Start = Callable[..., FactStore]


@pytest.fixture
def start(tmp_path: Path) -> Start:
    """Starts a store with what is on the disk."""

    def started(scopes: Collection[Name] = (), contents: Collection[str] = (), **options: object) -> FactStore:
        return FactStore(unopened_cache(tmp_path), lambda: (scopes, contents), limit=LIMIT, **options)

    return started


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return unopened_cache(tmp_path).layout.facts


@pytest.fixture
async def cache(tmp_path: Path) -> AsyncIterator[ChunkCache]:
    async with (
        Threads() as threads,
        ChunkCache(tmp_path, quota=1 << 20, chunk_size=4096, threads=threads).open() as cache,
    ):
        yield cache


@asynccontextmanager
async def tidying(store: FactStore) -> AsyncIterator[None]:
    """Run the store's background task within this block, and until it has nothing left to do."""
    task = asyncio.create_task(store.run())
    yield
    await asyncio.sleep(1)
    assert task.cancel()


@contextmanager
def full_disk() -> Iterator[None]:
    """Files can be created, but not written."""
    real_open = Path.open

    def opened(path: Path, mode: str = "r", *args: object, **options: object) -> object:
        if "r" in mode:
            return real_open(path, mode, *args, **options)
        path.touch()
        raise OSError(errno.ENOSPC, "No space left on device")

    with patch.object(Path, "open", opened):
        yield


def lines_in(folder: Path) -> int:
    return sum(len(path.read_bytes().split()) for path in folder.iterdir())


def made_up(count: int) -> list[Name]:
    return [Name.of_scope(f"{HOST}/made-up-{number}") for number in range(count)]


# Restarts and faults of the disk


def test_facts_of_all_earlier_processes_survive(start: Start) -> None:
    for fact in (DENIAL, GRANT, SHOWN):
        start().add(SCOPE, [fact])
    restarted = start()
    assert set(restarted.of(SCOPE)) == {GRANT, DENIAL, SHOWN}
    assert (list(restarted.denials), list(restarted.scopes_with(LAYER))) == ([(SCOPE, ALICE)], [SCOPE])
    assert not restarted.of(OTHER_SCOPE)


def test_known_fact_is_not_written_again(start: Start, folder: Path) -> None:
    store = start()
    assert [store.add(SCOPE, [DENIAL]) for _ in range(2)] == [[DENIAL], []]
    assert lines_in(folder) == 1


@pytest.mark.parametrize(
    "denial",
    [
        DENIAL,
        Verdict(PUBLIC, Outcome.REFUSED, 10**12, content=LAYER, wants_password=True),
        Verdict(ALICE, Outcome.MISSING, 10**12, "node", LAYER),
    ],
    ids=["denial", "longest anonymous refusal", "longest refusal"],
)
async def test_full_disk_still_records_a_denial(start: Start, denial: Verdict) -> None:
    start().add(SCOPE, [GRANT])
    with full_disk():
        start().add(SCOPE, [denial, SHOWN])
        async with tidying(store := start()):
            store.remove(SCOPE, [SHOWN])  # The attempt to tidy the files fails.
        assert set(start().of(SCOPE)) == {GRANT, denial}


async def test_revocation_survives_a_power_loss(start: Start, folder: Path) -> None:
    def sync(descriptor: int) -> None:
        if (path := Path(os.readlink(f"/proc/self/fd/{descriptor}"))).is_file():
            on_disk[path] = path.read_bytes()

    start().add(SCOPE, [GRANT])
    on_disk = {path: path.read_bytes() for path in folder.iterdir()}
    syncing = asyncio.create_task((store := start()).sync())
    with patch("os.fsync", sync):
        store.add(SCOPE, [DENIAL])
        await asyncio.sleep(1)
    assert syncing.cancel()

    for path in folder.iterdir():
        path.write_bytes(on_disk.get(path, b""))
    assert start().of(SCOPE).denies(ALICE)


def test_denial_ends_for_good_only_if_the_disk_takes_the_news(start: Start) -> None:
    store = start()
    store.add(SCOPE, [GRANT, DENIAL])
    with full_disk():
        store.add(SCOPE, [Verdict(ALICE, Outcome.MEMBER, 3)])
        assert [one.of(SCOPE).allows(ALICE) for one in (store, start())] == [True, False]
    store.add(OTHER_SCOPE, [SHOWN])
    assert start().of(SCOPE).allows(ALICE)


async def test_facts_that_a_full_disk_has_refused_are_saved_later(start: Start) -> None:
    syncing = asyncio.create_task((store := start()).sync())
    with full_disk():
        store.add(SCOPE, [GRANT])
        await asyncio.sleep(1)
    assert not start().of(SCOPE)
    await asyncio.sleep(2 * RETRY_SECONDS)
    assert start().of(SCOPE).allows(ALICE)
    assert syncing.cancel()


def test_damage_to_any_byte_of_a_denial_does_not_bring_back_the_grant(start: Start, folder: Path) -> None:
    start().add(SCOPE, [GRANT])
    start().add(OTHER_SCOPE, [Verdict(BOB, Outcome.MEMBER, 1)])
    earlier = set(folder.iterdir())
    start().add(SCOPE, [DENIAL])
    (path,) = set(folder.iterdir()) - earlier
    data = path.read_bytes()
    for place, byte in enumerate(data):
        path.write_bytes(data[:place] + bytes([byte ^ 1]) + data[place + 1 :])
        store = start()
        assert (store.of(SCOPE).allows(ALICE), store.of(OTHER_SCOPE).allows(BOB)) == (False, True), path.read_bytes()


async def test_damaged_line_costs_the_grants_only_once(start: Start, folder: Path) -> None:
    start().add(SCOPE, [GRANT])
    (path,) = folder.iterdir()
    path.write_bytes(path.read_bytes().replace(b"member", b"menber"))
    async with tidying(store := start()):
        assert not store.of(SCOPE)
    store.add(SCOPE, [GRANT])
    assert start().of(SCOPE).allows(ALICE)


def test_line_that_was_cut_short_costs_no_other(start: Start, folder: Path) -> None:
    store = start()
    store.add(SCOPE, [GRANT])
    (path,) = folder.iterdir()
    first = path.read_bytes()
    store.add(SCOPE, [SHOWN])
    both = path.read_bytes()
    for size in range(len(first), len(both) - 1):  # Without its line end, the line is still whole.
        path.write_bytes(both[:size])
        store.add(SCOPE, [later := Verdict(BOB, Outcome.MEMBER, size)])
        assert set(start().of(SCOPE)) == {GRANT, later}


def test_zeros_after_a_power_loss_cost_no_earlier_line(start: Start, folder: Path) -> None:
    start().add(SCOPE, [GRANT, DENIAL])
    (path,) = folder.iterdir()
    path.write_bytes(path.read_bytes() + bytes(300))
    assert set(start().of(SCOPE)) == {GRANT, DENIAL}


def test_denial_counts_after_the_clock_was_set_back(start: Start) -> None:
    store = start()
    with patch("time.time", return_value=time.time() + 3600):
        store.add(SCOPE, [Verdict(ALICE, Outcome.MEMBER, now_ms())])
    store.add(SCOPE, [Verdict(ALICE, Outcome.DENIED, now_ms())])
    assert [one.of(SCOPE).denies(ALICE) for one in (store, start())] == [True, True]


# Tidying


async def test_outdated_lines_are_deleted(start: Start, folder: Path) -> None:
    start().add(SCOPE, [SHOWN])
    async with tidying(store := start()):
        for date in range(1, 101):
            store.add(SCOPE, [Verdict(ALICE, Outcome.MEMBER, date)])
    assert (len(list(folder.iterdir())), lines_in(folder)) == (1, 2)
    assert set(start().of(SCOPE)) == {SHOWN, Verdict(ALICE, Outcome.MEMBER, 100)}


@pytest.mark.parametrize(("is_listed", "is_trimmed"), [(False, False), (True, True)])
async def test_facts_are_not_unused_before_containerd_has_listed_its_images(
    tmp_path: Path, is_listed: bool, is_trimmed: bool
) -> None:
    store = FactStore(unopened_cache(tmp_path), lambda: ((), ()) if is_listed else None, limit=LIMIT)
    async with tidying(store):
        store.add(SCOPE, [GRANT])
        for number in range(2 * LIMIT):
            store.add(Name.of_scope(f"{HOST}/newer/{number}"), [Verdict(BOB, Outcome.MEMBER, 2)])
    assert (not store.of(SCOPE)) is is_trimmed


async def test_denial_during_the_tidying_is_not_lost(start: Start) -> None:
    store = start()
    store.add(SCOPE, [GRANT, SHOWN])
    purging = asyncio.create_task(store.purge([LAYER]))
    await asyncio.sleep(0)
    store.add(SCOPE, [DENIAL])
    await purging
    assert set(start().of(SCOPE)) == {GRANT, DENIAL}


def test_limit_of_a_users_passwords_holds_after_a_restart(start: Start) -> None:
    store = start()
    for number in range(1, PASSWORDS_MAX + 3):
        store.add(SCOPE, [Verdict(f"password {number}", Outcome.MEMBER, number, "user")])
    for known in (store, start()):
        assert sorted(one.date for one in known.of(SCOPE)) == [*range(3, PASSWORDS_MAX + 3)]


async def test_least_recent_scopes_go_first_but_none_that_is_in_use(start: Start, folder: Path) -> None:
    async with tidying(store := start([SCOPE], [LAYER])):
        store.add(SCOPE, [GRANT, Contains(OTHER_LAYER, SOME_CREDENTIAL, 1)])
        store.add(OTHER_SCOPE, [GRANT, SHOWN])
        for date, scope in enumerate(scopes := made_up(5 * LIMIT), 10):
            store.add(scope, [Verdict(ALICE, Outcome.MEMBER, date)])
    restarted = start()
    assert [set(restarted.of(one)) for one in (SCOPE, OTHER_SCOPE)] == [{GRANT}, {GRANT, SHOWN}]
    assert [one for one in scopes if restarted.of(one)] == scopes[-LIMIT:]
    assert lines_in(folder) == LIMIT + 3


async def test_made_up_names_displace_neither_a_grant_nor_a_revocation(start: Start) -> None:
    async with tidying(store := start()):
        store.add(SCOPE, [GRANT, DENIAL])
        store.add(OTHER_SCOPE, [GRANT])
        for scope in made_up(5 * LIMIT):
            store.add(scope, [Verdict(PUBLIC, Outcome.DENIED, 10)])
    assert [set(store.of(one)) for one in (SCOPE, OTHER_SCOPE)] == [{GRANT, DENIAL}, {GRANT}]
    assert len(store.denials) == LIMIT + 1


@pytest.mark.parametrize("facts", [[GRANT], [GRANT, DENIAL]], ids=["grant", "revocation"])
async def test_made_up_digests_displace_neither_a_grant_nor_a_revocation(start: Start, facts: list[Fact]) -> None:
    async with tidying(store := start()):
        for scope in (SCOPE, OTHER_SCOPE):
            store.add(scope, facts)
        for number in range(5 * LIMIT):
            store.add(OTHER_SCOPE, [Verdict(PUBLIC, Outcome.MISSING, 10, content=f"{number:032}")])
    assert [set(store.of(one)) for one in (SCOPE, OTHER_SCOPE)] == [set(facts)] * 2


async def test_grants_displace_no_revocation(start: Start) -> None:
    async with tidying(store := start()):
        store.add(SCOPE, [GRANT, DENIAL])
        for scope in made_up(5 * LIMIT):
            store.add(scope, [Verdict(BOB, Outcome.MEMBER, 10)])
    assert start().of(SCOPE).denies(ALICE)


async def test_other_revocations_displace_no_rejected_password(start: Start) -> None:
    """The password's access to a kept repository is in use, and would count again."""
    async with tidying(store := start()):
        store.add(SCOPE, [replace(one, user=LOGIN_USER) for one in (GRANT, DENIAL)])
        for scope in made_up(5 * LIMIT):
            store.add(scope, [Verdict(BOB, Outcome.MEMBER, 10), Verdict(BOB, Outcome.DENIED, 11)])
    assert start().of(SCOPE).denies(ALICE)


async def test_facts_about_files_displace_none_about_images(start: Start) -> None:
    """Other nodes may have the image, so its facts count although this node has no byte of it."""
    async with tidying(store := start()):
        store.add(SCOPE, [GRANT, SHOWN])
        for number in range(5 * LIMIT):
            of_file = Verdict(PUBLIC, Outcome.ALLOWED, 10), Contains(f"{number:032}", PUBLIC, 10)
            store.add(Name.of_scope(f"https://files.test/{number}"), of_file)
    assert set(start().of(SCOPE)) == {GRANT, SHOWN}


async def test_purge_deletes_what_scopes_contain_but_never_a_denial(start: Start) -> None:
    store = start()
    others = {GRANT, DENIAL, Verdict(BOB, Outcome.REFUSED, 2, content=LAYER), Contains(OTHER_LAYER, PUBLIC, 1)}
    for scope in (SCOPE, OTHER_SCOPE):
        store.add(scope, [SHOWN, Contains(LAYER, PUBLIC, 1), *others])
    await store.purge([LAYER])
    for known in (store, start()):
        assert [set(known.of(one)) for one in (SCOPE, OTHER_SCOPE)] == [others, others]
        assert not known.scopes_with(LAYER)


# What other nodes learn


async def test_allowed_principals_and_claimed_digests_are_advertised(start: Start) -> None:
    store = start(listener=(gossip := Gossip()))
    store.add(SCOPE, [GRANT, SHOWN, Verdict(THIS_NODE, Outcome.MEMBER, 1), Verdict(BOB, Outcome.DENIED, 1)])
    store.add(SCOPE, [Contains("version of a file", ALICE, 1)])
    start(listener=(after_restart := Gossip()))
    assert gossip == after_restart == {key for one in (ALICE, LAYER, SOME_CREDENTIAL) for key in keys_of(SCOPE, one)}
    store.add(SCOPE, [DENIAL])
    await store.purge([LAYER])
    assert not gossip


def test_revision_grows_only_if_access_changes(start: Start) -> None:
    store = start()

    def grows(fact: Fact) -> bool:
        before = store.revision
        store.add(SCOPE, [fact])
        return store.revision > before

    changes = GRANT, SHOWN, Verdict(ALICE, Outcome.MEMBER, 2), Verdict(ALICE, Outcome.DENIED, 3)
    assert list(map(grows, changes)) == [True, False, False, True]


def cached(cache: ChunkCache, data: bytes, **more: str) -> ContentKey:
    key = ContentKey.of_digest(Digest.of(data))
    store_content(cache, Meta(key, len(data), 4096, Digest.of(data), source=HOST, **more), data)
    return key


def local_facts(cache: ChunkCache, images: Callable[[], dict] = dict) -> LocalFacts:
    return LocalFacts(cache, images, Listed(), Repositories({}), is_listed=lambda _host: True)


async def test_flood_does_not_displace_the_facts_about_held_content(cache: ChunkCache) -> None:
    in_containerd = Digest.of(b"in containerd")
    held = [
        Contains(content_id(one), PUBLIC, 1) for one in (cached(cache, b"data"), ContentKey.of_digest(in_containerd))
    ]
    with patch("app.access.records.store.table_blocks", return_value=5):
        store = local_facts(cache, lambda: {SCOPE: [held_image(in_containerd)]}).store
    async with tidying(store):
        store.add(SCOPE, [GRANT])
        store.add(OTHER_SCOPE, held)
        for scope in (scopes := made_up(100)):
            store.add(scope, [Verdict(BOB, Outcome.MEMBER, 10)])
    assert [set(store.of(one)) for one in (SCOPE, OTHER_SCOPE)] == [{GRANT}, set(held)]
    assert not all(map(store.of, scopes))


async def test_copy_is_vouched_for_only_at_its_own_host(cache: ChunkCache) -> None:
    blob, response = cached(cache, b"blob"), cached(cache, b"said", media_type=RESPONSE_TYPE)
    asked = [(blob, HOST), (blob, "REG.test:443"), (blob, "other.test"), (response, HOST)]
    reports = [local_facts(cache).report(Question(SCOPE, key, host)) for key, host in asked]
    assert [one.is_vouched for one in reports] == [True, True, False, False]


async def test_copy_is_vouched_for_at_all_hosts_while_its_own_host_shows_it_to_everybody(cache: ChunkCache) -> None:
    local, key = local_facts(cache), cached(cache, b"blob")

    def is_vouched_after(scope: Name, host: str, verdict: Verdict) -> bool:
        local.store.add(scope, [verdict, Contains(content_id(key), PUBLIC, 1, host=local.host_id(host))])
        return local.report(Question(OTHER_SCOPE, key, "other.test")).is_vouched

    assert not is_vouched_after(OTHER_SCOPE, "other.test", Verdict(PUBLIC, Outcome.ALLOWED, now_ms()))
    assert not is_vouched_after(SCOPE, HOST, Verdict(PUBLIC, Outcome.ALLOWED, now_ms() - PUBLIC_MS))
    assert is_vouched_after(SCOPE, HOST, Verdict(PUBLIC, Outcome.ALLOWED, now_ms()))
    assert not is_vouched_after(SCOPE, HOST, Verdict(PUBLIC, Outcome.DENIED, now_ms()))
