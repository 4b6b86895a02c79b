"""Sends requests to a model hub, and interprets its responses."""

import asyncio
import re
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from urllib.parse import urlsplit

from app.access.request import Inconclusive
from app.concurrency.single_flight import mark_retrieved
from app.content.digest import Digest
from app.content.json_text import parsed
from app.content.login_pages import START_BYTES, Seen, is_html, is_page
from app.content.url_names import public_name
from app.errors import PeerdError, SourceLied, UpstreamUnavailable
from app.hub.formats import own_etag
from app.hub.listing import ENTRIES_MAX, LISTING_BYTES_MAX, FileListing, ListedFile, may_be_html
from app.hub.response import HubDenied, HubResponse, Streamed
from app.hub.target import Target, parse_target
from app.upstream.hub_api import BODY_BYTES_MAX, HubApi, beginning_of, decoded
from app.upstream.messages import UpstreamResponse
from app.upstream.transport.body import content_encoding, content_length

_SHA256 = re.compile(r"[0-9a-f]{64}")
_GIT_HASH = re.compile(r"[0-9a-f]{40}")
_OF_BODY = ("Accept-Ranges", "Content-Encoding", "Content-Range", "ETag", "Last-Modified")
_OF_BUCKETS = ("Link", "X-File-Mode", "X-Linked-Size", "X-Xet-Hash", "X-Xet-Refresh-Route")
"""Headers that reach the client only in responses about the hub's storage buckets. peerd removes references to Xet, the
hub's newer storage system, from other responses. It keeps them here because a bucket's files can be downloaded only
through Xet."""

_ABOUT_REPOSITORIES = ("api/models", "api/datasets", "api/spaces", "api/kernels")
_EDITED_BYTES_MAX = 1 << 20

EARLY_TEST_SECONDS = 1.0
"""An access test that was sent together with the request for a file list is repeated if the list takes longer than
this. A verdict is reused from the list's arrival on, so a slow list would otherwise delay a revocation."""


class Unlisted(PeerdError):
    """No usable list of the commit's files is available, so the hub must be asked for the single file or page."""


class NeedsNoToken(Unlisted, Inconclusive):
    """The hub gives the repository to all clients, so its successful response does not show that a token is valid."""


class NotAList(Unlisted):
    """The hub has sent status 200, but no file list. It may not support file lists, or be under maintenance."""


class _AccessTest:
    """Sends the `HEAD` requests that test a credential at one repository, side by side.

    `close` cancels the requests whose responses were not needed.
    """

    def __init__(self, api: HubApi, url: str, authorization: str | None) -> None:
        self.authorization = authorization
        self._api = api
        self._url = url
        self._file: Target | None = None
        self._sent_at = 0.0
        self._requests: dict[str | None, asyncio.Task[UpstreamResponse]] = {}

    def begin(self, file: Target) -> None:
        """Request a file with the credential and anonymously, unless these requests have just been sent."""
        loop = asyncio.get_running_loop()
        if file == self._file and loop.time() - self._sent_at <= EARLY_TEST_SECONDS:
            return
        self.close()
        self._file = file
        self._sent_at = loop.time()
        for authorization in dict.fromkeys((self.authorization, None)):
            request = loop.create_task(self._api.ask("HEAD", f"{self._url}/{file}", authorization), name="test access")
            request.add_done_callback(mark_retrieved)
            self._requests[authorization] = request

    async def response(self) -> UpstreamResponse:
        """Return the response to the credential, for the file that was last passed to `begin`."""
        return await self._requests[self.authorization]

    async def denies_anonymous(self) -> bool:
        """Return whether the hub denies that file to an anonymous request."""
        received = await self._requests[None]
        return HubResponse.of(received.status, received.headers, b"").is_denial

    def close(self) -> None:
        for request in self._requests.values():
            request.cancel()


