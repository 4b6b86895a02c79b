"""The promises about kept content, as decisions without I/O. docs/keeping.md states them."""

from collections.abc import Iterable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class SeenVersion:
    """A version of a goal, and when upstream last named it: in seconds since the epoch, or 0 if that is unknown."""

    version: str
    seen_at: float


def version_to_keep(kept: Iterable[SeenVersion], seen: SeenVersion | None) -> SeenVersion | None:
    """The version of an entry that upstream does not name, whether it was listed before or after that began.

    Args:
        kept: the versions of this node and of other holders. The one that was seen last wins, on all nodes.
        seen: the last one that any node or containerd has seen. Nodes may have only its manifest, so it replaces none.
    """
    return max(kept, key=lambda one: (one.seen_at, one.version), default=seen)


def may_give_up(*, is_spare: bool, is_short: bool, is_at_upstream: bool | None, has_successor: bool) -> bool:
    """Whether a node may end the protection of listed content. Never that of the last copy, if upstream may lack it.

    Args:
        is_spare: whether the list wants the copy on other nodes.
        is_short: whether kept content takes more room than the cache may use.
        is_at_upstream: what upstream has just said; None if it gave no answer.
        has_successor: whether another node has just said that it holds this version and is not giving it up.
    """
    if is_short and is_at_upstream:
        return True
    return has_successor and (is_spare or (is_short and is_at_upstream is None))


def is_ready(*, is_whole: bool, is_checked: bool, is_unpacked: bool) -> bool:
    """Whether a pull would work without upstream.

    Args:
        is_whole: whether the cache has all parts.
        is_checked: whether this process has hashed them, and found that the image needs no others.
        is_unpacked: whether containerd has the snapshots, or the entry asks for none.
    """
    return is_whole and is_checked and is_unpacked
