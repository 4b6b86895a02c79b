"""The send queue of one peer. Its size is limited, and a peer that reads slowly delays no other."""

from __future__ import annotations

import asyncio
import time
from collections import deque

QUEUE_BYTES_MAX = 4 << 20


class Link:
    """Frames waiting to be sent to one peer."""

    def __init__(self) -> None:
        self._frames: deque[bytes] = deque()
        self._bytes = 0
        self._filled = asyncio.Event()
        self._drained = asyncio.Event()
        self._drained.set()
        self._closed = False
        self.used_at = time.monotonic()

    def put(self, frame: bytes) -> bool:
        """Queue a frame; returns False if the queue is full."""
        if self._bytes + len(frame) > QUEUE_BYTES_MAX:
            return False
        self._frames.append(frame)
        self._bytes += len(frame)
        self._filled.set()
        self._drained.clear()
        self.used_at = time.monotonic()
        return True

    def close(self) -> None:
        """End the stream after the queued frames are sent."""
        self._closed = True
        self._filled.set()

    async def get(self) -> bytes | None:
        """Return the next frame, or None after the last one. Calling this means that the previous frame has been sent."""
        while not self._frames:
            self._drained.set()
            if self._closed:
                return None
            self._filled.clear()
            await self._filled.wait()
        frame = self._frames.popleft()
        self._bytes -= len(frame)
        return frame

    async def drained(self) -> None:
        """Wait until all frames are sent."""
        await self._drained.wait()
