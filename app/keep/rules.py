"""The decisions about kept content, as functions without I/O.

They implement the promises in docs/spec/kept-content.md.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, auto

from app.access.background.readiness import shown_time
from app.access.rules.decision import is_refusal
from app.errors import PeerdError


@dataclass(frozen=True, slots=True)
class SeenVersion:
    """A version of an image, model or file, and when upstream last reported it as the current version.

    `seen_at` is in seconds since the epoch, or 0 if the time is unknown. `was_named` applies to a listed image. It says
    whether upstream itself has confirmed, to any node that keeps the image, that the listed reference resolves to this
    version.
    """

    version: str
    seen_at: float
    was_named: bool = False


@dataclass(frozen=True, slots=True)
class Resolved:
    """Upstream has responded normally, or did not have to be asked yet.

    `version` is upstream's current version, which the node should keep. It is None for a model or file that has no kept
    copy, because upstream is then not asked before the download.
    """

    version: SeenVersion | None = None


@dataclass(frozen=True, slots=True)
class Outage:
    """The result of a check that found upstream down.

    `version` is the version of an image to keep meanwhile, normally the newest that any node has. It is None for a
    model, whose copy stays as it is.
    """

    version: SeenVersion | None = None


@dataclass(frozen=True, slots=True)
class Deleted:
    """Upstream no longer has an image, or one of the image's manifests or blobs.

    Attributes:
        version: the result of `version_to_keep`.
        is_confirmed: whether upstream has responded with 404 in this check. False means that the 404 came in an earlier
            check and upstream is down now, or that upstream denies an image that was public.
    """

    version: SeenVersion
    is_confirmed: bool = True


@dataclass(frozen=True, slots=True)
class Followed:
    """The image needs a credential that this node lacks, so `version` is what pods have pulled with their own secrets.

    The node cannot tell whether the registry still has that version.
    """

    version: SeenVersion


@dataclass(frozen=True, slots=True)
class LookupFailed:
    """The request to upstream has failed for another reason than an outage or a deletion, such as a denial.

    An existing copy stays kept, but the goal is reported as failed, with `error` as the reason.
    """

    error: PeerdError
    version: SeenVersion | None = None


UpstreamState = Resolved | Outage | Deleted | Followed | LookupFailed
"""The result of asking upstream about a goal.

In each case, `version` is the version to keep. None means that the node keeps whichever version it has.
"""


class CopyState(Enum):
    """The state of this node's copy of the version to keep."""

    MISSING = auto()
    """The node has no copy of this version. A copy of another version stays kept until this version is complete."""

    DAMAGED = auto()
    """The copy was complete once, but lacks something now."""

    UNAUTHORIZED = auto()
    """The copy is complete, but no client may read it without upstream."""
    SOUND = auto()


class SyncStep(Enum):
    """What a node does next to get a usable copy."""

    NOTHING = auto()

    DOWNLOAD = auto()
    """Download as a client would: from any source, after upstream has authorized the request."""

    COPY_FROM_PEERS = auto()
    """Copy from other nodes, because this node cannot get the content from upstream. See `Via.COPY`."""


def next_step(copy: CopyState, upstream_state: UpstreamState) -> SyncStep:
    """Return what to do, given the state of the copy and of upstream. The package's docstring has this as a table."""
    match copy, upstream_state:
        case CopyState.MISSING | CopyState.DAMAGED, Resolved() | LookupFailed():
            return SyncStep.DOWNLOAD
        case CopyState.MISSING | CopyState.DAMAGED, Outage() | Deleted() | Followed():
            return SyncStep.COPY_FROM_PEERS
        case CopyState.UNAUTHORIZED, Resolved():
            return SyncStep.DOWNLOAD
        case _:
            return SyncStep.NOTHING


def refusal_after(upstream_state: UpstreamState, earlier: str | None, *, now: float) -> str | None:
    """Return how and since when upstream refuses a keeper, or None. A check that gets no answer changes nothing."""
    match upstream_state:
        case LookupFailed(error) if earlier is None and is_refusal(error):
            return f"{error}, since {shown_time(now)}"
        case LookupFailed() | Outage():
            return earlier
        case _:
            return None


def version_to_keep(kept: Iterable[SeenVersion], seen: SeenVersion | None) -> SeenVersion | None:
    """Return the version to keep while upstream is down or has deleted an image, or None if no version is known.

    Args:
        kept: the versions that this node and other nodes keep. The version with the latest `seen_at` wins.
        seen: the last version that any node or containerd has seen. It is used only if `kept` is empty, because the
            cluster may have the manifest of this version without its layers.
    """
    return max(kept, key=lambda one: (one.seen_at, one.version), default=seen)


def may_give_up(*, is_spare: bool, is_short: bool, is_at_upstream: bool | None, has_successor: bool) -> bool:
    """Return whether a node may give up its copy of listed content.

    The last copy in the cluster is given up only if upstream has just confirmed that it has all of the content.

    Args:
        is_spare: whether the list wants the copy on other nodes.
        is_short: whether kept content takes more space than the cache may use.
        is_at_upstream: whether upstream has just confirmed that it has all of the content; None if it did not respond
            or was not asked.
        has_successor: whether another node has just said that it keeps this version and is not giving it up.
    """
    if is_short and is_at_upstream:
        return True
    return has_successor and (is_spare or (is_short and is_at_upstream is None))
