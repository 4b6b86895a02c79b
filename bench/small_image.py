"""Measures the pull of a small image, where each wait shows: on one node from the registry, and then from that peer.

    python -m bench.small_image [--rounds 11] [--without-sha] [--spegel PATH] [--against OTHER]

containerd 2 pulls and unpacks ten layers of 5 MiB, as for a kubelet, over links of 1 Gbit/s. Each measurement has new
machines, so their nodes have no open connections, as after a minute without pulls. Exits with 1 if a goal is missed.
"""

import statistics
import sys
from collections.abc import Iterator

from bench.comparison import PEER, PEERD, Comparison, in_turn, parser_for
from bench.containerd import MIB, new_image
from bench.mirrors import Cluster, Pull
from bench.pull_cpu import hide_sha_instructions
from bench.reference import unavoidable_seconds
from bench.report import check

LAYERS = 10
LAYER_BYTES = 5 * MIB
LINK_MBIT_PER_S = 1000
MULTIPLE_MAX = 1.2
"""How many times as long as without a mirror the pull from a peer may take, less the unavoidable work."""

REQUESTS_MAX = 1
"""For each layer: the access check is also the download."""


def main() -> int:
    """Measure and print the table; returns 1 if a goal is missed."""
    parser = parser_for(__doc__, rounds=11)
    parser.add_argument("--without-sha", action="store_true", help="hide x86's SHA instructions from OpenSSL")
    arguments = parser.parse_args()
    if arguments.without_sha:
        hide_sha_instructions()
    image = new_image([LAYER_BYTES] * LAYERS)
    requests: list[int] = []

    def update(cluster: Cluster, mirror: str) -> Iterator[tuple[str, Pull]]:
        cluster.limit(LINK_MBIT_PER_S, LINK_MBIT_PER_S)
        before = len(cluster.registry.log())
        yield from in_turn(cluster, image)
        if mirror == PEERD:
            reads = [line for line in cluster.registry.log()[before:] if line.method in ("GET", "HEAD")]
            requests.append(sum(layer.hex in line.target for line in reads for layer in image.layers))

    comparison = Comparison(arguments)
    comparison.measure(update)
    work = unavoidable_seconds(LAYERS * LAYER_BYTES, is_cached=False)
    goals = [
        comparison.report(),
        check("requests per layer", statistics.median(requests) / LAYERS, at_most=REQUESTS_MAX),
        check("net ratio from a peer", comparison.ratio(PEER, less_seconds=work), at_most=MULTIPLE_MAX),
    ]
    return 0 if all(goals) else 1


if __name__ == "__main__":
    sys.exit(main())
