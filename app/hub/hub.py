"""One model hub, as the clients of this node use it. Each request is authorized by `app.access`, and then served.

A hub usually grants access to a repository as a whole. So peerd checks the access to the repository, and serves
requests from its listing, which is the list of all files of a commit. If the repository has no listing, or the client
may not read all of it, peerd checks the single request instead, and stores the hub's response. For example, a client
without an approved token may read the README of a gated repository, but not its weights.

A revision is first resolved to a commit, so that all files of a branch belong to one version. The tokens of clients are
sent only to the hub.
"""

import asyncio
import contextlib
import copy
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Self

from app.access.checks.content_access import ContentAccess
from app.access.outages import SILENT_SECONDS
from app.access.request import AccessRequest, ContentVersion, ParentRepository
from app.access.rules.decision import ANONYMOUS, Identity
from app.content.json_text import parsed
from app.content.location import FileAtUrl
from app.content.names import Name
from app.content.requester import Requester
from app.errors import BadRequest, ContentUnknown, SourceLied, UpstreamDenied, UpstreamForbidden, UpstreamUnavailable
from app.hub.access_lookups import Listed, RepositoryLookup, Responded, ResponseLookup
from app.hub.files import HubFile, HubFiles
from app.hub.formats import LISTING_TYPE, RESPONSE_TYPE, repository_scope, request_scope
from app.hub.listing import FileListing, asked_paths, is_card
from app.hub.metadata_cache import MetadataCache
from app.hub.repository import Repository
from app.hub.response import RESPONSE_SIZE_MAX, HubDenied, HubResponse, Streamed
from app.hub.source import HubSource, Unlisted
from app.hub.target import Target, parse_target
from app.observability.content_labels import Labels
from app.resolver.blobs import Found
from app.resolver.build import Core
from app.resolver.documents import Documents
from app.settings.values import HubLocation
from app.upstream.hub_api import HubApi

CONCURRENT_FILES = 8
"""How many files `Hub.all_files` and `Hub.copied_files` look up at once, so that a large repository does not flood the
hub with requests."""

LISTING_SECONDS = 3.0
"""How long a client's request waits for the hub to send a commit's file list, if no stored list can be used. After this
time, peerd asks the hub about the requested file or page alone, so that a slow list does not hold up the client. The
list is still fetched in the background."""

PAGES_MAX = 10_000
"""`Hub.all_files` fails if the hub's file list has more pages than this, so that a faulty hub cannot keep it reading
forever."""


