"""Checks the certificate, the disk and overlaybd regularly while the node runs, as `peerd doctor` does once."""

import asyncio
import math
import socket
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial

from app.cache.chunk_cache import ChunkCache
from app.doctor.certificate import check_certificate
from app.doctor.disk import REFUSES_CHUNKS, read_only_fault, size_fault, space_fault
from app.doctor.finding import Finding, Severity
from app.doctor.mirroring_watch import RunInThread
from app.doctor.overlaybd import USUAL_CONFIG, check_overlaybd
from app.settings import Settings

FILES_SECONDS = 60.0
DISK_SECONDS = 10.0

REFUSAL_SECONDS = 900.0
"""The finding about failed writes lasts this many seconds after the disk last refused to store a chunk.

The finding needs a time limit, because an idle node writes nothing and cannot notice a repair.
"""


class PeriodicChecks:
    """Runs the periodic checks, and holds their latest findings in `certificate`, `disk` and `overlaybd`.

    Args:
        refused_chunks: returns how many chunks the disk has refused since the start.
        disk: calls a function in a thread.
    """

    def __init__(
        self, settings: Settings, cache: ChunkCache, refused_chunks: Callable[[], int], disk: RunInThread
    ) -> None:
        self.certificate: list[Finding] = []
        self.disk: list[Finding] = []
        self.overlaybd: list[Finding] = []
        self._settings = settings
        self._cache = cache
        self._refused_chunks = refused_chunks
        self._in_thread = disk

    async def watch_files(self) -> None:
        """Check the certificate and overlaybd's configuration every `FILES_SECONDS`, until cancelled."""
        settings = self._settings
        own_hosts = socket.gethostname(), settings.advertise_host
        while True:
            if settings.tls:
                check = partial(check_certificate, settings.tls, settings.node_name, datetime.now(UTC))
                certificate = await self._in_thread(check)
                self.certificate = [] if certificate.verdict is Severity.OK else [certificate]
            # Report only failures. A warning may just mean that overlaybd does not use peerd, which may be intended.
            overlaybd = await self._in_thread(partial(check_overlaybd, USUAL_CONFIG, settings.http_addr, own_hosts))
            self.overlaybd = [overlaybd] if overlaybd and overlaybd.verdict is Severity.FAILED else []
            await asyncio.sleep(FILES_SECONDS)

    async def watch_disk(self) -> None:
        """Check the cache's disk every `DISK_SECONDS`, until cancelled.

        Only the most serious fault is reported, because the others usually follow from it.
        """
        clock = asyncio.get_running_loop().time
        refused = 0
        refused_at = -math.inf
        while True:
            if self._refused_chunks() > refused:
                refused = self._refused_chunks()
                refused_at = clock()
            capacity = self._cache.capacity
            faults = (
                await self._in_thread(partial(read_only_fault, self._settings.cache_dir)),
                space_fault(capacity.disk.free, capacity.spare, self._cache.quota),
                size_fault(capacity.disk.size, capacity.min_free, self._cache.quota),
                REFUSES_CHUNKS if clock() - refused_at < REFUSAL_SECONDS else None,
            )
            self.disk = sorted(filter(None, faults), key=lambda one: one.verdict is not Severity.FAILED)[:1]
            await asyncio.sleep(DISK_SECONDS)
