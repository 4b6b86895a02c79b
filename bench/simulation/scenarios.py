"""Scenarios for simulated clusters, and their results."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

from bench.simulation.choices import Choices
from bench.simulation.cluster import AS_SHIPPED, Cluster, Pull
from bench.simulation.network import CHUNK_SIZE_BYTES, NODE_BYTES_PER_S, UPSTREAM_BYTES_PER_S, SimulatedContent
from bench.simulation.processors import UNLIMITED, Machine

START_WITHIN_SECONDS = 0.1
CHUNKS = 512
CONTENTS_AT_ONCE = 3
"""containerd's `max_concurrent_downloads`."""

KNOWN_AFTER_SECONDS = 1.2
"""All nodes know a new node after this time, and its first pod starts."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The measurements of a simulation.

    Attributes:
        slowest, median: duration on nodes that are neither slow nor died, as a multiple of the time that their link
            needs.
        line_seconds: the time that such a link needs.
        manifest_seconds: the longest time until a node had the tag and the manifest.
        busiest: the most requests that one node got.
        upstream_copies: chunks sent by upstream, divided by the number of different chunks.
        copies_without_losses: the same without the chunks that were sent again because their only holder had died.
        zone_copies: highest number of copies that were sent into a zone from outside, including upstream.
        requests_per_chunk: requests between nodes, for each chunk that a node received.
        changes_of_peer: how often a slow node was left for another.
        copies_in_vain: chunks sent to nodes without a reader, divided by the number of different chunks.
        doubles: chunks that were requested from upstream while it was sending them to another node.
        landings: for each chunk, the times in seconds at which nodes had it; sorted by the first time.
    """

    slowest: float
    median: float
    line_seconds: float
    manifest_seconds: float
    busiest: int
    upstream_copies: float
    copies_without_losses: float
    zone_copies: float
    requests_per_chunk: float
    changes_of_peer: int
    copies_in_vain: float
    doubles: tuple[tuple[str, int], ...]
    landings: tuple[Sequence[float], ...]


def flash_crowd(
    nodes: int,
    *,
    seed: int,
    chunks: int = CHUNKS,
    contents: int = 1,
    zones: int = 1,
    slow: int = 0,
    killed: int = 0,
    back_after: float | None = None,
    node_bytes_per_s: float = NODE_BYTES_PER_S,
    upstream_bytes_per_s: float = UPSTREAM_BYTES_PER_S,
    upstream_silent_seconds: float = 0.0,
    readers: int | None = None,
    machine: Machine = UNLIMITED,
    choices: Choices = AS_SHIPPED,
) -> Outcome:
    """All nodes start within a tenth of a second to read the same blobs, each node all of them, three in parallel.

    With `readers`, only this many nodes read. `slow` nodes have a fifth of the link speed. `killed` nodes die during
    the download, half of them without power, and restart after `back_after` seconds, if it is set. Upstream sends its
    first byte after `upstream_silent_seconds`.
    """
    cluster = Cluster(
        nodes,
        seed=seed,
        zones=zones,
        slow=slow,
        node_bytes_per_s=node_bytes_per_s,
        upstream_bytes_per_s=upstream_bytes_per_s,
        upstream_silent_seconds=upstream_silent_seconds,
        machine=machine,
        choices=choices,
    )
    wanted = [SimulatedContent(f"content-{number}", chunks // contents) for number in range(contents)]
    cluster.settle(cluster.members)
    for member in cluster.members[:readers]:
        start = cluster.rng.uniform(0, START_WITHIN_SECONDS)
        cluster.pull_at(start, member, wanted, CONTENTS_AT_ONCE)
    line_seconds = chunks * CHUNK_SIZE_BYTES / node_bytes_per_s
    for number, member in enumerate(cluster.rng.sample(cluster.members, killed)):
        when = line_seconds * cluster.rng.uniform(0.1, 0.9)
        cluster.kill_at(when, member, without_power=number % 2 == 0, back_after=back_after)
    cluster.run()
    return _outcome(cluster, cluster.pulls, wanted)


def rolling(nodes: int, *, seed: int, at_once: int = 1, chunks: int = CHUNKS, zones: int = 1) -> Outcome:
    """Nodes join `at_once` at a time, each group when the previous one has finished.

    The durations exclude the first group.
    """
    cluster = Cluster(nodes, seed=seed, zones=zones)
    content = SimulatedContent("content", chunks)
    for first in range(0, nodes, at_once):
        for member in cluster.members[first : first + at_once]:
            cluster.join(member)
            start = cluster.events.now + KNOWN_AFTER_SECONDS + cluster.rng.uniform(0, START_WITHIN_SECONDS)
            cluster.pull_at(start, member, [content], CONTENTS_AT_ONCE)
        cluster.run()
    return _outcome(cluster, cluster.pulls[at_once:], [content])


def crowd_at_holders(
    nodes: int,
    *,
    seed: int,
    holders: int,
    chunks: int = CHUNKS,
    contents: int = 1,
    holder_bytes_per_s: float | None = None,
    **options: Any,
) -> Outcome:
    """A flash crowd for blobs that `holders` further nodes have read before. The durations exclude these.

    From then on, they send at `holder_bytes_per_s`, if it is set. The `options` are those of `Cluster`.
    """
    cluster = Cluster(holders + nodes, seed=seed, **options)
    wanted = [SimulatedContent(f"content{number or ''}", chunks // contents) for number in range(contents)]
    cluster.settle(cluster.members)
    for group in (cluster.members[:holders], cluster.members[holders:]):
        for member in group:
            start = cluster.events.now + KNOWN_AFTER_SECONDS + cluster.rng.uniform(0, START_WITHIN_SECONDS)
            cluster.pull_at(start, member, wanted, CONTENTS_AT_ONCE)
        cluster.run()
        if holder_bytes_per_s is not None:
            for member in cluster.members[:holders]:
                cluster.node(member.name).listener.up.limit(holder_bytes_per_s)
    return _outcome(cluster, cluster.pulls[holders * contents :], wanted)


def _outcome(cluster: Cluster, pulls: Iterable[Pull], contents: Iterable[SimulatedContent]) -> Outcome:
    # Blobs that a node reads in parallel share its link.
    seconds: defaultdict[str, float] = defaultdict(float)
    line_seconds: defaultdict[str, float] = defaultdict(float)
    for pull in pulls:
        if pull.healthy:
            seconds[pull.node] = max(seconds[pull.node], pull.seconds)
            line_seconds[pull.node] += pull.line_seconds
    of_line = [seconds[node] / line_seconds[node] for node in seconds]
    chunks = sum(content.chunks for content in contents)
    sent = cluster.upstream.sent.total()
    return Outcome(
        slowest=max(of_line),
        median=median(of_line),
        line_seconds=max(line_seconds.values()),
        manifest_seconds=cluster.manifest_seconds,
        busiest=max(cluster.node(member.name).requests for member in cluster.members),
        upstream_copies=sent / chunks,
        copies_without_losses=(sent - cluster.upstream.replacements) / chunks,
        zone_copies=max(cluster.copies_into.values()) / chunks,
        requests_per_chunk=cluster.requests / (len(cluster.members) * chunks),
        changes_of_peer=cluster.changes_of_peer,
        copies_in_vain=cluster.chunks_in_vain / chunks,
        doubles=tuple(cluster.upstream.doubles),
        landings=tuple(sorted(cluster.landings.values(), key=lambda times: times[0])),
    )
