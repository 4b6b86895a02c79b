"""The states of a layer or file in transit, and the choice of the next step in each state.

The module does no I/O. Times are in seconds, by the cache's clock.
"""

import math
from dataclasses import dataclass, field
from enum import Enum, auto

STALL_SECONDS, READING_STALL_SECONDS = 5.0, 30.0
"""The seconds without growth of containerd's layer file after which the download counts as ended.

The layer's chunks that are still in memory are then written to the cache's data file. `READING_STALL_SECONDS` applies
while a client still reads the layer. It is longer because containerd may just be waiting for a busy disk, which peerd's
writes would slow further.
"""

CALM_SECONDS = 10.0
"""The seconds that the cache waits before it copies a layer from a file that containerd has deleted.

peerd can wait because it still has the file open. The wait keeps the copy from slowing down pods that are starting. The
time counts from the deletion, or from the last activity of any pull on the node if that is later.
"""

LISTING_SECONDS_MAX = 600.0
"""The longest time, in seconds, that the cache waits after a pull before it makes its own copy of a layer.

Meanwhile, the cache serves the layer from containerd's file. No copy is needed if containerd lists the image and peerd
shares it. The limit is for images that are never shared, and for nodes where other pulls never pause. The copy is made
only if the cache has room.
"""

REFETCH_SECONDS, REFETCH_FAILURES_MAX = 60.0, 10
"""If no peer sends a skipped chunk, the fetch is repeated after REFETCH_SECONDS, because the peer may be restarting.
After REFETCH_FAILURES_MAX failures in a row, the skipped chunks stay missing until a client needs them."""


class LayerState(Enum):
    """What containerd does with the layer. A repeated pull leads from any state back to PULLING.

    `WriteBehind.state` says what the states mean for a file that is written behind its client.
    """

    WRITING = auto()
    """The chunks of such a file go to the data file, for as long as the disk keeps up."""

    PULLING = auto()
    """containerd is writing its file."""

    RESTING = auto()
    """The file is complete or has stopped growing. containerd may still finish the pull, or resume the download."""

    DELETED = auto()
    """containerd has deleted the file. The cache waits before it copies the layer, because pods may be starting."""

    ABANDONED = auto()
    """The cache has waited long enough for containerd, and should now make its own copy of the layer."""


@dataclass(slots=True, kw_only=True)
class StoreAttempt:
    """containerd's latest attempt to store a layer of `chunks` chunks, in a new file or in a truncated file.

    Attributes:
        stored: how many chunks the file has.
        grew_at: when the file was opened, or last grew.
        pulled_at: when a pull that includes this layer was last seen downloading or unpacking.
        unmoved: the stored chunks that are not served from the file yet, usually because they are pinned.
        deleted_at: when peerd noticed that the file was deleted, or None if the file exists.
    """

    chunks: int
    grew_at: float
    stored: int = 0
    pulled_at: float = -math.inf
    unmoved: set[int] = field(default_factory=set)
    deleted_at: float | None = None

    def state(self, now: float, *, any_pulled_at: float, has_readers: bool) -> LayerState:
        """Return the state of the layer at `now`. `any_pulled_at` is when any pull on the node was last active."""
        if now - max(self.grew_at, self.pulled_at) >= LISTING_SECONDS_MAX:
            return LayerState.ABANDONED
        if self.deleted_at is not None:
            is_calm = now - max(self.deleted_at, any_pulled_at) >= CALM_SECONDS
            return LayerState.ABANDONED if is_calm else LayerState.DELETED
        has_stalled = now - self.grew_at >= (READING_STALL_SECONDS if has_readers else STALL_SECONDS)
        return LayerState.RESTING if has_stalled or self.stored == self.chunks else LayerState.PULLING


