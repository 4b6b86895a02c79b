"""The record of one pull. `Pull` in openapi/peerd.yaml describes its fields for users.

Records are stored in `pulls.json` (`app.admin.formats`).
"""

from dataclasses import dataclass
from typing import Literal, NamedTuple

from app.content.json_text import DigestText
from app.download.wait_cause import WaitCause

State = Literal["running", "complete", "failed", "abandoned", "unknown"]


class Bytes(NamedTuple):
    """The bytes of a pull's layers, by where they came from.

    Attributes:
        present: containerd already had them.
        prepared: the node had unpacked them before the pull.
        cache, peer, upstream: the node sent them to containerd, from this source.
        bypassed: containerd or its snapshotter downloaded them without the node.
        lazy: the pull did not download them, because a snapshotter reads them on demand.
    """

    present: int = 0
    prepared: int = 0
    cache: int = 0
    peer: int = 0
    upstream: int = 0
    bypassed: int = 0
    lazy: int = 0

    @property
    def sent(self) -> int:
        """The bytes that the node has sent to containerd, from its cache, from peers or from upstream."""
        return self.cache + self.peer + self.upstream

    @property
    def main_source(self) -> str:
        """The source that supplied most of the pull's new bytes, or "present" if containerd already had all bytes."""
        new = self._replace(present=0)
        return self._fields[new.index(max(new))]

    def plus(self, other: Bytes) -> Bytes:
        """Return the sum of both counts, source by source."""
        return Bytes(*map(sum, zip(self, other, strict=True)))


@dataclass(frozen=True, slots=True, kw_only=True)
class Pull:
    """The record of a pull that has ended, or of a running pull so far.

    Attributes:
        image: the image's name, which may be confidential. If the pull bypassed the node, the name comes from
            containerd's image list, and is not validated. It is empty if the record was stored without its name.
        registry: the registry, as the image's name spells it.
        began_at: in seconds since the epoch. `seconds` and `last_byte_seconds` count from this time.
        waited_for: what the pull waited for longest, or None if that is unknown. `waited_seconds` is the total time
            that the pull waited for it.
        has_stale_tag: whether the node has resolved the tag without the registry.
        is_before_peerd: whether the pull began before the node was ready.
        is_excluded: whether `--share-filter` excludes the image.
        snapshotter: the lazy snapshotter that is responsible for fetching some layers, if any.
    """

    image: str
    registry: str
    digest: DigestText | None = None
    state: State = "complete"
    error: str | None = None
    began_at: float
    seconds: float = 0.0
    last_byte_seconds: float | None = None
    bytes: Bytes
    waited_for: WaitCause | None = None
    waited_seconds: float = 0.0
    has_stale_tag: bool = False
    is_before_peerd: bool = False
    is_excluded: bool = False
    snapshotter: str | None = None
