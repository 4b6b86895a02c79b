"""What happens in a scenario, and what is measured. Times are seconds on the virtual clock."""

from collections.abc import Mapping
from dataclasses import dataclass, field

KIB, MIB = 1 << 10, 1 << 20
SIZE, CHUNK_BYTES = 4 * MIB, 256 * KIB
FAST = 100 * MIB
"""Bytes per second of a healthy node's link."""

SILENT, KILLED = "silent", "killed"
"""A silent node accepts connections and stays in gossip, but sends nothing else."""

FALLS_BACK, COMES_BACK, LAZY = "falls back", "comes back", "lazy"
"""After a 404, containerd gets a layer from the registry, or fails there and comes back. A lazy one requests none."""

STARVED_SECONDS = 12.0
"""Longer than `--mirror-timeout`, and than nodes wait for an owner without progress."""


@dataclass(frozen=True)
class Scenario:
    """Clients at the `pulling` nodes request a tag of `size` bytes at the same time. Each node's name is a letter.

    Attributes:
        holding: the nodes that have pulled the tag before.
        other_tags: the nodes that pull or hold something else than `tag`.
        idle: further nodes, which are only homes.
        failing: how some nodes fail, `fails_after` the clients have begun.
        rates: bytes per second of the nodes that send slowly.
        starved: the nodes that are short of CPU time, so that each of their downloads begins `STARVED_SECONDS` late.
        upstream_rate: bytes per second of all upstream's responses together.
        containerd: what it does for layers, if it does not simply request them at the node.
        options: of all nodes, in addition to the defaults.
    """

    tag: str
    pulling: str
    holding: str = ""
    size: int = SIZE
    other_tags: Mapping[str, str] = field(default_factory=dict)
    idle: str = ""
    failing: Mapping[str, str] = field(default_factory=dict)
    fails_after: float = 0.0
    rates: Mapping[str, float] = field(default_factory=dict)
    starved: str = ""
    upstream_rate: float = FAST
    is_upstream_down: bool = False
    containerd: str | None = None
    options: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Measured:
    """The cost of the pulls. Each client at a node that has not failed has got the right bytes.

    Attributes:
        seconds: until the last of these clients had everything.
        copies: the bytes of layers and files that upstream has sent, divided by the size.
        peer_copies: the same for the chunks that nodes have sent.
        name_requests: how often upstream was asked what the tag, branch or URL stands for.
        manifest_downloads: how often the registry has sent the manifest.
        declined: how many layers the nodes have left to the registry.
    """

    seconds: float
    copies: float
    peer_copies: float
    name_requests: int
    manifest_downloads: int
    declined: int
