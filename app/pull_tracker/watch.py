"""Feeds containerd's requests, its list of images and the time to the tracker, and reports the pulls."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress

from app.concurrency.cpu_time import read_cpu
from app.concurrency.tasks import Tasks
from app.containerd.store import ContainerdStore
from app.containerd.store.api import ContainerdUnavailable
from app.containerd.store.pulls import StoredImage
from app.content.byte_range import ByteRange
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.manifest_document import BlobDescriptor
from app.content.source import Content
from app.download.fill import Fill
from app.download.wait_cause import WaitCause
from app.errors import (
    ContentUnknown,
    LoginWanted,
    PeerdError,
    Starved,
    UpstreamDenied,
    UpstreamDown,
    UpstreamForbidden,
    UpstreamLimited,
    UpstreamUnavailable,
    UpstreamUntrusted,
)
from app.observability.metrics import Metrics
from app.pull_tracker.commands import CommandPulls
from app.pull_tracker.open_pull import REFUSED, ContainerdRequest, OpenPull
from app.pull_tracker.record import Pull
from app.pull_tracker.tracker import Tracker
from app.server.messages import BodyBrokenOff

log = logging.getLogger("peerd.pull")

SAMPLE_SECONDS = 0.25
CHECK_SECONDS = 1.0

STARVED_SHARE_MIN, STARVED_SECONDS_MIN = 0.4, 0.1
"""A pull is starved if the node has waited for CPU time for this share of the pull so far, and for this long."""

BEFORE_SECONDS = 900.0
"""How many seconds before its own start the first peerd process on a node looks back for pulls to report.

