"""Whatever the sources do, a client gets correct bytes or an aborted response, and no file or task remains."""

import asyncio
import contextlib
import logging
import random
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest
from hypothesis import HealthCheck, event, given, settings
from hypothesis import strategies as st

from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.source import Candidate, Content, Demand, Source, SourceKind
from app.errors import ContentChanged, FetchDeferred, PeerdError
from tests.content.core import (
    CHUNK,
    Behaviour,
    FakeSource,
    InRuns,
    RunningCore,
    Sources,
    good,
    ignores_ranges,
    no_file_left_open,
    pattern,
    read,
    running_core,
)
from tests.content.faults import PEER_FAULTS, UPSTREAM_FAULTS, changed, consistent_liar
from tests.support.seeds import sized

pytestmark = pytest.mark.search

SIZE_MAX = 40 * CHUNK
EXAMPLES = sized(15, soak=200)


@pytest.fixture(scope="module")
def executor() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(32) as executor:
        yield executor


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """End passes through a file soon after the last request for a chunk."""
    monkeypatch.setattr("app.download.fetch.IDLE_SECONDS", 0.1)
    monkeypatch.setattr("app.download.fetch.CHECK_SECONDS", 0.05)


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    """Disable logging: pytest keeps log records, whose tracebacks would keep files open."""
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


