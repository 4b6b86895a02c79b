"""Keeps a model from a hub. The version of a model is a commit."""

import asyncio
import time
from contextlib import suppress
from typing import override

from app.access.background.readiness import ACCEPTED_BEFORE, CheckedCopy, ClientGroup, ClientRole, DryRunClient
from app.access.rules.decision import Identity, is_unanswered
from app.content.reference import ModelReference
from app.errors import ContentUnknown, PeerdError, UpstreamDenied
from app.hub.formats import LISTING_TYPE, repository_scope
from app.hub.hub import Hub
from app.hub.source import Unlisted
from app.hub.target import Target, parse_target
from app.keep.formats import KeptCopy
from app.keep.goal import Goal, GoalProgress
from app.keep.kinds.base import KeepContext, KeptContent, check_kept
from app.keep.rules import LookupFailed, Outage, Resolved, SeenVersion, UpstreamState
from app.puller import PullJob, Via, content_id

COMMIT_SECONDS = 30.0
"""How long a check waits for the hub to resolve a revision to a commit. After that, the hub counts as down.

Without this timeout, a hanging hub could keep a restarted node from reporting its copy as ready for an hour.
"""


class KeptModel(KeptContent):
    """A model that this node should keep.

    `ask` never returns `Deleted`, because a hub's 404 may mean that the repository is private rather than deleted.
    """

    def __init__(self, goal: Goal, context: KeepContext, model: ModelReference) -> None:
        super().__init__(goal, context)
        self._model = model

    @override
    async def ask(self, progress: GoalProgress) -> UpstreamState:
        """Ask the hub for the model's current commit. Without a kept copy, return `Resolved()` and send no request."""
        if (kept_copy := self.kept_copy) is None:
            return Resolved()
        asked_at = time.time()
        try:
            commit = await asyncio.wait_for(self._commit(kept_copy), COMMIT_SECONDS)
        except TimeoutError:
            return Outage()
        except PeerdError as error:
            return Outage() if is_unanswered(error) else LookupFailed(error)
        return Resolved(SeenVersion(commit, asked_at))

    async def _commit(self, kept_copy: KeptCopy) -> str:
        """Return the commit to which the hub resolves the revision in the list entry, such as a branch.

        If the model was public when it was downloaded, the first request has no token, so that this node notices when
        the model becomes private.
        """
        hub, tree = self._hub_and_tree()
        if kept_copy.is_private:
            return await hub.commit(tree, await self._token())
        try:
            return await hub.commit(tree, None)
        except UpstreamDenied:
            if (token := await self._token()) is None:
                raise
        return await hub.commit(tree, token)

    @override
    async def probe(self) -> str:
        """Ask the hub for the model's current commit, bypassing all caches."""
        hub, tree = self._hub_and_tree()
        return await hub.source.commit(tree, await self._token())

    @override
    async def _expects_no_page(self) -> bool:
        return await self._token() is not None

    @override
    async def is_fetched_with(self, identity: Identity) -> bool:
        """Return whether `identity` has the token with which this node downloads the model."""
        if identity.authorization is None or self._model.hub not in self._context.puller.hubs:
            return False
        return identity.authorization == await self._token()

    @override
    async def _probe_all(self) -> None:
        hub, tree = self._hub_and_tree()
        commit = await self.probe()
        # The commit of a gated model is public even if its files are not, so request the file listing too.
        with suppress(Unlisted):
            await hub.source.listing(tree.at(commit), await self._token())

    @override
    async def job(self, version: SeenVersion | None, via: Via) -> PullJob:
        """Return a job that downloads the revision in the list entry. `version` is ignored.

        The job requests the branch rather than the commit, so that the mapping from branch to commit is kept too.
        """
        return self._job(self._model, via, await self._token())

    @override
    async def has_left_out(self, kept_copy: KeptCopy) -> bool:
        """Return whether the copy should be downloaded again, because it was made without the hub's file list.

        The file list has the hash of each file. Without it, the files could not be verified, and one of them could be a
        maintenance page. The result is True only if a new download would now find content that the copy lacks.
        """
        has_listing = any(one.media_type == LISTING_TYPE for one in kept_copy.resolutions.values())
        return not has_listing and await self._finds_more(kept_copy, await self.job(None, Via.ANY))

    @override
    async def as_copy(self, kept_copy: KeptCopy, upstream_state: UpstreamState) -> CheckedCopy:
        """Return the input for the readiness check, which simulates pulls of the copy without the hub.

        The check tries these clients in order: an anonymous client, unless the model is private; a client with this
        node's token, if there is one; and a client with any token that the hub has accepted before.
        """
        hub, tree = self._hub_and_tree()
        roles = [] if kept_copy.is_private else [ClientRole(ClientGroup.EVERYBODY)]
        if (token := await self._token()) is not None:
            roles.append(ClientRole(ClientGroup.ACCEPTED, token))
        return self._copy(
            kept_copy, upstream_state, repository_scope(hub.source.url, tree), [*roles, ACCEPTED_BEFORE], None
        )

    @override
    async def pull(self, kept_copy: KeptCopy, client: DryRunClient) -> None:
        """Request each selected file of the model as `client` would. Raises NotCached if the kept copy lacks a file."""
        hub, tree = self._hub_and_tree()
        if client.offline_core is not None:
            hub = hub.with_core(client.offline_core, client.access)
        files, _ = await hub.all_files(tree, client.authorization, self.goal.selection.has)
        for file in files:
            check_kept(kept_copy, file.response.digest or content_id((await hub.files.find(file)).content))

    def _hub_and_tree(self) -> tuple[Hub, Target]:
        """Return the model's hub, and the target of the request for its file list.

        Raises ContentUnknown if this node is not configured for that hub.
        """
        hub = self._context.puller.hubs.get(self._model.hub)
        tree = parse_target(self._model.files)
        if hub is None or tree is None:
            raise ContentUnknown(f"{self._model.hub} is not a hub of this node (--hub)")
        return hub, tree

    async def _token(self) -> str | None:
        hub, _ = self._hub_and_tree()
        found = await asyncio.to_thread(self._context.credentials.find, hub.source.host, self._model.repository)
        return f"Bearer {found[0].password}" if found else None
