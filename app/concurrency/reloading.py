"""Reloads settings from files that may change, without letting a slow disk delay each request."""

import asyncio
import logging
import math
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass
from typing import Protocol

from cachetools import LRUCache

log = logging.getLogger(__name__)

# How long settings are used before their files are read again.
_FRESH_SECONDS = 2.0
# How long a caller waits for the files to be read. The wait is short if earlier settings can be used instead.
_FIRST_READ_SECONDS_MAX = 10.0
_READ_SECONDS_MAX = 0.5
# The number of keys is limited, because clients can choose them.
_KEYS_MAX = 256


class _HasProblems(Protocol):
    @property
    def problems(self) -> Sequence[str]:
        """Sentences for the log that say why some settings could not be read."""


@dataclass(slots=True)
class _Loaded[Value: _HasProblems]:
    """The state of one key.

    `value` has the latest settings, `reading` is the file read in progress, and `read_at` is when the last read ended.
    """

    value: Value | None = None
    reading: asyncio.Future[Value] | None = None
    read_at: float = -math.inf


class Reloading[Key: Hashable, Value: _HasProblems]:
    """Caches settings by key, and reads them again when they are needed and more than a few seconds old.

    A problem in the settings is logged when it appears, and not again at each read.

    Args:
        read: reads the settings of a key. It may block.
        executor: runs `read`.
        clock: returns the time in seconds.
    """

    def __init__(self, read: Callable[[Key], Value], executor: Executor, clock: Callable[[], float]) -> None:
        self._read = read
        self._executor = executor
        self._clock = clock
        self._known: LRUCache[Key, _Loaded[Value]] = LRUCache(_KEYS_MAX)

    async def get(self, key: Key) -> Value | None:
        """Return the latest settings for `key`, or None if the first read of them has failed or takes too long."""
        known = self._known.setdefault(key, _Loaded())
        if known.reading is None and self._clock() - known.read_at >= _FRESH_SECONDS:
            known.reading = asyncio.get_running_loop().run_in_executor(self._executor, self._read, key)
            known.reading.add_done_callback(lambda reading: self._update(known, reading))
        if known.reading is not None:
            await asyncio.wait([known.reading], timeout=_READ_SECONDS_MAX if known.value else _FIRST_READ_SECONDS_MAX)
        return known.value

    def _update(self, known: _Loaded[Value], reading: asyncio.Future[Value]) -> None:
        known.reading = None
        known.read_at = self._clock()
        if reading.cancelled():
            return
        logged = {problem for one in self._known.values() if one.value for problem in one.value.problems}
        known.value = reading.result()
        for problem in known.value.problems:
            if problem not in logged:
                log.warning("%s", problem)
