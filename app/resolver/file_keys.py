"""Chooses the content key under which a version of a file is cached, using what nodes know about its bytes.

A file is cached under its URL and validator (`app.content.key`). That is so even for a layer in a registry's blob
store, because any client can put a digest into a URL. But nodes can learn the real digest of such a file in two ways:

- A trusted registry (Docker Hub, or a registry that an option lists) has redirected a request for a blob to exactly
  this version of the URL, and `app.access.records.redirects` has accepted that as a proof.
- A node has hashed its complete copy (`app.resolver.file_checks`).

Nodes store and advertise that digest like the resolution of a tag, and use it in two ways:

- If nodes have the blob with that digest, the blob can be served for the URL.
- If the digest differs from the one in the URL's path, the copy is probably damaged, and the file gets a new key. So
  the cluster fetches the file once more, and no chunk of the old copy can get into the new copy. If the new copy has
  the same digest as the old copy, the digest in the path is not that of the file, and the new copy is used.
"""

from cachetools import LRUCache

from app.cache.chunk_cache import ChunkCache
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import FileAtUrl
from app.content.login_pages import Seen, is_page
from app.content.names import Name, Resolution
from app.content.source import Stat
from app.content.url_digest import digest_in_path
from app.content.validator import Validator
from app.migrations import former_keys
from app.resolver.fingerprints import Fingerprints
from app.resolver.resolver import Resolver

COPIES_MAX = 4
"""The maximum number of downloads of a file that does not match the digest in its URL.

The last download is used whatever its digest is, so that the file is not fetched endlessly.
"""

UNSAVED_MAX = 1024
"""The maximum number of file digests that are held in memory because they could not be stored on disk.

The digests must be remembered, because they show which cached files are damaged and must not be served.
"""


