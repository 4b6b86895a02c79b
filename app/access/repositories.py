"""Finds the repository to which a request belongs.

The same blob or file can be requested on `/v2` or `/hf`, and by its URL on `/blobs`. A denial for the repository must
apply on all of these routes.
"""

import hashlib
import re
from collections.abc import Callable, Mapping
from typing import Final
from urllib.parse import urlsplit

from app import docker_hub
from app.access.request import ParentRepository
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.names import Name
from app.upstream.config import normal_registry, normal_repository

_IN_REGISTRY: Final = re.compile(r"(https?://[^?]+?)/v2/([^?]+)/(?:blobs|manifests)/[\w.:-]+")


class Repositories:
    """Recognizes the URLs that belong to a repository at a registry or a model hub.

    `registries` maps each name in `--registry` to its URL. Each hub appends a function to `of_hubs` that recognizes the
    hub's own URLs.
    """

    def __init__(self, registries: Mapping[str, str]) -> None:
        self.of_hubs: list[Callable[[str], ParentRepository | None]] = []
        self._names = {url: name for name, url in {docker_hub.NAME: docker_hub.URL, **registries}.items()}
        self._hosts = {normal_registry(name): urlsplit(url).netloc for name, url in registries.items()}

    def host_id(self, host: str) -> str:
        """Return a hash of a host. It is the same for a registry's name, and for the host of the registry's URL."""
        name = normal_registry(host)
        return hashlib.sha256(normal_registry(self._hosts.get(name, name)).encode()).hexdigest()[:16]

    def of_url(self, url: str) -> ParentRepository | None:
        """Return the repository to which the URL of a blob, manifest or model file belongs; None for other URLs."""
        if match := _IN_REGISTRY.fullmatch(url):
            base, repository = match.groups()
            registry = self._names.get(base) or base.removeprefix("https://")
            return ParentRepository(Name.of_scope(full_name(registry, repository)), registry)
        return next(filter(None, (find(url) for find in self.of_hubs)), None)


def scope_of(location: BlobInRegistry | ManifestInRegistry) -> Name:
    """Return the scope of a blob or manifest, which is its repository."""
    return Name.of_scope(full_name(location.registry, location.repository))


def full_name(registry: str, repository: str) -> str:
    """Return `registry/repository` in the normalized spelling that scopes use."""
    return f"{normal_registry(registry)}/{normal_repository(registry, repository)}"
