"""Asks upstream for the current version of a file, and decides whether it can be cached.

The first request is for the file's beginning if it also begins the download (`app.download.openings`), and otherwise
for one byte. For most generated files, upstream ignores the range and sends the whole file. If that file cannot be
cached, the response is passed on to the client. Later requests for an uncacheable URL use the client's own range.
"""

import time
from collections.abc import Mapping
from dataclasses import dataclass, replace

from cachetools import LRUCache

from app.content.file_headers import Fields, may_be_stored, secrets
from app.content.key import ContentKey
from app.content.location import FileAtUrl
from app.content.names import Name, Resolution
from app.content.opening import FIRST_BYTE, Opening, OpenResponse
from app.content.signatures import named_url
from app.content.source import Stat, Turns, Upstream
from app.content.url_digest import digest_in_path
from app.download.openings import Openings, may_work_once
from app.download.replaced_files import ReplacedFiles
from app.resolver.file_keys import FileKeys
from app.resolver.resolver import Resolver

UNCACHEABLE_MAX = 4096
"""The maximum number of URLs for which a node remembers whether their last response could be cached."""


@dataclass(eq=False, repr=False)
class FileVersions:
    """Asks upstream for the versions of files. A version that must not be cached is returned without a validator.

    All methods that ask upstream raise the errors of `Upstream.stat`.
    """

    _upstream: Upstream
    _replaced: ReplacedFiles
    _resolver: Resolver
    _keys: FileKeys
    _openings: Openings
    _turns: Turns

    def __post_init__(self) -> None:
        self._uncacheable: LRUCache[tuple[Name, bool], bool] = LRUCache(UNCACHEABLE_MAX)

    def is_uncacheable(self, location: FileAtUrl) -> bool:
        """Return whether this URL's last response could not be cached, or its file changes too often to be cached."""
        key = _key(location)
        return self._uncacheable.get(key, False) or self._replaced.changes_too_often(key[0])

    async def ask(self, location: FileAtUrl) -> Resolution:
        """Ask upstream for the file's current version, and return it.

        A response that can begin the download, or serve the client, is left open in `location.opening`.
        """
        opening = location.opening
        if opening is not None and self.is_uncacheable(location):
            response = await self._open(location, opening.selection)
            if response.version.validator is None:
                await opening.hold(response)
                return response.version
            # The file is cacheable after all. Ask again, because this response may not show whether upstream supports
            # ranges.
            await response.body.discard()
        first_range = await self._first_range(location)
        response = await self._open(location, first_range or FIRST_BYTE)
        if opening is not None and (first_range or (response.version.validator is None and response.body.span is None)):
            await opening.hold(response)
        else:
            await response.body.discard()
        return response.version

    async def _first_range(self, location: FileAtUrl) -> Mapping[str, str] | None:
        """Return the `Range` with which this request begins the download of a new URL, or None if it does not.

        The client's headers seldom matter, and the file is then downloaded by the request without them.
        """
        name = Name.of_url(location.url)
        if self._openings.unjoined(location) and await self._is_new(location, name):
            await self._openings.join(location, name, self._turns.file(location.host, name), None)
        opening = location.opening
        if opening is None or opening.held is not None or (location.headers and not may_work_once(location)):
            return None
        return opening.first_range

    async def _is_new(self, location: FileAtUrl, name: Name) -> bool:
        """Return whether no node knows a URL, or has the blob that it names.

        Some signatures are part of a URL's name, and hide a file that nodes have.
        """
        digest = digest_in_path(location.url)
        may_hide = location.is_signed and (digest or named_url(location.url) != location.canonical_url)
        if may_hide or _key(location) in self._uncacheable:
            return False
        if digest is not None and await self._keys.is_anywhere(ContentKey.of_digest(digest)):
            return False
        return not await self._resolver.known(name, Name.of_kept(name), Name.of_any_variant(name))

    async def response_in(self, opening: Opening, location: FileAtUrl) -> OpenResponse:
        """Return the open response in `opening`. If it holds none for this credential, ask upstream for one."""
        response = opening.held
        if response is None or response.credential != location.credential:
            response = await self._open(location, opening.selection)
            await opening.hold(response)
        return response

    async def _open(self, location: FileAtUrl, selection: Mapping[str, str]) -> OpenResponse:
        stat, body = await self._upstream.respond(location, selection)
        version = by_cache_control(location, _resolution_of(stat))
        if version.size is None or self._replaced.changes_too_often(Name.of_url(location.url)):
            version = _without_validator(version)
        self._uncacheable[_key(location)] = version.validator is None
        return OpenResponse(location.credential, version, body)


def by_cache_control(location: FileAtUrl, version: Resolution) -> Resolution:
    """Apply upstream's `Cache-Control` to a version, and return the result for this request.

    If upstream forbids caching the file, the result has no validator, which keeps the file out of the cache. Two kinds
    of file are cached anyway:

    - A file whose URL has a digest in its path.
    - A file on the operator's keep list that is requested without `Authorization`.
    """
    if digest_in_path(location.url) is not None:  # A layer never changes, whatever its store says about the URL.
        allowed = version.allowed
        seconds = allowed.shared_seconds if allowed.is_immutable else None
        return replace(
            version,
            headers=tuple(field for field in version.headers if field[0] != "cache-control"),
            freshness=replace(allowed, shared_seconds=seconds, forbids_stale=False),
        )
    if version.validator is None or (location.is_kept and location.authorization is None):
        return version
    if may_be_stored(version.headers, is_shared=not _has_secret(location) and not version.validator.is_unique):
        return version
    return _without_validator(version)


def _without_validator(version: Resolution) -> Resolution:
    """Return the version as uncacheable: without its validator, and with its ETag as an ordinary header."""
    validator = version.validator
    etag: Fields = () if validator is None or validator.etag is None else (("etag", validator.etag),)
    return replace(version, validator=None, headers=tuple(sorted((*version.headers, *etag))))


def _has_secret(location: FileAtUrl) -> bool:
    return location.authorization is not None or bool(secrets(location.headers))


def _key(location: FileAtUrl) -> tuple[Name, bool]:
    """Return the key under which a URL is remembered as uncacheable.

    The key includes whether the request has a secret, because anonymous clients may get a login page where other
    clients get a file.
    """
    return Name.of_url(location.url), _has_secret(location)


def _resolution_of(stat: Stat) -> Resolution:
    return Resolution(
        stat.size,
        media_type=stat.media_type,
        validator=stat.validator,
        last_modified=stat.last_modified,
        ranged=stat.ranged,
        encoding=stat.encoding,
        seen_at=time.time(),
        headers=stat.headers,
        freshness=stat.freshness,
    )