class FileKeys:
    """Chooses the keys of files, and records their digests as far as they are known."""

    def __init__(self, cache: ChunkCache, resolver: Resolver, fingerprints: Fingerprints) -> None:
        self._cache = cache
        self._resolver = resolver
        self._fingerprints = fingerprints
        self._unsaved: LRUCache[Name, Resolution] = LRUCache(UNSAVED_MAX)

    async def key_of(self, location: FileAtUrl, version: Resolution) -> ContentKey | None:
        """Return the key of a version of a URL for this client; None if the version cannot be cached."""
        keys = await self._copies(location, version)
        return keys[-1] if keys else None

    async def key_in_outage(self, location: FileAtUrl, version: Resolution) -> ContentKey | None:
        """Return the content key for a version of a URL during an outage; None if the version cannot be cached.

        Normally, a cached copy that does not match the digest in its URL is downloaded again under a new key. In an
        outage that is impossible, and the mismatching copy is better than nothing. So the result is the first of these:

        1. The normal key (`key_of`), if this node has the whole file under it.
        2. The key of the newest mismatching copy of which any node has bytes.
        3. The normal key.
        """
        keys = await self._copies(location, version)
        if not keys:
            return None
        *doubtful, latest = keys
        if self.is_whole_here(latest):
            return latest
        for key in reversed(doubtful):
            if await self.is_anywhere(key):
                return key
        return latest

    async def _copies(self, location: FileAtUrl, version: Resolution) -> list[ContentKey]:
        """Return one key for each download of this version of the file, oldest first. The last key is the one to use.

        The earlier downloads did not match the digest in the URL's path. The list is empty if the version cannot be
        cached.
        """
        first = await self._first_key(location, version)
        named = digest_in_path(location.url)
        if first is None:
            return []
        keys = [first]
        wrong: set[Digest] = set()
        while named is not None and len(keys) < COPIES_MAX:
            found = await self._known_digest(keys[-1])
            if found is None or found.digest is None or found.digest in (named, *wrong):
                break
            wrong.add(found.digest)
            keys.append(keys[-1].next_copy)
        return keys

    async def _first_key(self, location: FileAtUrl, version: Resolution) -> ContentKey | None:
        """Return the key for the first download of a version; None if the version has no validator, such as an ETag.

        A request with a credential normally gets a key for that credential alone (RFC 9111, section 3.5). It gets the
        key that all clients share if both of these hold:

        - The file's ETag is unique to its bytes.
        - The request has no further headers that select a variant (`app.access.checks.header_variants`).
        """
        if version.validator is None:
            return None
        key = ContentKey.of_url(location.url, version.validator, version.encoding)
        if (credential := location.credential) is not None and (location.headers or not version.validator.is_unique):
            return key.personal(await self._fingerprints.of(credential, location.host, location.requester))
        if (alike := ContentKey.of_alike(location.url, version.validator, version.size, version.encoding)) is None:
            return key
        return await former_keys.key_in_use(self, exact=key, alike=alike, is_kept=location.is_kept)

    def has_whole(self, url: str, version: Resolution) -> bool:
        """Return whether this node has the complete file for a version of a URL.

        A file that is cached for only one credential does not count.
        """
        if version.validator is None:
            return False
        key = ContentKey.of_url(url, version.validator, version.encoding)
        shared = ContentKey.of_alike(url, version.validator, version.size, version.encoding)
        return self.is_whole_here(key) or (shared is not None and self.is_whole_here(shared))

    async def blob_of(self, location: FileAtUrl, key: ContentKey) -> Digest | None:
        """Return the digest of the blob that may be served for the file under `key`; None if there is none.

        A record without a validator is from a release that trusted any redirect. It may be forged, so it counts only
        for a kept file, which may have no other copy. A peer may have a proven record instead.
        """

        async def counts(record: Resolution) -> bool:
            return record.validator is not None or location.is_kept

        known = await self._known_digest(key)
        if known is not None and not await counts(known):
            known = await self._resolver.last_known(Name.of_copy(key.text), counts)
        return None if known is None else known.digest

    async def _known_digest(self, key: ContentKey) -> Resolution | None:
        """Return the record of the digest of the file under `key`; None if there is none.

        Other nodes are asked only if this node has no bytes of the file, and is not fetching it.
        """
        known = self._stored_digest(key)
        if known is None and not self.is_here(key):
            return await self._resolver.last_known(Name.of_copy(key.text))
        return known

    def has_digest(self, key: ContentKey) -> bool:
        """Return whether this node has stored a digest for the file under `key`."""
        return self._stored_digest(key) is not None

    def _stored_digest(self, key: ContentKey) -> Resolution | None:
        name = Name.of_copy(key.text)
        remembered = self._resolver.remembered
        return self._unsaved.get(name) or remembered(name) or remembered(Name.of_kept(name))

    async def digest_names(self, location: FileAtUrl, version: Resolution) -> dict[Name, Resolution]:
        """Return the digests of all downloads of this version of a URL, as far as this node has stored them.

        A node needs them to skip damaged downloads, and to find a blob with the same bytes. Each key of the result
        names one download (`Name.of_copy`), and its value is a `Resolution` with that download's digest.
        """
        found = {key: self._stored_digest(key) for key in await self._copies(location, version)}
        return {Name.of_copy(key.text): known for key, known in found.items() if known is not None}

    async def note_digest(self, key: ContentKey, digest: Digest, size: int | None, validator: Validator | None) -> None:
        """Store the digest of the file under `key`, with its size and validator, and advertise it to other nodes."""
        name = Name.of_copy(key.text)
        found = Resolution(size, digest, validator=validator)
        self._unsaved[name] = found
        await self._resolver.note(name, found)
        if (saved := self._resolver.remembered(name)) is not None and saved.digest == digest:
            self._unsaved.pop(name, None)

    async def note_redirect(self, digest: Digest, url: str, stat: Stat) -> None:
        """Record that the file at `url` is the blob with `digest`, because a trusted registry has redirected there.

        `stat` describes the response from `url`. Nothing is recorded if the response is encoded, has no validator or
        looks like a login page. Nor is it recorded if this node has the whole file, or a record that it cannot improve.
        """
        if stat.validator is None or stat.encoding is not None or is_page(Seen(stat.media_type)):
            return
        key = ContentKey.of_alike(url, stat.validator, stat.size) or ContentKey.of_url(url, stat.validator)
        # Prefer the hash of a complete copy to the redirect, because the copy may be damaged.
        known = self._stored_digest(key)
        if (known is None or (known.digest == digest and known.validator is None)) and not self.is_whole_here(key):
            await self.note_digest(key, digest, stat.size, stat.validator)

    def has_blob(self, digest: Digest, host: str) -> bool:
        """Return whether this node has or is fetching any bytes of the blob.

        An unverified copy counts only if it comes from `host`.
        """
        return self.is_here(ContentKey.of_digest(digest)) or self.is_here(ContentKey.of_unverified(digest, host))

    def is_here(self, key: ContentKey) -> bool:
        """Return whether this node has any bytes under `key`, or is fetching them."""
        entry = self._cache.get(key)
        return entry is not None and entry.is_begun

    def is_whole_here(self, key: ContentKey) -> bool:
        """Return whether this node has all bytes of the content under `key`."""
        entry = self._cache.get(key)
        return entry is not None and entry.whole

    async def is_anywhere(self, key: ContentKey) -> bool:
        """Return whether this node, its containerd or another node has any bytes under `key`."""
        return self.is_here(key) or await self.size_at_others(key) is not None

    async def size_at_others(self, key: ContentKey) -> int | None:
        """Return the size of the content that containerd or another node has under `key`; None if none has it."""
        return None if (stat := await self._resolver.stat_at_others(key)) is None else stat.size
