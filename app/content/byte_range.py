"""Half-open byte ranges, and the chunks that they overlap.

Headers have inclusive ends instead; `content_range.py` and `routes/responses/http_range.py` convert them.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, order=True)
class ByteRange:
    """Bytes from `start` up to, but not including, `stop`. Never empty."""

    start: int
    stop: int

    def __post_init__(self) -> None:
        """Raise ValueError for an empty or negative range."""
        if not 0 <= self.start < self.stop:
            raise ValueError(f"not a byte range: start={self.start}, stop={self.stop}")

    def __len__(self) -> int:
        return self.stop - self.start

    def chunks(self, chunk_size: int) -> range:
        """Indices of the chunks that this range overlaps."""
        return range(self.start // chunk_size, (self.stop - 1) // chunk_size + 1)

    def covers(self, size: int) -> bool:
        """Whether this is all of a file of `size` bytes."""
        return self.start == 0 and self.stop == size


def chunk_count(size: int, chunk_size: int) -> int:
    """Number of chunks of a file of `size` bytes; 0 for an empty file."""
    return -(-size // chunk_size)


def chunk_range(index: int, size: int, chunk_size: int) -> ByteRange:
    """The range of chunk `index` in a file of `size` bytes; the last chunk may be shorter."""
    return ByteRange(index * chunk_size, min((index + 1) * chunk_size, size))
