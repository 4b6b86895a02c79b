"""Finds out whether a client's request headers change which file upstream sends.

Most headers are only the defaults of some tool, and all tools should share one cached copy. But any header may also be
a token or select another file, and not all servers say so with `Vary`. So the node sends upstream both the client's
request and the *plain* request, which lacks these headers.

If both get the same version, the client is served as if it had sent the plain request. Otherwise the file is a
*variant*: the headers become a part of the client's credential, and only clients with the same headers share the copy.
A variant is not shared even if its ETag is a hash of the content, because a header may have made upstream forward the
request to a server that the client controls.

During an outage, a client with a stored variant does not get the plain file, so a wrongly stored variant does harm.
Cached responses may be outdated. If they suggest a new variant, both requests are therefore sent again first. A variant
is forgotten when the headers stop mattering.

`Authorization` may select a file too, but the plain request includes that header, so the comparison cannot show it.
Instead, the node stores which version each `Authorization` value got, and uses that version in an outage. If the
version cannot be cached, a marker is stored in its place, so that the client does not get another client's version.

Tools such as npm send new header values with each run. Such values are ignored (`file_headers.shape_of`) when the node
checks whether it has already compared these headers for an immutable file.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

from cachetools import TTLCache

from app.content import file_headers
from app.content.file_headers import Fields
from app.content.freshness import Reuse
from app.content.keyed_hash import KeyedHash
from app.content.location import FileAtUrl
from app.content.login_pages import is_html
from app.content.names import Name, Resolution
from app.errors import ContentUnknown, PeerdError, UpstreamDenied, UpstreamRejected
from app.resolver.blobs import BlobFinder
from app.resolver.file_versions import by_cache_control
from app.resolver.resolver import Usable

PLAIN_SECONDS = 3.0
"""The plain request (the client's request without its extra headers) may take this much longer than the client's own
request took. After that, the node stops waiting, because upstream may be throttling the plain request."""

FAILED_SECONDS = 60.0
"""After a request without the client's headers was denied or has timed out, it is not sent again for this long.
Upstream may count each denial as a failed login."""

FAILED_MAX = 4096
"""The maximum number of entries in each of two caches: recently denied requests, and requests that have timed out.

Both caches are for requests that were sent without the client's headers. The limit bounds the memory that clients can
use up by requesting many URLs.
"""


@dataclass(frozen=True, slots=True)
class PlainAccess:
    """Connects a comparison with the access facts of the plain request.

    Attributes:
        stored: returns the version that the plain request would get in an outage. That version is used for the
            comparison if upstream does not respond to the plain request.
        note_refusal: records that upstream has refused the plain request. The file may have been public before.
        is_page: returns whether a version is HTML in place of a kept file of another type.
    """

    stored: Callable[[], Awaitable[Resolution | None]]
    note_refusal: Callable[[PeerdError], Awaitable[object]]
    is_page: Callable[[Resolution], Awaitable[bool]]


@dataclass(frozen=True, slots=True)
class _Comparison:
    """The result of comparing upstream's responses to a request with and without the client's headers.

    Attributes:
        version: the version for the request with the client's headers.
        is_variant: whether that version must be treated as different from the plain file.
        is_doubtful: whether `is_variant` depends on a cached response, which may be outdated.
    """

    version: Resolution
    is_variant: bool
    is_doubtful: bool = False


class Variants:
    """Finds out whether a client's headers select another file (a variant), and stores that for use in an outage."""

    def __init__(self, blob_finder: BlobFinder) -> None:
        self._blob_finder = blob_finder
        self._resolver = blob_finder.resolver
        self._hash = KeyedHash()
        self._denied: TTLCache[bytes, None] = TTLCache(FAILED_MAX, FAILED_SECONDS)
        self._timed_out: TTLCache[tuple[bytes, object], None] = TTLCache(FAILED_MAX, FAILED_SECONDS)

    async def version_of(self, location: FileAtUrl, reuse: Reuse, access: PlainAccess) -> Resolution | None:
        """Return the version that a request's headers select, or None if upstream sends the same file without them.

        After None, the caller must run the access check for the plain request, which lacks those headers. Upstream's
        errors for the request with headers are raised. `reuse` says how old a cached response to the plain request may
        be.
        """
        if await self._is_known_alike(location, reuse):
            return None
        found = await self._compare(location, reuse, access)
        if found.is_doubtful and not await self._is_stored(location, found.version):
            await self._resolver.expire(Name.of_url(location.url))
            found = await self._compare(location, reuse, access)
        if not found.is_variant:
            await self._note_alike(location, found.version, reuse)
            return None
        version = by_cache_control(replace(location, is_kept=False), found.version)  # Only the plain file is kept.
        if not await access.is_page(version):  # Maintenance may have ended between the two requests.
            await self.store(location, version)
        return version

    async def store(self, location: FileAtUrl, version: Resolution) -> None:
        """Store which version upstream has sent for the request's credential. Do nothing if there is no credential.

        If the version cannot be cached and may be specific to this client, a marker is stored instead. In an outage,
        the marker prevents this client from getting another client's version.
        """
        if location.credential is None:
            return
        any_variant = Name.of_any_variant(Name.of_url(location.url))
        if version.validator is not None:
            await self._forget_marker(location)
            await self._resolver.store(await self._name_of(location, is_accepted=True), version)
            if location.headers:
                await self._resolver.store(any_variant, replace(version, headers=()))
        elif _may_be_personal(location, version):
            marker = Resolution(size=None, seen_at=version.seen_at)  # It names no version.
            for name in (await self._name_of_marker(location, is_accepted=True), any_variant):
                await self._resolver.store(name, marker)

    async def last_known(self, location: FileAtUrl, *, is_here: Usable) -> Resolution | None:
        """Return the version of a file that a request would get in an outage, or None if there is none.

        The caller must still check the facts. `is_here` returns whether a version is complete and readable for
        the client. A newer version is preferred to the keep list's version only if `is_here` returns True.
        """
        own = await self._own_version(location)
        if location.headers:
            return own
        name = Name.of_url(location.url)
        if own is not None and not await self._is_deleted_since(name, own):
            return own
        if (common := await self._resolver.last_known(name, is_here=is_here)) is None:
            return None
        # Every authorized credential may read a kept file, including one for which upstream sends another file. So
        # return nothing if the file depends on `Authorization`.
        return None if location.is_kept and location.authorization and _varies_by_login(common) else common

    async def may_stand_in(self, asked: FileAtUrl, version: Resolution, client: FileAtUrl) -> bool:
        """Return whether, in an outage, the request `client` may get the `version` stored for the request `asked`.

        Both requests are for the same URL, but `asked` may lack the client's `Authorization` or other headers. The
        result is False if earlier responses suggest that upstream would send the client a different version.
        """
        if await self._has_marker(client):
            return False
        if client.headers and not asked.headers:
            if await self._own_version(client) is not None:
                return False
            alike = await self._name_of_alike(client, version, is_accepted=False)
            if alike is not None and await self._resolver.last_known(alike) is None:
                return False
        if client.authorization == asked.authorization:
            return True
        if _varies_by_login(version):
            return False
        own = await self._own_version(client.plain)
        return own is None or own.agrees_with(version)

    async def _is_deleted_since(self, name: Name, version: Resolution) -> bool:
        deletions = await self._resolver.known(Name.of_deleted(name))
        return any(one.seen_at > version.seen_at for one in deletions) and not await self._resolver.known(name)

    async def _has_marker(self, location: FileAtUrl) -> bool:
        any_variant = Name.of_any_variant(Name.of_url(location.url))
        if location.credential is None or not await self._resolver.known(any_variant):
            return False
        for one in (location, location.plain) if location.authorization and location.headers else (location,):
            if await self._resolver.known(await self._name_of_marker(one, is_accepted=False)):
                return True
        return False

    async def _forget_marker(self, location: FileAtUrl) -> None:
        if self._has_variants(location):
            await self._resolver.forget(await self._name_of_marker(location, is_accepted=True))

    async def _name_of_marker(self, location: FileAtUrl, *, is_accepted: bool) -> Name:
        shape = replace(location, headers=file_headers.shape_of(location.headers, ()))
        return Name.of_uncacheable(Name.of_url(location.url), await self._fingerprint(shape, is_accepted=is_accepted))

    async def _own_version(self, location: FileAtUrl) -> Resolution | None:
        """Return the version of a file that upstream last served for exactly this `Authorization` and these headers.

        Return None if the request has no credential, or if no such version is known.

        For a file on the keep list, clients should normally get the kept version. So for such a file, also return None
        unless the request has headers besides `Authorization`, or the response had `Vary: Authorization`.
        """
        if location.credential is None:
            return None
        # Check first whether the file has any variant. Few do, and a variant's name needs a slow fingerprint.
        if location.headers and await self._resolver.last_known(Name.of_any_variant(Name.of_url(location.url))) is None:
            return None
        name = await self._name_of(location, is_accepted=False)
        if (own := await self._resolver.last_known(name)) is None:
            return None
        return own if location.headers or not location.is_kept or _varies_by_login(own) else None

    async def _name_of(self, location: FileAtUrl, *, is_accepted: bool) -> Name:
        """Return the storage key for the version of a file that upstream sends to this request's credential.

        The key contains a slow hash of the credential. `is_accepted` says whether upstream has accepted the credential.
        If not, the hashing waits in a separate queue, so that made-up credentials do not delay valid ones.
        """
        return Name.of_variant(Name.of_url(location.url), await self._fingerprint(location, is_accepted=is_accepted))

    async def _compare(self, location: FileAtUrl, reuse: Reuse, access: PlainAccess) -> _Comparison:
        began = self._resolver.clock()
        version = await self._blob_finder.resolve(location, reuse=replace(reuse, trusts_immutable=False))
        # Two files that were written in the same second may have the same ETag and size. So unless the ETag is unique,
        # a header that `Vary` names is enough to make a variant.
        if version.validator is None or (not version.validator.is_unique and _selecting(location, version)):
            return _Comparison(version, is_variant=True)
        seconds = PLAIN_SECONDS + self._resolver.clock() - began
        try:
            current = await self._ask_plainly(location.plain, reuse, access, version, seconds)
        except _PlainRequestDenied:
            return _Comparison(version, is_variant=True)
        if (plain := current or await access.stored()) is not None and _is_same(version, plain):
            return _Comparison(version, is_variant=False)
        is_doubtful = any(one.seen_at < began for one in (version, current) if one is not None)
        return _Comparison(version, is_variant=True, is_doubtful=is_doubtful)

    async def _ask_plainly(
        self, plain: FileAtUrl, reuse: Reuse, access: PlainAccess, version: Resolution, seconds: float
    ) -> Resolution | None:
        """Ask upstream without the client's headers. Return the version, or None if no usable response arrives.

        Raises _PlainRequestDenied if upstream denies the request, or has done so recently. After a timeout, the request
        is not repeated for a while for the same `version`.
        """
        request = self._hash.of(repr((plain.url, plain.authorization)))
        if request in self._denied:
            raise _PlainRequestDenied
        if (request, version.validator) in self._timed_out:
            return None
        # This request may begin the download of a new file, but must not replace a response that the client needs.
        if (opening := plain.opening) is not None and (opening.first_range is None or opening.held is not None):
            plain = replace(plain, opening=None)
        try:
            async with asyncio.timeout(seconds):
                return await self._blob_finder.resolve(plain, reuse=reuse, is_trial=True)
        except (UpstreamDenied, UpstreamRejected, ContentUnknown) as error:
            self._denied[request] = None
            await access.note_refusal(error)
            raise _PlainRequestDenied from None
        except TimeoutError:
            self._timed_out[request, version.validator] = None
        except PeerdError:
            pass
        return None

    async def _is_stored(self, location: FileAtUrl, version: Resolution) -> bool:
        return self._resolver.remembered(await self._name_of(location, is_accepted=True)) == version

    def _has_variants(self, location: FileAtUrl) -> bool:
        return self._resolver.remembered(Name.of_any_variant(Name.of_url(location.url))) is not None

    async def _is_known_alike(self, location: FileAtUrl, reuse: Reuse) -> bool:
        """Return whether the file is immutable, and an earlier comparison showed that such headers do not change it.

        Header values that differ in each run of a tool, such as `npm-session`, are ignored.
        """
        if not reuse.trusts_immutable or (plain := await self._blob_finder.fresh(location.plain, reuse)) is None:
            return False
        alike = await self._resolver.fresh(Name.of_url(location.url), _shape_key(location, plain), reuse)
        return alike is not None and alike.agrees_with(plain) and not self._has_variants(location)

    async def _note_alike(self, location: FileAtUrl, version: Resolution, reuse: Reuse) -> None:
        """Record that the client's headers do not change which file upstream sends.

        If a separate version of the file (a variant) was stored for these headers earlier, forget that variant.
        """
        if reuse.trusts_immutable and version.allowed.is_immutable:
            shape = _shape_key(location, version)
            await self._resolver.note_fresh(Name.of_url(location.url), shape, replace(version, headers=()), reuse)
        await self._forget_marker(location)
        if self._has_variants(location):
            await self._resolver.forget(await self._name_of(location, is_accepted=True))
        if (alike := await self._name_of_alike(location, version, is_accepted=True)) is not None:
            await self._resolver.store(alike, replace(version, headers=()))

    async def _name_of_alike(self, location: FileAtUrl, version: Resolution, *, is_accepted: bool) -> Name | None:
        """Return the storage key for a note that the request's headers in `Vary` do not really change the file.

        Return None if the request has no relevant header that `Vary` lists.
        """
        if not (headers := _selecting(location, version)):
            return None
        selecting = replace(location, authorization=None, headers=headers)
        return Name.of_alike(Name.of_url(location.url), await self._fingerprint(selecting, is_accepted=is_accepted))

    async def _fingerprint(self, location: FileAtUrl, *, is_accepted: bool) -> str:
        return await self._blob_finder.fingerprints.of(
            location.credential or "", location.host, location.requester, is_accepted=is_accepted
        )


class _PlainRequestDenied(Exception):
    """Upstream has rejected the request without the client's headers, or has not found its file."""


def _shape_key(location: FileAtUrl, version: Resolution) -> str:
    return location.requester.cache_key(file_headers.shape_of(location.headers, version.headers))


def _varies_by_login(version: Resolution) -> bool:
    return "authorization" in file_headers.varies_by(version.headers)


def _selecting(location: FileAtUrl, version: Resolution) -> Fields:
    """Return the request's headers that the response lists in `Vary`.

    For a file on the keep list, only headers that may be secrets are returned. Headers that state a preference, such as
    `Accept`, are ignored, so that all tools get the same kept copy.
    """
    headers = file_headers.secrets(location.headers) if location.is_kept else location.headers
    return file_headers.selecting(version.headers, headers)


def _may_be_personal(location: FileAtUrl, version: Resolution) -> bool:
    """Return whether an uncacheable response may be specific to this client.

    If so, the client must not get the cached file in an outage. An HTML response may be just a maintenance page, so it
    counts as specific only if its `Vary` lists one of the client's headers.
    """
    if _selecting(location, version) or (location.authorization and _varies_by_login(version)):
        return True
    has_secret = bool(location.authorization or file_headers.secrets(location.headers))
    return has_secret and not location.is_kept and not is_html(version.media_type)


def _is_same(version: Resolution, plain: Resolution) -> bool:
    if _described(plain) != _described(version):
        return False
    is_proof = version.validator is not None and version.validator.is_unique
    return is_proof or not file_headers.is_private(version.headers) or file_headers.is_private(plain.headers)


def _described(version: Resolution) -> object:
    return version.validator, version.size, version.media_type, version.encoding