class HubSource:
    """Sends requests to the hub at one URL.

    All methods raise UpstreamUnavailable if the hub cannot be reached, or keeps responding with 429 or 5xx. Other error
    responses are raised as HubDenied, unless a method says otherwise. `authorization` is the client's `Authorization`
    header, or None for an anonymous request.
    """

    def __init__(self, url: str, api: HubApi) -> None:
        self.url = url
        self.name = public_name(url.removesuffix("/"))  # For messages, because a folder may be a token.
        self.host = urlsplit(url).netloc
        self._api = api

    async def commit(self, target: Target, authorization: str | None) -> str:
        """Return the commit to which the target's revision refers."""
        return (await self.resolve(target, authorization))[0]

    async def resolve(self, target: Target, authorization: str | None) -> tuple[str, HubResponse | None]:
        """Return the commit of the target's revision, and the repository's description if the commit was read from it.

        If the target is a file, the hub is asked for that file first. That request also tests the client's access.
        Reading the commit from the repository's description would not test it, because the description is public even
        if the files need an approved token.
        """
        if target.is_file:
            response = await self._ask("HEAD", target, authorization)
            if response.status not in (200, 404):
                raise HubDenied(response)
            if commit := response.headers.get("x-repo-commit"):
                return commit, None
        # The file may not exist, and not all hubs name the commit then.
        description = await self.page(target.description, authorization)
        match parsed(description.body):
            case {"sha": str(commit)} if commit:
                return commit, description
        raise SourceLied(f"{self.name} names no commit for {target}, so it does not seem to be a model hub")

    async def page(self, target: Target, authorization: str | None) -> HubResponse:
        """Return a page of the API.

        Raises SourceLied if the page is not JSON, so that a login page is not stored as the hub's response.
        """
        response = await self._ask("GET", target, authorization)
        if response.status != 200:
            raise HubDenied(response)
        try:
            parsed(response.body)
        except ValueError as error:
            raise SourceLied(f"{self.name}/{target} is not JSON, so this does not seem to be a model hub") from error
        return response

    async def listing(self, tree: Target, authorization: str | None, likely_sample: str | None = None) -> FileListing:
        """Return the list of a commit's files, if the hub lets this credential read those files.

        Even a repository that restricts its files may have a public file list. So access is tested by requesting one of
        the files. If there is a token, the file is also requested without it, to find out whether the token was needed.

        The file at the path `likely_sample` is requested together with the list, which saves a round trip. Its response
        is ignored unless the list then has that file as its `sample`.

        Raises:
            Unlisted: the hub has no usable file list, the list is too long, or no file is suitable for the test.
            NeedsNoToken: there is a token, but the hub does not deny the file to an anonymous request.
        """
        with closing(_AccessTest(self._api, self.url, authorization)) as test:
            if likely_sample is not None:
                test.begin(tree.file(likely_sample))
            return await self._tested_listing(tree, test)

    async def _tested_listing(self, tree: Target, test: _AccessTest) -> FileListing:
        listing = FileListing([])
        size = 0
        is_checked = False
        page = tree
        while True:
            response = await self._list(page, test.authorization)
            try:
                count = len(listing)
                listing = listing + FileListing(parsed(response.body))
                size = size + len(response.body)
            except ValueError as error:
                raise NotAList(f"{tree} is not a list of files") from error
            if not is_checked and listing.sample is not None:
                await self._check_access(tree.file(listing.sample.path), listing.sample, test)
                is_checked = True
            if response.is_masked or size > LISTING_BYTES_MAX:
                break
            if response.next_page is None:
                if is_checked and listing.is_recursive:
                    return listing
                break
            following = parse_target(response.next_page)
            if following is None or not count < len(listing) < ENTRIES_MAX:
                break
            page = replace(tree, rest=following.rest)
        raise Unlisted(f"{tree} is too long, incomplete, or has only public files")

    async def check_listing(self, tree: Target, listing: FileListing, authorization: str | None) -> None:
        """Test again whether the hub lets a credential read the files of a known list. Raises as `listing` does."""
        if listing.sample is None:
            raise Unlisted(f"{tree} has only public files")
        with closing(_AccessTest(self._api, self.url, authorization)) as test:
            await self._check_access(tree.file(listing.sample.path), listing.sample, test)

    async def _list(self, page: Target, authorization: str | None) -> HubResponse:
        """Return one page of a file list. Raises HubDenied for a denial, and Unlisted for other error responses."""
        received = await self._api.ask("GET", f"{self.url}/{page}", authorization, size_max=LISTING_BYTES_MAX)
        response = HubResponse.of(received.status, received.headers, received.body or b"")
        # Other errors come from mirrors that have no file lists, or are about the commit.
        if response.status in (401, 403) or response.headers.get("x-error-code") == "RepoNotFound":
            raise HubDenied(response)
        if response.status != 200:
            raise Unlisted(f"the hub answers {response.status} for {page.repository}")
        return response

    async def _check_access(self, file: Target, listed: ListedFile, test: _AccessTest) -> None:
        """Test a credential by requesting one file of the hub's file list.

        Raises:
            HubDenied: the hub denies the credential.
            Unlisted: the hub does not send the file.
            NeedsNoToken: there is a token, but the hub does not deny the file to an anonymous request.
        """
        test.begin(file)
        received = await test.response()
        response = HubResponse.of(received.status, received.headers, b"")
        if response.is_denial:
            raise HubDenied(response)
        seen = Seen(received.headers.get("Content-Type"), is_expected=_etag(received.headers) == listed.etag or None)
        if response.status != 200 or (is_page(seen) and not await self._sends(file, listed, test.authorization)):
            raise Unlisted(f"the hub does not give {file}, which it lists")
        if test.authorization is not None and not await test.denies_anonymous():
            raise NeedsNoToken(f"{file} is public")

    async def _sends(self, file: Target, listed: ListedFile, authorization: str | None) -> bool:
        """Download a small file, and return whether its hash matches the hash in the hub's file list."""
        try:
            _, data = await self.listed_file(file, authorization, listed)
        except SourceLied:
            return False
        return data is not None and bool(_seen(data, listed).is_expected)

    async def listed_file(
        self, target: Target, authorization: str | None, listed: ListedFile
    ) -> tuple[HubResponse, bytes | None]:
        """Download a small file whose Git hash is known from the file list. Return the response and the bytes.

        Unlike `file`, this needs no `HEAD` request. Raises SourceLied if the hub sends a login page instead.
        """
        response, data = await self._small_file(target, authorization, listed.etag or "", listed.size)
        if data is not None:
            self._refuse_page(target, _seen(data, listed), may_be_html=may_be_html(target.path))
        return response, data

    def _refuse_page(self, target: Target, seen: Seen, *, may_be_html: bool) -> None:
        if is_page(seen, may_be_html=may_be_html):
            raise SourceLied(f"{self.name}/{target} is answered with a page instead of the file")

    async def file(
        self, target: Target, authorization: str | None, known: HubResponse | None
    ) -> tuple[HubResponse, bytes | None]:
        """Return the hub's response about a file at a commit, and the file's bytes if it was downloaded.

        The file is downloaded only to compute a SHA-256 that the hub did not send. Otherwise the second result is None.
        `known` is an earlier response, whose SHA-256 is reused if the ETag is the same.

        The 404 for a missing file is returned instead of raised, so that it can be stored: a commit never changes.
        Other errors may be temporary, and are raised.
        """
        received = await self._api.ask("HEAD", f"{self.url}/{target}", authorization)
        response = HubResponse.of(received.status, received.headers, b"")
        if response.status != 200:
            if response.status == 404 and response.headers.get("x-error-code") in (None, "EntryNotFound"):
                return response, None
            raise HubDenied(response)
        etag = _etag(received.headers)
        size = _size(received.headers)
        # A mirror may pass on the ETag of the hub's storage, which looks like a SHA-256 but is another hash.
        if "X-Linked-Etag" in received.headers and _SHA256.fullmatch(etag):
            return HubResponse.of_file(target.revision, etag, size, Digest("sha256", etag)), None
        # A digest that equals the ETag is not reused, because it may have been copied from the ETag and not computed.
        is_computed = known is not None and known.digest is not None and known.digest.hex != etag
        if known is not None and is_computed and etag and known.headers.get("etag") == f'"{etag}"':
            return known, None
        response, data = await self._small_file(target, authorization, etag, size)
        media_type = received.headers.get("Content-Type")
        if is_html(media_type) and "X-Repo-Commit" not in received.headers:
            # This may be a login page. A commit never changes, so an earlier digest decides if there is one. A response
            # without an ETag does not even come from a mirror, so only its media type is examined, not its bytes.
            is_expected = response.digest == known.digest if known is not None and known.status == 200 else None
            seen = Seen(media_type, (data or b"") if etag else None, is_expected)
            self._refuse_page(target, seen, may_be_html=target.is_html_file)
        return response, data

    async def _small_file(
        self, target: Target, authorization: str | None, etag: str, size: int | None
    ) -> tuple[HubResponse, bytes | None]:
        """Download a file to compute its SHA-256, which the hub did not send. Return the response and the bytes.

        If the file is larger than BODY_BYTES_MAX, or nothing shows that the download is complete, the response has no
        digest, and the bytes are None. Raises UpstreamUnavailable if the download is known to be incomplete.
        """
        if size is not None and size > BODY_BYTES_MAX:
            return HubResponse.of_file(target.revision, etag or own_etag(target), size, None), None
        received = await self._api.ask("GET", f"{self.url}/{target}", authorization)
        if received.status != 200:
            raise HubDenied(HubResponse.of(received.status, received.headers, received.body or b""))
        data = received.body
        etag = etag or _etag(received.headers)
        if data is not None and size is None and not _has_marked_end(received.headers, data):
            if not _GIT_HASH.fullmatch(etag):
                data = None
            elif not _seen(data, ListedFile(target.path, len(data), etag, None)).is_expected:
                raise UpstreamUnavailable(f"{self.name}/{target} ends after {len(data)} bytes, and is incomplete")
        etag = etag or own_etag(target)
        if data is None:
            return HubResponse.of_file(target.revision, etag, size, None), None
        if size not in (None, len(data)):
            raise SourceLied(f"{self.name}/{target} has {len(data)} bytes, and the hub said {size}")
        return HubResponse.of_file(target.revision, etag, len(data), Digest.of(data)), data

    async def wait_for(self, file: Target, authorization: str | None) -> None:
        """Wait until the hub responds to a request for the first byte of a file. A denial or a 404 is not raised."""
        url = f"{self.url}/{file}"
        async with self._api.stream("GET", url, authorization, headers={"Range": "bytes=0-0"}, content=None):
            pass

    @asynccontextmanager
    async def passed_on(
        self, method: str, target: str, authorization: str | None, headers: Mapping[str, str], content: bytes | None
    ) -> AsyncIterator[Streamed]:
        """Pass a request on to the hub, and yield the response, even if it is a denial or a 404.

        If the body is a short JSON page about repositories, its references to Xet (the hub's newer storage system) are
        removed, so that clients do not bypass this node. Other bodies are unchanged.
        """
        url = f"{self.url}/{target}"
        async with self._api.stream(method, url, authorization, headers=headers, content=content) as received:
            is_json = target.startswith(_ABOUT_REPOSITORIES) and "json" in received.headers.get("Content-Type", "")
            start = b""
            if method == "HEAD" or (is_json and received.status == 200):
                start, is_whole = await beginning_of(received.body, _EDITED_BYTES_MAX)
                page = decoded(start, received.headers, _EDITED_BYTES_MAX) if is_whole and start else None
                if page is not None:
                    yield Streamed.of(HubResponse.of(received.status, received.headers, page))
                    return
            response = HubResponse.of(received.status, received.headers, b"")
            names = (*_OF_BODY, *(_OF_BUCKETS if target.startswith("buckets/") else ()))
            forwarded = {name.lower(): received.headers[name] for name in names if name in received.headers}
            size = _size(received.headers) if method == "HEAD" else content_length(received.headers)
            yield Streamed(
                replace(response, headers={**response.headers, **forwarded}), size, _chained(start, received.body)
            )

    async def _ask(self, method: str, target: Target, authorization: str | None) -> HubResponse:
        """Send a request, and return its response, even if it is a denial or a 404."""
        received = await self._api.ask(method, f"{self.url}/{target}", authorization)
        if received.body is None:
            raise UpstreamUnavailable(
                f"{self.name} answers with more than {BODY_BYTES_MAX} bytes, or an unknown encoding"
            )
        return HubResponse.of(received.status, received.headers, received.body)


