"""Generates workloads from seeds: large downloads on one node, with its disk and its other work. Pure."""

import random
from dataclasses import dataclass
from typing import Literal

CHUNK = 256 << 10


@dataclass(frozen=True)
class File:
    """A layer of a registry, or a file with a plain URL, with a signed one, or on a server without ranges."""

    name: str
    kind: Literal["layer", "plain", "signed", "no ranges"]
    chunks: int

    @property
    def size(self) -> int:
        return self.chunks * CHUNK - 1000


@dataclass(frozen=True)
class Client:
    """Downloads its files one after another."""

    files: tuple[File, ...]
    is_slow: bool = False


@dataclass(frozen=True, kw_only=True)
class Workload:
    """What is played once without peerd and once with it.

    Attributes:
        room: `little`: other programs leave less than `--cache-min-free`. That happens during the first download if it
            `shrinks`. If it `vanishes`, they take every free byte.
        second: begins during the first download.
        kept: the node has it for its list. Without peerd, a client downloads it.
        listed: the same, but it is added to the list as the clients begin.
        error: what the first download of each file gets, and each seventh after it. `cut`: half of the body.
    """

    seed: int
    cache_chunks: int
    room: Literal["ample", "little", "shrinks", "vanishes"]
    first: Client
    second: Client | None
    kept: File | None
    listed: File | None
    error: Literal[429, 500, 503, "cut"] | None

    @property
    def downloads(self) -> list[File]:
        """Those of the clients."""
        return [*self.first.files, *(self.second.files if self.second else ())]

    @property
    def files(self) -> list[File]:
        return list(dict.fromkeys(filter(None, [*self.downloads, self.kept, self.listed])))


def workload(seed: int) -> Workload:
    """The same seed always gives the same workload."""
    rng = random.Random(f"workload {seed}")

    def file(name: str, *chunks: int) -> File:
        return File(name, rng.choice(["layer", "layer", "plain", "signed", "signed", "no ranges"]), rng.choice(chunks))

    first = Client((file("first", 24, 70, 110, 110),), is_slow=rng.random() < 0.7)
    other = Client((file("second", 24, 70),), is_slow=rng.random() < 0.3)
    small = Client(tuple(file(f"small{number}", 1) for number in range(6)))
    return Workload(
        seed=seed,
        cache_chunks=rng.choice([64, 200, 200, 1000]),
        room=rng.choice(["ample", "ample", "little", "shrinks", "vanishes"]),
        first=first,
        second=rng.choice([None, Client(first.files), other, other, small, small]),
        kept=File("kept", "plain", 24) if rng.random() < 0.25 else None,
        listed=File("listed", "plain", 20) if rng.random() < 0.25 else None,
        error=rng.choice([None, None, None, 429, 500, 503, 503, "cut"]),
    )
