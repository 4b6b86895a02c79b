"""Finds out which registry and repository a request names, in the notations of different clients."""

import re

from app.content.digest import Digest
from app.content.reference import is_registry, parse_registry, parse_repository
from app.upstream.config import normal_registry, normal_repository

_PORT_IN_PATH = re.compile(r"_([0-9]{1,5})\Z")
_REFERRERS_TAG = re.compile(r"sha(?:256|512)-[0-9a-f]{64}")

OLLAMA_REGISTRY = "registry.ollama.ai"
_HF_FOR_OLLAMA = "hf--"


def image(name: str, namespace: str | None) -> tuple[str | None, str]:
    """Return the registry and repository of a request for `/v2/<name>/…`. The registry is None if it is not named.

    `namespace` is the registry that the client names in its query or in a header. CRI-O, Podman and skopeo can name the
    registry only as the first component of the path. They allow no colon there, so `host_5000` means `host:5000`.
    BuildKit may send both `namespace` and the path component.

    If the first component looks like a registry but differs from `namespace`, the component is part of the repository's
    name. An example is the repository `my.org/app` at ghcr.io. Raises BadRequest for an invalid name.
    """
    explicit = None if namespace is None else parse_registry(namespace)
    first, slash, rest = name.partition("/")
    if slash and is_registry(first):
        in_path = normal_registry(_PORT_IN_PATH.sub(r":\1", first))
        if explicit is None or normal_registry(explicit) == in_path:
            return parse_registry(in_path), parse_repository(normal_repository(in_path, rest))
    return explicit, parse_repository(name)


def from_ollama(name: str) -> str:
    """Convert a name from Ollama to the notation of other clients: `hf--org/model` becomes `hf.co/org/model`.

    Other clients put the registry first in the name. Ollama cannot, because it allows only names of the form
    `namespace/model`, without a dot in the namespace.
    """
    return f"hf.co/{name.removeprefix(_HF_FOR_OLLAMA)}" if name.startswith(_HF_FOR_OLLAMA) else name


def is_referrers_tag(reference: Digest | str) -> bool:
    """Return whether `reference` is a tag that stands in for the referrers API ("Referrers Tag Schema")."""
    return isinstance(reference, str) and _REFERRERS_TAG.fullmatch(reference) is not None
