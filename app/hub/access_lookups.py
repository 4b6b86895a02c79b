"""The lookups with which `app.access` checks a client's access to a whole repository, or to a single request.

A lookup asks the hub whether it accepts an identity (no token, or the client's token), and reports the hub's response.
`Authorizer` then decides whether the client is served.
"""

from dataclasses import dataclass, field

from app.access.request import ContentVersion, Inconclusive, UpstreamLookup
from app.access.rules.decision import ANONYMOUS, Identity
from app.content.key import ContentKey
from app.content.location import Login
from app.content.names import Resolution
from app.hub.files import HubFile
from app.hub.listing import FileListing, is_card
from app.hub.metadata_cache import MetadataCache, Stored
from app.hub.response import HubDenied
from app.hub.source import Unlisted
from app.hub.target import Target


@dataclass(frozen=True, slots=True)
class Listed:
    """A repository at a commit, as the result of a `RepositoryLookup`.

    Attributes:
        target: the file or page that the client has requested, with the commit as its revision.
        stored: the digest under which the commit's file list (its listing) is cached.
        listing: the files of the commit. None if the hub has not responded; the listing must then be read from the
            cache of this node or of a peer.
        credential: the client's `Authorization` header, if the repository is private.
        is_private: whether the hub gives the repository's files only to clients with a token.
    """

    target: Target
    stored: Resolution
    listing: FileListing | None
    credential: str | None = field(repr=False)
    is_private: bool

    @property
    def is_current(self) -> bool:
        """Whether the hub has recently confirmed this file list. If False, it is the last list that a node stored."""
        return self.listing is not None


class RepositoryLookup(UpstreamLookup[Listed]):
    """Checks whether an identity may read all files of the repository that a target belongs to."""

    def __init__(self, metadata: MetadataCache, target: Target) -> None:
        self._metadata = metadata
        self._target = target

    async def ask(self, identity: Identity, login: Login) -> ContentVersion[Listed]:
        """Return the repository at the target's commit, if the hub lets this identity read all of its files.

        Raises:
            HubDenied: the hub denies this identity.
            Unlisted: there is no usable list of the commit's files. The caller must then check the access to the single
                file or page.
        """
        credential = identity.authorization
        is_private = identity != ANONYMOUS
        try:
            pinned = await self._metadata.at_commit(self._target, credential)
            if login.is_new:
                await self._metadata.expire("listing", pinned.tree, is_private=is_private)
            listing, found = await self._metadata.listing(pinned, credential)
        except HubDenied as error:
            if error.response.is_denial:
                raise
            raise Unlisted(str(error)) from error
        listed = Listed(pinned, found, listing, credential, is_private)
        return _version(found, listed, is_private=is_private)

    async def last_known(self, identity: Identity) -> ContentVersion[Listed] | None:
        """Return the last stored file list that the hub may have sent to `identity`, or None if no node knows any."""
        return await self.last_listed(identity.authorization, is_private=identity != ANONYMOUS)

    async def last_listed(self, credential: str | None, *, is_private: bool) -> ContentVersion[Listed] | None:
        """Return the last version of the repository that any node knows, or None if no node knows a version.

        `is_private` selects the metadata to search: True for responses to requests with a token, and False for
        responses to anonymous requests.
        """
        pinned = await self._metadata.last_commit(self._target, is_private=is_private)
        if pinned is None or (found := await self._metadata.last_listing(pinned, is_private=is_private)) is None:
            return None
        return _version(found, Listed(pinned, found, None, credential, is_private), is_private=is_private)


@dataclass(frozen=True, slots=True)
class Responded:
    """The hub's response to a single request, as the result of a `ResponseLookup`.

    Attributes:
        target: the requested file or page. Its revision is the resolved commit. If the lookup has ended with an error,
            it is the revision that the client requested.
        stored: the response.
        credential: the `Authorization` header that was needed to get the response, or None.
    """

    target: Target
    stored: Stored
    credential: str | None = field(repr=False)

    @property
    def file(self) -> HubFile:
        """The file that the response is about."""
        return HubFile(
            self.target,
            self.stored.response,
            self.credential,
            is_private=self.credential is not None,
            may_be_gated=is_card(self.target.path),
        )


class ResponseLookup(UpstreamLookup[Responded]):
    """Checks whether an identity may read one file or one page of the API.

    `authorization` is the client's `Authorization` header.
    """

    def __init__(self, metadata: MetadataCache, target: Target, authorization: str | None) -> None:
        self._metadata = metadata
        self._target = target
        self._authorization = authorization

    async def ask(self, identity: Identity, login: Login) -> ContentVersion[Responded]:
        """Ask the hub with this identity, and return its response. Errors such as a missing file are returned too.

        Raises:
            HubDenied: the hub denies this identity.
            Inconclusive: the anonymous response hides the hashes of files, so the client's token must be tried.
        """
        credential = identity.authorization
        try:
            pinned = await self._metadata.at_commit(self._target, credential)
            if login.is_new:
                await self._metadata.expire("response", pinned, is_private=credential is not None)
            stored, found = await self._metadata.response(pinned, credential)
        except HubDenied as error:
            if error.response.is_denial:
                raise
            return ContentVersion(None, Responded(self._target, Stored(error.response), None))
        if credential != self._authorization:  # The client's token may get more than this anonymous response.
            if stored.response.is_denial:
                raise HubDenied(stored.response)
            if stored.response.is_masked:
                raise Inconclusive("the hub hides the hashes of files from anonymous requests")
        responded = Responded(pinned, stored, credential)
        return _version(found, responded, is_private=credential is not None)

    async def last_known(self, identity: Identity) -> ContentVersion[Responded] | None:
        """Return the last stored response that the hub may have sent to `identity`, or None if no node has any."""
        is_private = identity != ANONYMOUS
        pinned = await self._metadata.last_commit(self._target, is_private=is_private)
        if pinned is None or (known := await self._metadata.last_response(pinned, is_private=is_private)) is None:
            return None
        responded = Responded(pinned, known[0], identity.authorization)
        return _version(known[1], responded, is_private=is_private)


def _version[T](found: Resolution, details: T, *, is_private: bool) -> ContentVersion[T]:
    """Wrap a stored file list or response in a `ContentVersion`, the object to which the authorizer grants access.

    Access is recorded for this metadata, and not for the files that it describes. That is enough, because a client can
    get a file only through its metadata.
    """
    if found.digest is None:
        return ContentVersion(None, details)
    return ContentVersion(ContentKey.of_digest(found.digest), details, seen_at=found.seen_at, is_public=not is_private)
