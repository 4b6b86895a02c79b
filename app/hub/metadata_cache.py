"""Stores a hub's metadata, and shares it between nodes: resolved commits, file lists (listings), and responses.

Each item can be stored under a public name and under a private name. The public name is for what the hub gives to
anonymous requests, and the private name is for what it gives to tokens. A name maps to a `Resolution`, which has the
commit, or the digest of the listing or response in the cache. This module does not decide who may read an item.
"""

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Iterable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Literal
from urllib.parse import unquote

from cachetools import LRUCache, TLRUCache

from app.cache.entry import Entry
from app.cache.layout import Meta
from app.cache.small_content import store
from app.content.digest import Digest
from app.content.freshness import Reuse
from app.content.json_text import parsed
from app.content.key import ContentKey
from app.content.keyed_hash import KeyedHash
from app.content.names import Name, Resolution
from app.errors import SourceLied, UpstreamUnavailable
from app.hub.formats import LISTING_TYPE, RESPONSE_TYPE, Kind, name_of, revision_of
from app.hub.listing import FileListing, ListedFile, commit_in, likely_sample
from app.hub.response import HEADER_BYTES_MAX, HubDenied, HubResponse, Streamed
from app.hub.source import HubSource, NeedsNoToken, NotAList, Unlisted
from app.hub.target import Target, parse_target
from app.migrations import former_keys
from app.resolver.build import Core
from app.resolver.documents import Documents, bytes_of

FILES_REMEMBERED = 4096
"""The number of files for which the hub's response (ETag, size and digest) stays in memory, at about 500 bytes each. If
the response were only on disk, a full cache could evict it between two range requests for the same file."""

LISTINGS_REMEMBERED = 8
"""How many parsed file lists stay in memory, so that they are not parsed again for each request. The number is small
because a list takes about 1 KB per file."""

_UNLISTED_SECONDS = 300.0
"""How long a commit without a usable file list is not listed again, because that can take many requests. The hub is
asked about each file meanwhile, so this time extends no permission."""


@dataclass(frozen=True, slots=True)
class Stored:
    """A stored response of the hub, whose body may still be on disk.

    Attributes:
        response: the status and the headers, and also the body if `entry` is None.
        entry: the cache entry that contains the body, or None.
        body_start: the offset of the body in that cache entry, in bytes.
    """

    response: HubResponse
    entry: Entry | None = None
    body_start: int = 0

    def fields(self) -> dict[str, Any]:
        """Return the JSON object in the cached body, or an empty dictionary if there is no such object."""
        document = parsed(bytes_of(self.entry)[self.body_start :]) if self.entry else None
        return document if isinstance(document, dict) else {}


