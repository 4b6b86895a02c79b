"""The names of Docker Hub. Each context accepts the aliases that Docker and containerd accept there."""

NAME = "docker.io"
URL = "https://registry-1.docker.io"

IN_REFERENCES = frozenset({NAME, "index.docker.io"})
"""In image references, and so in the names of containerd's mirror folders (distribution/reference)."""

IN_REQUESTS = IN_REFERENCES | {"registry-1.docker.io"}
"""In requests to a mirror: an image reference may also name the server."""

IN_CREDENTIALS = IN_REQUESTS | {"registry.hub.docker.com"}
"""In Docker's `config.json`."""

HELPER_KEY = "https://index.docker.io/v1/"
"""The server for which credential helpers store the login."""


def full_repository(repository: str) -> str:
    """Add `library/` to the name of an official image, which users omit."""
    return repository if "/" in repository else f"library/{repository}"
