"""Decides in which form a layer goes into containerd's pipe, and decompresses gzip. It does no I/O.

containerd detects the compression of whatever the pipe has. The functions here make sure that it then extracts the same
archive as it would from the blob, or raise `Unsuitable`.
"""

from collections.abc import Iterator
from itertools import chain

from isal import igzip_lib

from app.prepare.layers import Unsuitable

OUTPUT_BYTES = 256 << 10
"""The most that one step decompresses, however well the layer compresses. Larger buffers cost page faults."""

_PLAIN_TYPE = "application/vnd.oci.image.layer.v1.tar"
"""The only type of layer that containerd extracts without looking for compression."""

# containerd's `DetectCompression`. zstd may begin with one of 16 kinds of skippable frames.
_GZIP = b"\x1f\x8b\x08"
_COMPRESSED = (_GZIP, b"\x28\xb5\x2f\xfd", *(bytes([0x50 + kind, 0x2A, 0x4D, 0x18]) for kind in range(16)))
_MAGIC_BYTES = 4


def for_pipe(blob: Iterator[bytes], media_type: str, *, decompresses: bool) -> Iterator[bytes]:
    """Yield what containerd must read to extract the layer `blob`. If `decompresses`, gzip is decompressed here.

    ISA-L decompresses several times as fast as containerd, and on another core.
    """
    head, blob = _peek(blob)
    if media_type != _PLAIN_TYPE:
        if not (decompresses and head.startswith(_GZIP)):
            yield from blob
            return
        head, blob = _peek(_gunzip(blob))
    if head.startswith(_COMPRESSED):
        raise Unsuitable("a layer's archive looks compressed")
    yield from blob


def _peek(pieces: Iterator[bytes]) -> tuple[bytes, Iterator[bytes]]:
    """Return at least the first `_MAGIC_BYTES`, if there are so many, and an iterator over all bytes."""
    head = b""
    while len(head) < _MAGIC_BYTES and (piece := next(pieces, None)) is not None:
        head += piece
    return head, chain([head], pieces)


def _gunzip(pieces: Iterator[bytes]) -> Iterator[bytes]:
    """Decompress one or more gzip members.

    Bytes after the last member raise Unsuitable, because containerd accepts them only with some decompressors.
    """
    member = None
    for piece in pieces:
        unread = piece
        while unread or (member is not None and not member.needs_input):
            member = member or igzip_lib.IgzipDecompressor(igzip_lib.DECOMP_GZIP)
            try:
                yield member.decompress(unread, OUTPUT_BYTES)
            except igzip_lib.IsalError as error:  # type: ignore[misc]  # The library's stub is wrong.
                raise Unsuitable(f"a layer is not valid gzip: {error}") from error
            unread, member = (member.unused_data, None) if member.eof else (b"", member)
    if member is not None:
        raise Unsuitable("a layer ends within a gzip member")
