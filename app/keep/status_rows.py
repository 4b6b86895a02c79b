"""Combines the reports of all nodes about one goal into a row of `peerd ls`. It does no I/O."""

import math
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Literal

from app.access.background.readiness import ClientGroup
from app.admin.content_lists import MISSING_NAMES_MAX
from app.api.models import GoalRemark, GoalStatus
from app.keep.keep_list.entries import ListEntry
from app.keep.keep_list.kept_list import KeptList
from app.peer_rpc.documents import GoalReport, GoalReports, GoalState

_LATE = "it has not applied this list yet"


def row_of(
    identity: str,
    name: str | None,
    entries: Sequence[ListEntry],
    by_node: Mapping[str, GoalReport],
    undecided: frozenset[str],
    kept: KeptList,
) -> GoalStatus:
    """Return the status row for one goal, from the nodes' reports about it.

    A node counts as ready only if it has the newest version that any node has.
    """
    newest = max(by_node.values(), key=lambda report: (report.seen_at, report.version is not None), default=None)
    version = newest.version if newest else None
    ready = {node for node, report in by_node.items() if report.state == "ready" and report.version == version}
    required = {node for node, report in by_node.items() if report.is_required and report.state != "skipped"}
    undecided = undecided - ready - required if any(entry.copies is None for entry in entries) else frozenset()
    ready_count, wanted = _counts(entries, by_node, ready, required | undecided, kept)
    size = max(filter(None, (report.size for report in by_node.values())), default=None)
    return GoalStatus(
        id=identity,
        name=name,
        reason=newest.reason if newest else "kept",
        version=version,
        size_bytes=size,
        wanted_nodes=wanted,
        ready_nodes=ready_count,
        ready_for=_narrowest({by_node[node].ready_for for node in ready}),
        done_bytes=_done_bytes(by_node, size or 0, ready_count, wanted),
        only_in_cluster=any(report.is_deleted for report in by_node.values()),
        remarks=_grouped_remarks(by_node, ready, undecided, wanted),
    )


def _narrowest(client_groups: Collection[ClientGroup | None]) -> Literal["everybody", "nodes", "accepted"] | None:
    """Return the most restricted of the client groups that the nodes report, or None if they report none.

    A client group says who can pull a node's copy without upstream. Any of these nodes may end up as the last node with
    a copy, so the status shows only the clients that every node can serve.
    """
    for client_group in ("accepted", "nodes", "everybody"):
        if client_group in client_groups:
            return client_group
    return None


def _counts(
    entries: Sequence[ListEntry], by_node: Mapping[str, GoalReport], ready: set[str], required: set[str], kept: KeptList
) -> tuple[int, int]:
    """Return the number of nodes that count as ready, and the number of nodes that should have the goal.

    A `required` node must be ready itself: another ready node does not make up for it.
    """
    if entries:
        wanted = max(len(required), *(entry.copies or 0 for entry in entries))
    else:  # Only other nodes list this goal, so the number of copies is unknown.
        wanted = len([report for report in by_node.values() if report.state != "skipped"])
    ready_count = min(len(ready), wanted - len(required - ready))
    lacking = (entry.copies - len(kept.keepers_for(entry, frozenset(ready))) for entry in entries if entry.copies)
    return ready_count, max(wanted, ready_count + max(lacking, default=0))


def _done_bytes(by_node: Mapping[str, GoalReport], size: int, ready_count: int, wanted: int) -> int:
    partial = sum(report.done for report in by_node.values() if report.state in ("fetching", "unpacking"))
    return min(ready_count * size + partial, wanted * size)


def _grouped_remarks(
    by_node: Mapping[str, GoalReport], ready: set[str], undecided: frozenset[str], wanted: int
) -> list[GoalRemark]:
    """Return one remark for each combination of state and reason, with the most frequent first."""
    groups: defaultdict[tuple[GoalState, str | None], list[str]] = defaultdict(list)
    for node, state, why in _remarks(by_node, ready, undecided):
        groups[state, why].append(node)
    if len(undecided.union(by_node)) < max(1, wanted):
        groups["waiting", "too few live nodes have the entry and match its selector, or a keeper is restarting"] = []
    return [
        GoalRemark(state=state, why=why, count=len(nodes), names=sorted(nodes)[:MISSING_NAMES_MAX])
        for (state, why), nodes in sorted(groups.items(), key=lambda group: -len(group[1]))[:MISSING_NAMES_MAX]
    ]


def with_replaced(row: GoalStatus, answers: Mapping[str, GoalReports]) -> GoalStatus:
    """Return the status row, with a remark if old versions stay kept while they wait for this goal's first download."""
    sizes = {
        node: response.replaced_bytes[row.id] for node, response in answers.items() if row.id in response.replaced_bytes
    }
    if not sizes:
        return row
    why = f"replaced versions ({math.ceil(max(sizes.values()) / 2**20)} MiB) stay kept until this entry has a keeper"
    remark = GoalRemark(state="waiting", why=why, count=len(sizes), names=sorted(sizes)[:MISSING_NAMES_MAX])
    return row.model_copy(update={"remarks": [*row.remarks[: MISSING_NAMES_MAX - 1], remark]})


def waiting_for(node: str, row: GoalStatus) -> GoalStatus:
    """Return a copy of a status row that shows the goal as waiting, because `node` has an outdated keep list.

    Without the newest list, that node cannot tell how many nodes should have the goal.
    """
    remark = GoalRemark(state="waiting", why=_LATE, count=1, names=[node])
    wanted = max(row.wanted_nodes, row.ready_nodes + 1)
    return row.model_copy(update={"wanted_nodes": wanted, "remarks": [remark, *row.remarks][:MISSING_NAMES_MAX]})


def _remarks(
    by_node: Mapping[str, GoalReport], ready: set[str], undecided: frozenset[str]
) -> Iterator[tuple[str, GoalState, str | None]]:
    for node, report in by_node.items():
        if report.state == "ready" and node not in ready:
            yield node, "waiting", "it has an older version"
        elif report.state != "ready" or report.why is not None:
            yield node, report.state, report.why
    for node in undecided.difference(by_node):
        yield node, "waiting", _LATE
