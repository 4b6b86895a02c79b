"""The parts of a node that the routes use. `assembly` creates the object, and FastAPI's state holds it."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from fastapi import Request

from app.cache.chunk_cache import ChunkCache
from app.consent import Access
from app.consent.logins import Logins
from app.doctor.watch import MirroringFaults
from app.hub.hub import Hub
from app.keeping.overview import Overview
from app.observability.copies import Copies
from app.observability.history import History
from app.observability.metrics import Metrics
from app.observability.recent_errors import RecentErrors
from app.observability.transfers import Transfers
from app.operations.items import ClusterItems, Items
from app.operations.loads import Loads
from app.operations.preheat import Preheats
from app.operations.purge import Purges
from app.routes.responses import MirrorTimeout, Shortcut
from app.server.certificates import Certificates
from app.settings import Settings
from peerd_gossip import Gossip


@dataclass(slots=True)
class Node:
    """A running node, as its routes see it.

    Attributes:
        gossip: None if the node runs alone.
        containerd_asked_at: time of containerd's last request for an image; None if there was none since the start.
        mirroring: faults that keep containerd from sending requests; None until the first check.
    """

    settings: Settings
    version: str
    cache: ChunkCache
    access: Access
    hubs: Mapping[str, Hub]
    purges: Purges
    preheats: Preheats
    items: Items
    cluster_items: ClusterItems
    goals: Overview
    copies: Copies
    history: History
    loads: Loads
    recent_errors: RecentErrors
    transfers: Transfers
    shortcut: Shortcut
    mirror_timeout: MirrorTimeout
    metrics: Metrics
    gossip: Gossip | None
    certificates: Certificates | None
    registry_hosts: frozenset[str]
    started_at: float
    state: Literal["starting", "ready", "draining"]
    doors: dict[str, str | None]
    containerd_asked_at: float | None = None
    mirroring: MirroringFaults | None = None
    logins: Logins = field(default_factory=Logins)


def node_of(request: Request) -> Node:
    """The node that received a request."""
    node: Node = request.app.state.node
    return node