class Hub:
    """Serves the files and API pages of one model hub. The methods that serve clients raise the following errors.

    Raises:
        HubDenied: the hub has responded with an error, which this client should receive.
        UpstreamUnavailable, UpstreamForbidden, SourceLied: the request to the hub has failed, and there is no stored
            response that this client may read.
    """

    def __init__(
        self,
        name: str,
        source: HubSource,
        core: Core,
        documents: Documents,
        access: ContentAccess,
        labels: Labels,
        *,
        ttl_seconds: float,
    ) -> None:
        self.source = source
        self.blob_finder = core.blob_finder
        self.metadata = MetadataCache(source, core, documents, ttl_seconds=ttl_seconds)
        self.files = HubFiles(name, source, core.blob_finder, access, labels)
        self.access = access
        self._documents = documents
        access.repositories.of_hubs.append(self._parent_of_url)

    def with_core(self, core: Core, access: ContentAccess) -> Self:
        """Return a copy of this hub that finds content through `core`, and checks access through `access`.

        Such a copy is used to test whether a model on the keep list could still be downloaded if the hub were
        unreachable.
        """
        hub = copy.copy(self)
        hub.metadata = MetadataCache(self.source, core, self._documents, ttl_seconds=0.0)
        hub.files = self.files.with_access(access)
        hub.access = access
        return hub

    @contextlib.asynccontextmanager
    async def page(self, target: Target, authorization: str | None) -> AsyncIterator[Streamed]:
        """Yield a page of the API about a repository. Its body must be read within this block."""
        stored = None
        if (repository := await self._repository(target, authorization)) is not None:
            with contextlib.suppress(Unlisted):
                stored = await repository.page(target)
        if stored is None and target.is_refs:  # Branches and tags belong to no commit, so the request is passed on.
            opening = self.source.passed_on("GET", str(target), authorization, {}, None)
        else:
            opening = self.metadata.streamed(stored or (await self._authorize(target, authorization)).stored)
        async with opening as page:
            yield page

    @contextlib.asynccontextmanager
    async def paths_info(
        self, target: Target, authorization: str | None, headers: Mapping[str, str], content: bytes
    ) -> AsyncIterator[Streamed]:
        """Yield the response to a `paths-info` request, whose body `content` names some paths of a repository.

        The response is normally built from the commit's stored file list. The request is passed on to the hub in these
        cases:

        * The body is invalid.
        * There is no file list that this client may read.
        * The request asks for the last commit of each path (`expand`), and the hub is still responding.
        """
        asked = asked_paths(content)
        repository = None if asked is None else await self._repository(target.tree, authorization)
        if asked is None or repository is None or (asked[1] and repository.version.is_current):
            async with self.source.passed_on("POST", str(target), authorization, headers, content) as response:
                yield response
        else:
            yield Streamed.of(repository.listing.paths_info(asked[0]))

    async def file[T](
        self, target: Target, authorization: str | None, read: Callable[[HubResponse, Found], Awaitable[T]]
    ) -> T:
        """Call `read` with the hub's response about a file and with the file's content, and return its result.

        `read` may be called again after it has raised an error for a failed or denied download.
        """
        if (repository := await self._repository(target, authorization)) is not None:
            try:
                file = _successful(await repository.file(target))
                return await self.files.read(file, partial(read, file.response), authorization)
            except UpstreamDenied as error:  # A mirror may have access rules for single files.
                if isinstance(error, HubDenied) and not error.response.is_denial:
                    raise
            except UpstreamUnavailable as error:  # The hub may rate-limit only anonymous requests.
                if error.retry_after_seconds is None or authorization in (None, repository.version.credential):
                    raise
        file = (await self._authorize(target, authorization)).file
        return await self.files.read(file, partial(read, file.response), authorization)

    # Preheating

    async def all_files(
        self, tree: Target, authorization: str | None, is_wanted: Callable[[str], bool]
    ) -> tuple[list[HubFile], str | None]:
        """Return the repository's files whose paths satisfy `is_wanted`, and the commit ID of a private repository.

        Other nodes need that commit ID to copy the files (`copied_files`), because they have no token with which to
        resolve a branch. The ID is None if the repository is public, or if no file list is stored for it.
        """
        if (repository := await self._readable_repository(tree, authorization)) is not None:
            commit = repository.version.target.revision if repository.version.is_private else None
            return await _files_of(repository, tree, is_wanted), commit

        async def file(target: Target) -> HubFile:
            return (await self._authorize(target, authorization)).file

        await self._authorize(tree.description, authorization)
        page = tree
        files = []
        for _ in range(PAGES_MAX):
            authorized = await self._authorize(page, authorization)
            async with self.metadata.streamed(authorized.stored) as listed:
                body = b"".join([data async for data in listed.body])
            try:
                paths = filter(is_wanted, FileListing(parsed(body)).files)
            except ValueError as error:
                raise SourceLied(f"{self.source.name}/{tree} is not a list of files") from error
            files += await _each(file, map(authorized.target.file, paths))
            if (following := parse_target(listed.head.next_page or "")) is None:
                return files, None
            page = following
        raise SourceLied(f"{self.source.name}/{tree} has more than {PAGES_MAX} pages")

    async def commit(self, tree: Target, authorization: str | None) -> str:
        """Return the commit to which the revision of `tree` refers. Raises the errors of `MetadataCache`.

        Before HubDenied is raised, the repository's access check runs, so that a denial of the token is recorded.
        """
        try:
            return (await self.metadata.at_commit(tree, authorization)).revision
        except HubDenied:
            await self._readable_repository(tree, authorization)
            raise

    async def principals(self, tree: Target, commit: str) -> tuple[str, ...]:
        """Return the hashes of the tokens that this node has recorded as authorized for a private commit.

        Other nodes pass these hashes to `copied_files`, so that they accept the same tokens while the hub is down.
        """
        version = await self._last_private(tree, commit)
        if version is None or version.key is None:
            return ()
        return self.access.authorizer.facts.readers_of(self._scope(tree), version.key)

    async def copied_files(
        self, tree: Target, commit: str, principals: Iterable[str], is_wanted: Callable[[str], bool]
    ) -> list[HubFile]:
        """Return the wanted files of a private commit, using metadata from peers because this node has no token.

        `principals` are the hashes of tokens that the hub has accepted on another node. They are recorded here, so that
        clients with these tokens can read the commit while the hub is down.

        Raises:
            ContentUnknown, Unlisted: no node has advertised the repository yet.
        """
        await self.metadata.last_commit(tree, is_private=True)
        if (version := await self._last_private(tree, commit)) is None:
            raise ContentUnknown(f"no node knows {tree.repository} at {commit}")
        if version.key is not None:
            self.access.authorizer.facts.add_readers(self._scope(tree), version.key, principals)
        return await _files_of(await self._repository_of(version), tree, is_wanted)

    # Access to a whole repository

    async def _repository(self, target: Target, authorization: str | None) -> Repository | None:
        """Return the target's repository if the client may read all of it, and otherwise None.

        After None, the caller must authorize the single file or page. The result is also None in these cases:

        - There is no usable file list, or the hub does not send it within LISTING_SECONDS.
        - This node has a stored response to the request, but no file list. The list is then not requested, unless the
          repository is on the keep list. For such a repository, other nodes can supply the list, and tokens are
          authorized for all files at once.
        """
        may_skip = not (target.is_refs or self._scope(target) in self.access.authorizer.kept.scopes())
        if may_skip and self.metadata.knows_only_response(target, has_token=authorization is not None):
            return None
        return await self._readable_repository(
            target.description if target.is_refs else target, authorization, LISTING_SECONDS
        )

    async def _readable_repository(
        self, target: Target, authorization: str | None, seconds: float | None = None
    ) -> Repository | None:
        """Return the target's repository, or None if it has no usable file list or the client may not read all files.

        The result is also None after an error of the hub. The caller then authorizes the single file or page, and the
        client gets the error from that check. `seconds` is the timeout of the access check.
        """
        request = self._whole(target, authorization)
        lookup = RepositoryLookup(self.metadata, target)
        try:
            return await self._repository_of(
                await self.access.authorizer.authorize(replace(request, timeout_seconds=seconds), lookup)
            )
        except Unlisted, HubDenied, UpstreamUnavailable, UpstreamForbidden, SourceLied:
            return None

    def _whole(self, target: Target, authorization: str | None) -> AccessRequest[Listed]:
        """Return the access request for the whole repository of a target."""
        # The authorizer tells requests apart by their URL, and no request for a file or page has this URL.
        url = f"{target.description.repository}/commits/{target.description.revision}"
        return self._request(url, self._scope(target), authorization)

    async def _last_private(self, tree: Target, commit: str) -> ContentVersion[Listed] | None:
        return await RepositoryLookup(self.metadata, tree.at(commit)).last_listed(None, is_private=True)

    async def _repository_of(self, version: ContentVersion[Listed]) -> Repository:
        """Return the `Repository` for an authorized commit. Raises Unlisted if no node has its file list any more."""
        listed = version.details
        if (listing := listed.listing) is None:
            listing = await self.metadata.read_listing(listed.stored, is_private=listed.is_private)
        if listing is None:
            raise Unlisted("no node has its list of files any more")
        return Repository(self.source.url, self.access, self.metadata, self.files, listed, listing)

    def _scope(self, target: Target) -> Name:
        return repository_scope(self.source.url, target)

    # Access to a single request

    async def _authorize(self, target: Target, authorization: str | None) -> Responded:
        """Authorize a single request, and return the hub's response. Raises HubDenied unless its status is 200."""
        scope = request_scope(self.source.url, target)
        request: AccessRequest[Responded] = self._request(str(target), scope, authorization)
        # The client may already have waited for a listing.
        request = replace(request, parent=self._parent(target), silent_seconds=SILENT_SECONDS - LISTING_SECONDS)
        lookup = ResponseLookup(self.metadata, target, authorization)
        responded = (await self.access.authorizer.authorize(request, lookup)).details
        if responded.stored.response.status != 200:
            raise HubDenied(responded.stored.response)
        return responded

    def _parent(self, target: Target) -> ParentRepository:
        return ParentRepository(self._scope(target), self.source.host, not target.is_file or is_card(target.path))

    def _parent_of_url(self, url: str) -> ParentRepository | None:
        """Return the repository of a URL requested through `/blobs`, or None if it is no file or page of this hub."""
        base = f"{self.source.url}/"
        with contextlib.suppress(BadRequest):
            if url.startswith(base) and (target := parse_target(url.removeprefix(base))) is not None:
                return self._parent(target)
        return None

    def _request[T](self, target: str, scope: Name, authorization: str | None) -> AccessRequest[T]:
        client = Identity(authorization)
        return AccessRequest(
            location=FileAtUrl(f"{self.source.url}/{target}", requester=Requester.NODE),
            scope=scope,
            client=client,
            identities=list(dict.fromkeys((ANONYMOUS, client))),
            stale_kind="model",
        )


