"""Sinks for downloads: discard, keep in memory, write to a file that appears when complete, or write to a stream."""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from io import FileIO
from pathlib import Path
from typing import BinaryIO

from app.client.fetch import Sink, WriteFailed
from app.errors import ContentChanged, Unobtainable

STANDARD_OUTPUT = Path("/dev/stdout")


class Discard:
    """Discards the bytes; the download is only verified."""

    def write(self, data: memoryview, /) -> None:
        """Discard the bytes."""

    def restart(self) -> None:
        """Do nothing, because nothing was kept."""


class MemorySink:
    """Keeps a small document in memory and refuses more than `limit` bytes."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._data = bytearray()

    def write(self, data: memoryview, /) -> None:
        """Append the bytes; raises Unobtainable beyond the limit."""
        if len(self._data) + len(data) > self._limit:
            raise Unobtainable(f"the document has more than the {self._limit} bytes that are accepted")
        self._data += data

    def restart(self) -> None:
        """Discard all bytes."""
        self._data.clear()

    def bytes(self) -> bytes:
        """Return all bytes."""
        return bytes(self._data)


class FileSink:
    """Writes to a regular file."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file

    def write(self, data: memoryview, /) -> None:
        """Append the bytes."""
        self._file.write(data)

    def restart(self) -> None:
        """Discard all bytes."""
        self._file.seek(0)
        self._file.truncate()


class StreamSink:
    """Writes to a device, a pipe or standard output as the bytes arrive."""

    def __init__(self, file: FileIO, path: Path) -> None:
        self._file = file
        self._path = path

    def write(self, data: memoryview, /) -> None:
        """Write the bytes."""
        while data:
            data = data[self._file.write(data) :]

    def restart(self) -> None:
        """Raises ContentChanged, because written bytes cannot be taken back."""
        raise ContentChanged(
            f"the content changed during the download, and {self._path} has the beginning of the old version; "
            "pull it again"
        )


@contextmanager
def sink_for(path: Path | None) -> Iterator[Sink]:
    """Open the sink for `path`; None discards the bytes. Raises WriteFailed.

    A regular file is written to `NAME.partial`, and renamed to `NAME` if the block ends without an error.
    """
    if path is None:
        yield Discard()
    elif path == STANDARD_OUTPUT or (path.exists() and not path.is_file()):
        if path == STANDARD_OUTPUT and sys.__stdout__ is None:  # Its descriptor may belong to another file by now.
            raise WriteFailed("standard output is closed")
        # Opening /dev/stdout by name would truncate a file to which the shell appends.
        with FileIO(os.dup(1) if path == STANDARD_OUTPUT else path, "wb") as stream:
            yield StreamSink(stream, path)
    else:
        path = path.resolve()  # Replace the target of a symbolic link, not the link.
        partial = path.with_name(f"{path.name}.partial")
        try:
            file = partial.open("wb")
        except OSError as error:
            raise WriteFailed(f"cannot create a file in {path.parent}: {error.strerror}") from error
        try:
            with file:  # Closing writes the buffered bytes, so it can fail too.
                yield FileSink(file)
            partial.replace(path)
        except OSError as error:
            raise WriteFailed(f"cannot write {path}: {error.strerror}") from error
        finally:
            partial.unlink(missing_ok=True)