On a new node, such pulls began too early to use peerd.
"""

# Every client may read these texts, so they name no image.
_ERRORS: tuple[tuple[type[BaseException], str], ...] = (
    (Starved, "the node was short of CPU time, and left a layer to the registry"),
    (ContentUnknown, "the image or a part of it was not found"),
    (UpstreamDenied, REFUSED),
    (UpstreamForbidden, "the node may not ask the registry"),
    (UpstreamUntrusted, "the node does not trust the registry's certificate"),
    (UpstreamLimited, "the registry is rate-limiting"),
    (UpstreamDown, "the registry is down or unreachable"),
    (UpstreamUnavailable, "the registry gave no usable response"),
    (PeerdError, "no source sent the image"),
    (BodyBrokenOff, "no source sent the rest of a layer"),
)


class Pulls:
    """Observes the pulls of this node's containerd, and reports them to the log, the metrics and other packages.

    `is_first_run` says whether this seems to be the first peerd process on this node, because its cache folder is new.
    """

    def __init__(self, store: ContainerdStore, metrics: Metrics, *, is_first_run: bool) -> None:
        self._is_first_run = is_first_run
        self._store = store
        self._metrics = metrics
        self._tracker = Tracker(self._ended)
        self.served_bytes = self._tracker.served_bytes
        self.of_commands = CommandPulls(lambda pull: self._tracker.restore([pull]), time.time)
        self._followers: list[Callable[[Pull], None]] = []
        self._work_followers: list[Callable[[Sequence[OpenPull]], None]] = []
        self._starvation_followers: list[Callable[[float], None]] = []
        self._is_busy = asyncio.Event()

    def follow(self, follower: Callable[[Pull], None]) -> None:
        """Register a function to be called with the final record of each pull."""
        self._followers.append(follower)

    def follow_work(self, follower: Callable[[Sequence[OpenPull]], None]) -> None:
        """Register a function to be called with the open pulls that have requested a blob.

        The function is called about every `SAMPLE_SECONDS` while any pull is open, and once more after the last pull
        has ended.
        """
        self._work_followers.append(follower)

    def follow_starvation(self, follower: Callable[[float], None]) -> None:
        """Register a function to be called with the seconds for which this node has just been starved of CPU time.

        Starvation is measured only while a pull is open, so that an idle node does no work for it.
        """
        self._starvation_followers.append(follower)

    def records(self) -> list[Pull]:
        """Return the running and the recent pulls, newest first."""
        pulls = [*self.of_commands.running(), *self._tracker.records(time.time())]
        return sorted(pulls, key=lambda one: -one.began_at)

    def ended(self) -> list[Pull]:
        """Return the recent pulls that have ended, in that order."""
        return self._tracker.ended()

    def restore(self, pulls: Iterable[Pull]) -> None:
        """Add the records of an earlier peerd process. They are listed, but not logged or counted again."""
        self._tracker.restore(pulls)

    @asynccontextmanager
    async def watching(self) -> AsyncIterator[None]:
        """Observe pulls for the duration of the block. The caller must enter it once the node is ready to serve."""
        now = time.time()
        since = now - BEFORE_SECONDS if self._is_first_run else now
        self._tracker.start(now, since)
        async with Tasks() as tasks:
            tasks.keep_running(self._sample, name="sampling pulls")
            tasks.keep_running(self._check, name="checking pulls")
            with self._store.following_images(self._listed, since):
                yield

    # For the routes

    @contextmanager
    def request(
        self, location: ManifestInRegistry | BlobInRegistry, *, resolves: bool = False
    ) -> Iterator[ContainerdRequest]:
        """Track the block as a request from containerd. `resolves` marks the manifest HEAD with which a pull begins.

        If the block raises a PeerdError or BodyBrokenOff, that is recorded as the pull's error. LoginWanted is not,
        because every pull from a registry with tokens begins with it.
        """
        request = self._tracker.begin(location, time.time(), resolves=resolves)
        for pull in request.pulls:
            pull.cpu_before = pull.cpu_before or read_cpu()
        self._is_busy.set()
        error = None
        try:
            yield request
        except LoginWanted:
            raise
        except (PeerdError, BodyBrokenOff) as raised:
            error = _text_of(raised)
            raise
        finally:
            self._tracker.end(request, time.time(), error)

    @contextmanager
    def sending(
        self, location: BlobInRegistry, size: int, waits_for: Callable[[], WaitCause | None], start: int
    ) -> Iterator[Callable[[int], None]]:
        """Track the block as a response that sends a blob to containerd, from byte `start` on.

        Yields a function, which the caller must call with the number of bytes each time it has sent some.
        """
        position = start

        def sent(count: int) -> None:
            nonlocal position
            if count:
                self.served_bytes.sent(location.digest, ByteRange(position, position + count), time.time())
                position += count

        with self.request(location) as request:
            request.waits_for = waits_for
            self.served_bytes.requested(location.digest, size)
            yield sent

    def read(self, size: int | None) -> None:
        """Record the size of a blob or file that a client other than containerd reads.

        The size shows whether a lazy snapshotter reads a pull's layers through this node.
        """
        if size is not None:
            self._tracker.read(size, time.time())

    # For other parts of the node

    def chunk_committed(self, content: Content, fill: Fill) -> None:
        """Record the source of a chunk that the node has fetched."""
        if content.digest is not None:
            self.served_bytes.fetched(content.digest, fill.kind, len(fill.span))

    def prepared(self, layer: BlobDescriptor) -> None:
        """Record that the node has written a layer to containerd, to be unpacked before a pull needs it."""
        self.served_bytes.prepared(layer.digest, layer.size, time.time())

    def _listed(self, images: Sequence[StoredImage], listed_at: float) -> None:
        self._tracker.listed(images, listed_at, time.time())
        if self._tracker.is_busy:
            self._is_busy.set()

    async def _sample(self) -> None:
        while True:
            await self._is_busy.wait()
            starved_share = await self._sleep_until_sample()
            self._tracker.sample(time.time(), starved_share)
            for follower in self._work_followers:
                follower(self._tracker.at_work())
            if not self._tracker.is_busy:
                self._is_busy.clear()

    async def _sleep_until_sample(self) -> float:
        """Sleep for `SAMPLE_SECONDS`, and return the share of the elapsed time in which this node was starved."""
        began = time.monotonic()
        before = read_cpu()
        await asyncio.sleep(SAMPLE_SECONDS)
        after = read_cpu()
        if before is None or after is None or not (seconds := after.starved_seconds_since(before)):
            return 0.0
        for follower in self._starvation_followers:
            follower(seconds)
        return min(seconds / (time.monotonic() - began), 1.0)

    async def _check(self) -> None:
        while True:
            await self._is_busy.wait()
            # Before the call, because the lease of a pull that begins during the call may not be listed.
            now = time.time()
            with suppress(ContainerdUnavailable):  # A containerd that is too slow to answer may still be pulling.
                if self._tracker.check(await self._store.activity(), now):
                    self._store.list_soon()
            await asyncio.sleep(CHECK_SECONDS)

    def _ended(self, pull: Pull) -> None:
        if pull.state == "complete":
            self._metrics.pull_completed(pull.bytes.main_source, pull.seconds)
        _log(pull)
        for follower in self._followers:
            follower(pull)


def is_starved(pull: OpenPull) -> bool:
    """Return whether the node has been starved of CPU time since a pull began."""
    if pull.cpu_before is None or (now := read_cpu()) is None:
        return False
    seconds = now.starved_seconds_since(pull.cpu_before)
    return seconds >= max(STARVED_SECONDS_MIN, STARVED_SHARE_MIN * (time.time() - pull.began_at))


def _text_of(error: PeerdError | BodyBrokenOff) -> str:
    """Return what has failed, and for an outage, why the node could not take the registry's place."""
    text = next(text for kind, text in _ERRORS if isinstance(error, kind))
    return f"{text}; {error.why_not_served}" if isinstance(error, PeerdError) and error.why_not_served else text


def _log(pull: Pull) -> None:
    """Log the record of a pull.

    The level is never warning, because all clients see warnings on the status page, and the image's name may be
    private.
    """
    image = "".join(character if character.isprintable() else "?" for character in pull.image)
    counts = pull.bytes._asdict()
    waited_for = " ".join(filter(None, pull.waited_for or ())) or None
    remarks = [
        ", ".join(f"{count} bytes {source}" for source, count in counts.items() if count),
        pull.error,
        "its tag was stale" if pull.has_stale_tag else None,
        "it began before peerd ran" if pull.is_before_peerd else None,
        f"waited {pull.waited_seconds:.1f} s for {waited_for}" if waited_for else None,
    ]
    fields = {"image": image, "state": pull.state, "seconds": round(pull.seconds, 3), "waited_for": waited_for}
    text = "; ".join([f"{pull.state} after {pull.seconds:.1f} s", *filter(None, remarks)])
    log.info("pull of %s: %s", image, text, extra=fields | {"bytes": counts})
