"""Texts about what is kept or prepared, for `peerd ls` and `peerd wait`."""

from collections.abc import Iterator

from app.api.models import GoalStatus

_NAMES_MAX = 3


def goal_name(goal: GoalStatus) -> str:
    """The reference, or else what identifies the goal."""
    return goal.name or goal.version or goal.id


def remarks(goal: GoalStatus) -> Iterator[str]:
    """One text for each group of nodes, such as `failed on a, b: no room`."""
    for remark in goal.remarks:
        names = remark.names[:_NAMES_MAX]
        more = f" and {remark.count - len(names)} more" if remark.count > len(names) else ""
        nodes = f"{remark.state} on {', '.join(names)}{more}" if names else None
        yield ": ".join(filter(None, (nodes, remark.why)))
