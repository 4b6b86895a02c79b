"""The services of a node that the routes use. `app.assembly` creates them, and FastAPI's state holds them."""

import asyncio
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Literal

from fastapi import Request

from app.access.background.skipped_layers import SkippedParts
from app.access.checks.content_access import ContentAccess
from app.admin.build import Operations
from app.cache.chunk_cache import ChunkCache
from app.containerd.store import ContainerdStore
from app.content.key_proof import proves_key
from app.doctor.health import Health
from app.download.prefetch import Prefetcher
from app.hub.hub import Hub
from app.keep.status import StatusReporter
from app.observability.history import History
from app.observability.metrics import Metrics
from app.observability.recent_errors import RecentErrors
from app.observability.savings import SavingsCounter
from app.observability.transfers import Transfers
from app.observability.upstream_copies import UpstreamDownloads
from app.pull_tracker.watch import Pulls
from app.read_ahead import ReadAhead
from app.routes.responses.fast_path import FastPath
from app.routes.responses.mirror_timeout import MirrorTimeout
from app.routes.responses.overlaybd_redirects import OverlaybdRedirects
from app.routes.responses.resumes import Resumes
from app.server.certificates import Certificates
from app.settings import Settings
from app.step_aside import StepAside
from peerd_gossip import Gossip

SEEN_NODE = "peerd.node"
"""The key in the ASGI scope under which a pod's request carries its own `NodeServices` (see `app.routes.pods`)."""


@dataclass(slots=True)
class NodeServices:
    """The services and the state of a running node, which the routes use.

    Attributes:
        skipped: checks the layers that containerd skips in a pull because it already has them, by asking the registry
            whether they belong to the pulled repository. None if this check is not needed, and for requests from pods.
        read_ahead: prepares the rest of a pull. None whenever `skipped` is.
        step_aside: None if containerd may not be sent to the registry, and for requests from pods.
        gossip: None if the node runs alone.
        containerd_asked_at: the Unix time of containerd's last request for an image; None if there was none since the
            start.
    """

    settings: Settings
    cache: ChunkCache
    store: ContainerdStore
    access: ContentAccess
    skipped: SkippedParts | None
    read_ahead: ReadAhead | None
    step_aside: StepAside | None
    prefetcher: Prefetcher
    hubs: Mapping[str, Hub]
    operations: Operations
    goals: StatusReporter
    pulls: Pulls
    health: Health
    savings: SavingsCounter
    copies: UpstreamDownloads
    history: History
    recent_errors: RecentErrors
    transfers: Transfers
    fast_path: FastPath
    mirror_timeout: MirrorTimeout
    metrics: Metrics
    gossip: Gossip | None
    certificates: Certificates | None
    listener_addresses: dict[str, str | None]
    started_at: float = field(default_factory=time.time)
    state: Literal["starting", "ready", "draining"] = "starting"
    containerd_asked_at: float | None = None
    overlaybd_redirects: OverlaybdRedirects = field(default_factory=OverlaybdRedirects)
    resumes: Resumes = field(default_factory=Resumes)


def node_of(request: Request) -> NodeServices:
    """Return the services that handle a request. A request from a pod has its own `NodeServices`."""
    node: NodeServices = request.scope.get(SEEN_NODE) or request.app.state.node
    return node


async def knows_key(node: NodeServices, proof: str | None) -> bool:
    """Return whether `proof` shows that the client can read this node's TLS key.

    Such a client may also see the names of private content in lists, and purge content on other nodes.
    """
    if proof is not None and (files := node.settings.tls) is not None:
        with suppress(OSError):
            return proves_key(proof, await asyncio.to_thread(files.key.read_bytes), time.time())
    return False
