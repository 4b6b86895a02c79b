"""`kill -9` during downloads: the node never serves incomplete chunks, and serves complete ones without upstream."""

import random
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from app.cache.layout import PRESENT, Layout, Meta, read_records, read_whole
from app.content.byte_range import ByteRange, chunk_range
from tests.support.blob_store import BlobStore
from tests.support.made import content, write
from tests.support.nodes import Node, running_alone
from tests.support.seeds import SEED, sized
from tests.support.wire import Reply

pytestmark = [pytest.mark.search, pytest.mark.system]

INTERRUPTED_MIN = sized(8, soak=100)
"""Minimum number of interrupted downloads that leave some of their chunks."""

KILLS_MIN = sized(2, soak=200)
KILLS_MAX = sized(50, soak=200)

PARALLEL_FILES = 10
"""Number of parallel downloads per kill."""

FILE_BYTES = (6 << 20) + 12_345
CHUNK_BYTES = 256 << 10
FIRST_DELAY_SECONDS_MAX = 0.5
"""Maximum delay of the first kill. Later delays adapt to the number of downloads that were complete or had not
started."""
LOST_CHUNK_EVERY = 5
"""Once in this number of rounds, request a lost chunk while upstream is down. Rarely, because the node retries for ten
seconds."""


@pytest.fixture(scope="module")
def node(new_folder: Callable[[], Path]) -> Iterator[Node]:
    with running_alone(new_folder(), "--chunk-size", "256KiB", "--no-prefetch", "--cache-size", "1GiB") as node:
        yield node


def read_and_discard(node: Node, target: str) -> None:
    """Download until the node is killed."""
    try:
        node.ask(target)
    except OSError, EOFError:
        return


def read_range(node: Node, blob_store: BlobStore, name: str, span: ByteRange) -> Reply:
    """Request a range of a file."""
    return node.ask(f"/blobs/{blob_store.url}/{name}", headers={"Range": f"bytes={span.start}-{span.stop - 1}"})


def stored_chunks(cache: Path) -> dict[int, set[int]]:
    """The complete chunks according to the cache's files, by the size of the file, which is unique in this test."""
    found: dict[int, set[int]] = {}
    for folder in Layout(cache).contents():
        if not (folder / "meta.json").exists():  # The node was killed before it wrote the metadata.
            continue
        meta = Meta.from_json(read_whole(folder / "meta.json"))
        records = read_records(folder / "chunks", meta.chunks)
        found[meta.size] = {index for index, state, _ in records if state == PRESENT}
    return found


def read_stored(node: Node, blob_store: BlobStore, name: str, size: int, present: Iterable[int]) -> list[ByteRange]:
    """Read and compare these chunks of a file. Returns the ranges of all others."""
    data, missing = content(name, size), set(range(-(-size // CHUNK_BYTES)))
    for index in present:
        span = chunk_range(index, size, CHUNK_BYTES)
        reply = read_range(node, blob_store, name, span)
        assert reply.status == 206, f"chunk {index} of {name} was complete: {reply.body[:300]!r}"
        assert reply.body == data[span.start : span.stop]
        missing.discard(index)
    return [chunk_range(index, size, CHUNK_BYTES) for index in sorted(missing)]


@pytest.mark.timeout(2400)
def test_only_complete_chunks_are_served(node: Node, blob_store: BlobStore) -> None:
    rng = random.Random(SEED)
    cache = node.program.log.parent / node.name
    interrupted = served = kills = 0
    delay_max = FIRST_DELAY_SECONDS_MAX
    while interrupted < INTERRUPTED_MIN or kills < KILLS_MIN:
        kills += 1
        assert kills <= KILLS_MAX, (
            f"only {interrupted} downloads were interrupted: the kills came too early or too late"
        )
        # Each file has a different size, which identifies its cache entry.
        files = {f"{kills}-{number}": FILE_BYTES + kills * PARALLEL_FILES + number for number in range(PARALLEL_FILES)}
        for name, size in files.items():
            write(blob_store.files / name, name, size)
        clients = [
            threading.Thread(target=read_and_discard, args=(node, f"/blobs/{blob_store.url}/{name}")) for name in files
        ]
        for client in clients:
            client.start()
        time.sleep(rng.uniform(0.0, delay_max))
        node.program.end(signal.SIGKILL)
        for client in clients:
            client.join()
        stored = stored_chunks(cache)
        with blob_store.program.stopped():
            node.program.start_again()
            # In parallel, because the node checks for each file first whether upstream is back.
            with ThreadPoolExecutor(PARALLEL_FILES) as readers:
                present = [stored.get(size, set()) for size in files.values()]
                lists = list(readers.map(partial(read_stored, node, blob_store), files, files.values(), present))
            lost = [(name, span) for name, missing in zip(files, lists, strict=True) for span in missing]
            served += sum(map(len, present))
            interrupted += sum(bool(chunks) and bool(missing) for chunks, missing in zip(present, lists, strict=True))
            complete, not_started = sum(not missing for missing in lists), sum(not chunks for chunks in present)
            delay_max *= 1.2 if not_started > complete else 0.8 if complete > not_started else 1
            if lost and kills % LOST_CHUNK_EVERY == 1:
                name, span = rng.choice(lost)
                reply = read_range(node, blob_store, name, span)
                assert reply.status in (502, 503), f"{span} of {name} was never complete"
        for name, _ in rng.sample(lost, min(2, len(lost))):
            reply = node.ask(f"/blobs/{blob_store.url}/{name}")
            assert reply.correct
            assert reply.body == content(name, files[name]), (
                f"{name} has wrong data after its missing chunks were downloaded"
            )
        for name in files:
            (blob_store.files / name).unlink()
    print(
        f"{kills} kills; {interrupted} of {kills * PARALLEL_FILES} downloads interrupted; {served} chunks served again"
    )
    assert served
