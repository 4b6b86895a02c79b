"""Finds files and commits that 0.4.0 and earlier releases have stored under other keys than today's.

The start cannot rename them, because a cache has only the hashes of URLs. So each request computes the former key from
its URL, and uses that key if this node has something under it. Peers are asked only about a file on the keep list,
whose only copies may be under the former key.
"""

from typing import Protocol

from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import FileAtUrl
from app.content.names import Name, Resolution


class CachedFiles(Protocol):
    """Says which files the nodes have (`app.resolver.file_keys.FileKeys`)."""

    def is_here(self, key: ContentKey) -> bool:
        """Return whether this node has any bytes under `key`."""

    async def is_anywhere(self, key: ContentKey) -> bool:
        """Return whether any node has bytes under `key`."""

    def has_blob(self, digest: Digest, host: str) -> bool:
        """Return whether this node has any bytes of a blob."""

    def has_whole(self, url: str, version: Resolution) -> bool:
        """Return whether this node has the complete file for a version of a URL."""


class KnownNames(Protocol):
    """Says what URLs have resolved to (`app.resolver.resolver.Resolver`)."""

    def remembered(self, name: Name) -> Resolution | None:
        """Return this node's stored resolution of a name."""

    async def last_known(self, name: Name) -> Resolution | None:
        """Return the newest resolution that any node has for a name."""


async def key_in_use(files: CachedFiles, *, exact: ContentKey, alike: ContentKey, is_kept: bool) -> ContentKey:
    """Return the key of a file whose query does not matter: `alike`, unless it is cached under its `exact` URL."""
    if files.is_here(exact):
        return exact
    return exact if is_kept and not files.is_here(alike) and await files.is_anywhere(exact) else alike


async def is_cached_as_file(files: CachedFiles, names: KnownNames, location: FileAtUrl, digest: Digest) -> bool:
    """Return whether a blob is cached under its URL, and must be read as a file instead of by its digest."""
    name = Name.of_url(location.url)
    version = names.remembered(name)
    if files.has_blob(digest, location.host):
        return version is not None and files.has_whole(location.url, version)
    if version is None and location.is_kept:
        version = await names.last_known(name)
    if version is None or version.validator is None:
        return False
    key = ContentKey.of_url(location.url, version.validator, version.encoding)
    return await files.is_anywhere(key) if location.is_kept else files.is_here(key)


def commit_name(hub_url: str, repository: str, revision: str, *, is_private: bool) -> Name:
    """Return the former name of a revision's commit, which has both arguments as the client has spelled them."""
    return Name.of_hub(hub_url, f"commit {repository}@{revision}", is_private=is_private)
