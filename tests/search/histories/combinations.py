"""The kinds of content, outages and clients. A long run must have served ready content in each combination."""

from collections.abc import Container, Iterable, Iterator
from itertools import product, starmap

from tests.search.histories.steps import generated
from tests.search.histories.upstream import OUTAGES
from tests.search.histories.versions import TAGS, kind_of

CLIENTS = LOCAL, WITH_SECRET, POD = "a local client", "a client with a secret", "a pod"


def combination(content: str, outage: str, client: str) -> str:
    return f"{content} for {client}, outage: {outage}"


def missing_in(counts: Container[object], outages: Iterable[str] = OUTAGES) -> list[str]:
    every = starmap(combination, product(dict.fromkeys(map(kind_of, TAGS)), outages, CLIENTS))
    return [one for one in every if one not in counts]


def seeds_for_missing(counts: Container[object], seeds: Iterable[int]) -> Iterator[int]:
    """The seeds whose outage still lacks a combination. `counts` may grow meanwhile.

    The rarest combinations are in 4 of 2,000 histories, so chance leaves one out of every tenth such run.
    """
    for seed in seeds:
        if not missing_in(counts):
            return
        history = generated(seed)
        if not (history.is_about_starts or history.is_about_parity) and missing_in(counts, history.tried_in):
            yield seed
