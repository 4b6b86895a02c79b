"""Keeps a node's totals and recent pulls in its cache folder, so that a restart does not erase them.

Both are in memory, and are saved in the background whenever they have changed. A kill loses the last `SAVE_SECONDS`.
The totals have a small file of their own, because they change with every request.
"""

import asyncio
import json
import logging
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

from app.admin.formats import SavedPulls
from app.cache.layout import Layout, read_whole, write_whole
from app.content.json_text import json_fields, parsed, validated
from app.observability.formats import Totals
from app.observability.upstream_copies import UpstreamDownloads
from app.peer_rpc.documents import Load
from app.pull_tracker.watch import Pulls

log = logging.getLogger(__name__)

SAVE_SECONDS = 5.0


class _File[Saved]:
    """A file with one dataclass. Failures are logged, because no request depends on the file."""

    def __init__(self, path: Path, kind: type[Saved]) -> None:
        self._path = path
        self._kind = kind
        self._saved: Saved | None = None
        self._is_failing = False

    async def load(self) -> Saved | None:
        try:
            self._saved = await asyncio.to_thread(lambda: validated(self._kind, parsed(read_whole(self._path))))
        except FileNotFoundError:
            pass
        except (OSError, ValueError) as error:
            log.warning("%s cannot be read, so its figures start again: %s", self._path, error)
        return self._saved

    async def save(self, value: Saved) -> None:
        if value == self._saved:
            return
        try:
            await asyncio.to_thread(lambda: write_whole(self._path, json.dumps(json_fields(value))))
        except OSError as error:
            if not self._is_failing:
                log.warning("could not save %s: %s; retrying", self._path, error)
            self._is_failing = True
        else:
            self._saved = value
            self._is_failing = False


class StoredReports:
    """Restores and saves what `peerd status --cluster` and `peerd pulls` report.

    `load` returns the counters of this process. `shown_names` returns those of some image names that every client may
    see. No other name is stored.
    """

    def __init__(
        self,
        layout: Layout,
        load: Callable[[], Load],
        pulls: Pulls,
        downloads: UpstreamDownloads,
        shown_names: Callable[[set[str]], set[str]],
    ) -> None:
        self._totals_file = _File(layout.totals, Totals)
        self._pulls_file = _File(layout.pulls, SavedPulls)
        self._load = load
        self._pulls = pulls
        self._downloads = downloads
        self._shown_names = shown_names
        self._earlier = Totals(since=int(time.time()))

    def totals(self) -> Totals:
        """Return the sums over this process and the earlier processes that have used the cache folder."""
        earlier = self._earlier
        load = self._load()
        written = self._pulls.served_bytes.written_bytes
        return Totals(
            since=earlier.since,
            delivered=earlier.delivered + load.delivered,
            upstream=earlier.upstream + load.upstream,
            bypassed=earlier.bypassed + load.bypassed,
            unused_prepared=max(0, earlier.unused_prepared + written - load.unpacked),
        )

    @asynccontextmanager
    async def stored(self) -> AsyncIterator[None]:
        """Load both files, and save them regularly during this block and at its end."""
        self._earlier = await self._totals_file.load() or self._earlier
        if (saved := await self._pulls_file.load()) is not None:
            self._pulls.restore(saved.pulls)
            self._pulls.served_bytes.restore(saved.prepared_at)
            self._downloads.restore(saved.downloads)
        is_ending = asyncio.Event()
        # This task is never cancelled. Its thread would continue, and could replace a file after another process has
        # taken over the cache.
        saving = asyncio.create_task(self._save_until(is_ending), name="save totals and pulls")
        try:
            yield
        finally:
            is_ending.set()
            await saving

    async def _save_until(self, is_ending: asyncio.Event) -> None:
        is_last = False
        while not is_last:
            with suppress(TimeoutError):
                await asyncio.wait_for(is_ending.wait(), SAVE_SECONDS)
            is_last = is_ending.is_set()
            try:
                # Both are taken at one moment, so that a prepared layer is either counted or still waits for its pull.
                totals = self.totals()
                await self._pulls_file.save(self._saved_pulls())
                await self._totals_file.save(totals)
            except Exception:
                log.exception("saving the totals and pulls failed because of a defect")

    def _saved_pulls(self) -> SavedPulls:
        ended = self._pulls.ended()
        shown = self._shown_names({one.image for one in ended})
        return SavedPulls(
            pulls=tuple(one if one.image in shown else replace(one, image="") for one in ended),
            prepared_at=self._pulls.served_bytes.unused_layers(),
            downloads=self._downloads.of_registries(),
        )