async def _chained(start: bytes, rest: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    yield start
    async for data in rest:
        yield data


def _seen(data: bytes, listed: ListedFile) -> Seen:
    """Compare the bytes of a small file with its Git hash in the file list."""
    hashed = listed.git_hash()
    hashed.update(data)
    return listed.seen(hashed.hexdigest(), data[:START_BYTES])


def _has_marked_end(headers: Mapping[str, str], data: bytes) -> bool:
    """Return whether a truncated body would have been noticed: by its length, its last chunk or its gzip trailer.

    Any other body ends with its connection, so a broken connection looks like the end (RFC 9112, section 8).
    """
    is_decompressed = bool(data) and content_encoding(headers) is not None
    return is_decompressed or "Content-Length" in headers or "Transfer-Encoding" in headers


def _etag(headers: Mapping[str, str]) -> str:
    return (headers.get("X-Linked-Etag") or headers.get("ETag", "")).removeprefix("W/").strip('"')


def _size(headers: Mapping[str, str]) -> int | None:
    """Return the size of a file in bytes, or None if the hub's headers do not give it."""
    size = headers.get("X-Linked-Size")
    if size is None and "Location" not in headers and "Content-Encoding" not in headers:
        size = headers.get("Content-Length")
    return int(size) if size and size.isascii() and size.isdigit() and len(size) <= 18 else None