class MetadataCache:
    """Caches what one hub has told the nodes: the commit of each revision, file lists (listings), and responses.

    Methods with a `credential` return current metadata: they ask the hub unless it has recently responded to that
    credential, and they raise the hub's errors. Methods that begin with `last_` never ask the hub: they return what any
    node knows, however old it is.

    Args:
        source: sends the requests to the hub.
        core: provides the cache and the resolver.
        documents: stores responses and listings.
        ttl_seconds: how long listings and responses about a commit's files are reused (`--consent-ttl`). A commit's
            files never change, but the permission to read them can. `--tag-ttl` applies instead to the commit of a
            branch, a repository's description, and its list of branches.
    """

    def __init__(self, source: HubSource, core: Core, documents: Documents, *, ttl_seconds: float) -> None:
        self._source = source
        self._cache = core.cache
        self._resolver = core.resolver
        self._documents = documents
        self._ttl_seconds = ttl_seconds
        self._hash = KeyedHash()
        self._files: LRUCache[Digest, HubResponse] = LRUCache(FILES_REMEMBERED)
        self._listings: LRUCache[Digest, FileListing] = LRUCache(LISTINGS_REMEMBERED)
        self._unlisted = TLRUCache[bytes, type[Unlisted]](FILES_REMEMBERED, self._unlisted_until)

    def _unlisted_until(self, _request_hash: bytes, kind: type[Unlisted], now: float) -> float:
        if kind is NeedsNoToken or not self._ttl_seconds:  # A repository can become gated at any time.
            return now + self._ttl_seconds
        return now + max(self._ttl_seconds, _UNLISTED_SECONDS)

    def knows_only_response(self, target: Target, *, has_token: bool) -> bool:
        """Return whether this node has stored the response for a target, but not the file list of its commit.

        With `has_token`, private metadata is considered as well as public metadata.
        """
        has_response = False
        for is_private in {False, has_token}:
            commit = self._own_commit(target, is_private=is_private)
            if commit is not None:
                if self._resolver.remembered(self._name("listing", commit.tree, is_private=is_private)):
                    return False
                if self._resolver.remembered(self._name("response", commit, is_private=is_private)):
                    has_response = True
        return has_response

    # Commits

    async def at_commit(self, target: Target, credential: str | None) -> Target:
        """Return the target with its branch or tag resolved to a commit."""
        return target if target.is_pinned else _at(target, await self._commit(target, credential))

    async def last_commit(self, target: Target, *, is_private: bool) -> Target | None:
        """Return the target at the last commit that any node knows for its revision, or None if none is known."""
        if target.is_pinned:
            return target
        name = self._commit_name(target, is_private=is_private)
        if commit := await self._resolver.last_known(name) or self._former_commit(target, is_private=is_private):
            return _at(target, commit)
        refs = await self.last_response(target.refs, is_private=is_private)
        listed = commit_in(refs[0].fields(), unquote(target.revision)) if refs else None
        return None if listed is None else target.at(listed)

    def _own_commit(self, target: Target, *, is_private: bool) -> Target | None:
        """Return the target at the commit that this node has stored for its revision, or None."""
        if target.is_pinned:
            return target
        name = self._commit_name(target, is_private=is_private)
        commit = self._resolver.remembered(name) or self._former_commit(target, is_private=is_private)
        return None if commit is None else _at(target, commit)

    def _commit_name(self, target: Target, *, is_private: bool) -> Name:
        """Return the name of the commit of the target's revision. All spellings of a revision have the same name."""
        return self._name("commit", revision_of(target.description), is_private=is_private)

    def _former_commit(self, target: Target, *, is_private: bool) -> Resolution | None:
        name = former_keys.commit_name(self._source.url, target.repository, target.revision, is_private=is_private)
        return self._resolver.remembered(name)

    async def _commit(self, target: Target, credential: str | None) -> Resolution:
        async def ask() -> Resolution:
            commit, description = await self._source.resolve(target, credential)
            if description is not None:
                await self._note_description(target.description.at(commit), credential, description)
            return Resolution.of_commit(commit)

        name = self._commit_name(target, is_private=credential is not None)
        return await self._resolve(name, target, credential, ask, None)

    async def _note_description(self, target: Target, credential: str | None, description: HubResponse) -> None:
        """Let the description that has named a commit serve as that commit's description, for `--tag-ttl`.

        It is noted as a trial, so it becomes the node's last known response only when a client requests it. Otherwise
        `knows_only_response` would keep the next client from waiting for the file list.
        """
        is_private = credential is not None

        async def store_description() -> Resolution:
            return self._store(description.to_bytes(), RESPONSE_TYPE, is_private=is_private)

        name = self._name("response", target, is_private=is_private)
        await self._resolver.resolve(name, str(target), store_description, credential=credential, is_trial=True)

    # Listings

    async def listing(self, target: Target, credential: str | None) -> tuple[FileListing, Resolution]:
        """Return the commit's file list and a record with the list's digest, if this credential may read all files.

        Raises:
            Unlisted, NeedsNoToken: see `HubSource.listing`. Unlisted is also raised if the stored listing cannot be
                read.
        """
        found = await self._listing(target, credential)
        if (listing := await self.read_listing(found, is_private=credential is not None)) is None:
            await self.expire("listing", target.tree, is_private=credential is not None)
            raise Unlisted("its list of files does not stay in the cache")
        return listing, found

    async def last_listing(self, target: Target, *, is_private: bool) -> Resolution | None:
        """Return the record with the digest of the commit's file list, or None if no node has such a record.

        Pass the record to `read_listing` to get the list itself.
        """
        return await self._resolver.last_known(self._name("listing", target.tree, is_private=is_private))

    async def read_listing(self, found: Resolution, *, is_private: bool) -> FileListing | None:
        """Return the file list that `found` refers to, from this node or a peer. None if no node has a valid copy."""
        if found.digest is None or found.media_type != LISTING_TYPE:
            return None
        entry = await self._entry_of(found.digest, is_private=is_private)
        if (listing := self._listings.get(found.digest)) is not None or entry is None:
            return listing
        try:
            listing = FileListing(parsed(bytes_of(entry)))
        except ValueError:
            return None
        self._listings[found.digest] = listing
        return listing

    async def _listing(self, target: Target, credential: str | None) -> Resolution:
        tree = target.tree
        is_private = credential is not None
        request_hash = self._hash.of(repr((str(tree), credential)))
        if (kind := self._unlisted.get(request_hash)) is not None:
            raise kind("the hub has recently given this credential no list of files")

        async def ask() -> Resolution:
            # A commit's files never change, so only the permission to read them is checked again.
            stored = self._resolver.remembered(name)
            listing = self._listings.get(stored.digest) if stored and stored.digest else None
            try:
                if listing is None:
                    listing = await self._source.listing(tree, credential, await self._likely_sample(tree, credential))
                else:
                    await self._source.check_listing(tree, listing, credential)
            except Unlisted as error:
                if isinstance(error, NotAList) and await self._was_listed(tree):
                    raise SourceLied(f"{error}, although it was one before") from error
                self._unlisted[request_hash] = type(error)
                raise
            if stored is not None and self._has(stored, listing, is_private=is_private):
                return stored
            data = listing.to_bytes()
            self._listings[Digest.of(data)] = listing
            return self._store(data, LISTING_TYPE, is_private=is_private)

        name = self._name("listing", tree, is_private=is_private)
        return await self._resolve(name, tree, credential, ask, self._ttl_seconds)

    async def _likely_sample(self, tree: Target, credential: str | None) -> str | None:
        """Return the path that will probably test the access to a commit, without asking the hub."""
        is_private = credential is not None
        found = await self._resolver.fresh(self._name("response", tree.description, is_private=is_private), credential)
        description = await self._read(found, is_private=is_private)
        return likely_sample(tree, description.fields() if description else {})

    def _has(self, stored: Resolution, listing: FileListing, *, is_private: bool) -> bool:
        """Return whether `stored` refers to `listing`, and the cache still has that document."""
        if stored.digest is None or self._listings.get(stored.digest) is not listing:
            return False
        return (entry := self._cache.get(self._key(stored.digest, is_private=is_private))) is not None and entry.whole

    async def _was_listed(self, tree: Target) -> bool:
        """Return whether any node has received this commit's file list before.

        If so, the hub supports file lists, and a response that is not a file list probably means an outage.
        """
        known = [await self.last_listing(tree, is_private=is_private) for is_private in (False, True)]
        return any(one is not None and one.media_type == LISTING_TYPE for one in known)

    # Single responses

    async def response(
        self, target: Target, credential: str | None, listed: ListedFile | None = None, *, replaces: bool = False
    ) -> tuple[Stored, Resolution]:
        """Return the hub's response for a target at a commit, and a record with the stored response's digest.

        `listed` is the file's entry in the commit's file list. Passing it saves a `HEAD` request for a small file.

        Set `replaces` if the stored response is wrong. This node then discards that response and asks the hub again.
        """
        if replaces:
            await self._resolver.forget(self._name("response", target, is_private=credential is not None))
        for _ in range(2):  # The response in memory may be outdated, or evicted from the cache.
            found = await self._response(target, credential, listed)
            stored = await self._read(found, is_private=credential is not None)
            if stored is not None and not (listed and listed.contradicts(stored.response)):
                return stored, found
            await self.expire("response", target, is_private=credential is not None)
        raise UpstreamUnavailable(f"the response for {str(target).partition('?')[0]} does not stay in the cache")

    async def last_response(self, target: Target, *, is_private: bool) -> tuple[Stored, Resolution] | None:
        """Return the last response for a target that any node has stored, and a record with that response's digest.

        Return None if no node has a response.
        """
        found = await self._resolver.last_known(self._name("response", target, is_private=is_private))
        stored = await self._read(found, is_private=is_private)
        return None if found is None or stored is None else (stored, found)

    async def expire(self, wants: Literal["listing", "response"], target: Target, *, is_private: bool) -> None:
        """Let the next request for a file list or a response ask the hub again."""
        await self._resolver.expire(self._name(wants, target, is_private=is_private))

    @contextlib.asynccontextmanager
    async def streamed(self, stored: Stored) -> AsyncIterator[Streamed]:
        """Yield a stored response in the form that is sent to a client. Its body must be read within this block."""
        if stored.entry is None:
            yield Streamed.of(stored.response)
            return
        async with contextlib.aclosing(self._documents.iter_bytes(stored.entry, stored.body_start)) as body:
            yield Streamed(stored.response, stored.entry.meta.size - stored.body_start, body)

    async def _response(self, target: Target, credential: str | None, listed: ListedFile | None = None) -> Resolution:
        is_private = credential is not None
        name = self._name("response", target, is_private=is_private)

        async def ask() -> Resolution:
            if target.is_file:
                response = await self._ask_for_file(target, credential, name, listed)
            else:
                response = await self._source.page(target, credential)
            if is_private and response.is_denial:  # It must not replace the response that accepted tokens got.
                raise HubDenied(response)
            data = response.to_bytes()
            if not response.body:
                self._files[Digest.of(data)] = response
            return self._store(data, RESPONSE_TYPE, is_private=is_private)

        seconds = None if target.is_description or target.is_refs else self._ttl_seconds
        return await self._resolve(name, target, credential, ask, seconds)

    async def _ask_for_file(
        self, target: Target, credential: str | None, name: Name, listed: ListedFile | None
    ) -> HubResponse:
        """Return the hub's response about a file. If the file was downloaded to compute its digest, cache the file."""
        known = await self._read(self._resolver.remembered(name), is_private=credential is not None)
        if listed is not None and listed.etag is not None and (known is None or listed.contradicts(known.response)):
            response, data = await self._source.listed_file(target, credential, listed)
        else:
            response, data = await self._source.file(target, credential, known.response if known else None)
        if data is not None and response.digest is not None:
            key = self._key(response.digest, is_private=credential is not None)
            meta = Meta(key, len(data), self._cache.chunk_size, response.digest, kind="file", source=self._source.host)
            with contextlib.suppress(OSError):  # The file is fetched again when a client reads it.
                store(self._cache, meta, data)
        return response

    async def _read(self, found: Resolution | None, *, is_private: bool) -> Stored | None:
        """Return the response that `found` refers to, from this node or a peer. None if no node has it."""
        if found is None or found.digest is None or found.media_type == LISTING_TYPE:
            return None
        if (remembered := self._files.get(found.digest)) is not None:
            return Stored(remembered)
        if (entry := await self._entry_of(found.digest, is_private=is_private)) is None:
            return None
        first_line = bytes_of(entry, HEADER_BYTES_MAX).partition(b"\n")[0] + b"\n"
        response = HubResponse.from_bytes(first_line)
        if len(first_line) < entry.meta.size:
            return Stored(response, entry, len(first_line))
        self._files[found.digest] = response
        return Stored(response)

    # Names and documents

    def commit_names(self, target: Target, commit: Target, *, is_private: bool) -> dict[Name, Resolution]:
        """Return `{name: record}` for a record which says that the target's branch or tag points to `commit`.

        The result is empty if the target's revision is already a commit.
        """
        if target.is_pinned:
            return {}
        name = self._commit_name(target, is_private=is_private)
        return {name: Resolution.of_commit(commit.revision, seen_at=commit.seen_at)}

    async def pages(self, tree: Target, *, is_private: bool) -> list[Target]:
        """Return the targets of a file list's pages after the first, by following the `next` links of stored pages."""
        pages = [tree]
        name = partial(self._name, "response", is_private=is_private)
        while stored := await self._read(self._own(name(pages[-1])), is_private=is_private):
            following = parse_target(stored.response.next_page or "")
            if following is None or following.at(tree.revision) in pages:
                break
            pages.append(following.at(tree.revision))
        return pages[1:]

    def _own(self, name: Name) -> Resolution | None:
        """Return what this node has stored under `name`, or None if it has nothing.

        If there is no ordinary record, the record that was saved for a model on the keep list is used.
        """
        return self._resolver.remembered(name) or self._resolver.remembered(Name.of_kept(name))

    def documents(self, tree: Target, files: Iterable[Target], *, is_private: bool) -> dict[Name, Resolution]:
        """Return the metadata that this node has stored to serve these files while the hub is down.

        The metadata consists of documents: the commit's file list, and single responses. The result maps the name of
        each document to its digest and size. If a document is only in memory, it is written to the cache again, so that
        peers can fetch it.
        """
        targets = (tree, tree.description, tree.refs, *files)
        responses = [self._name("response", target, is_private=is_private) for target in targets]
        stored: dict[Name, Resolution] = {}
        for name in (self._name("listing", tree, is_private=is_private), *responses):
            found = self._own(name)
            if found is None or (digest := found.digest) is None:
                continue
            key = self._key(digest, is_private=is_private)
            remembered = self._files.get(digest, self._listings.get(digest))
            if self._cache.get(key) is None and remembered is not None:  # Peers can get it only from the cache.
                self._store(remembered.to_bytes(), found.media_type or RESPONSE_TYPE, is_private=is_private)
            if (entry := self._cache.get(key)) is not None and entry.whole:
                stored[name] = replace(found, size=entry.meta.size)
        return stored

    def are_described(
        self, tree: Target, files: Iterable[Target], stored: Container[Name], *, is_private: bool
    ) -> bool:
        """Return whether the metadata in `stored` describes all `files`.

        That is so if it includes the commit's file list, or the hub's response for each file. `stored` is the result of
        `documents`.
        """
        name = partial(self._name, is_private=is_private)
        return name("listing", tree) in stored or all(name("response", file) in stored for file in files)

    def _name(self, kind: Kind, request: Target | str, *, is_private: bool) -> Name:
        return name_of(self._source.url, kind, request, is_private=is_private)

    async def _resolve(
        self,
        name: Name,
        target: Target,
        credential: str | None,
        ask: Callable[[], Awaitable[Resolution]],
        ttl_seconds: float | None,
    ) -> Resolution:
        try:
            reuse = None if ttl_seconds is None else Reuse(ttl_seconds)
            return await self._resolver.resolve(name, str(target), ask, credential=credential, reuse=reuse)
        except HubDenied:
            if credential is None:
                await self._resolver.forget(name)
            raise

    def _store(self, data: bytes, media_type: str, *, is_private: bool) -> Resolution:
        """Store a file list or response in the cache, and return a record with its digest, size and media type."""
        digest = Digest.of(data)
        self._documents.save(digest, data, media_type, self._source.host, is_private=is_private)
        return Resolution(len(data), digest=digest, media_type=media_type)

    async def _entry_of(self, digest: Digest, *, is_private: bool) -> Entry | None:
        """Return the cache entry of a document, from this node or a peer, or None if no node has the document.

        The entry is marked as recently used, to delay its eviction. Without the document, the files that it describes
        could not be served during an outage.
        """
        entry = await self._documents.cached_or_fetched(digest, self._source.host, is_private=is_private)
        if entry is not None:
            entry.touch(0, entry.meta.chunks, self._cache.clock())
        return entry

    def _key(self, digest: Digest, *, is_private: bool) -> ContentKey:
        return ContentKey.of_private(digest, self._source.host) if is_private else ContentKey.of_digest(digest)


def _at(target: Target, found: Resolution) -> Target:
    """Return the target with its revision replaced by the commit in `found`. Raises SourceLied if there is none."""
    if found.commit is None:
        raise SourceLied(f"another node names no commit for {target}")
    return replace(target, revision=found.commit, seen_at=found.seen_at)
