"""Several clients read random ranges of a large file in a real blob store, through three nodes."""

import random
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import count

import pytest

from tests.support import made
from tests.support.blob_store import BlobStore
from tests.support.nodes import Node
from tests.support.seeds import sized
from tests.support.wire import Reply, Wire, byteranges

pytestmark = pytest.mark.system

MIB = 1 << 20
CLIENTS = 8
LARGEST = sized(3, soak=8) * MIB

Signature = Callable[[int], str]


@dataclass(frozen=True)
class Ask:
    """A request of a client. `ranges` has the first and last byte of each range, in ascending order."""

    ranges: list[tuple[int, int]]
    query: str


def unsigned(_number: int) -> str:
    return ""


def azure_sas(number: int) -> str:
    """The query of a signed URL. Azure's clients create a new signature for each request."""
    signature = random.Random(number).randbytes(32).hex()
    return (
        f"?sv=2022-11-02&st=2026-01-01T00%3A00%3A00Z&se=2099-01-02T00%3A{number // 60 % 60:02}%3A{number % 60:02}Z"
        f"&sr=b&sp=r&sig={signature}%3D"
    )


def s3_presigned(number: int) -> str:
    signature = random.Random(number).randbytes(32).hex()
    return (
        "?X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential=key%2F20260101%2Feu%2Fs3%2Faws4_request"
        f"&X-Amz-Date=20990101T{number:06}Z&X-Amz-Expires=900&X-Amz-SignedHeaders=host&X-Amz-Signature={signature}"
    )


def asks(chance: random.Random, signature: Signature, file_size: int) -> Iterator[Ask]:
    """Yield random requests.

    Sizes from one byte to `LARGEST` are distributed logarithmically. Every eighth request has two to four ranges.
    """
    quarter = file_size // 4
    for number in count():
        ranges = []
        for place in range(chance.randint(2, 4) if number % 8 == 0 else 1):
            size = min(LARGEST, int(2 ** chance.uniform(0, 24)))
            # Each range is in a different quarter of the file, because nodes may answer overlapping ranges with the
            # complete file.
            low, high = (place * quarter, (place + 1) * quarter) if number % 8 == 0 else (0, file_size)
            first = chance.randrange(low, high - size + 1)
            ranges.append((first, first + size - 1))
        yield Ask(ranges, signature(number))


def wrong(ask: Ask, reply: Reply, data: bytes) -> str | None:
    """Describe what is wrong with a response. Returns None if it is correct."""
    if not (reply.status == 206 and reply.correct):
        return f"{ask}: {reply.status}, {len(reply.body)} bytes, ended {reply.end.value}"
    parts = [(reply.headers["content-range"], reply.body)] if len(ask.ranges) == 1 else byteranges(reply)
    if [said for said, _ in parts] != [f"bytes {first}-{last}/{len(data)}" for first, last in ask.ranges]:
        return f"{ask}: wrong ranges: {[said for said, _ in parts]}"
    if any(body != data[first : last + 1] for (first, last), (_, body) in zip(ask.ranges, parts, strict=True)):
        return f"{ask}: wrong bytes"
    return None


@pytest.mark.parametrize(
    ("signature", "size", "requests"),
    sized(
        [(unsigned, 24 * MIB, 120), (azure_sas, 12 * MIB, 40), (s3_presigned, 12 * MIB, 40)],
        soak=[(unsigned, 48 * MIB, 300), (azure_sas, 32 * MIB, 100), (s3_presigned, 32 * MIB, 100)],
    ),
)
@pytest.mark.smoke
def test_random_ranges_are_correct_and_downloaded_once_per_node(
    nodes: list[Node],
    blob_store: BlobStore,
    signature: Signature,
    size: int,
    requests: int,
    record_property: Callable[[str, object], None],
) -> None:
    path, data = f"/{signature.__name__}.bin", made.content(signature.__name__, size)
    (blob_store.files / path[1:]).write_bytes(data)
    chance = random.Random(signature.__name__)
    source = asks(chance, signature, size)
    todo = [next(source) for _ in range(requests)]

    def client(number: int) -> list[str]:
        node = nodes[number % len(nodes)]
        with node.connect() as wire:
            return [fault for ask in todo[number::CLIENTS] if (fault := one(wire, ask))]

    def one(wire: Wire, ask: Ask) -> str | None:
        header = ",".join(f"{first}-{last}" for first, last in ask.ranges)
        target = f"/blobs/{blob_store.url}{path}{ask.query}"
        return wrong(ask, wire.ask(target, headers={"Range": f"bytes={header}"}), data)

    with ThreadPoolExecutor(CLIENTS) as pool:
        faults = [fault for found in pool.map(client, range(CLIENTS)) for fault in found]

    assert not faults, f"{len(faults)} of {requests}; the first: {faults[0]}"
    from_upstream = blob_store.sent_of(path)
    record_property("copies from upstream", from_upstream / size)
    assert from_upstream <= len(nodes) * size * 1.02