def open_hubs(
    locations: Iterable[HubLocation],
    api: HubApi,
    core: Core,
    access: ContentAccess,
    labels: Labels,
    *,
    ttl_seconds: float,
) -> dict[str, Hub]:
    """Return a `Hub` for each location in `--hub`, by the hub's name."""
    documents = Documents(
        core.reader,
        core.sources.metadata_sources,
        kind="file",
        size_max=RESPONSE_SIZE_MAX,
        is_type=lambda media_type: media_type in (RESPONSE_TYPE, LISTING_TYPE),
    )
    return {
        one.name: Hub(one.name, HubSource(one.url, api), core, documents, access, labels, ttl_seconds=ttl_seconds)
        for one in locations
    }


async def _files_of(repository: Repository, tree: Target, is_wanted: Callable[[str], bool]) -> list[HubFile]:
    await repository.learn(tree)
    files = await _each(repository.file, map(tree.file, filter(is_wanted, repository.listing.files)))
    return list(map(_successful, files))


async def _each(find: Callable[[Target], Awaitable[HubFile]], targets: Iterable[Target]) -> list[HubFile]:
    """Call `find` for all targets, CONCURRENT_FILES at a time, and return the results. Raises the first error."""
    slots = asyncio.Semaphore(CONCURRENT_FILES)

    async def one(target: Target) -> HubFile:
        async with slots:
            return await find(target)

    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(one(target)) for target in targets]
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return [task.result() for task in tasks]


def _successful(file: HubFile) -> HubFile:
    if file.response.status != 200:
        raise HubDenied(file.response)
    return file
