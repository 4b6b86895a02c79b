"""Requests to upstreams, for content that no peer has: OCI registries, model hubs and any HTTP server.

All requests out of the cluster are made here. Each passes the guard in `policy`, which decides which hosts are allowed
and returns the addresses to connect to. `transport` sends it, `auth` logs in, and `retry` decides whether to repeat it.
"""

from app.upstream.auth.challenge import challenges
from app.upstream.config import RegistryNames, UpstreamConfig, normal_registry, normal_repository, upstream_config
from app.upstream.registry import ListPage
from app.upstream.source import UpstreamSource

__all__ = [
    "ListPage",
    "RegistryNames",
    "UpstreamConfig",
    "UpstreamSource",
    "challenges",
    "normal_registry",
    "normal_repository",
    "upstream_config",
]
