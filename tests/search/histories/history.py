"""A history: how its cluster is set up, and its steps."""

from dataclasses import dataclass
from itertools import combinations

from tests.search.histories.upstream import REFUSES

ALL, KEEPER, WORKERS = "all", "keeper", "workers"
"""In place of a node: the step is taken at all nodes, at the first one that keeps something then, or in the pool y."""

FORMER = "former "
"""In front of a person's name: a client that still has the secret from before the last change."""


@dataclass(frozen=True)
class Step:
    """The next step begins `seconds` after this one has begun. A client's requests continue meanwhile."""

    kind: str
    arguments: tuple[object, ...] = ()
    seconds: float = 0.0

    def __str__(self) -> str:
        return f"{self.kind}({', '.join(map(repr, self.arguments))}), then {self.seconds:g} s"


@dataclass(frozen=True)
class History:
    """`pools` has the label of each node, and `with_credential` the nodes that have one.

    With `has_provider`, their credential for the registry comes from the kubelet's provider instead of a file.

    With two platforms, the pool y has arm64. Small caches, with which nodes first start, can keep one version.
    With `asks_few`, a node asks only one node where it would ask a few. Ready content is tried in each outage of
    `tried_in`, and with `has_false_matches` while the filters of all nodes claim to have it. Without
    `tries_each_step`, it is tried only after the last step, and in the end.

    A history that `is_about_starts` has the images of `starts.catalog`, and the steps of `WorldOfStarts`.
    One that `is_about_parity` has those of `parity.catalog` and `WorldOfParity`.
    """

    seed: int
    refusal: int
    pools: dict[str, str]
    with_credential: str
    steps: tuple[Step, ...]
    has_two_platforms: bool = False
    has_small_tables: bool = False
    has_tokens: bool = False
    has_small_caches: bool = False
    asks_few: bool = False
    tried_in: tuple[str, ...] = (REFUSES,)
    has_false_matches: bool = False
    tries_each_step: bool = True
    has_provider: bool = False
    plugin_seconds: float = 0.0
    is_about_starts: bool = False
    discards_layers: bool = False
    is_about_parity: bool = False
    is_air_gapped: bool = False

    def architecture(self, node: str) -> str:
        return "arm64" if self.has_two_platforms and self.pools[node] == "y" else "amd64"

    @property
    def words(self) -> set[object]:
        """Its `variations`, the kinds and arguments of its steps, and such as "fill c" and "pull before delete"."""
        single = {word for step in self.steps for word in (step.kind, *step.arguments)}
        pairs = {f"{step.kind} {one}" for step in self.steps for one in step.arguments}
        first_uses = combinations(dict.fromkeys(step.kind for step in self.steps), 2)
        return single.union(pairs, map(" before ".join, first_uses), self.variations)

    @property
    def variations(self) -> list[str]:
        has = {
            "two platforms": self.has_two_platforms,
            "small tables": self.has_small_tables,
            "tokens": self.has_tokens,
            "provider": self.has_provider,
            f"a plugin of {self.plugin_seconds:g} s": self.plugin_seconds,
            "starts": self.is_about_starts,
            "parity": self.is_about_parity,
            "air-gapped": self.is_air_gapped,
            "discarded layers": self.discards_layers,
            "small caches": self.has_small_caches,
            "few asked": self.asks_few,
            f"tried in: {', '.join(self.tried_in)}": True,
            "false matches": self.has_false_matches,
        }
        return [name for name in has if has[name]]

    def __str__(self) -> str:
        setup = f"pools {self.pools}, a credential on {list(self.with_credential)}, refusals with {self.refusal}"
        setup = ", ".join([setup, *self.variations])
        return "\n    ".join([f"seed {self.seed}: {setup}", *map(str, self.steps)])
