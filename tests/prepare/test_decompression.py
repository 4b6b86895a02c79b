"""What goes into containerd's pipe, however the blob is cut into pieces."""

import gzip

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.prepare.decompression import OUTPUT_BYTES, for_pipe
from app.prepare.layers import Unsuitable
from tests.prepare.generated_images import PLAIN
from tests.support.oci import LAYER

ARCHIVE = b"an archive" * 100
GZIP = gzip.compress(ARCHIVE)
ZSTD, SKIPPABLE = b"\x28\xb5\x2f\xfd and so on", b"\x5e\x2a\x4d\x18 and so on"


def piped(blob: bytes, piece_bytes: int, media_type: str = LAYER, *, decompresses: bool = True) -> bytes:
    pieces = (blob[start : start + piece_bytes] for start in range(0, len(blob), piece_bytes))
    return b"".join(for_pipe(pieces, media_type, decompresses=decompresses))


@given(st.lists(st.text().map(str.encode), min_size=1), st.integers(1, 200))
def test_all_members_are_decompressed(members: list[bytes], piece_bytes: int) -> None:
    assert piped(b"".join(map(gzip.compress, members)), piece_bytes) == b"".join(members)


@pytest.mark.parametrize("piece_bytes", [1, 1000])
def test_all_else_is_passed_on(piece_bytes: int) -> None:
    assert piped(GZIP, piece_bytes, decompresses=False) == GZIP
    assert piped(ZSTD, piece_bytes) == ZSTD
    assert piped(ARCHIVE, piece_bytes) == piped(ARCHIVE, piece_bytes, PLAIN) == ARCHIVE


@pytest.mark.parametrize("piece_bytes", [1, 7, 1000])
@pytest.mark.parametrize(
    ("blob", "media_type"),
    [
        *((GZIP + bytes(count), LAYER) for count in (1, 3, 20)),
        *((GZIP[:-count], LAYER) for count in (1, 8, 20)),
        (GZIP[:-8] + bytes(4) + GZIP[-4:], LAYER),
        *((gzip.compress(inner), LAYER) for inner in (GZIP, ZSTD, SKIPPABLE)),
        (GZIP, PLAIN),
    ],
    ids=len,
)
def test_what_containerd_may_read_otherwise_is_refused(blob: bytes, media_type: str, piece_bytes: int) -> None:
    with pytest.raises(Unsuitable):
        piped(blob, piece_bytes, media_type)


def test_a_bomb_is_decompressed_in_small_steps() -> None:
    bomb = gzip.compress(bytes(8 * OUTPUT_BYTES), 1)
    sizes = list(map(len, for_pipe(iter([bomb]), LAYER, decompresses=True)))
    assert (sum(sizes), max(sizes)) == (8 * OUTPUT_BYTES, OUTPUT_BYTES)
