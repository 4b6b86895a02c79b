"""Decides when the startup taint is removed, so that other pods may start on a new node. Pure."""

from app.kubernetes.lifecycle import Facts

PEERS_SECONDS = 15.0
"""How long a serving node waits to learn what the others have. There may be none, or one may not answer."""

MIRROR_SECONDS = 65.0
"""How long it waits for containerd to use it as a mirror: two more checks of `app/doctor/watch.py`."""


def is_due(facts: Facts, *, serving_seconds: float) -> bool:
    """Whether the first pull would come from peers, or the node has waited long enough for that."""
    if facts.mirror_fault is not None:
        return serving_seconds >= MIRROR_SECONDS
    knows_all_others = bool(facts.alive) and facts.alive <= facts.exchanged
    return knows_all_others or serving_seconds >= PEERS_SECONDS
