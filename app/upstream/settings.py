"""Converts a node's settings into the options for upstreams."""

from collections.abc import Mapping

from app import docker_hub
from app.settings import Settings
from app.upstream.config import UpstreamConfig
from app.upstream.policy import Proxies


def upstream_config(settings: Settings, environ: Mapping[str, str]) -> UpstreamConfig:
    """The options for upstreams. Raises ValueError for an invalid proxy in the environment."""
    return UpstreamConfig(
        registries={one.name: one.url for one in settings.registry},
        auth_file=settings.registry_auth,
        allow=settings.upstream_allow,
        # The default hub is like any public host: an operator who allows only listed hosts has not listed it.
        hubs=tuple(hub.url for hub in settings.hub) if "hub" in settings.model_fields_set else (),
        deny_unlisted=settings.upstream_deny_unlisted,
        ca=settings.upstream_ca,
        hosts=tuple(str(one) for one in settings.hosts),
        default_registry=settings.default_registry or docker_hub.NAME,
        proxies=Proxies.from_environment(environ),
    )
