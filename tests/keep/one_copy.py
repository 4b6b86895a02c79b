"""The real list, copies and cache of a node that keeps one goal."""

from pathlib import Path

from app.access.records.store import FactStore
from app.cache.advertised import NO_LISTENER
from app.cache.layout import Meta
from app.cache.small_content import store
from app.content.key import ContentKey
from app.content.reference import parse_reference
from app.keep.formats import KeptCopy
from app.keep.goal import Goal
from app.keep.keep_list.entries import ListEntry
from app.keep.keep_list.kept_list import KeptList
from app.keep.kept_copies import KeptCopies
from app.peer_rpc.advertisements import Advertisements
from tests.cache.unopened import unopened_cache
from tests.swarm.members import Gossip

GOAL = Goal(parse_reference("https://files.test/a"))
COPY = KeptCopy("url:1", 0.0, {"url:1": 1})


class OneCopy:
    """`goal` is the only entry of the list, and its copy is whole and saved."""

    def __init__(
        self, folder: Path, goal: Goal = GOAL, kept_copy: KeptCopy = COPY, gossip: Gossip | None = None
    ) -> None:
        self._kept_copy = kept_copy
        self._cache = unopened_cache(folder)
        self._cache.layout.prepare()
        self.download()
        copies = KeptCopies(self._cache, {})
        copies.put(goal.id, kept_copy)
        copies.save_if_due()

        self.facts = FactStore(self._cache, lambda: ((), ()))
        advertisements = Advertisements("node-0", gossip, NO_LISTENER)
        self.list = KeptList(advertisements, copies, {}, scope_of=lambda _reference: None, grace_seconds=60)
        self.list.set_entries([ListEntry(goal)])

    def download(self) -> None:
        """Put the bytes of the copy into the cache."""
        for key, size in self._kept_copy.parts.items():
            store(self._cache, Meta(ContentKey(key), size, 4096), bytes(size))

    def lose(self) -> None:
        """Remove the bytes of the copy from the cache."""
        for entry in list(self._cache):
            self._cache.forget(entry)
