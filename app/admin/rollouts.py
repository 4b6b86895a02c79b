"""Summarizes the pulls of one image on many nodes. No I/O; docs/spec/reports.md defines the figures."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from statistics import median

from app.api.models import Pull, Rollout, RolloutCopies, RolloutFailure
from app.observability.formats import BlobDownload

_FAILED = ("failed", "abandoned")


def of_latest_rollout(pulls: Iterable[Pull]) -> list[Pull]:
    """Return the pulls of the version that was rolled out last, oldest first.

    A rollout begins with a version's first pull, or when a node changes from the current version to another, as in a
    rollback. Nodes that still pull the previous version during a rollout therefore do not change the choice. After a
    rollback, the pulls from the version's first rollout are left out.
    """
    versions = _with_versions(pulls)
    known: dict[str | None, None] = {}
    on_node: dict[str, str | None] = {}
    current = None
    start = 0
    for place, (version, pull) in enumerate(versions):
        has_changed = pull.node in on_node and on_node[pull.node] == current != version
        if version not in known or has_changed:
            current = version
            start = place
        known.setdefault(version)
        on_node[pull.node] = version
    # An old pod that restarts during a rollout looks like a rollback, until the next node gets the newest version.
    if current == next(reversed(known), None):
        start = 0
    return [pull for version, pull in versions[start:] if version == current]


def _with_versions(pulls: Iterable[Pull]) -> list[tuple[str | None, Pull]]:
    """Return each pull with its version, oldest first.

    A pull that failed before it had a digest belongs to the version that its name resolved to next, or else last.
    """
    oldest_first = sorted(pulls, key=lambda one: one.started_at)
    digests = {one.image: one.digest for one in oldest_first if one.digest}
    versions = []
    for pull in reversed(oldest_first):
        if pull.digest:
            digests[pull.image] = pull.digest
        versions.append((digests.get(pull.image, pull.image), pull))
    return versions[::-1]


def summary(pulls: Sequence[Pull]) -> Rollout:
    """Return the summary of one version's pulls, without its copies. `pulls` is not empty, and has the oldest first."""
    # A mere check of the tag ends as "unknown", and says nothing against the node's other pulls.
    last = {one.node: one for one in sorted(pulls, key=lambda one: one.state != "unknown")}
    states = Counter(one.state for one in last.values())
    complete = sorted((one for one in pulls if one.state == "complete"), key=lambda one: one.seconds)
    seconds = {one.node: one.seconds for one in complete}
    failed: defaultdict[str | None, list[str]] = defaultdict(list)
    for node, pull in sorted(last.items()):
        if pull.state in _FAILED:
            failed[pull.error].append(node)
    return Rollout(
        image=next((one.image for one in pulls if one.image), None),
        digest=next((one.digest for one in pulls if one.digest), None),
        started_at=pulls[0].started_at,
        nodes=len(last),
        complete_nodes=states["complete"],
        running_nodes=states["running"],
        median_seconds=round(median(seconds.values()), 3) if seconds else None,
        slowest=complete[-1] if complete else None,
        failed_pulls=sum(one.state in _FAILED for one in pulls),
        failures=[RolloutFailure(error=error, nodes=nodes) for error, nodes in failed.items()],
        copies=None,
    )


def copies_of(pulls: Sequence[Pull], downloads: Iterable[BlobDownload], *, is_complete: bool) -> RolloutCopies:
    """Return how often the registry has sent the image's bytes: to peerd (`downloads`), and to pulls that bypassed it.

    The pulls' own bytes from upstream would be too few, because nodes also download for their peers.
    """
    received: Counter[tuple[str, int]] = Counter()
    for one in downloads:
        received[one.blob, one.size] += one.received
    bypassed = [one.bytes.bypassed for one in pulls]
    sent = received.total() + sum(bypassed)
    distinct = max(sum(min(size, count) for (_, size), count in received.items()), *bypassed)
    return RolloutCopies(
        count=round(sent / distinct, 3) if distinct else 0,
        registry_bytes=sent,
        bypassed_bytes=sum(bypassed),
        complete=is_complete,
    )
