"""Measures a rolling update: one node pulls an image from the registry, and then another one from that peer.

    python -m bench.containerd [--size 512] [--link 1000] [--rounds 5] [--spegel PATH] [--against OTHER]

containerd 2 pulls and unpacks eight layers, as for a kubelet. Each machine has a network namespace of its own, and so
has the registry. Exits with 1 if a goal is missed.
"""

import sys
from collections.abc import Iterator, Sequence

from bench.comparison import FIRST, PEER, Comparison, in_turn, parser_for
from bench.mirrors import Cluster, Pull
from bench.reference import unavoidable_seconds
from bench.report import check
from tests.support.oci import OciImage, image_of, random_layer

LAYERS, SIZE_MIB = 8, 512
LINK_MBIT_PER_S = 1000
MIB = 1 << 20
COPIES_MAX = 1.05
MULTIPLE_MAX = 1.1
"""How many times as long as without a mirror a node may take, less the unavoidable work."""


def main() -> int:
    """Measure and print the table; returns 1 if a goal is missed."""
    parser = parser_for(__doc__, rounds=5)
    parser.add_argument("--link", type=int, default=LINK_MBIT_PER_S, help="Mbit/s of each host in each direction")
    parser.add_argument("--size", type=int, default=SIZE_MIB, help="image size in MiB")
    arguments = parser.parse_args()
    image = new_image([arguments.size * MIB // LAYERS] * LAYERS)

    def update(cluster: Cluster, _mirror: str) -> Iterator[tuple[str, Pull]]:
        cluster.limit(arguments.link, arguments.link)
        return in_turn(cluster, image)

    comparison = Comparison(arguments)
    comparison.measure(update)
    work = unavoidable_seconds(arguments.size * MIB, is_cached=False)
    highest = max(comparison.ratio(row, less_seconds=work) for row in (FIRST, PEER))
    goals = [
        comparison.report(),
        check("copies for the first node", comparison.median(FIRST).copies, at_most=COPIES_MAX),
        check("highest net ratio", highest, at_most=MULTIPLE_MAX),
    ]
    return 0 if all(goals) else 1


def new_image(layer_sizes: Sequence[int], seed: str = "bench") -> OciImage:
    """Return an image whose layers have these numbers of random bytes. Images with the same seed share layers."""
    return image_of([random_layer(f"{seed}/{number}", size) for number, size in enumerate(layer_sizes)], label=seed)


if __name__ == "__main__":
    sys.exit(main())
