"""Stores the records of this node's kept copies: the last complete version of each goal.

This module also protects the content of these copies from eviction, even after a restart, and limits its total size.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace

from app.cache import advertised
from app.cache.advertised import KeyListener
from app.cache.capacity import overhead_of
from app.cache.chunk_cache import UNREADABLE_SECONDS, ChunkCache
from app.cache.layout import Layout, read_whole, write_whole
from app.content.key import ContentKey
from app.content.names import Name, Resolution
from app.errors import ContentError, NotCached
from app.keep.formats import KEPT_JSON, KeptCopy, kept_json

log = logging.getLogger(__name__)

SHARE_MAX = 0.75
"""The largest share of the cache that kept content may fill. A download that would exceed it fails with "no room".

The rest is left for ordinary pulls, which prefetch into the cache.
"""

HASH_SECONDS = 6 * 3600.0
"""How often kept content is hashed, in addition to once after each start.

Without this check, damage to content that no client reads would go unnoticed until the content is needed.
"""

HASHING_SHARE = 0.25
"""The share of its time that the hashing of kept content spends on reading and hashing chunks.

It sleeps for the rest of the time, to leave the disk and the CPU to clients.
"""

SAVE_SECONDS_PER_COPY = 0.01
"""The pause between two writes of `kept.json`, for each copy in that file.