@dataclass(frozen=True)
class Client:
    """Reads from `first` to `last` (in 1/10,000 of the size), and disconnects after `leaves_after` slices, if set.

    Before that, it tests `checks` times whether all bytes are cached. `within_chunk`: it stops at the end of the first
    chunk.
    """

    first: int
    last: int
    leaves_after: int | None
    slowly: bool
    checks: int
    within_chunk: bool

    def wanted(self, size: int) -> ByteRange:
        start = min(self.first, self.last) * (size - 1) // 10_000
        stop = max(start + 1, max(self.first, self.last) * size // 10_000)
        return ByteRange(start, min(stop, (start // CHUNK + 1) * CHUNK) if self.within_chunk else stop)


clients = st.builds(
    Client,
    first=st.just(0) | st.integers(0, 10_000),
    last=st.just(10_000) | st.integers(0, 10_000),
    leaves_after=st.none() | st.integers(0, 3),
    slowly=st.booleans(),
    checks=st.sampled_from((0, 1, 30)),
    within_chunk=st.booleans(),
)


def behaviours(faults: tuple[object, ...]) -> st.SearchStrategy[list[Behaviour]]:
    one = st.builds(
        Behaviour, st.sampled_from(faults), right=st.sampled_from((0, 1, 299, 300, 700, CHUNK, 3000, 1 << 20))
    )
    return st.lists(one, max_size=3)


class Busy(Sources):
    """Sources that refuse half of the requests for chunks that no client waits for."""

    def __init__(self, sources: list[Source], rng: random.Random) -> None:
        super().__init__(sources)
        self._rng = rng

    def candidates(self, content: Content, chunk: int, demand: Demand) -> Iterator[Candidate]:
        if not demand.awaited and self._rng.random() < 0.5:
            raise FetchDeferred("busy")
        yield from super().candidates(content, chunk, demand)


async def run_client(core: RunningCore, content: Content, entry, client: Client, data: bytes) -> str:
    wanted = client.wanted(len(data))
    for _ in range(client.checks):
        held = None
        if core.reader.is_current(entry):
            held = core.reader.pin_slice(content, entry, wanted.start, wanted.stop)
        if held is not None:
            await asyncio.sleep(0.002 if client.slowly else 0)
            assert held.read() == data[wanted.start : wanted.stop]
            core.reader.release(entry, held)
            return "cached"
        await asyncio.sleep(0.001)
    with core.reader.reading(content, entry) as reading:
        if client.leaves_after is None:
            try:
                got = await read(reading, wanted, slowly=client.slowly)
            except ContentChanged:
                return "changed"
            except PeerdError as error:
                return f"aborted: {error!r}"
            assert got == data[wanted.start : wanted.stop]
            return "right"
        slices = reading.slices(wanted)
        try:
            for _ in range(client.leaves_after):
                await anext(slices)
        except StopAsyncIteration, PeerdError:
            pass
        finally:
            await slices.aclose()
        return "left"


@given(
    size=st.integers(1, SIZE_MAX),
    quota=st.sampled_from((2, 5, 100, 1000)),
    peers=behaviours(PEER_FAULTS),
    upstreams=behaviours(UPSTREAM_FAULTS),
    good_index=st.none() | st.integers(0, 3),
    last_resort=st.sampled_from((good, ignores_ranges)),
    readers=st.lists(clients, min_size=1, max_size=6),
    digest=st.booleans(),
    prefetch=st.booleans(),
    in_runs=st.booleans(),
    seed=st.integers(0, 1000),
)
@settings(max_examples=EXAMPLES, deadline=None, suppress_health_check=list(HealthCheck))
def test_clients_get_correct_bytes_or_an_aborted_response(
    executor, size, quota, peers, upstreams, good_index, last_resort, readers, digest, prefetch, in_runs, seed
) -> None:
    data = pattern(size, seed)
    if good_index is not None:
        upstreams = [*upstreams[:good_index], Behaviour(last_resort), *upstreams[good_index:]]
    sources = [
        FakeSource(data, peers, kind=SourceKind.PEER, executor=executor),
        FakeSource(data, upstreams, executor=executor),
    ]
    expected_digest = Digest.of(data) if digest else None

    async def scenario(root: Path) -> list[str]:
        selector = Busy([InRuns(source) if in_runs else source for source in sources], random.Random(seed))
        async with running_core(root, selector, quota=quota * CHUNK, prefetch=prefetch) as core:
            content, entry = core.content(data, digest=expected_digest)
            outcomes = await asyncio.gather(*(run_client(core, content, entry, client, data) for client in readers))
            await core.assert_nothing_is_left_behind()
            return outcomes

    with tempfile.TemporaryDirectory() as root, no_file_left_open():
        outcomes = asyncio.run(scenario(Path(root)))
    for outcome in outcomes:
        event(outcome.partition(":")[0])
    if good_index is not None and not any(one.then is changed for one in upstreams):
        # However the other sources fail, the good one is used in the end.
        assert not [outcome for outcome in outcomes if outcome.startswith("aborted")]


@given(
    size=st.integers(1, SIZE_MAX),
    quota=st.sampled_from((2, 5, 1000)),
    liars=st.lists(st.sampled_from([Behaviour(consistent_liar), *map(Behaviour, PEER_FAULTS)]), min_size=1, max_size=3),
    upstreams=behaviours(UPSTREAM_FAULTS),
    readers=st.lists(clients, min_size=1, max_size=4),
    seed=st.integers(0, 1000),
)
@settings(max_examples=EXAMPLES, deadline=None, suppress_health_check=list(HealthCheck))
def test_blob_with_a_wrong_digest_is_never_sent_completely(
    executor, size, quota, liars, upstreams, readers, seed
) -> None:
    data = pattern(size, seed)
    peers = FakeSource(data, liars, kind=SourceKind.PEER, executor=executor)
    upstream = FakeSource(data, [*upstreams, Behaviour(good)], executor=executor)

    async def whole(core: RunningCore, content: Content, entry) -> bytes | None:
        with core.reader.reading(content, entry) as reading:
            try:
                return await read(reading)
            except PeerdError:
                return None

    async def ignoring_outcome(core: RunningCore, content: Content, entry, client: Client) -> None:
        with core.reader.reading(content, entry) as reading, contextlib.suppress(PeerdError):
            await read(reading, client.wanted(size), slowly=client.slowly)

    async def scenario(root: Path) -> None:
        async with running_core(root, [InRuns(peers), InRuns(upstream)], quota=quota * CHUNK) as core:
            content, entry = core.content(data, digest=Digest.of(data))
            others = (ignoring_outcome(core, content, entry, client) for client in readers)
            first, second, *_ = await asyncio.gather(whole(core, content, entry), whole(core, content, entry), *others)
            assert first in (None, data)
            assert second in (None, data)
            await core.settled()
            # Retry until the blob is complete and correct; after each failure, peers are not used for a while.
            upstream.behaviours = [Behaviour(good)]
            for _ in range(3):
                again = core.cache.get(content.key) or core.cache.get(type(content.key).of_digest(content.digest))
                entry = again or core.content(data, digest=content.digest)[1]
                got = await whole(core, content, entry)
                assert got in (None, data)
                if got is not None:
                    break
            assert got == data
            await core.assert_nothing_is_left_behind()

    with tempfile.TemporaryDirectory() as root:
        asyncio.run(scenario(Path(root)))
