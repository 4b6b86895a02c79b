"""Keeps a file at a URL. The version of a file is its content ID."""

import time
from typing import Any, override

from app.access.background.readiness import CheckedCopy, ClientGroup, ClientRole, DryRunClient
from app.access.request import AccessRequest
from app.access.rules.decision import ANONYMOUS, Identity
from app.content.digest import Digest
from app.content.location import FileAtUrl
from app.content.login_pages import is_page_for
from app.content.names import Name, Resolution
from app.content.reference import FileReference
from app.content.requester import Requester
from app.content.url_digest import digest_in_url
from app.errors import PeerdError, SourceLied
from app.keep.formats import KeptCopy
from app.keep.goal import Goal, GoalProgress
from app.keep.kinds.base import KeepContext, KeptContent, check_kept
from app.keep.rules import LookupFailed, Resolved, SeenVersion, UpstreamState
from app.puller import PullJob, Via, content_id


class KeptFile(KeptContent):
    """A file that this node should keep.

    `ask` never returns `Outage`. During an outage, it returns `Resolved` if the access check falls back to the kept
    version. It returns `LookupFailed` if the access check fails, as it then would for a client too.
    """

    def __init__(self, goal: Goal, context: KeepContext, file: FileReference) -> None:
        super().__init__(goal, context)
        self._file = file

    @override
    async def ask(self, progress: GoalProgress) -> UpstreamState:
        """Look up the file's current version. Without a kept copy, return `Resolved()` and send no request."""
        if self.kept_copy is None:
            return Resolved()
        asked_at = time.time()
        try:
            found = await self._context.access.find(self._location(Requester.NODE))
        except PeerdError as error:
            return LookupFailed(error)
        return Resolved(SeenVersion(content_id(found.content), asked_at))

    @override
    async def probe(self) -> None:
        """Ask upstream about the file, bypassing all caches. Raises SourceLied if it sends a login page instead."""
        location = FileAtUrl(self._file.url, requester=Requester.NODE)
        stat = await self._context.upstream.stat(location)
        if (kept_copy := self.kept_copy) is None:
            return
        kept = kept_copy.resolutions.get(
            Name.of_url(location.url), Resolution(None, Digest.if_valid(kept_copy.version))
        )
        if is_page_for([kept], stat.media_type, stat.validator):
            raise SourceLied(f"upstream answers with a page for {location}")

    @override
    async def _expects_no_page(self) -> bool:
        return self._request().client != ANONYMOUS

    @override
    async def is_fetched_with(self, identity: Identity) -> bool:
        """Return whether `identity` is the credential with which this node downloads the file."""
        return identity == self._request().client

    @override
    async def job(self, version: SeenVersion | None, via: Via) -> PullJob:
        """Return a job that downloads the current version of the file, because a URL cannot ask for another version."""
        return self._job(self._file, via)

    @override
    async def as_copy(self, kept_copy: KeptCopy, upstream_state: UpstreamState) -> CheckedCopy:
        """Return the input for the readiness check, which simulates downloads of the file without upstream.

        Only one client is simulated. That client uses the URL from the list, including any signature in the URL.
        """
        request = self._request()
        role = ClientRole(ClientGroup.EVERYBODY if request.client == ANONYMOUS else ClientGroup.ACCEPTED)
        return self._copy(kept_copy, upstream_state, request.scope, [role], request.location)

    @override
    async def pull(self, kept_copy: KeptCopy, client: DryRunClient) -> None:
        """Request the file as `client` would. Raises NotCached if the result is not the kept version."""
        found = await client.access.find(self._location(client.access.requester))
        check_kept(kept_copy, content_id(found.content))

    def _request(self) -> AccessRequest[Any]:
        location = self._location(Requester.NODE)
        requests = self._context.access.requests
        return requests.blob(location)[0] if location.digest else requests.file(location)[0]

    def _location(self, requester: Requester) -> FileAtUrl:
        url = self._file.url
        return FileAtUrl(
            url, digest_in_url(url, registry_hosts=self._context.access.registry_hosts), requester=requester
        )
