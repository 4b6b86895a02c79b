"""The `Content-Range` header (RFC 9110, section 14.4)."""

import re
from dataclasses import dataclass
from typing import Self

from app.content.byte_range import ByteRange

# Content-Range = "bytes" SP first "-" last "/" ( complete-length / "*" ), or "bytes */" complete-length.
# Sizes have at most 18 digits, because files and Python's ranges end at 2**63.
_GRAMMAR = re.compile(r"bytes +(?:([0-9]{1,18})-([0-9]{1,18})|\*)/([0-9]{1,18}|\*)", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class ContentRange:
    """Which bytes a response has.

    Attributes:
        span: None in a 416.
        size: of the whole file in bytes; None if it is unknown.
    """

    span: ByteRange | None
    size: int | None

    @classmethod
    def parse(cls, header: str | None) -> Self | None:
        """Return None if the header is missing or invalid."""
        match = _GRAMMAR.fullmatch((header or "").strip())
        if match is None:
            return None
        first, last, size = match.groups()
        if first is not None and int(last) < int(first):
            return None
        return cls(None if first is None else ByteRange(int(first), int(last) + 1), None if size == "*" else int(size))

    def __str__(self) -> str:
        span = "*" if self.span is None else f"{self.span.start}-{self.span.stop - 1}"
        return f"bytes {span}/{'*' if self.size is None else self.size}"
