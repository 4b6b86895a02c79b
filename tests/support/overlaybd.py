"""Reads files like overlaybd: one byte to get the size, then ranges, with up to four attempts within milliseconds.

After these, overlaybd itself retries with growing pauses, while the container stalls.
"""

import time

from tests.support.wire import End, Wire

USER_AGENT = "overlaybd/1.0.17"
TRIES = 4
PAUSE_SECONDS = 0.001


class ReadFailed(Exception):
    """All attempts failed. A container would stall."""


class RemoteFile:
    """A file that is read through a node's `/blobs`, over one persistent connection."""

    def __init__(self, host: str, port: int, url: str) -> None:
        self._host = host
        self._port = port
        self._target = f"/blobs/{url}"
        self._wire: Wire | None = None
        self.problems: list[str] = []

    def size(self) -> int:
        """The size according to the first response. Raises ReadFailed."""
        _, content_range = self._read(0, 1)
        return int(content_range.rpartition("/")[2])

    def read(self, offset: int, count: int) -> bytes:
        """Read `count` bytes from `offset`. Raises ReadFailed."""
        return self._read(offset, count)[0]

    def close(self) -> None:
        """Close the connection."""
        if self._wire is not None:
            self._wire.close()
            self._wire = None

    def _read(self, offset: int, count: int) -> tuple[bytes, str]:
        before = len(self.problems)
        for _ in range(TRIES):
            try:
                return self._try(offset, count)
            except (OSError, EOFError) as error:
                self.close()
                self.problems.append(str(error))
                time.sleep(PAUSE_SECONDS)
        raise ReadFailed(f"{count} bytes at {offset}: {self.problems[before:]}")

    def _try(self, offset: int, count: int) -> tuple[bytes, str]:
        self._wire = self._wire or Wire(self._host, self._port)
        headers = {"User-Agent": USER_AGENT, "Range": f"bytes={offset}-{offset + count - 1}"}
        reply = self._wire.ask(self._target, headers=headers)
        if reply.status != 206 or reply.end is not End.WHOLE:
            raise EOFError(f"status {reply.status}, ended {reply.end.value}")
        if reply.headers.get("connection") == "close":
            self.close()
        return reply.body, reply.headers["content-range"]
