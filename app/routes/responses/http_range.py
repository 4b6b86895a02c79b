"""Parses `Range` headers, and frames several ranges in one response (RFC 9110, section 14).

The last position of an HTTP range is inclusive, the `stop` of a `ByteRange` is not. This module converts between them.

    ranges-specifier = range-unit "=" range-set
    range-set        = 1#range-spec
    range-spec       = int-range / suffix-range / other-range
    int-range        = first-pos "-" [ last-pos ]
    suffix-range     = "-" suffix-length

A header that cannot be parsed is ignored, as section 14.2 allows. The ranges `-0` and `FIRST-LAST` with LAST < FIRST
are not ignored, but get a 416. Otherwise a client that miscalculated its range would receive the whole file, which may
be a disk image.

Empty content has no bytes that a range could select. It is sent whole, with status 200, as nginx and Go do, because
download programs and proxies that send `Range` with each request take a 416 for an error.
"""

import itertools
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from app.content.byte_range import ByteRange, ContentRange
from app.errors import BadRequest, RangeNotSatisfiable

RANGES_MAX = 1024
"""The maximum number of ranges in one request.

Podman and CRI-O request up to this many ranges when they pull only parts of a zstd:chunked layer. A limit is needed
because many small ranges can be an attack (section 14.2).
"""

_SPEC = re.compile(r"(\d*)-(\d*)", re.ASCII)
_FAR = 10**18
"""A position beyond the end of any content. It replaces positions with more than 18 digits."""


@dataclass(frozen=True, slots=True)
class RequestedRange:
    """One range in a `Range` header, before the size of the content is known.

    `first` and `last` are inclusive byte positions. If `last` is None, the range extends to the end. If `first` is
    None, `last` is a length instead: the range is that many bytes at the end of the content.
    """

    first: int | None
    last: int | None

    def resolve(self, size: int) -> ByteRange | None:
        """Return the bytes of this range that exist in content of `size` bytes, or None if there are none."""
        if self.first is None:
            count = min(self.last or 0, size)
            return ByteRange(size - count, size) if count else None
        stop = size if self.last is None else min(self.last + 1, size)
        return ByteRange(self.first, stop) if self.first < stop else None


def parse_range(header: str | None) -> tuple[RequestedRange, ...] | None:
    """Return the ranges that a `Range` header requests, or None if there is no header or it must be ignored.

    Raises BadRequest for more than RANGES_MAX ranges. Podman, CRI-O and stargz-snapshotter then retry with fewer.
    """
    if header is None:
        return None
    unit, equals, specs = header.partition("=")
    if not equals or unit.strip().lower() != "bytes":
        return None
    requested: list[RequestedRange] = []
    for spec in specs.split(","):
        text = spec.strip(" \t")
        if not text:
            continue  # An empty list element is allowed (section 5.6.1.2).
        match = _SPEC.fullmatch(text)
        if match is None or match[0] == "-":
            return None
        if len(requested) == RANGES_MAX:
            raise BadRequest(f"a request may have at most {RANGES_MAX} ranges", code="SIZE_INVALID")
        requested.append(RequestedRange(_position(match[1]), _position(match[2])))
    return tuple(requested) or None


def as_one(requested: Sequence[RequestedRange]) -> str | None:
    """Return a `Range` header with a single range that covers all `requested` ranges.

    Returns None if suffix ranges (`-N`) are mixed with other ranges, because combining them would need the size.
    """
    firsts = [one.first for one in requested if one.first is not None]
    lasts = [one.last for one in requested if one.last is not None]
    if len(firsts) < len(requested):
        return None if firsts else f"bytes=-{max(lasts)}"
    return f"bytes={min(firsts)}-{max(lasts) if len(lasts) == len(requested) else ''}"


def _position(digits: str) -> int | None:
    """Parse a byte position; None if it is empty. It may have any number of digits (RFC 9110, section 14.1.2)."""
    significant = digits.lstrip("0")
    if len(significant) > 18:
        return _FAR
    return int(significant or "0") if digits else None


def resolve(requested: Sequence[RequestedRange] | None, size: int) -> list[ByteRange] | None:
    """Return the byte ranges to send, or None to send the whole content (of `size` bytes) with status 200.

    The whole content is sent if no range was requested, if some ranges overlap, or if the content is empty.

    Raises:
        RangeNotSatisfiable: none of the requested bytes exist.
    """
    if requested is None or size == 0:
        return None
    found = [span for span in (one.resolve(size) for one in requested) if span is not None]
    if not found:
        raise RangeNotSatisfiable(size)
    # No byte is sent twice (section 14.2, on overlapping ranges).
    if any(after.start < before.stop for before, after in itertools.pairwise(sorted(found))):
        return None
    return found


class ByteRanges:
    """The boundaries and headers between the ranges of a `multipart/byteranges` response (section 14.6).

    Attributes:
        content_type: the media type, including the boundary.
        content_length: the size of the whole body in bytes.
    """

    def __init__(self, ranges: Sequence[ByteRange], media_type: str, size: int) -> None:
        boundary = os.urandom(16).hex()
        self.content_type = f"multipart/byteranges; boundary={boundary}"
        self._ranges = ranges
        self._size = size
        self._start = f"\r\n--{boundary}\r\nContent-Type: {media_type}\r\nContent-Range: "
        self._end = f"\r\n--{boundary}--\r\n".encode()
        self.content_length = len(self._end) + sum(len(self._before(one)) + len(one) for one in ranges)

    def around[T](self, bodies: Iterable[T]) -> Iterator[bytes | T]:
        """Yield the multipart body: each item of `bodies`, with the boundaries and headers around it.

        `bodies` has one item for each range. An item is taken from it only when that range is next.
        """
        for one, body in zip(self._ranges, bodies, strict=True):
            yield self._before(one)
            yield body
        yield self._end

    def _before(self, one: ByteRange) -> bytes:
        text = f"{self._start}{ContentRange(one, self._size)}\r\n\r\n"
        if one is self._ranges[0]:
            text = text.removeprefix("\r\n")
        return text.encode("latin-1")  # The same encoding as in the response's own headers.