The file is written whole. Without a pause that grows with it, twice as many entries would cause four times the writes.
"""


def stored_kept_copies(layout: Layout, unsaved: str | None = None) -> dict[str, KeptCopy]:
    """Return the kept copies that the previous process saved, by goal ID.

    The result is empty if the file is missing or unreadable. `unsaved` is the file's text, if the migration could not
    write it.
    """
    try:
        return KEPT_JSON.validate_json(unsaved or read_whole(layout.kept))
    except FileNotFoundError, NotADirectoryError:
        return {}
    except (OSError, ValueError) as error:
        log.warning("cannot read %s, so kept content is looked up again: %s", layout.kept, type(error).__name__)
        return {}


def parts_of(kept_copies: Iterable[KeptCopy]) -> dict[str, int]:
    """Return the size of each manifest, blob and file in these kept copies, by content ID."""
    return {part: size for kept_copy in kept_copies for part, size in kept_copy.parts.items()}


def _disk_bytes(parts: Mapping[str, int]) -> int:
    return sum(parts.values()) + overhead_of(len(parts))


class KeptCopies:
    """The kept copies of this node, by goal ID.

    `listener` receives the gossip keys that advertise the blobs of these copies as kept.

    Attributes:
        revision: a counter that grows whenever a copy is added, changed or given up, and whenever the cache gains or
            loses one of its parts. A change of `seen_at` alone does not count.
    """

    def __init__(
        self, cache: ChunkCache, stored: Mapping[str, KeptCopy], listener: KeyListener = advertised.NO_LISTENER
    ) -> None:
        self.revision = 0
        self._cache = cache
        self._listener = listener
        self._marked: set[str] = set()
        self._by_goal = dict(stored)
        self._saved = dict(stored)
        self._is_dirty = False
        self._has_failed = False
        self._written_at = -math.inf
        self._downloading: dict[str, Mapping[str, int]] = {}
        self._hashing = asyncio.Lock()
        self._on_names: Callable[[Mapping[Name, Resolution]], None] = lambda _names: None
        self._goals_by_subject: dict[str, list[str]] = {}
        self._whole_keys: set[str] = set()
        self._index_subjects()
        self._mark_blobs()

    def note_cache_change(self, keys: Iterable[str]) -> None:
        """Handle the gossip keys that the cache has just advertised or withdrawn.

        The cache does that whenever content becomes complete or incomplete, so `whole` changes only with `revision`.
        """
        if not self._whole_keys.isdisjoint(keys):
            self.revision += 1

    def follow_names(self, on_names: Callable[[Mapping[Name, Resolution]], None]) -> None:
        """Call `on_names` with what the tags and URLs of all kept copies resolve to, now and after each change."""
        self._on_names = on_names
        self._report_names()

    def _report_names(self) -> None:
        names: dict[Name, Resolution] = {}
        for kept_copy in sorted(self._by_goal.values(), key=lambda one: one.seen_at):
            names |= kept_copy.resolutions
        self._on_names(names)

    def _index_subjects(self) -> None:
        self._goals_by_subject = {}
        for goal_id, kept_copy in self._by_goal.items():
            self._goals_by_subject.setdefault(kept_copy.subject, []).append(goal_id)

    def _mark_blobs(self) -> None:
        before = self._marked
        keys = {key for kept_copy in self._by_goal.values() for key in kept_copy.keys}
        self._whole_keys = {advertised.whole(ContentKey(key)) for key in keys}
        self._marked = set(map(advertised.kept, self._whole_keys))
        self._listener.withdraw(before - self._marked)
        self._listener.advertise(self._marked - before)

    def __iter__(self) -> Iterator[str]:
        return iter(self._by_goal)

    def values(self) -> Collection[KeptCopy]:
        """Return the kept copies of all goals."""
        return self._by_goal.values()

    def of_subject(self, subject: str) -> list[KeptCopy]:
        """Return the kept copies of one repository or URL. `subject` is its hash."""
        return [self._by_goal[goal_id] for goal_id in self._goals_by_subject.get(subject, ())]

    def get(self, goal_id: str) -> KeptCopy | None:
        """Return the kept copy of a goal, or None.

        The copy may be incomplete, because some of its content may have been damaged since the download.
        """
        return self._by_goal.get(goal_id)

    def whole(self, goal_id: str) -> KeptCopy | None:
        """Return the kept copy of a goal if the cache still has all of it, and otherwise None."""
        kept_copy = self._by_goal.get(goal_id)
        return kept_copy if kept_copy is not None and self._is_whole(kept_copy) else None

    def is_deleted(self, subject: str, version: str) -> bool:
        """Return whether this node keeps a copy of `version`, and has found that upstream has deleted that version.

        `subject` is the hash of the repository. All copies from that repository count, even if their entry is no longer
        on the keep list.
        """
        return any(one.is_deleted and one.version == version for one in self.of_subject(subject))

    def _is_whole(self, kept_copy: KeptCopy) -> bool:
        entries = (self._cache.get(ContentKey(key)) for key in kept_copy.keys)
        return all(entry is not None and advertised.is_whole(entry) for entry in entries)

    @property
    def excess_bytes(self) -> int:
        """The bytes by which kept content exceeds the space that the cache may use; 0 if it fits."""
        return max(0, self._cache.kept_disk_bytes - self._capacity())

    def _capacity(self) -> int:
        return max(0, min(self._cache.quota, self._cache.capacity.spare))

    async def hash_regularly(self) -> None:
        """Hash all kept copies every HASH_SECONDS, until cancelled.

        The cache drops damaged chunks, and the reconciler then notices that they are missing.
        """
        clock = asyncio.get_running_loop().time
        poll_at = clock() + HASH_SECONDS
        due = set[str]()
        while True:
            # The cache drops an unreadable chunk only if a later check fails too, so such a goal is hashed again soon.
            await asyncio.sleep(UNREADABLE_SECONDS if due else poll_at - clock())
            if not due or clock() >= poll_at:
                poll_at = clock() + HASH_SECONDS
                due = set(self._by_goal)
            for goal_id in sorted(due):
                with suppress(OSError):
                    await self.hash(goal_id)
                    due.remove(goal_id)

    async def hash(self, goal_id: str) -> None:
        """Hash the chunks of a goal's kept copy, slowly. The cache drops the chunks that are damaged.

        Raises OSError if a chunk cannot be read.
        """
        kept_copy = self._by_goal.get(goal_id)
        clock = asyncio.get_running_loop().time
        for entry in filter(None, [self._cache.get(ContentKey(key)) for key in (kept_copy.keys if kept_copy else ())]):
            for index in range(entry.meta.chunks):
                async with self._hashing:
                    began = clock()
                    await self._cache.check(entry, index)
                    await asyncio.sleep((clock() - began) * (1 / HASHING_SHARE - 1))

    def shortage(self, parts: Mapping[str, int], *, without: Collection[str] = ()) -> ContentError | None:
        """Return a "no room" error if `parts` (sizes by content ID) do not fit beside the other kept content.

        Return None if they fit, or if all of them are kept already. The copies of the goals in `without` are not
        counted.
        """
        if parts.keys() <= parts_of(self._by_goal.values()).keys():
            return None
        others = parts_of(
            kept_copy for one, kept_copy in self._by_goal.items() if one not in without and self._is_whole(kept_copy)
        )
        for more in self._downloading.values():
            others.update(more)
        if (needed := _disk_bytes({**others, **parts})) <= (capacity := int(self._capacity() * SHARE_MAX)):
            return None
        is_small = self._cache.quota <= self._cache.capacity.spare
        return ContentError(
            f"no room: kept content would take {needed} bytes, and may take {capacity}, {SHARE_MAX:.0%} of what "
            f"the cache may use; {'raise --cache-size' if is_small else 'free space on its disk'}"
        )

    @contextmanager
    def downloading(
        self, goal_id: str, parts: Mapping[str, int], *, instead_of: Collection[str] = ()
    ) -> Iterator[None]:
        """Within this block, protect the content of a new version from eviction. `parts` has its sizes by content ID.

        The kept copies of the goals in `instead_of` are given up to make room. If the download fails, each of these
        copies is kept again if it is still complete. Raises ContentError if the new version does not fit.
        """
        if (error := self.shortage(parts, without=instead_of)) is not None:
            raise error
        replaced = {one: kept_copy for one, kept_copy in self._by_goal.items() if one in instead_of}
        self._downloading[goal_id] = parts
        self._protect()
        self.give_up(replaced)
        try:
            yield
        except BaseException:
            for one, kept_copy in replaced.items():
                if self._is_whole(kept_copy):
                    self._change(one, kept_copy)
            raise
        finally:
            self._downloading.pop(goal_id, None)
            self._protect()

    def drop_downloads(self) -> None:
        """If kept content no longer fits on the disk, let the cache evict the unfinished downloads of new versions.

        Unfinished downloads are given up before any complete copy, because they can be repeated from the same sources.
        """
        if self._downloading and self.excess_bytes:
            self._downloading.clear()
            self._protect()

    def put(self, goal_id: str, kept_copy: KeptCopy) -> None:
        """Record a version that was just downloaded as the goal's kept copy, in place of the previous version.

        Raises NotCached if any of the version's content is no longer in the cache.
        """
        old = self.whole(goal_id)
        if old is not None and old.parts == kept_copy.parts:
            keys = old.keys
        else:
            # A digest may have copies from several hosts. All count, because any of them may be the one that is served.
            found = {
                entry.meta.key.text: entry.meta.content_id
                for entry in self._cache
                if entry.meta.content_id in kept_copy.parts and entry.owned and advertised.is_whole(entry)
            }
            if missing := kept_copy.parts.keys() - found.values():
                raise NotCached(f"{min(missing)} did not stay in the cache; free space on its disk")
            keys = tuple(found)
        self._change(goal_id, replace(kept_copy, keys=keys))
        self._protect()

    def update(self, goal_id: str, *, is_deleted: bool, seen_at: float = 0.0, was_named: bool = False) -> None:
        """Update the record of a goal's kept copy after a check of upstream. Do nothing if this node has no copy."""
        if (kept_copy := self._by_goal.get(goal_id)) is not None:
            seen_at = max(kept_copy.seen_at, seen_at)
            was_named = kept_copy.was_named or was_named
            self._change(goal_id, replace(kept_copy, seen_at=seen_at, was_named=was_named, is_deleted=is_deleted))

    def note_public(self, goal_id: str) -> None:
        """Record that a goal's kept copy is public."""
        if (kept_copy := self._by_goal.get(goal_id)) is not None:
            self._change(goal_id, replace(kept_copy, is_public=True))

    def give_up(self, goal_ids: Collection[str]) -> None:
        """Stop keeping the copies of these goals.

        Their content stays in the cache until it is evicted like any other.
        """
        if goal_ids:
            self._by_goal = {one: kept_copy for one, kept_copy in self._by_goal.items() if one not in goal_ids}
            self.revision += 1
            self._index_subjects()
            self._protect()
            self._report_names()
            self._mark_blobs()
            self._is_dirty = True
            self.save_if_due()

    def is_saved(self, goal_id: str) -> bool:
        """Return whether a goal's current copy is saved on disk, so that a restart would find it."""
        kept_copy = self._by_goal.get(goal_id)
        saved = self._saved.get(goal_id)
        return kept_copy is not None and saved is not None and kept_copy.keys == saved.keys

    def save_if_due(self) -> None:
        """Write the records to disk if they have unsaved changes, and the pause since the last write is over."""
        if self._is_dirty and self._pause_left() <= 0:
            self._write()

    async def save(self) -> None:
        """Wait until the pause is over, and the current records are written. A failure is only logged."""
        written_at = self._written_at
        await asyncio.sleep(self._pause_left())
        if self._is_dirty and self._written_at == written_at:
            self._write()

    def _pause_left(self) -> float:
        return max(0.0, self._written_at + SAVE_SECONDS_PER_COPY * len(self._by_goal) - time.monotonic())

    def _write(self) -> None:
        try:
            write_whole(self._cache.layout.kept, kept_json(self._by_goal))
        except OSError as error:
            level = logging.DEBUG if self._has_failed else logging.WARNING
            log.log(level, "could not save what this node keeps: %s", error)
            self._has_failed = True
        else:
            self._saved = dict(self._by_goal)
            self._is_dirty = self._has_failed = False
        self._written_at = time.monotonic()

    def _change(self, goal_id: str, kept_copy: KeptCopy) -> None:
        """Replace the record of a goal, tell the listeners what has changed, and save the record if a write is due.

        A change of `seen_at` alone is not saved, because every check of upstream changes it.
        """
        old = self._by_goal.get(goal_id)
        self._by_goal[goal_id] = kept_copy
        if old is None or replace(old, seen_at=kept_copy.seen_at) != kept_copy:
            self.revision += 1
            self._is_dirty = True
        if old is None or old.subject != kept_copy.subject:
            self._index_subjects()
        if old is None or old.names != kept_copy.names:
            self._report_names()
        if old is None or old.keys != kept_copy.keys:
            self._mark_blobs()
        self.save_if_due()

    def _protect(self) -> None:
        self._cache.keep(frozenset(parts_of(self._by_goal.values())).union(*self._downloading.values()))
