"""A repository at one commit, for a client that may read all of it.

Answers requests from the listing, in any spelling.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from app.consent import Access
from app.consent.outages import NoAnswer, Substitute
from app.content.location import FileAtUrl
from app.content.names import Resolution
from app.errors import ContentUnknown, PeerdError, SourceLied, UpstreamUnavailable
from app.hub.files import HubFile, HubFiles
from app.hub.listing import ListedFile, Listing, has_foreign_cursor, is_set, refs_with
from app.hub.memory import HubMemory, Stored
from app.hub.response import HubRefused, HubResponse
from app.hub.source import Unlisted
from app.hub.target import DEFAULT_BRANCH, Target
from app.upstream.hub_api import BODY_BYTES_MAX


@dataclass(frozen=True, slots=True, kw_only=True)
class Repository:
    """Its methods take targets at any revision, and raise the errors of `HubMemory`.

    Attributes:
        url: of the hub.
        is_private: whether the hub gives its files only to tokens.
        credential: the client's, if the repository is private.
        is_current: whether the hub has confirmed this within the time to live. Otherwise it has not answered.
    """

    url: str
    access: Access
    memory: HubMemory
    files: HubFiles
    commit: str
    listing: Listing
    is_private: bool
    credential: str | None = field(repr=False)
    is_current: bool

    async def page(self, target: Target) -> Stored:
        """A page of the API. The hub is asked for what a listing lacks, as long as it answers."""
        if target.is_refs:
            return await self._asked(target, lambda: self._refs(target))
        target = target.at(self.commit)
        if target.is_description:
            return await self._asked(target, lambda: self._description(target))
        if has_foreign_cursor(target):
            raise Unlisted("the client continues a list of the hub")

        async def tree() -> HubResponse:
            return self.listing.tree(target)

        # Any cursor is from a page of the listing, so the hub would not understand it.
        needs_hub = is_set(target.options, "expand") and "cursor" not in target.options
        return await self._asked(target, tree) if needs_hub else Stored(await tree())

    async def file(self, target: Target) -> HubFile:
        """A file. The hub is only asked for what the listing lacks: the SHA-256 of a small one, or any hash."""
        if (listed := self.listing.files.get(target.path)) is None:
            return self._file(target, HubResponse.of_missing(self.commit))
        target = target.at(self.commit).file(listed.path)
        if listed.etag is not None and (listed.digest is not None or listed.size > BODY_BYTES_MAX):
            return self._file(target, HubResponse.of_file(self.commit, listed.etag, listed.size, listed.digest))
        if (known := await self.memory.last_response(target, is_private=self.is_private)) is not None:
            file = self._small_file(target, known[0].response, listed)
            # One node's word is not enough while the hub can be asked.
            if not self.is_current or (listed.etag is not None and await self.files.is_listed(file, listed)):
                return file
        if self.is_private and self.credential is None:
            raise ContentUnknown(f"no node has {target}, and this node has no token for it")
        stored, _ = await self.memory.response(target, self.credential, listed)
        return self._small_file(target, stored.response, listed)

    async def learn(self, target: Target) -> None:
        """Store the description and the branches on this node, as far as the hub has them."""
        for page in (target.description, target.refs):
            with suppress(HubRefused):
                await self.page(page)

    def _file(self, target: Target, response: HubResponse) -> HubFile:
        return HubFile(target, response, self.credential, self.is_private)

    def _small_file(self, target: Target, response: HubResponse, listed: ListedFile) -> HubFile:
        """With the listing's ETag, by which clients name and verify the file. A mirror may send another one."""
        if response.status == 200 and listed.etag is not None:
            response = HubResponse.of_file(self.commit, listed.etag, response.size, response.digest)
        return self._file(target, response)

    async def _asked(self, target: Target, derive: Callable[[], Awaitable[HubResponse]]) -> Stored:
        """The hub's response, or else its last one. A slow hub is no reason to derive one: the hub must have failed."""
        location = FileAtUrl(f"{self.url}/{target}")

        async def ask() -> Stored:
            try:
                return (await self.memory.response(target, self.credential))[0]
            except (UpstreamUnavailable, SourceLied) as error:
                raise NoAnswer(error, is_outage=True) from None

        async def without_hub(known: tuple[Stored, Resolution] | None) -> Stored:
            # The branches may be older than the commit.
            return known[0] if known and not target.is_refs else Stored(await derive())

        async def substitute() -> Substitute[Stored]:
            known = await self.memory.last_response(target, is_private=self.is_private)

            async def serve(reason: PeerdError) -> Stored:
                age_seconds = self.memory.age_seconds(known[1]) if known else 0.0
                self.access.gate.served_stale("model", location, age_seconds, reason)
                return await without_hub(known)

            return Substitute(serve, needs_outage=known is None, is_reusable=False)

        if self.is_current:
            return await self.access.outages.answer((location.url, self.is_private), location, ask, substitute)
        return await without_hub(await self.memory.last_response(target, is_private=self.is_private))

    async def _description(self, target: Target) -> HubResponse:
        return self.listing.description(target, await self._last_fields(target.description))

    async def _refs(self, target: Target) -> HubResponse:
        return refs_with(await self._last_fields(target.refs), DEFAULT_BRANCH, self.commit)

    async def _last_fields(self, target: Target) -> dict[str, Any]:
        known = await self.memory.last_response(target, is_private=self.is_private)
        return known[0].fields() if known else {}
