"""Keeps a node's totals and recent pulls in its cache folder, so that a restart does not erase them.

Both are in memory, and are saved in the background whenever they have changed. A kill loses the last few seconds.
The totals have a small file of their own, because they change with every request.
"""

import asyncio
import json
import logging
import time
import zlib
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from app.admin.formats import NO_CHANGES, PullChanges, SavedPulls
from app.cache.layout import Layout, read_whole, write_whole
from app.concurrency.saving import saved_regularly
from app.content.json_text import json_fields, parsed, validated
from app.observability.formats import Totals
from app.observability.upstream_copies import UpstreamDownloads
from app.peer_rpc.documents import Load
from app.pull_tracker.watch import Pulls

log = logging.getLogger(__name__)

LOG_BYTES_MAX = 256 << 10
"""When `pulls.log` has this size, after some hundred pulls, it is merged into `pulls.json`."""


class _TotalsFile:
    """`totals.json`. The methods block."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._saved: Totals | None = None

    def read(self) -> Totals:
        self._saved = validated(Totals, parsed(read_whole(self.path)))
        return self._saved

    def write(self, totals: Totals) -> None:
        if totals != self._saved:
            write_whole(self.path, json.dumps(json_fields(totals)))
            self._saved = totals


class _PullFiles:
    """`pulls.json`, which may have half a MiB, and the log to which its changes are appended. The methods block.

    Attributes:
        names: the image names in both files, including the names of dropped records.
    """

    def __init__(self, layout: Layout) -> None:
        self.path = layout.pulls
        self.names: set[str] = set()
        self._log = layout.pull_changes
        self._saved: SavedPulls | None = None  # None unless the next changes can be appended.
        self._checksum = 0
        self._log_bytes = 0

    def read(self) -> SavedPulls:
        """Return the records, with the changes up to the first damaged line."""
        text = read_whole(self.path)
        saved = validated(SavedPulls, parsed(text))
        self._checksum = zlib.crc32(text.encode())
        try:
            lines = self._log.read_bytes().splitlines()
        except FileNotFoundError:
            self._saved = saved
            self.names = {one.image for one in saved.pulls}
            return saved
        for line in lines:
            checksum, _, changes = line.partition(b" ")
            self._checksum = zlib.crc32(changes, self._checksum)
            if checksum != b"%08x" % self._checksum:
                break
            saved = validated(PullChanges, parsed(changes)).applied_to(saved)
        return saved

    def write(self, pulls: SavedPulls, shown: set[str], *, is_last: bool) -> None:
        """Append what has changed. `shown` has those of `names` that may stay on the disk.

        The last write leaves everything in `pulls.json`.
        """
        saved = self._saved
        self._saved = None  # After a failure, the log may end with a part of a line.
        log_bytes_max = 0 if is_last else LOG_BYTES_MAX
        if saved is not None and self.names - {""} <= shown:
            changes = PullChanges.between(saved, pulls)
            text = b"" if changes == NO_CHANGES else json.dumps(json_fields(changes)).encode()
            if self._log_bytes + len(text) <= log_bytes_max:
                if text:
                    self.names |= {one.image for one in changes.added.pulls}
                    self._append(text)
                self._saved = changes.applied_to(saved)
                return
        self._replace(pulls)

    def _append(self, text: bytes) -> None:
        self._checksum = zlib.crc32(text, self._checksum)
        with self._log.open("ab") as file:
            self._log_bytes += file.write(b"%08x %b\n" % (self._checksum, text))

    def _replace(self, pulls: SavedPulls) -> None:
        text = json.dumps(json_fields(pulls))
        write_whole(self.path, text)
        self._log.unlink(missing_ok=True)
        self._checksum = zlib.crc32(text.encode())
        self._log_bytes = 0
        self._saved = pulls
        self.names = {one.image for one in pulls.pulls}


async def _read[Saved](path: Path, read: Callable[[], Saved]) -> Saved | None:
    """Return what `read` returns, or None. A failure is only logged, because no request depends on the file."""
    try:
        return await asyncio.to_thread(read)
    except FileNotFoundError:
        pass
    except (OSError, ValueError) as error:
        log.warning("%s cannot be read, so its figures start again: %s", path, error)
    return None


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
        self._totals_file = _TotalsFile(layout.totals)
        self._pull_files = _PullFiles(layout)
        self._failing: set[Path] = set()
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
        """Load the totals and pulls, and save them regularly during this block and at its end."""
        self._earlier = await _read(self._totals_file.path, self._totals_file.read) or self._earlier
        if (saved := await _read(self._pull_files.path, self._pull_files.read)) is not None:
            self._pulls.restore(saved.pulls)
            self._pulls.served_bytes.restore(saved.prepared_at)
            self._downloads.restore(saved.downloads)
        async with saved_regularly("the totals and pulls", self._save):
            yield

    async def _save(self, is_last: bool) -> None:
        # Both are taken at one moment, so that a prepared layer is either counted or still waits for its pull.
        totals = self.totals()
        ended = self._pulls.ended()
        shown = self._shown_names({one.image for one in ended} | self._pull_files.names)
        pulls = SavedPulls(
            pulls=tuple(one if one.image in shown else replace(one, image="") for one in ended),
            prepared_at=self._pulls.served_bytes.unused_layers(),
            downloads=self._downloads.of_registries(),
        )
        await self._write(self._pull_files.path, partial(self._pull_files.write, pulls, shown, is_last=is_last))
        await self._write(self._totals_file.path, partial(self._totals_file.write, totals))

    async def _write(self, path: Path, write: Callable[[], None]) -> None:
        try:
            await asyncio.to_thread(write)
        except OSError as error:
            if path not in self._failing:
                log.warning("could not save %s: %s; retrying", path, error)
            self._failing.add(path)
        else:
            self._failing.discard(path)
