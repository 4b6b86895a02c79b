"""Names of repositories, tags and registries in requests (distribution-spec, "Pulling manifests").

Repositories may have more names than the specification allows, because registries of models have them: hf.co and
Ollama's allow capitals, and separators in any order. Each registry judges its own names.
"""

import re

from app.client.reference import is_registry
from app.content.digest import Digest
from app.errors import BadRequest
from app.upstream import normal_registry, normal_repository

_COMPONENT = r"[a-zA-Z0-9_][a-zA-Z0-9._-]*"
_NAME = re.compile(rf"{_COMPONENT}(?:/{_COMPONENT})*")
_TAG = re.compile(r"[a-zA-Z0-9_][a-zA-Z0-9._-]{0,127}", re.ASCII)
_REGISTRY = re.compile(r"(?:[a-zA-Z0-9](?:[a-zA-Z0-9.-]*[a-zA-Z0-9])?|\[[0-9a-fA-F:.]+\])(?::[0-9]{1,5})?", re.ASCII)
_PORT_IN_PATH = re.compile(r"_([0-9]{1,5})\Z")
_NAME_LENGTH_MAX = 255
_REFERRERS_TAG = re.compile(r"sha(?:256|512)-[0-9a-f]{64}")

OLLAMA_REGISTRY = "registry.ollama.ai"
_HF_FOR_OLLAMA = "hf--"


def image(name: str, namespace: str | None) -> tuple[str | None, str]:
    """Registry (None if the request names none) and repository of a request for `/v2/<name>/…`. Raises BadRequest.

    `namespace` is the registry that the client names in its query or header. CRI-O, Podman and skopeo can name it only
    as the first component of the path, where they allow no colon: `host_5000` is `host:5000`. BuildKit may send both.
    If the first component looks like a registry but differs from `namespace`, it belongs to the repository, which may
    contain dots: `my.org/app` at ghcr.io.
    """
    explicit = None if namespace is None else registry(namespace)
    first, slash, rest = name.partition("/")
    if slash and is_registry(first):
        in_path = normal_registry(_PORT_IN_PATH.sub(r":\1", first))
        if explicit is None or normal_registry(explicit) == in_path:
            return registry(in_path), repository(normal_repository(in_path, rest))
    return explicit, repository(name)


def from_ollama(name: str) -> str:
    """A name from Ollama as other clients write it: `hf--org/model` is `hf.co/org/model`.

    Ollama's names have exactly two components after the host, and no dot in the first, so it cannot name a registry.
    """
    return f"hf.co/{name.removeprefix(_HF_FOR_OLLAMA)}" if name.startswith(_HF_FOR_OLLAMA) else name


def is_referrers_tag(reference: Digest | str) -> bool:
    """Whether registries without the referrers API list referrers under this tag ("Referrers Tag Schema")."""
    return isinstance(reference, str) and _REFERRERS_TAG.fullmatch(reference) is not None


def repository(text: str) -> str:
    """Return `text` if it is a valid name of a repository; raises BadRequest."""
    if len(text) > _NAME_LENGTH_MAX or not _NAME.fullmatch(text):
        raise BadRequest(
            f"{text[:_NAME_LENGTH_MAX]!r} is not a repository name; expected e.g. library/alpine",
            code="NAME_INVALID",
        )
    return text


def tag_or_digest(text: str) -> Digest | str:
    """Parse a tag or a digest; raises BadRequest."""
    if ":" in text:
        return Digest.parse(text)
    if not _TAG.fullmatch(text):
        raise BadRequest(f"{text[:136]!r} is neither a tag nor a digest", code="MANIFEST_INVALID")
    return text


def registry(text: str) -> str:
    """Return `text`, a registry's `host` or `host:port`, in lower case; raises BadRequest."""
    if not _REGISTRY.fullmatch(text):
        raise BadRequest(
            f"{text[:136]!r} is not a registry: expected a host, as in quay.io or localhost:5000", code="NAME_INVALID"
        )
    return text.lower()
