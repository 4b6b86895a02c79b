"""One model hub, for the clients of this node.

Each file and each page is a subject for `app.consent`: some files of a gated repository are public, such as its README.
Tokens are sent only to the hub.

A revision is first resolved to a commit, and all other requests are for that commit, so that all files of a branch
belong to one version. An owner can gate a repository or change its description without a commit, so responses about a
commit expire too.
"""

import asyncio
import contextlib
from collections import OrderedDict
from collections.abc import AsyncIterator, Iterable, Sequence
from dataclasses import dataclass
from urllib.parse import urlsplit

from app.cache.entry import Entry
from app.cache.layout import Meta
from app.cache.small import store
from app.consent import ANONYMOUS, Access, Identity, Standing, Subject, Version
from app.content.digest import Digest
from app.content.json_text import parsed
from app.content.key import ContentKey
from app.content.location import FileAtUrl, HubRequest, Location
from app.content.names import Name, Resolution
from app.content.source import Catalogue, Delegate, Nobody
from app.content.validator import Validator
from app.errors import BadRequest, SourceLied, UpstreamUnavailable
from app.hub.response import (
    HEAD_BYTES_MAX,
    MEDIA_TYPE,
    RESPONSE_SIZE_MAX,
    HubRefused,
    HubResponse,
    Streamed,
    is_response_type,
)
from app.hub.source import HubSource
from app.hub.target import Target, parse_target
from app.reading.documents import Documents, bytes_of
from app.reading.library import Found, Library
from app.reading.reader import Reader
from app.settings.values import HubLocation
from app.upstream.hub_api import HubApi

CONCURRENT_FILES = 8
"""Number of parallel requests when all files of a repository are requested."""

FILES_REMEMBERED = 4096
"""For how many files the hub's response stays in memory, with about 500 bytes each. A full cache may evict it from the disk between two ranges of a file."""


@dataclass(frozen=True, slots=True)
class _Stored:
    """A response. If there is an `entry`, its body is not in memory but in that document, from `body_start` on."""

    response: HubResponse
    entry: Entry | None = None
    body_start: int = 0


@dataclass(frozen=True, slots=True)
class _Admitted:
    """The hub's response for a client: the target at its commit, and the credential that was needed, if any."""

    target: Target
    stored: _Stored
    credential: str | None


