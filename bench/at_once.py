"""Measures four nodes that pull the same image at once, and share the registry's link.

    python -m bench.at_once [--rounds 3] [--spegel PATH] [--against OTHER]

containerd 2 pulls and unpacks 128 MiB in four layers, as for a kubelet. The nodes have 100 Mbit/s and the registry 200.
The slowest node counts. Exits with 1 if the registry sent the image more than once.
"""

import sys
from collections.abc import Iterator

from bench.comparison import Comparison, parser_for
from bench.containerd import COPIES_MAX, MIB, new_image
from bench.flashcrowd import LAYERS, LINK_MBIT_PER_S, SIZE_MIB, UPSTREAM_MBIT_PER_S
from bench.mirrors import Cluster, Pull
from bench.report import check

NODES = 4
ROW = f"{NODES} nodes at once"


def main() -> int:
    """Measure and print the table; returns 1 if a goal is missed."""
    comparison = Comparison(parser_for(__doc__, rounds=3).parse_args())
    image = new_image([SIZE_MIB * MIB // LAYERS] * LAYERS)

    def crowd(cluster: Cluster, _mirror: str) -> Iterator[tuple[str, Pull]]:
        cluster.limit(LINK_MBIT_PER_S, UPSTREAM_MBIT_PER_S)
        yield ROW, cluster.pull(image, cluster.machines)

    comparison.measure(crowd, machines=NODES)
    goals = [comparison.report(), check("copies", comparison.median(ROW).copies, at_most=COPIES_MAX)]
    return 0 if all(goals) else 1


if __name__ == "__main__":
    sys.exit(main())
