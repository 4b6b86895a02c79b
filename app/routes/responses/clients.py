"""Recognises kinds of clients to which peerd must respond differently.

Clients differ in what they do after a 401 or a 404, and in whether they can name the registry that they mean. All
functions take the request's headers as an ASGI scope has them.

The `hosts.toml` that peerd writes can list this node twice, before and after the registry, with different values of
`Cache-Control`. That header shows whether containerd has already tried the registry.
"""

import re
from collections.abc import Sequence

Headers = Sequence[tuple[bytes, bytes]]

_CONTAINERD = b"containerd/"
# Older releases of overlaybd send the name of their HTTP library.
_OVERLAYBD = (b"overlaybd", b"PhotonLibOS_HTTP", b"EASE/")
_FROM_THE_START = re.compile(rb"bytes=0+-\d*", re.IGNORECASE)

LIBRARY_HEADER = b"docker-distribution-api-version"
"""A header that the library containers/image sends in each request.

It identifies CRI-O, Podman, Buildah and skopeo, whatever their User-Agent.
"""


def falls_back(headers: Headers) -> bool:
    """Return whether the client falls back to the registry if this request fails.

    - containerd falls back for a manifest, and for a layer that it requests from byte 0.
    - containerd does not fall back for a later range of a layer (`bytes=N-`), but fails the pull. containerd 2.1 and
      newer may request several such ranges at a time.
    - CRI-O, Podman and skopeo do not fall back, but stay with the server that had the manifest. Unknown clients are
      assumed to do the same.
    """
    range_ = _first(headers, b"range")
    return is_containerd(headers) and (not range_ or _FROM_THE_START.fullmatch(range_) is not None)


def asks_registry_next(headers: Headers) -> bool:
    """Return whether the client asks the registry if this request fails, and then this node again.

    That is so if containerd is using the first of this node's two entries in `hosts.toml`. Only that entry sets
    `Cache-Control: max-stale=0`.
    """
    return b"max-stale=0" in _first(headers, b"cache-control").lower()


def has_asked_registry(headers: Headers) -> bool:
    """Return whether the request has already failed at the registry.

    containerd's `hosts.toml` can list this node twice, before and after the registry. The result is True if the request
    has the `Cache-Control` header of the second entry.
    """
    return is_from_hosts_toml(headers) and not asks_registry_next(headers)


def is_from_hosts_toml(headers: Headers) -> bool:
    """Return whether the request has a `Cache-Control` that peerd's `hosts.toml` sets for requests to this node."""
    return _first(headers, b"cache-control").startswith(b"max-stale")


def logs_in(headers: Headers) -> bool:
    """Return whether the client should get a 401 with a challenge, so that it repeats this request with a credential.

    - If containerd has sent no credential yet, it gets a challenge.
    - If containerd's credential was denied, it gets no challenge, and falls back to the registry.
    - If containerd's credential was denied and it cannot fall back (see `falls_back`), it gets another challenge, so
      that it can replace an expired token.
    - Other clients get no challenge. They log in only if `/v2/` asks for a login, or do not log in at mirrors.
    """
    return is_containerd(headers) and not (_first(headers, b"authorization") and falls_back(headers))


def is_containerd(headers: Headers) -> bool:
    """Return whether containerd sent the request, according to its `User-Agent`."""
    return _first(headers, b"user-agent").startswith(_CONTAINERD)


def is_peerd_command(headers: Headers) -> bool:
    """Return whether one of peerd's own commands, such as `peerd pull`, sent the request."""
    return _first(headers, b"user-agent") == b"peerd-cli"


def is_overlaybd(headers: Headers) -> bool:
    """Return whether overlaybd sent the request. overlaybd never falls back from its proxy, but follows redirects."""
    return _first(headers, b"user-agent").startswith(_OVERLAYBD)


def is_ollama(headers: Headers) -> bool:
    """Return whether Ollama sent the request, according to its `User-Agent`.

    The result is False for the requests with which Ollama downloads a blob from the URL in a `Location` header.
    """
    return _first(headers, b"user-agent").startswith((b"ollama/", b"ollama-transfer/"))


def mirrors_any_registry(headers: Headers) -> bool:
    """Return whether the client is CRI-O, Podman, Buildah or skopeo.

    These clients do not add the registry's name to a request for a mirror. So a request that names no registry cannot
    be assumed to be for Docker Hub.
    """
    return _first(headers, LIBRARY_HEADER) != b""


def _first(headers: Headers, name: bytes) -> bytes:
    return next((value for key, value in headers if key == name), b"")
