"""Detects replicas behind one URL that send different validators for the same file.

Apache's inodes or S3's part counts cause this.

If a validator returns after another one was seen, its version was not replaced, so both are served at the same time.
Only then may bytes with different ETags be combined, and only if size and `Last-Modified` agree. nginx and Apache build
their ETags from exactly these two, so they would also treat it as one version. This would be wrong only for two
versions that are served at the same time and have the same size and, deliberately, the same time. Without
`Last-Modified`, or if the sizes differ, requests are repeated until a server with the expected validator answers.
"""

import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass

from cachetools import FIFOCache

from app.content.source import Stat
from app.content.validator import Validator

FILES_MAX = 1000
RESPONSES_MAX = 32
"""Number of responses to remember for each file."""


@dataclass(frozen=True, slots=True)
class _Response:
    """The version in a response, and when the request was sent and the response received."""

    version: Stat
    asked_at: float
    received_at: float


class _File:
    """The versions that were seen of one file."""

    def __init__(self) -> None:
        self.versions: OrderedDict[Validator | None, Stat] = OrderedDict()
        self.responses: deque[_Response] = deque(maxlen=RESPONSES_MAX)
        self.alternating: set[frozenset[Validator | None]] = set()

    def add(self, version: Stat, asked_at: float, received_at: float) -> None:
        """Record a version. Only requests that did not overlap show which version came first."""
        validator = version.validator
        for before in self.responses:
            if before.version.validator == validator:
                self.alternating |= {
                    frozenset((validator, other.version.validator))
                    for other in self.responses
                    if before.received_at < other.asked_at and other.received_at < asked_at
                }
        self.responses.append(_Response(version, asked_at, received_at))
        self.versions.setdefault(validator, version)
        if len(self.versions) > RESPONSES_MAX:
            evicted, _ = self.versions.popitem(last=False)
            self.alternating = {pair for pair in self.alternating if evicted not in pair}

    def is_same(self, one: Stat, other: Stat) -> bool:
        """Whether bytes of these two versions may be combined."""
        return one.validator == other.validator or (
            frozenset((one.validator, other.validator)) in self.alternating and _may_be_same(one, other)
        )


class Replicas:
    """Files with different validators. Safe to call from threads."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self._lock = threading.Lock()
        self._files: FIFOCache[Hashable, _File] = FIFOCache(FILES_MAX)

    def accepts(self, file: Hashable, expected: Stat, received: Stat, asked_at: float) -> bool:
        """Whether bytes of version `received`, requested at `asked_at`, may be combined with those of `expected`."""
        if received.validator == expected.validator and file not in self._files:
            return True
        with self._lock:
            known = self._files.get(file)
            if known is None:
                known = self._files[file] = _File()
                known.add(expected, float("-inf"), float("-inf"))
            known.add(received, asked_at, self.clock())
            return known.is_same(expected, received)

    def alternate(self, file: Hashable, expected: Stat) -> bool:
        """Whether the version `expected` and another one are known to be served at the same time."""
        with self._lock:
            known = self._files.get(file)
            return known is not None and any(expected.validator in pair for pair in known.alternating)

    def canonical_validator(self, file: Hashable, version: Stat, asked_at: float) -> Validator | None:
        """The first validator that was seen for the same bytes, so that they are cached only once."""
        with self._lock:
            known = self._files.get(file)
            if known is None:
                return version.validator
            known.add(version, asked_at, self.clock())
            return next(one.validator for one in known.versions.values() if known.is_same(one, version))


def _may_be_same(one: Stat, other: Stat) -> bool:
    """Whether both have ETags and agree in size and `Last-Modified`."""
    has_etags = all(stat.validator is not None and stat.validator.etag is not None for stat in (one, other))
    return (
        has_etags
        and one.size is not None
        and (one.size, one.last_modified) == (other.size, other.last_modified)
        and one.last_modified is not None
    )
