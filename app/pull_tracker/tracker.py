"""Follows each pull from its first request to its final record. No I/O; the package's docstring has the states.

Times are in seconds since the epoch, by the clock that containerd uses too.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from cachetools import LRUCache

from app.containerd.store.pulls import PullActivity, StoredImage, StoredName
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.reference import split_image
from app.pull_tracker.open_pull import BLOBS_MAX, STALLED_SECONDS, ContainerdRequest, OpenPull, longest_wait
from app.pull_tracker.record import Bytes, Pull, State
from app.pull_tracker.served_bytes import LAYERS_MAX, ServedBytes

RECORDS_MAX = 1000

OPEN_MAX = 64
"""How many running pulls are tracked. Above this number, the oldest is ended with the state "unknown".

The limit bounds the memory and the CPU time that tracking takes. It also applies, separately, to complete pulls that
wait for a lazy snapshotter's first read (`_Unread`).
"""

UNREAD_SECONDS = 20.0
"""How long after a pull the node waits for a lazy snapshotter's first read.

Without a read in this time, the layers count as having bypassed the node. The wait is needed because overlaybd first
reads when the container starts, which is right after the pull.
"""

NAME_LENGTH_MAX = 400


class _Unread(NamedTuple):
    """A complete pull whose layers were left to a lazy snapshotter, which has not read them through the node yet.

    `sizes` are the sizes of those layers. If no client reads a blob or file of such a size by the time `until`, the
    layers count as having bypassed the node.
    """

    pull: Pull
    sizes: frozenset[int]
    until: float


class Tracker:
    """The open and recent pulls of this node's containerd. `on_ended` is called once with each final record."""

    def __init__(self, on_ended: Callable[[Pull], None]) -> None:
        self.served_bytes = ServedBytes()
        self._on_ended = on_ended
        self._ready_at = -math.inf
        self._since = -math.inf
        self._open: list[OpenPull] = []
        self._unread: list[_Unread] = []
        self._ended: deque[Pull] = deque(maxlen=RECORDS_MAX)
        self._read_at: LRUCache[int, float] = LRUCache(LAYERS_MAX)

    def start(self, now: float, since: float) -> None:
        """Record that containerd can use this node from `now` on.

        Before the time `since`, an earlier peerd process may have served containerd. So for a pull that began before
        `since`, bytes that this process did not send are reported as already present, and not as bypassing the node.
        """
        self._ready_at = now
        self._since = since

    @property
    def is_busy(self) -> bool:
        """Whether any pull has no final record yet. `check` must be called regularly while this is true."""
        return bool(self._open or self._unread)

    def at_work(self) -> list[OpenPull]:
        """Return the open pulls that have requested a blob, oldest first. Other pulls may just be checking a tag."""
        return [one for one in self._open if one.blobs]

    def records(self, now: float) -> list[Pull]:
        """Return the records of the running and the recent pulls, newest first."""
        running = (self._record(one, "running", now) for one in self._open)
        pulls = [*running, *(one.pull for one in self._unread), *self._ended]
        return sorted(pulls, key=lambda one: -one.began_at)

    def ended(self) -> list[Pull]:
        """Return the records of the recent pulls that containerd has ended, in that order."""
        return [*self._ended, *(one.pull for one in self._unread)]

    def restore(self, pulls: Iterable[Pull]) -> None:
        """Add records that are only listed: those of an earlier peerd process, and those of peerd's own commands."""
        self._ended.extend(pulls)

    # Requests

    def begin(
        self, location: ManifestInRegistry | BlobInRegistry, now: float, *, resolves: bool = False
    ) -> ContainerdRequest:
        """Record that a request from containerd begins, and return it. A new pull is opened if no open pull matches.

        `resolves` says whether the request is the HEAD for a manifest with which a pull begins.
        """
        reference = location.reference if resolves and isinstance(location, ManifestInRegistry) else None
        pulls = [
            one for one in self._open if (one.registry, one.repository) == (location.registry, location.repository)
        ]
        if reference is not None:
            pulls = [one for one in pulls if one.reference == reference]
        if not pulls:
            pulls = [OpenPull(location.registry, location.repository, reference, now, now, now, now)]
            self._open += pulls
        downloading = [one for one in pulls if one.silent_seconds(now) < STALLED_SECONDS]
        request = ContainerdRequest(downloading or pulls, resolves)
        for pull in request.pulls:
            pull.note_request(now)
            pull.requests.add(request)
            if resolves:
                pull.resolved_at = now
            if isinstance(location, BlobInRegistry) and len(pull.blobs) < BLOBS_MAX:
                pull.blobs.add(location.digest)
                if len(pulls) == 1:
                    pull.own_blobs.add(location.digest)
        if len(self._open) > OPEN_MAX:
            self._close(self._open[0], "unknown")
        return request

    def end(self, request: ContainerdRequest, now: float, error: str | None = None) -> None:
        """Record that a request has ended. `error` describes the error that containerd received, if any."""
        for pull in request.pulls:
            pull.note_request(now)
            pull.requests.discard(request)
            pull.error = error or pull.error
            pull.was_declined = error is not None

    def read(self, size: int, now: float) -> None:
        """Record that a client other than containerd reads a blob or file of `size` bytes.

        A lazily read layer is recognized by its size, because its URL may contain no digest.
        """
        self._read_at[size] = now

    # Time

    def sample(self, now: float, starved_share: float = 0.0) -> None:
        """For each open pull, record what its requests have been waiting for since the last call.

        `starved_share` is the share of that time, from 0 to 1, in which this node was starved of CPU time.
        """
        for pull in self._open:
            pull.starved_share = starved_share
            pull.sample(now)

    def check(self, activity: PullActivity | None, now: float) -> bool:
        """Update the open pulls from containerd's leases and downloads.

        `activity` is None if containerd is unreachable.

        Returns whether some pull has gone silent. The caller must then list containerd's images again, to find out
        whether that pull has succeeded.
        """
        self._end_unread(now)
        for pull in list(self._open):
            pull.check(activity or PullActivity((), {}), now)
            if activity is None and pull.gone_at is not None:
                self._close(pull, "unknown")
        return any(pull.gone_at is not None for pull in self._open)

    # Listings

    def listed(self, images: Sequence[StoredImage], listed_at: float, now: float) -> None:
        """Update the open pulls after the node has read containerd's list of images.

        `images` are the images that containerd has stored since the list was last read, and their pulls are now
        complete. `listed_at` is when the node began to read the list. Any other pull that had gone silent by then has
        ended without an image.
        """
        for image in images:
            ended = [(pull, name) for pull in self._open if (name := pull.name_in(image)) is not None]
            for pull, name in ended:
                self._open.remove(pull)
                self._complete(pull, image, name, now)
                self._release(pull)
            if not ended and image.is_new and not image.is_excluded and image.began_at >= self._since:
                self._complete(None, image, image.names[0], now)
        for pull in [one for one in self._open if one.gone_at is not None and one.gone_at <= listed_at]:
            self._close(pull, self._failure_of(pull))

    def _complete(self, seen: OpenPull | None, image: StoredImage, name: StoredName, now: float) -> None:
        began_at = image.began_at if seen is None else seen.began_at
        has_seen_start = seen is not None and seen.reference is not None
        if image.is_new and not has_seen_start:
            began_at = min(began_at, image.began_at)
        sent_at = self.served_bytes.last_sent_at(layer.digest for layer in image.layers)
        by_layer = {layer: self.served_bytes.settle(layer, began_at, now) for layer in image.layers}
        total = Bytes()
        for one in by_layer.values():
            total = total.plus(one)
        if began_at < self._since:  # An earlier peerd process may have sent the rest.
            total = total._replace(present=total.present + total.bypassed + total.lazy, bypassed=0, lazy=0)
        lazy = [layer for layer, one in by_layer.items() if one.lazy and total.lazy]
        direct = [layer for layer, one in by_layer.items() if one.bypassed and total.bypassed]
        pull = Pull(
            image=name.text[:NAME_LENGTH_MAX],
            registry=(split_image(name.text)[0] or "")[:NAME_LENGTH_MAX],
            digest=image.root,
            began_at=began_at,
            seconds=max(0.0, name.at - began_at),
            bytes=total,
            has_stale_tag=seen is not None and seen.has_stale_tag,
            is_before_peerd=not has_seen_start and self._since <= began_at < self._ready_at,
            is_excluded=image.is_excluded,
            snapshotter=lazy[0].snapshotter if lazy else None,
        )
        # The time of a snapshot does not tell how long its download took.
        if not any(layer.is_discarded for layer in direct):
            stored_at = max((layer.stored_at or 0.0 for layer in direct), default=None)
            pull = _with_times(pull, seen, sent_at, stored_at)
        if lazy and not total.sent:
            self._unread.append(_Unread(pull, frozenset(layer.size for layer in lazy), now + UNREAD_SECONDS))
            self._end_unread(now)
        else:
            self._end(pull)

    def _end_unread(self, now: float) -> None:
        for unread in list(self._unread):
            pull = unread.pull
            is_read = any(self._read_at.get(size, -math.inf) >= pull.began_at for size in unread.sizes)
            if not is_read and now < unread.until and len(self._unread) <= OPEN_MAX:
                continue
            self._unread.remove(unread)
            if not is_read:
                bypassed = pull.bytes._replace(bypassed=pull.bytes.bypassed + pull.bytes.lazy, lazy=0)
                pull = replace(pull, bytes=bypassed, last_byte_seconds=None, waited_for=None, waited_seconds=0.0)
            self._end(pull)

    def _failure_of(self, pull: OpenPull) -> State:
        if pull.error is None and self.served_bytes.is_cut_short(pull.blobs):
            return "abandoned"
        return "failed" if pull.error is not None or pull.has_had_lease else "unknown"

    def _close(self, pull: OpenPull, state: State) -> None:
        self._open.remove(pull)
        record = self._record(pull, state, pull.active_at)
        self._release(pull)
        self._end(record)

    def _release(self, pull: OpenPull) -> None:
        self.served_bytes.set_aside(pull.blobs.difference(*(other.blobs for other in self._open)))

    def _record(self, pull: OpenPull, state: State, until: float) -> Pull:
        """Return the record of a pull that has not stored its image, as of the time `until`.

        The record's byte counts include the image's configuration blob, because without the manifest that blob cannot
        be told apart from a layer.
        """
        record = Pull(
            image=pull.image,
            registry=pull.registry,
            digest=pull.root,
            state=state,
            error=pull.error,
            has_stale_tag=pull.has_stale_tag,
            began_at=pull.began_at,
            seconds=max(0.0, until - pull.began_at),
            bytes=self.served_bytes.so_far(pull.blobs),
        )
        if state != "running":
            return _with_times(record, pull, self.served_bytes.last_sent_at(pull.blobs), None)
        # After an error, containerd downloads without the node.
        wait, seconds = longest_wait(pull, pull.began_at, record.seconds, record.seconds if pull.error else 0.0)
        return replace(record, waited_for=wait, waited_seconds=seconds)

    def _end(self, pull: Pull) -> None:
        self._ended.append(pull)
        self._on_ended(pull)


def _with_times(pull: Pull, seen: OpenPull | None, sent_at: float | None, stored_at: float | None) -> Pull:
    """Return `pull` with `last_byte_seconds`, `waited_for` and `waited_seconds` filled in.

    `seen` has the pull's requests, if the node saw any. `sent_at` is when the node sent the last byte, and `stored_at`
    is when containerd stored the last layer that bypassed the node. Each time is None if there was no such byte or
    layer.
    """

    def seconds_until(at: float) -> float:
        return min(max(0.0, at - pull.began_at), pull.seconds)

    last_byte_at = max((at for at in (sent_at, stored_at) if at is not None), default=None)
    if stored_at is not None:
        direct_until = seconds_until(stored_at)
    elif seen is None or (seen.was_declined and sent_at is None):  # No layer shows when its downloads ended.
        direct_until = pull.seconds
    else:
        direct_until = 0.0
    wait, seconds = longest_wait(seen, pull.began_at, pull.seconds, direct_until)
    last_byte_seconds = None if last_byte_at is None else seconds_until(last_byte_at)
    return replace(pull, last_byte_seconds=last_byte_seconds, waited_for=wait, waited_seconds=seconds)