@dataclass(slots=True, kw_only=True)
class WriteBehind:
    """The progress of a file whose chunks may be *skipped*: sent to a client without being written, and fetched again.

    Attributes:
        read_at: when a client of the file last advanced or left.
        may_skip: whether that client may get chunks that are not written.
        has_disk_lagged: whether the disk has proved slower than the download.
        skipped: the bit set of the chunks that were skipped, and are still to be fetched again.
        failures: how many of those fetches have failed in a row.
        failed_at: when the latest of them failed.
    """

    read_at: float
    may_skip: bool = False
    has_disk_lagged: bool = False
    skipped: int = 0
    failures: int = 0
    failed_at: float = -math.inf

    def state(self, now: float, *, any_pulled_at: float, has_readers: bool) -> LayerState:
        """Return the state of the file at `now`. `any_pulled_at` is when any download on the node was last active.

        The file is PULLING while its chunks are skipped, and ABANDONED once they should be fetched again.
        """
        if self.may_skip and now - self.read_at < READING_STALL_SECONDS:
            return LayerState.PULLING if self.has_disk_lagged else LayerState.WRITING
        if has_readers or now - self.failed_at < REFETCH_SECONDS:
            return LayerState.RESTING
        is_calm = now - max(self.read_at, any_pulled_at) >= CALM_SECONDS
        return LayerState.ABANDONED if is_calm or now - self.read_at >= LISTING_SECONDS_MAX else LayerState.RESTING

    def note_failure(self, now: float) -> None:
        """Record that skipped chunks could not be fetched again, and give all of them up after too many failures."""
        self.failed_at = now
        self.failures += 1
        if self.failures >= REFETCH_FAILURES_MAX:
            self.skipped = 0


class TransitStep(Enum):
    """What a layer's task does next."""

    TIME_DISK = auto()
    """Find out whether the disk keeps up with the download of a file."""

    REFETCH = auto()
    """Fetch skipped chunks of a file from peers into the data file, with pauses."""

    COPY_WINDOW = auto()
    """Move chunks that are only in memory to the data file."""

    COPY_SLOWLY = auto()
    """Move chunks from containerd's files to the data file, with pauses."""

    COPY_KEPT = auto()
    """Move chunks of a kept layer (listed in `peerd.keep`) to the data file. A failed copy is tried again later."""

    WAIT = auto()
    END = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """Everything about a layer that `next_step` needs to know.

    Attributes:
        is_kept: whether the layer is kept content (listed in `peerd.keep`), which needs the cache's own copy.
        is_removed: whether the layer's cache entry was replaced by containerd's blob, deleted, or handed over to the
            next peerd process.
        is_in_use: whether a client reads the entry, or a chunk is being fetched or sent.
        may_resume: whether a client still reads the entry, and containerd has not deleted its file.
        holds_bytes: whether a chunk is outside the data file.
        has_chunks_in_window: whether a complete chunk is only in the window, the memory for chunks that containerd has
            not stored yet.
        has_skipped: whether chunks of a file were skipped, and are still to be fetched again.
        has_turn: whether the cache may make its own copy now, from containerd's file or from peers. It makes one copy
            at a time, and only of an entry that is ABANDONED and fits.
        was_refused: whether copying the layer to the data file has failed recently. Only set for kept content.
    """

    state: LayerState
    is_kept: bool
    is_removed: bool
    is_in_use: bool
    may_resume: bool
    holds_bytes: bool
    has_chunks_in_window: bool
    has_skipped: bool
    has_turn: bool
    was_refused: bool


def next_step(layer: Situation) -> TransitStep:
    """Return what the layer's task should do next."""
    if _is_over(layer):
        return TransitStep.END
    if layer.is_kept:
        return TransitStep.WAIT if layer.is_removed or layer.was_refused else TransitStep.COPY_KEPT
    if layer.is_removed or layer.state is LayerState.PULLING:
        return TransitStep.WAIT
    if layer.has_chunks_in_window:
        return TransitStep.COPY_WINDOW
    if layer.has_turn:
        return TransitStep.REFETCH if layer.has_skipped else TransitStep.COPY_SLOWLY
    return TransitStep.TIME_DISK if layer.state is LayerState.WRITING else TransitStep.WAIT


def _is_over(layer: Situation) -> bool:
    if layer.is_removed:
        return not layer.is_in_use
    if layer.holds_bytes:
        return False
    return layer.is_kept or not (layer.state is LayerState.PULLING or layer.may_resume or layer.has_skipped)
