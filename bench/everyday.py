"""Measures the everyday pull: an ordinary image and its update, from a distant registry with tokens and redirects.

    python -m bench.everyday [hub] [cloud] [--rounds 3] [--size 44] [--timeline] [--spegel PATH] [--against OTHER]

`hub` is a public repository at a registry like Docker Hub. `cloud` is a private repository in the same cloud, with a
pull secret. Two of five nodes pull in turn with containerd 2, and no pull finds an open connection to the registry.
Brackets show the requests that the registry, its token server and its store got. Exits with 1 if a goal is missed.
"""

import gzip
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

from bench.comparison import FIRST, SECOND, Comparison, parser_for
from bench.containerd import MIB
from bench.mirrors import Cluster, Pull
from bench.real_files import compressed_layer, image_of_compressed, real_files
from bench.report import check
from tests.support.oci import OciImage, layer
from tests.support.registry import PASSWORD, USER
from tests.support.relay import RELAY_PORT, Distance, Request, running_relay

NODES = 5
BASE_MIB, TOP_MIB, UPDATED_TOP_MIB = (28, 8, 4), (2.5, 1), (3.5, 1)
"""The layers of real files. Each is followed by a layer of under a KiB."""

SIZE_MIB = sum(BASE_MIB) + sum(TOP_MIB)
NEW_FIRST, NEW_SECOND = f"new, {FIRST}", f"new, {SECOND}"
UPDATE_FIRST, UPDATE_SECOND = f"update, {FIRST}", f"update, {SECOND}"
AGAIN = "the same tag again"


@dataclass(frozen=True)
class Place:
    """A registry. `multiples_max` has the goals: how many times as long as without a mirror each pull may take."""

    title: str
    distance: Distance
    is_private: bool
    multiples_max: Mapping[str, float]

    def row(self, pull: str) -> str:
        """Return the title of a pull's row."""
        return f"{self.title}: {pull}"


PLACES = {
    "hub": Place(
        "like Docker Hub",
        Distance(round_trip_seconds=0.03, server_seconds=0.05, mbit_per_s=400),
        is_private=False,
        multiples_max={NEW_FIRST: 1.0, UPDATE_FIRST: 0.85},
    ),
    "cloud": Place(
        "the same cloud",
        Distance(round_trip_seconds=0.002, server_seconds=0.04, mbit_per_s=600),
        is_private=True,
        multiples_max={UPDATE_FIRST: 0.95},
    ),
}


@dataclass
class Stopwatch:
    """The start and the end of a pull, by `time.monotonic`."""

    began_at: float = 0.0
    ended_at: float = 0.0

    @contextmanager
    def running(self) -> Iterator[None]:
        """Record the start and the end of this block."""
        self.began_at = time.monotonic()
        yield
        self.ended_at = time.monotonic()


def main() -> int:
    """Measure and print the table; returns 1 if a goal is missed."""
    parser = parser_for(__doc__, rounds=3)
    parser.add_argument("places", nargs="*", choices=[*PLACES, []], help="registries to measure (default: both)")
    parser.add_argument("--size", type=float, default=SIZE_MIB, help="compressed size of the image in MiB")
    parser.add_argument("--timeline", action="store_true", help="print the requests of each pull")
    arguments = parser.parse_args()
    places = [PLACES[name] for name in arguments.places or PLACES]
    new, update = image_and_update(arguments.size / SIZE_MIB)

    def pulls(place: Place, cluster: Cluster, _mirror: str) -> Iterator[tuple[str, Pull]]:
        first, second, *_ = cluster.machines
        secret = (USER, PASSWORD) if place.is_private else None
        with running_relay(cluster.registry, place.distance, is_private=place.is_private) as relay:
            for title, image, machine in (
                (NEW_FIRST, new, first),
                (NEW_SECOND, new, second),
                (UPDATE_FIRST, update, first),
                (UPDATE_SECOND, update, second),
                (AGAIN, update, first),
            ):
                relay.close_connections()
                relay.requests.clear()
                stopwatch = Stopwatch()
                pull = cluster.pull(image, [machine], stopwatch.running(), secret=secret)
                requests = relay.requests.copy()
                yield place.row(title), pull._replace(requests=len(requests))
                if arguments.timeline:
                    print_timeline(requests, stopwatch, image)

    comparison = Comparison(arguments)
    for place in places:
        comparison.measure(partial(pulls, place), machines=NODES, registry_port=RELAY_PORT)
    goals = [comparison.report()]
    for place in places:
        for title, multiple_max in place.multiples_max.items():
            row = place.row(title)
            goals.append(check(f"{row}, ratio", comparison.ratio(row), at_most=multiple_max))
    return 0 if all(goals) else 1


def image_and_update(scale: float) -> tuple[OciImage, OciImage]:
    """Return an image of ten layers, and its update, which replaces the top four. `scale` multiplies their sizes."""
    files = real_files(0, round(scale * MIB))

    def layers(name: str, sizes_mib: Sequence[float]) -> Iterator[bytes]:
        for number, mib in enumerate(sizes_mib):
            yield compressed_layer(files, round(scale * mib * MIB))
            yield gzip.compress(layer({f"{name}-{number}.conf": name.encode()}))

    base = list(layers("base", BASE_MIB))
    return (
        image_of_compressed([*base, *layers("new", TOP_MIB)], "new"),
        image_of_compressed([*base, *layers("update", UPDATED_TOP_MIB)], "update"),
    )


def print_timeline(requests: Sequence[Request], pull: Stopwatch, image: OciImage) -> None:
    """Print each request with its milliseconds since the start of the pull. `+` marks a new connection."""
    names = {str(image.target): "index", str(image.manifest): "manifest", str(image.config): "config"}
    names |= {str(digest): f"layer {number}" for number, digest in enumerate(image.layers, start=1)}
    line = "  {:>6} {:>6}  {:<6} {:<6} {:<8} {:<8} {:<24} {:<9} {}".format
    print(line("start", "end", "node", "method", "kind", "content", "range", "identity", "status"))
    for request in requests:
        start = f"{1000 * (request.began_at - pull.began_at):.0f}"
        end = f"{1000 * (request.ended_at - pull.began_at):.0f}" if request.ended_at else "-"
        node = request.client.rpartition(".")[2] + (" +" if request.is_new_connection else "")
        asked = request.method, request.kind, names.get(request.reference, "-"), request.range or "-"
        print(line(start, end, node, *asked, request.identity or "-", request.status))
    print(f"  the pull ended at {1000 * (pull.ended_at - pull.began_at):.0f}", flush=True)


if __name__ == "__main__":
    sys.exit(main())
