"""Records the pulls of `peerd pull` and `peerd demo`. No I/O; times are in seconds since the epoch.

These commands download an image's manifests, and then every blob that the manifests list. So their requests alone show
when a pull is complete. That does not hold for other clients, which skip the layers that they already have.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from app.content.digest import Digest
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.manifest_document import BlobDescriptor
from app.content.source import SourceKind
from app.observability.transfers import Transfer
from app.pull_tracker.open_pull import BLOBS_MAX, STALLED_SECONDS
from app.pull_tracker.record import Bytes, Pull, State
from app.pull_tracker.tracker import NAME_LENGTH_MAX, OPEN_MAX


@dataclass(slots=True, eq=False)
class _CommandPull:
    """A pull that has not ended.

    Attributes:
        manifests: the manifests that its indexes list, and that it may still request.
        lacking: how many bytes of each blob it still needs.
        sending: its open responses.
        sent: the bytes of its responses that have ended.
    """

    location: ManifestInRegistry
    digest: Digest
    began_at: float
    active_at: float
    manifests: set[Digest | str] = field(default_factory=set)
    lacking: dict[Digest, int] = field(default_factory=dict)
    sending: dict[Digest, Transfer] = field(default_factory=dict)
    sent: Bytes = field(default_factory=Bytes)

    def is_from(self, location: ManifestInRegistry | BlobInRegistry) -> bool:
        return (self.location.registry, self.location.repository) == (location.registry, location.repository)

    def record(self, state: State, until: float) -> Pull:
        sent = self.sent
        for transfer in self.sending.values():
            sent = sent.plus(_bytes_of(transfer))
        location = self.location
        separator = "@" if isinstance(location.reference, Digest) else ":"
        return Pull(
            image=f"{location.registry}/{location.repository}{separator}{location.reference}"[:NAME_LENGTH_MAX],
            registry=location.registry,
            digest=self.digest,
            state=state,
            began_at=self.began_at,
            seconds=max(0.0, until - self.began_at),
            bytes=sent,
        )


class CommandPulls:
    """The open pulls of peerd's own commands. `on_ended` is called once with each final record."""

    def __init__(self, on_ended: Callable[[Pull], None], clock: Callable[[], float]) -> None:
        self._on_ended = on_ended
        self._clock = clock
        self._open: list[_CommandPull] = []

    def running(self) -> list[Pull]:
        """End the pulls that have been silent for `STALLED_SECONDS`, and return the records of the others."""
        now = self._clock()
        for pull in [one for one in self._open if not one.sending and now - one.active_at >= STALLED_SECONDS]:
            self._end(pull, "abandoned")
        return [one.record("running", now) for one in self._open]

    def manifest_sent(
        self, location: ManifestInRegistry, digest: Digest, listed: Sequence[BlobDescriptor], seconds: float
    ) -> None:
        """Record a manifest or index, which has the children `listed`, and for which the command has waited `seconds`.

        It begins a new pull, unless an open pull's index lists it.
        """
        now = self._clock()
        pull = self._newest(location, lambda one: location.reference in one.manifests)
        if pull is None:
            pull = _CommandPull(location, digest, now - seconds, now)
            self._open.append(pull)
        pull.active_at = now
        pull.manifests.discard(digest)
        for child in listed[: max(0, BLOBS_MAX - len(pull.manifests) - len(pull.lacking))]:
            if child.is_document:
                pull.manifests.add(child.digest)
            elif not child.urls:  # The command may skip a foreign layer, or download it as a file.
                pull.lacking[child.digest] = child.size
        if len(self._open) > OPEN_MAX:
            self._end(self._open[0], "unknown")

    @contextmanager
    def sending(self, location: BlobInRegistry, transfer: Transfer) -> Iterator[None]:
        """Count the response that this block sends for the newest open pull that needs the blob, if there is one."""
        digest = location.digest
        pull = self._newest(location, lambda one: digest in one.lacking and digest not in one.sending)
        if pull is None:
            yield
            return
        pull.sending[digest] = transfer
        try:
            yield
        finally:
            del pull.sending[digest]
            pull.sent = pull.sent.plus(_bytes_of(transfer))
            pull.active_at = self._clock()
            pull.lacking[digest] -= transfer.done
            if pull.lacking[digest] <= 0:
                del pull.lacking[digest]
            if not pull.lacking and pull in self._open:
                self._end(pull, "complete")

    def _newest(
        self, location: ManifestInRegistry | BlobInRegistry, needs_it: Callable[[_CommandPull], bool]
    ) -> _CommandPull | None:
        """An older pull that needs the same content has probably been interrupted."""
        return next((one for one in reversed(self._open) if one.is_from(location) and needs_it(one)), None)

    def _end(self, pull: _CommandPull, state: State) -> None:
        self._open.remove(pull)
        self._on_ended(pull.record(state, pull.active_at))


def _bytes_of(transfer: Transfer) -> Bytes:
    sent = transfer.by_source
    local = sent[SourceKind.CACHE] + sent[SourceKind.CONTAINERD]
    return Bytes(cache=local, peer=sent[SourceKind.PEER], upstream=sent[SourceKind.UPSTREAM])
