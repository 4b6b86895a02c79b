"""Finds out whether a client's headers matter for a file. The request without them is the *plain* request.

Most headers are only the defaults of some tool, and all tools should share one copy. But any header may also be a token
or select another file, and not all servers say so with `Vary`. So upstream gets both requests. If it gives them the
same version, the client is served as if it had sent the plain one. Otherwise the file is a *variant*: the headers are
a part of the client's credential, and only clients with the same ones share its copy. Even an ETag that is a hash does
not change that, because a header may have led upstream to a server of the client's choice.
"""

import asyncio

from cachetools import TTLCache

from app.content import file_headers
from app.content.keyed_hash import KeyedHash
from app.content.location import FileAtUrl
from app.content.names import Name, Resolution
from app.errors import ContentUnknown, PeerdError, UpstreamRefused, UpstreamRejected
from app.reading.library import Library

PLAIN_SECONDS = 3.0
"""How long to wait for the answer to the plain request. Upstream may limit it, and the client has its own already."""

REFUSED_SECONDS = 60.0
REFUSED_MAX = 4096
"""How long, and for how many files, a refused plain request is not repeated. It may count as a failed login."""


class Variants:
    """Compares requests with their plain ones, and stores the versions of those that differ."""

    def __init__(self, library: Library) -> None:
        self._library = library
        self._hash = KeyedHash()
        self._refused: TTLCache[bytes, None] = TTLCache(REFUSED_MAX, REFUSED_SECONDS)

    async def is_variant(self, location: FileAtUrl, version: Resolution) -> bool:
        """Whether upstream's answer to a request with headers may be another than that to the plain request."""
        if version.validator is None:
            return True
        # Two files that were written in the same second may have the same ETag and size, so upstream's word counts too.
        is_proof = version.validator.is_unique
        if not is_proof and file_headers.is_selected_by(version.headers, location.headers):
            return True
        plain = await self._plain_version(location.plain)
        if plain is None or _described(plain) != _described(version):
            return True
        return not is_proof and file_headers.is_private(version.headers) and not file_headers.is_private(plain.headers)

    async def note(self, location: FileAtUrl, version: Resolution) -> None:
        """Store the version of a variant for an outage, if it can be cached."""
        if version.validator is not None:
            await self._library.resolver.store(await self.name_of(location, is_accepted=True), version)

    async def name_of(self, location: FileAtUrl, *, is_accepted: bool) -> Name:
        """The name under which the version for a request is stored. `is_accepted` as in `Fingerprints.of`."""
        name = Name.of_url(location.url)
        if not location.headers or (credential := location.credential) is None:
            return name
        fingerprint = await self._library.fingerprints.of(credential, location.host, is_accepted=is_accepted)
        return Name.of_variant(name, fingerprint)

    async def _plain_version(self, plain: FileAtUrl) -> Resolution | None:
        request = self._hash.of(repr((plain.url, plain.authorization)))
        if request in self._refused:
            return None
        try:
            async with asyncio.timeout(PLAIN_SECONDS):
                return await self._library.resolve(plain, is_trial=True)
        except (UpstreamRefused, UpstreamRejected, ContentUnknown):
            self._refused[request] = None
        except (PeerdError, TimeoutError):
            pass
        return None


def _described(version: Resolution) -> object:
    return version.validator, version.size, version.media_type, version.encoding