class Hub:
    """A hub, with its remembered responses.

    Args:
        source: the hub itself.
        library: reads files.
        documents: stores the hub's responses.
        delegate: the nodes that send requests to the hub for all nodes.
        access: its gate decides who may read a response, and it finds files without a digest.
    """

    def __init__(
        self, source: HubSource, library: Library, documents: Documents, delegate: Delegate, access: Access
    ) -> None:
        self.source = source
        self.library = library
        self._documents = documents
        self._delegate = delegate
        self._gate = access.gate
        self._access = access
        self._files: OrderedDict[Digest, HubResponse] = OrderedDict()

    @contextlib.asynccontextmanager
    async def page(self, target: Target, authorization: str | None) -> AsyncIterator[Streamed]:
        """A page of the API about a repository, which is read within this block.

        Raises:
            HubRefused: the hub's own error for this client.
            UpstreamUnavailable, UpstreamForbidden, SourceLied: the request to the hub fails, and no node remembers the response.
        """
        async with self._streamed(await self._admit(target, authorization)) as page:
            yield page

    @contextlib.asynccontextmanager
    async def _streamed(self, admitted: _Admitted) -> AsyncIterator[Streamed]:
        stored = admitted.stored
        if stored.entry is None:
            raise SourceLied(f"{self.source.url}/{admitted.target} is empty")
        async with contextlib.aclosing(self._documents.pieces(stored.entry, stored.body_start)) as body:
            yield Streamed(stored.response, stored.entry.meta.size - stored.body_start, body)

    async def file(self, target: Target, authorization: str | None) -> tuple[HubResponse, Found]:
        """The hub's response about a file, and the file. Raises the same errors as `page`."""
        admitted = await self._admit(target, authorization)
        response = admitted.stored.response
        location = FileAtUrl(
            f"{self.source.url}/{admitted.target}",
            response.digest,
            admitted.credential,
            size=response.size,
            repository=target.repository,
            is_private=admitted.credential is not None,
        )
        return response, await self.find(location)

    async def find(self, location: Location) -> Found:
        """Find a file at the location that `file` gave it. If it has a digest, the hub has already consented."""
        return await (self._access if location.digest is None else self.library).find(location)

    async def files(self, page: Target) -> list[Found]:
        """All files of a public repository; `page` is its list of files. Raises the same errors as the method `page`."""
        slots = asyncio.Semaphore(CONCURRENT_FILES)
        next_page: Target | None = page
        found: list[Found] = []

        async def find(file: Target) -> Found:
            async with slots:
                return (await self.file(file, None))[1]

        while next_page is not None:
            admitted = await self._admit(next_page, None)
            async with self._streamed(admitted) as listed:
                body = b"".join([piece async for piece in listed.body])
            try:
                paths = [entry["path"] for entry in parsed(body) if entry["type"] == "file"]
            except (KeyError, TypeError) as error:
                raise SourceLied(f"{self.source.url}/{next_page} is not a list of files: {error!r}") from error
            found += await asyncio.gather(*(find(admitted.target.file(path)) for path in paths))
            next_page = parse_target(listed.head.next_page) if listed.head.next_page else None
        return found

    async def resolve(
        self, request: HubRequest, delegate: Delegate | None = None, *, credential: str | None = None
    ) -> Resolution:
        """The hub's current response to a request with this credential. Raises the same errors as `page`.

        `delegate` replaces the usual one if another node asks this node as a delegate.
        """
        target = parse_target(request.target)
        if target is None:
            raise BadRequest(f"{request} is neither a file nor a page about a repository")
        resolver, is_private = self.library.resolver, credential is not None
        name = self._name(target, request.wants, is_private=is_private)

        async def ask_upstream() -> Resolution:
            if request.wants == "commit":
                commit = await self.source.commit(target, credential)
                return Resolution(None, validator=Validator(commit, None, None))
            response = await self._ask(target, credential, name)
            if is_private and response.is_refusal:  # It must not replace the response that accepted tokens got.
                raise HubRefused(response)
            data = response.to_bytes()
            digest = Digest.of(data)
            self._remember(digest, response)
            self._documents.keep(digest, data, MEDIA_TYPE, self._host, is_private=is_private)
            return Resolution(len(data), digest=digest, media_type=MEDIA_TYPE)

        async def usable(resolution: Resolution) -> bool:
            return request.wants == "commit" or await self._read(resolution, is_private=is_private) is not None

        try:
            return await resolver.resolve(
                name,
                request,
                ask_upstream,
                delegate=Nobody() if is_private else delegate or self._delegate,
                credential=credential,
                usable=usable,
                ttl_seconds=None if request.wants == "commit" or target.is_description else self._gate.ttl_seconds,
            )
        except HubRefused:
            if not is_private:
                await resolver.forget(name)
            raise

    @property
    def _host(self) -> str:
        return urlsplit(self.source.url).netloc

    def _name(self, target: Target, wants: str, *, is_private: bool) -> Name:
        """The name under which a response is remembered. All files of a revision share the name of its commit."""
        subject = f"{target.repository}@{target.revision}" if wants == "commit" else str(target)
        return Name.of_hub(self.source.url, f"{wants} {subject}", is_private=is_private)

    async def _admit(self, target: Target, authorization: str | None) -> _Admitted:
        """The successful response that this client may read. Raises the same errors as `page`."""
        client = Identity(authorization)

        async def ask(identity: Identity) -> Version[_Admitted]:
            try:
                admitted, resolution = await self._current(target, identity.authorization)
            except HubRefused as error:
                if error.response.is_refusal:
                    raise
                return self._version(_Admitted(target, _Stored(error.response), None), None)
            if admitted.stored.response.is_refusal and identity != client:
                raise HubRefused(admitted.stored.response)
            return self._version(admitted, resolution)

        subject = Subject(
            location=FileAtUrl(f"{self.source.url}/{target}"),
            scope=Name.of_scope(f"{self.source.url}/{target.at('')}"),
            client=client,
            identities=list(dict.fromkeys((ANONYMOUS, client))),
            ask=ask,
            last_known=lambda identity: self._last_known(target, identity.authorization),
            stale_kind="model",
        )
        admitted = await self._gate.admit(subject)
        if admitted.stored.response.status != 200:
            raise HubRefused(admitted.stored.response)
        return admitted

    def _version(self, admitted: _Admitted, resolution: Resolution | None) -> Version[_Admitted]:
        """Consent is recorded for the hub's response. A file is reached only through the response that describes it."""

        async def open_(_size: int | None) -> _Admitted:
            return admitted

        if resolution is None or resolution.digest is None:
            return Version(None, open_)
        return Version(
            ContentKey.of_digest(resolution.digest),
            open_,
            age_seconds=self.library.resolver.age_seconds(resolution),
            standing=Standing.PUBLIC if admitted.credential is None else Standing.PRIVATE,
        )

    async def _current(self, target: Target, credential: str | None) -> tuple[_Admitted, Resolution]:
        url, is_private = self.source.url, credential is not None
        target = _at(target, await self.resolve(HubRequest(url, str(target), "commit"), credential=credential))
        request = HubRequest(url, str(target), "response")
        found = await self.resolve(request, credential=credential)
        if (stored := await self._read(found, is_private=is_private)) is None:
            await self.library.resolver.expire(self._name(target, "response", is_private=is_private))
            found = await self.resolve(request, Nobody(), credential=credential)
            if (stored := await self._read(found, is_private=is_private)) is None:
                raise UpstreamUnavailable(f"the response for {request} does not stay in the cache")
        return _Admitted(target, stored, credential), found

    async def _last_known(self, target: Target, credential: str | None) -> Version[_Admitted] | None:
        resolver, is_private = self.library.resolver, credential is not None
        if (commit := await resolver.last_known(self._name(target, "commit", is_private=is_private))) is None:
            return None
        target = _at(target, commit)
        found = await resolver.last_known(self._name(target, "response", is_private=is_private))
        if found is None or (stored := await self._read(found, is_private=is_private)) is None:
            return None
        return self._version(_Admitted(target, stored, credential), found)

    async def _read(self, found: Resolution | None, *, is_private: bool) -> _Stored | None:
        """A response that this node or another one has stored."""
        if found is None or found.digest is None:
            return None
        if (remembered := self._files.get(found.digest)) is not None:
            return _Stored(remembered)
        if (entry := await self._documents.held(found.digest, self._host, is_private=is_private)) is None:
            return None
        head = bytes_of(entry, HEAD_BYTES_MAX).partition(b"\n")[0] + b"\n"
        response = HubResponse.from_bytes(head)
        if len(head) < entry.meta.size:
            return _Stored(response, entry, len(head))
        self._remember(found.digest, response)
        return _Stored(response)

    def _remember(self, digest: Digest, response: HubResponse) -> None:
        """Keep a response in memory if it is about a file. Such responses have no body."""
        if not response.body:
            self._files[digest] = response
            if len(self._files) > FILES_REMEMBERED:
                self._files.popitem(last=False)

    async def _ask(self, target: Target, credential: str | None, name: Name) -> HubResponse:
        """Send a request to the hub. If the response includes the file's bytes, they are stored in the cache."""
        if not target.is_file:
            return await self.source.page(target, credential)
        known = await self._read(self.library.resolver.remembered(name), is_private=credential is not None)
        response, data = await self.source.file(target, credential, known.response if known else None)
        if data is not None and response.digest is not None:
            digest, cache = response.digest, self.library.cache
            key = ContentKey.of_digest(digest) if credential is None else ContentKey.of_private(digest, self._host)
            meta = Meta(key, len(data), cache.chunk_size, digest, kind="file", source=self._host)
            with contextlib.suppress(OSError):  # It is fetched again when a client reads it.
                store(cache, meta, data)
        return response


def open_hubs(
    locations: Iterable[HubLocation],
    api: HubApi,
    library: Library,
    reader: Reader,
    catalogues: Sequence[Catalogue],
    delegate: Delegate,
    access: Access,
) -> dict[str, Hub]:
    """The hubs of `--hub`, by name."""
    documents = Documents(
        library.cache, reader, catalogues, kind="file", size_max=RESPONSE_SIZE_MAX, is_type=is_response_type
    )
    return {one.name: Hub(HubSource(one.url, api), library, documents, delegate, access) for one in locations}


def _at(target: Target, commit: Resolution) -> Target:
    """The target at the commit to which its revision was resolved."""
    if commit.validator is None or commit.validator.etag is None:
        raise SourceLied(f"another node names no commit for {target}")
    return target.at(commit.validator.etag)
