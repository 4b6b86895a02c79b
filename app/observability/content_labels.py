"""Remembers labels: the names under which clients have requested cached content, so that lists can show them.

A name is recorded only if every client of this node may know it (`is_shown`).

All labels are in memory, so a request never waits for the disk. They are saved to `<cache-dir>/v2/labels.json` in the
background. If that file is lost, the only effect is that lists show content without a name until a client requests it
again.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Container, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import count

from cachetools import FIFOCache

from app.cache.layout import Layout, read_whole, write_whole
from app.concurrency.saving import saved_regularly
from app.observability.formats import Label, SavedLabels

log = logging.getLogger(__name__)

LABELS_MAX = 10_000
"""The maximum number of labels (display names of cached content) that are remembered, to limit memory.

The least recently requested labels are dropped first. A model has one label for each of its files.
"""

NAME_LENGTH_MAX = 512
"""The maximum length of a label's name, in characters. Longer names are truncated."""

SAVES_PER_SWEEP = 12
"""The number of save intervals between two sweeps, which drop the labels of deleted content. That is one minute.

There is no sweep at startup, when content may seem deleted only because containerd has not listed it yet.
"""


def is_shown(consent: str, *, is_anonymous: bool, is_private_model: bool = False) -> bool:
    """Return whether every client may see the name of some content, given the value of `--consent`.

    `is_anonymous` means that the request for the content had no credential, no query and no `;` parameters. The last
    two count because they may contain a signature.
    """
    return not is_private_model and (consent == "cluster" or (consent == "auto" and is_anonymous))


def _truncated(name: str) -> str:
    return name if len(name) <= NAME_LENGTH_MAX else f"{name[: NAME_LENGTH_MAX - 1]}…"


class Labels:
    """The names under which clients have requested this node's content.

    Iteration yields the least recently requested label first. `unsaved` is the text of the file, if the migration could
    not write it.
    """

    def __init__(self, layout: Layout, consent: str, *, unsaved: str | None = None, limit: int = LABELS_MAX) -> None:
        self.consent = consent
        self._unsaved = unsaved
        self._path = layout.labels
        self._labels: FIFOCache[tuple[str, str | None], Label] = FIFOCache(limit)
        self._is_saved = True
        self._is_failing = False

    def __iter__(self) -> Iterator[Label]:
        return iter(list(self._labels.values()))

    def add(self, label: Label, *, is_anonymous: bool) -> None:
        """Record the label of a successful request, if every client may see its name.

        `is_anonymous` means that the request had no credential, and nothing in its URL that could be a signature.
        """
        if is_shown(self.consent, is_anonymous=is_anonymous):
            if max(len(label.name), len(label.exact_name or "")) > NAME_LENGTH_MAX:
                label = replace(
                    label, name=_truncated(label.name), exact_name=_truncated(label.exact_name or "") or None
                )
            key = label.name, None if label.is_tag else label.content
            if self._labels.pop(key, None) != label:
                self._is_saved = False
            self._labels[key] = label

    def sweep(self, held: Container[str]) -> None:
        """Drop the labels of content that this node no longer has. `held` has the IDs of the remaining content.

        All labels of a model stay as long as the node has one of its files, because the model's total size is computed
        from its labels.
        """
        models = {one.name for one in self if one.kind == "model" and one.content in held}
        for key, label in list(self._labels.items()):
            if label.content not in held and label.name not in models:
                del self._labels[key]
                self._is_saved = False

    @asynccontextmanager
    async def stored(self, held: Callable[[], Container[str]]) -> AsyncIterator[None]:
        """Load the labels, and save them regularly during this block and at its end.

        `held` returns the IDs of the content that this node has.
        """
        await self._load()
        turns = count(1)

        async def sweep_and_save(_is_last: bool) -> None:
            try:
                if next(turns) % SAVES_PER_SWEEP == 0:
                    self.sweep(held())
                await self._save()
            except Exception:
                self._is_saved = False
                raise

        async with saved_regularly("the names of cached content", sweep_and_save):
            yield

    async def _load(self) -> None:
        unsaved, self._unsaved = self._unsaved, None
        try:
            saved = await asyncio.to_thread(lambda: SavedLabels.model_validate_json(unsaved or read_whole(self._path)))
        except FileNotFoundError:
            return
        except OSError, ValueError:
            log.warning("%s cannot be read: content has no name until it is requested again", self._path)
        else:
            if saved.consent == self.consent:
                for label in saved.labels:
                    self.add(label, is_anonymous=True)
                self._is_saved = unsaved is None
                return
        self._is_saved = False

    async def _save(self) -> None:
        if self._is_saved:
            return
        self._is_saved = True
        saved = SavedLabels(consent=self.consent, labels=list(self))
        try:
            await asyncio.to_thread(lambda: write_whole(self._path, saved.model_dump_json(exclude_none=True)))
        except OSError as error:
            if not self._is_failing:
                log.warning("could not save the names of cached content: %s; retrying", error)
            self._is_saved = False
            self._is_failing = True
        else:
            self._is_failing = False
