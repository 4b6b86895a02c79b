"""Requests to upstreams, for content that no peer has: OCI registries, model hubs and any HTTP server. All requests out of the cluster are made here.

Every request passes `guard`, which decides which hosts are allowed and returns the addresses to connect to. Short requests (tokens, manifests, sizes)
use httpx on the event loop; file contents are transferred in threads. Both get their connections from `pinned`.
"""

from app.upstream.auth import challenges
from app.upstream.config import RegistryNames, UpstreamConfig, normal_registry, normal_repository
from app.upstream.registry import ListPage
from app.upstream.retry import RetryPolicy
from app.upstream.settings import upstream_config
from app.upstream.source import UpstreamSource

__all__ = [
    "ListPage",
    "RegistryNames",
    "RetryPolicy",
    "UpstreamConfig",
    "UpstreamSource",
    "challenges",
    "normal_registry",
    "normal_repository",
    "upstream_config",
]
