"""Several ranges in one response: `multipart/byteranges` (RFC 9110, section 14.6)."""

import os
from collections.abc import Iterable, Iterator, Sequence
from typing import TypeVar

from app.content.byte_range import ByteRange, ContentRange

T = TypeVar("T")


class ByteRanges:
    """The text around the ranges of one response.

    Attributes:
        content_type: the media type, including the boundary.
        content_length: size of the whole body.
    """

    def __init__(self, ranges: Sequence[ByteRange], media_type: str, size: int) -> None:
        boundary = os.urandom(16).hex()
        self.content_type = f"multipart/byteranges; boundary={boundary}"
        self._ranges = ranges
        self._size = size
        self._start = f"\r\n--{boundary}\r\nContent-Type: {media_type}\r\nContent-Range: "
        self._end = f"\r\n--{boundary}--\r\n".encode()
        self.content_length = len(self._end) + sum(len(self._before(one)) + len(one) for one in ranges)

    def around(self, bodies: Iterable[T]) -> Iterator[bytes | T]:
        """Yield the whole body. `bodies` has the bytes of each range, and each is only taken when it is next."""
        for one, body in zip(self._ranges, bodies, strict=True):
            yield self._before(one)
            yield body
        yield self._end

    def _before(self, one: ByteRange) -> bytes:
        text = f"{self._start}{ContentRange(one, self._size)}\r\n\r\n"
        if one is self._ranges[0]:
            text = text.removeprefix("\r\n")
        return text.encode("latin-1")  # The encoding of the response's head.
