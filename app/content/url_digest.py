"""Finds the digest in the URL of a registry's blob.

Any client can put a digest into a URL of its own server. So `digest_in_url` matches only registries and Azure's storage
accounts, in which registries store blobs. Even then, the digest is only a claim until the whole content has been
verified (see `app.content.key`). A storage account deserves less trust than a registry, because any client may own one.
`is_at_registry` tells them apart.

`digest_in_path` matches any host, so its result must not be used to look up content by digest.
"""

import re
from collections.abc import Collection
from urllib.parse import unquote, urlsplit

from app.content.digest import Digest

# Azure Container Registry, its clouds, and its data endpoints `<name>.<region>.data.azurecr.io` ("Mitigate data
# exfiltration with dedicated data endpoints"). The leading label is required, so that `evilazurecr.io` does not match.
_LABELS = r"(?:[a-z0-9](?:[a-z0-9-]*[a-z0-9])?\.)+"
_AZURE_REGISTRY = re.compile(_LABELS + r"azurecr\.(?:io|cn|us)")
# Microsoft's own registry and its data endpoints.
_MICROSOFT_REGISTRY = re.compile(r"mcr\.microsoft\.com|" + _LABELS + r"data\.mcr\.microsoft\.com")
# Amazon's registries. The names of their blobs' files have no digest.
_AMAZON_REGISTRY = re.compile(
    r"public\.ecr\.aws|[0-9]{12}\.dkr[.-]ecr(?:-fips)?\.[a-z]{2}(?:-[a-z]+)+-[0-9]+\.(?:amazonaws\.com(?:\.cn)?|on\.aws)"
)
# Storage accounts of Azure's clouds: public, China, US government, and Germany (closed).
_STORAGE_ACCOUNT = re.compile(
    r"[a-z0-9]{3,24}\.(?:z[0-9]{1,3}\.)?blob\."
    r"(?:core\.windows\.net|storage\.azure\.net|core\.chinacloudapi\.cn|core\.usgovcloudapi\.net|core\.cloudapi\.de)"
)

# distribution, registry/storage/paths.go: blobDataPathSpec, below a container or path segment that Azure prepends.
_STORAGE_PATH = re.compile(r"(?:/[^/]*)?//?docker/registry/v2/blobs/sha256/([0-9a-f]{2})/([0-9a-f]{64})/data")
# distribution-spec, "Pulling blobs". No segment begins with a dot: `..` would lead to any file of the host.
_BLOB_PATH = re.compile(r"/v2/(?:[a-z0-9][a-z0-9._-]*/)+blobs/([a-z0-9]+:[0-9a-f]+)")
# The ends of paths in blob stores: `sha256:<hex>` (ghcr.io, registry.k8s.io), `sha256/ab/<hex>` (Quay), the same with
# `/data` (distribution), `sha256/<hex>` (OCI layouts) and `sha256__<hex>` (Artifactory).
_PATH_END = re.compile(r"/(sha256|sha512)(?::|%3[aA]|__|/|/[0-9a-f]{2}/)([0-9a-f]{64,128})(?:/data)?\Z")
_UNSENDABLE = re.compile(r"[^\x21-\x7e]")


def digest_in_url(url: str, *, registry_hosts: Collection[str]) -> Digest | None:
    """Return the digest in a blob URL of a known registry or an Azure storage account, or None for any other URL.

    Args:
        url: the URL as the client wrote it.
        registry_hosts: the registries that are configured in the node's options, each as `scheme://host[:port]` in
            lower case. The scheme must match too. Otherwise a client could use the wrong scheme to make the connection
            fail, and peerd would take that for an outage.
    """
    if _UNSENDABLE.search(url):
        return None
    try:
        parts = urlsplit(url)
    except ValueError:
        return None
    host = parts.netloc.lower()
    is_listed = f"{parts.scheme}://{host}" in registry_hosts
    if not is_listed and parts.scheme != "https":
        # With plain HTTP, anybody on the network path can respond in place of a public host.
        return None
    has_queries = is_listed or _AZURE_REGISTRY.fullmatch(host)
    is_registry = has_queries or _MICROSOFT_REGISTRY.fullmatch(host)
    if is_registry and (match := _BLOB_PATH.fullmatch(parts.path)):
        return Digest.if_valid(match[1])
    if (is_registry or _STORAGE_ACCOUNT.fullmatch(host)) and (match := _STORAGE_PATH.fullmatch(parts.path)):
        return Digest("sha256", match[2]) if match[2].startswith(match[1]) else None
    if has_queries and parts.path in ("", "/"):
        return _digest_in_query(parts.query)
    return None


def _digest_in_query(query: str) -> Digest | None:
    """Return the digest in a query like `…&d=sha256:<hex>`, or None if the query has no digest or conflicting ones.

    Azure's data endpoints use this form instead of a path.
    """
    pairs = (pair.partition("=") for pair in query.split("&"))
    claims = {unquote(value) for name, _, value in pairs if name == "d"}
    return Digest.if_valid(claims.pop()) if len(claims) == 1 else None


def digest_in_path(url: str) -> Digest | None:
    """Return the digest with which the path of `url` ends, as in a registry's blob store, or None."""
    match = _PATH_END.search(urlsplit(url).path)
    return None if match is None else Digest.if_valid(f"{match[1]}:{match[2]}")


def is_store_of(registry: str, digest: Digest, url: str) -> bool:
    """Return whether to trust that `url` has a blob, given that `registry` has redirected a request for it there.

    The URL must name the digest itself, unless the registry is one whose customers cannot choose its redirects.
    """
    return digest_in_path(url) == digest or _AMAZON_REGISTRY.fullmatch(registry.lower()) is not None


def is_blob_url(url: str) -> bool:
    """Return whether `url` has the path at which a registry's API serves a blob."""
    return _BLOB_PATH.fullmatch(urlsplit(url).path) is not None


def is_at_registry(url: str, *, registry_hosts: Collection[str]) -> bool:
    """Return whether `url` is at a known registry, as opposed to a storage account, which any client may own."""
    parts = urlsplit(url)
    host = parts.netloc.lower()
    is_known = any(known.fullmatch(host) for known in (_AZURE_REGISTRY, _MICROSOFT_REGISTRY))
    return is_known or f"{parts.scheme}://{host}" in registry_hosts
