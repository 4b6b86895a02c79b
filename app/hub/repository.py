"""Serves a repository at one commit to a client that may read all of it.

Responses are built from the commit's listing (the list of all its files) where possible. One stored listing thus serves
requests for any directory, page size or spelling of a path.
"""

import time
from contextlib import suppress
from dataclasses import dataclass

from app.access.checks.content_access import ContentAccess
from app.access.outages import MANIFEST_SECONDS, SILENT_SECONDS, Fallback, NoUsableResponse, Waiter
from app.content.location import FileAtUrl
from app.content.login_pages import is_page
from app.content.names import Resolution
from app.content.requester import Requester
from app.errors import ContentUnknown, PeerdError, SourceLied, UpstreamUnavailable
from app.hub.access_lookups import Listed
from app.hub.files import HubFile, HubFiles
from app.hub.listing import FileListing, ListedFile, has_foreign_cursor, is_set, may_be_html, refs_with
from app.hub.metadata_cache import MetadataCache, Stored
from app.hub.response import HubDenied, HubResponse
from app.hub.source import Unlisted
from app.hub.target import DEFAULT_BRANCH, Target
from app.upstream.hub_api import BODY_BYTES_MAX


@dataclass(frozen=True, slots=True)
class Repository:
    """A repository at one commit, after a client has been authorized for all of it.

    The methods take targets at any revision, and serve them at this commit. They raise the errors of `MetadataCache`.
    `url` is the hub's URL.
    """

    url: str
    access: ContentAccess
    metadata: MetadataCache
    files: HubFiles
    version: Listed
    listing: FileListing

    async def page(self, target: Target) -> Stored:
        """Return a page of the API.

        The page is built from the stored file list if that list has all the data. Otherwise the hub is asked. If the
        hub has stopped responding, an older response or the file list is used instead.

        Raises Unlisted if the request has a pagination cursor from the hub, because only the hub can continue that file
        list.
        """
        target = target if target.is_refs else target.at(self.version.target.revision)
        if target.is_refs or target.is_description:
            return await self._asked(target)
        if has_foreign_cursor(target):
            raise Unlisted("the client continues a list of the hub")
        # A cursor here comes from a page that peerd has built from the listing, so the hub would not understand it.
        needs_hub = is_set(target.options, "expand") and "cursor" not in target.options
        return await self._asked(target) if needs_hub else Stored(self.listing.tree(target))

    async def file(self, target: Target) -> HubFile:
        """Return a file of this commit. If the commit has no such file, the result has a response with status 404.

        The hub is asked only if the file list lacks a needed hash. That is the case for a small file, whose SHA-256 is
        not listed, and for a file that is listed without any hash.

        Raises ContentUnknown if the hub must be asked about a private repository, and this node has no token.
        """
        if (listed := self.listing.files.get(target.path)) is None:
            return self._file(target, HubResponse.of_missing(self.version.target.revision))
        target = self.version.target.file(listed.path)
        if listed.etag is not None and (listed.digest is not None or listed.size > BODY_BYTES_MAX):
            return self._file(target, HubResponse.of_file(target.revision, listed.etag, listed.size, listed.digest))
        known = await self.metadata.last_response(target, is_private=self.version.is_private)
        has_page = False
        if known is not None:
            file = self._small_file(target, known[0].response, listed)
            seen = await self.files.compare(file, listed)
            has_page = is_page(seen, may_be_html=may_be_html(listed.path))
            # A stored response that the listing does not confirm is used only while the hub does not respond, and never
            # if its bytes are a login page.
            if seen.is_expected or not (self.version.is_current or has_page):
                return file
        if self.version.is_private and self.version.credential is None:
            raise ContentUnknown(f"no node has {target}, and this node has no token for it")
        stored, _ = await self.metadata.response(target, self.version.credential, listed, replaces=has_page)
        return self._small_file(target, stored.response, listed)

    async def learn(self, target: Target) -> None:
        """Store the repository's description and its list of branches on this node, if the hub has these pages."""
        for page in (target.description, target.refs):
            with suppress(HubDenied):
                await self.page(page)

    def _file(self, target: Target, response: HubResponse) -> HubFile:
        return HubFile(target, response, self.version.credential, self.version.is_private)

    def _small_file(self, target: Target, response: HubResponse, listed: ListedFile) -> HubFile:
        """Return a `HubFile` for a small file, with the ETag from the hub's file list in place of the response's ETag.

        Clients name and verify a file by its ETag, and a mirror's response may have a different ETag than the list.
        """
        if response.status == 200 and listed.etag is not None:
            response = HubResponse.of_file(target.revision, listed.etag, response.size, response.digest)
        return self._file(target, response)

    async def _asked(self, target: Target) -> Stored:
        """Ask the hub for a page of its API, and return the response or a fallback.

        If the hub is slow or down, an earlier stored response is returned. If that response lists branches, it is
        changed so that the default branch points to this object's commit.

        If the hub is down and no response is stored, the page is built from the commit's file list.
        """
        location = FileAtUrl(f"{self.url}/{target}", requester=Requester.NODE)

        async def ask() -> Stored:
            try:
                return (await self.metadata.response(target, self.version.credential))[0]
            except (UpstreamUnavailable, SourceLied) as error:
                raise NoUsableResponse(error, is_outage=True) from None

        async def without_hub(known: tuple[Stored, Resolution] | None) -> Stored:
            # A stored list of branches may be older than the commit.
            return known[0] if known and not target.is_refs else Stored(await self._derived(target))

        async def fallback() -> Fallback[Stored]:
            known = await self.metadata.last_response(target, is_private=self.version.is_private)

            async def serve(reason: PeerdError) -> Stored:
                seen_at = known[1].seen_at if known else time.time()
                self.access.authorizer.fallbacks.served_stale("model", location, seen_at, reason)
                return await without_hub(known)

            # A derived page lacks fields, so it is worth a longer wait for the hub's own.
            seconds = SILENT_SECONDS if known else MANIFEST_SECONDS
            return Fallback(serve, seconds, needs_outage=known is None)

        if self.version.is_current:
            waiter = Waiter((location.url, self.version.is_private))
            return await self.access.outages.result_or_fallback(waiter, location, ask, fallback)
        return await without_hub(await self.metadata.last_response(target, is_private=self.version.is_private))

    async def _derived(self, target: Target) -> HubResponse:
        """Build a page without asking the hub, from the file list and the stored description or list of branches."""
        if not (target.is_refs or target.is_description):
            return self.listing.tree(target)
        page = target.refs if target.is_refs else target.description
        known = await self.metadata.last_response(page, is_private=self.version.is_private)
        fields = known[0].fields() if known else {}
        if target.is_refs:
            return refs_with(fields, DEFAULT_BRANCH, self.version.target.revision)
        return self.listing.description(target, fields)
