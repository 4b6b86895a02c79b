"""Parts of the store: bursts of events, checksums, differences between inventories."""

import asyncio
from dataclasses import replace

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from app.cache import advertised
from app.cache.hashing import checksum_of
from app.containerd.store.content_store import ChunkChecksums, Coalescer
from app.containerd.store.inventory import Inventory, SharedBlob, difference
from app.content.digest import Digest
from app.content.names import Name, Resolution


async def test_events_are_combined() -> None:
    coalescer = Coalescer(quiet_seconds=0.02, max_seconds=60.0)
    for _ in range(100):
        coalescer.notify()
    assert await coalescer.wait_for_burst(timeout_seconds=60.0)
    assert not await coalescer.wait_for_burst(timeout_seconds=0.0)


async def test_endless_burst_is_reported_after_maximum() -> None:
    coalescer = Coalescer(quiet_seconds=60.0, max_seconds=0.05)

    async def trickle() -> None:
        while True:
            coalescer.notify()
            await asyncio.sleep(0)

    async with asyncio.TaskGroup() as tasks:
        trickling = tasks.create_task(trickle())
        assert await coalescer.wait_for_burst(timeout_seconds=60.0)
        trickling.cancel()


@pytest.mark.parametrize("seconds", [0.0, -1.0])
async def test_no_burst_without_events(seconds: float) -> None:
    assert not await Coalescer(quiet_seconds=0.0, max_seconds=0.0).wait_for_burst(timeout_seconds=seconds)


@given(st.binary(max_size=200), st.lists(st.integers(1, 50), min_size=1), st.integers(1, 64))
def test_checksums_of_any_split(data: bytes, steps: list[int], chunk_size: int) -> None:
    checksums = ChunkChecksums(Digest.of(data), chunk_size)
    done = turn = 0
    while done < len(data):
        step = steps[turn % len(steps)]
        checksums.update(data[done : done + step])
        done, turn = done + step, turn + 1
    want = [checksum_of(data[i : i + chunk_size]) for i in range(0, len(data), chunk_size)]
    assert checksums.finish() == tuple(want)


@given(st.binary(min_size=1, max_size=200), st.data())
def test_flipped_bit_is_found(data: bytes, data_object: st.DataObject) -> None:
    corrupt = bytearray(data)
    corrupt[data_object.draw(st.integers(0, len(data) - 1))] ^= 1
    checksums = ChunkChecksums(Digest.of(data), 16)
    checksums.update(bytes(corrupt))
    assert checksums.finish() is None


DIGESTS = [Digest.of(bytes([number])) for number in range(5)]
BLOBS = st.builds(SharedBlob, st.sampled_from(DIGESTS), st.integers(0, 2), st.sampled_from(["a", "b"]))


def inventory_of(blobs: list[SharedBlob], tags: dict[str, Digest]) -> Inventory:
    by_digest = {blob.digest: blob for blob in blobs}
    return Inventory(by_digest, {tag: digest for tag, digest in tags.items() if digest in by_digest})


TAGS = st.dictionaries(st.sampled_from([f"r.test/app:{tag}" for tag in "xyz"]), st.sampled_from(DIGESTS))
INVENTORIES = st.builds(inventory_of, st.lists(BLOBS), TAGS)


@given(INVENTORIES, INVENTORIES)
@example(Inventory(), Inventory())
@example(*[Inventory({DIGESTS[0]: SharedBlob(DIGESTS[0], 1, "a")}, {})] * 2)
def test_difference_of_inventories(before: Inventory, after: Inventory) -> None:
    change = difference(before, after)
    blobs = {digest: blob for digest, blob in before.blobs.items() if digest not in change.removed}
    blobs |= {blob.digest: blob for blob in change.added}
    tags = {tag: digest for tag, digest in before.tags.items() if tag not in change.tags_removed}
    tags |= change.tags_added
    assert (blobs, tags) == (after.blobs, after.tags)
    assert bool(change) is (before != after)


def test_advertised_keys() -> None:
    """A pulled tag is replaced by an import. Neither has the name under which the registry's response is stored."""
    tag, name = "ghcr.io/org/app:v1", Name.of_tag("ghcr.io", "org/app", "v1")
    pulled, imported = (inventory_of([SharedBlob(digest, 7, "type")], {tag: digest}) for digest in DIGESTS[:2])
    imported = replace(imported, not_pulled=frozenset({tag}))
    change = difference(pulled, imported)
    assert change.added_keys() == [str(DIGESTS[1]), advertised.name(Name.of_imported(name).identity)]
    assert change.removed_keys() == [str(DIGESTS[0]), advertised.name(Name.of_pulled(name).identity)]
    assert pulled.resolutions() == {Name.of_pulled(name): Resolution(7, DIGESTS[0], "type")}
    assert imported.resolutions() == {Name.of_imported(name): Resolution(7, DIGESTS[1], "type")}
