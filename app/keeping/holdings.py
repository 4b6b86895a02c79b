"""What this node keeps for each goal. It protects that from eviction, also after a restart, and limits its size."""

import logging
from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

from pydantic import TypeAdapter

from app.cache import advertised
from app.cache.chunk_cache import ChunkCache
from app.cache.layout import Layout, read_whole, write_whole
from app.content.key import ContentKey
from app.errors import ContentError

log = logging.getLogger(__name__)

SHARE_MAX = 0.75
"""How much of the cache may be kept. Pulls need the rest, because they fetch up to a quarter of the cache ahead."""


@dataclass(frozen=True, slots=True)
class Holding:
    """One version of a goal that was completely in the cache. It has no names, because it is stored.

    Attributes:
        version: the digest of an image, the commit of a model, or the ID of a file.
        seen_at: when upstream first named this version, in seconds since the epoch.
        parts: the sizes of its manifests, blobs, files and responses of a hub, by `Meta.content_id`.
        keys: under which the cache has them.
        is_private: whether it is a model that needs a token.
    """

    version: str
    seen_at: float
    parts: dict[str, int]
    keys: tuple[str, ...]
    is_private: bool = False


_STORED = TypeAdapter(dict[str, Holding])


def stored_holdings(layout: Layout) -> dict[str, Holding]:
    """The holdings of the last run, by goal ID."""
    try:
        return _STORED.validate_json(read_whole(layout.kept))
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except (OSError, ValueError) as error:
        log.warning("cannot read %s, so kept content is looked up again: %s", layout.kept, type(error).__name__)
        return {}


def parts_of(holdings: Iterable[Holding]) -> dict[str, int]:
    """The parts of several holdings, each once."""
    return {part: size for holding in holdings for part, size in holding.parts.items()}


class Holdings:
    """The holdings of this node, by goal ID."""

    def __init__(self, cache: ChunkCache, stored: Mapping[str, Holding]) -> None:
        self._cache = cache
        self._held = dict(stored)
        self._downloading: dict[str, Mapping[str, int]] = {}

    def __iter__(self) -> Iterator[str]:
        return iter(self._held)

    def get(self, goal_id: str) -> Holding | None:
        """The last complete version of a goal. Parts of it may have been evicted or purged since."""
        return self._held.get(goal_id)

    def whole(self, goal_id: str) -> Holding | None:
        """The version of a goal that the cache has completely now."""
        held = self._held.get(goal_id)
        entries = (self._cache.get(ContentKey(key)) for key in (held.keys if held else ()))
        return held if all(entry is not None and advertised.is_whole(entry) for entry in entries) else None

    @contextmanager
    def downloading(self, goal_id: str, parts: Mapping[str, int]) -> Iterator[None]:
        """Protect the parts of a new version within this block. Raises ContentError if they do not fit."""
        others = parts_of(held for one, held in self._held.items() if one != goal_id and self.whole(one))
        for more in self._downloading.values():
            others.update(more)
        room = int(max(0, min(self._cache.quota, self._cache.room.spare)) * SHARE_MAX)
        if (needed := sum({**others, **parts}.values())) > room:
            advice = "raise --cache-size" if self._cache.quota <= self._cache.room.spare else "free space on its disk"
            raise ContentError(
                f"no room: kept content would take {needed} bytes, and may take {room}, "
                f"{SHARE_MAX:.0%} of what the cache may use; {advice}"
            )
        self._downloading[goal_id] = parts
        if (old := self._held.get(goal_id)) and sum({**others, **old.parts, **parts}.values()) > room:
            self.keep_only(self._held.keys() - {goal_id})
        self._protect()
        try:
            yield
        finally:
            del self._downloading[goal_id]
            self._protect()

    def put(self, goal_id: str, version: str, seen_at: float, parts: dict[str, int], *, is_private: bool) -> None:
        """Record a version that was just downloaded, in place of the previous one. Raises ContentError."""
        keys = {
            entry.meta.content_id: entry.meta.key.text
            for entry in self._cache
            if entry.meta.content_id in parts and entry.owned and advertised.is_whole(entry)
        }
        if missing := parts.keys() - keys:
            raise ContentError(f"{min(missing)} did not stay in the cache; free space on its disk")
        self._replace(self._held | {goal_id: Holding(version, seen_at, parts, tuple(keys.values()), is_private)})

    def keep_only(self, goal_ids: Container[str]) -> None:
        """Give up all other goals. Their content stays in the cache, until it is evicted like any other."""
        self._replace({one: held for one, held in self._held.items() if one in goal_ids})

    def _replace(self, held: dict[str, Holding]) -> None:
        if held != self._held:
            self._held = held
            self._protect()
            try:
                write_whole(self._cache.layout.kept, _STORED.dump_json(held).decode())
            except OSError as error:
                log.warning("could not save what this node keeps: %s", error)

    def _protect(self) -> None:
        self._cache.keep(frozenset(parts_of(self._held.values())).union(*self._downloading.values()))
