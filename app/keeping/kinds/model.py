"""A kept model. Its version is a commit."""

import asyncio
import time
from contextlib import suppress

from app.consent.copies import Audience, Closed, Open
from app.consent.rule import Identity
from app.content.reference import ModelReference
from app.errors import ContentUnknown, PeerdError, UpstreamRefused
from app.hub.formats import repository_scope
from app.hub.hub import Hub
from app.hub.source import Unlisted
from app.hub.target import Target, parse_target
from app.keeping.formats import Holding
from app.keeping.goal import Goal, Progress
from app.keeping.kinds.base import OUTAGES, KeptContent, Tools
from app.keeping.rules import Answer, Named, Refused, SeenVersion, Unreachable
from app.operations.puller import PullJob, Via


class KeptModel(KeptContent):
    """It is never `Deleted`: a hub answers 404 for a private repository too."""

    def __init__(self, goal: Goal, tools: Tools, model: ModelReference) -> None:
        super().__init__(goal, tools)
        self._model = model

    async def ask(self, progress: Progress) -> Answer:
        """See `KeptContent`."""
        if (held := self.held) is None:
            return Named()
        asked_at = time.time()
        try:
            commit = await self._commit(held)
        except OUTAGES:
            return Unreachable()
        except PeerdError as error:
            return Refused(error)
        return Named(SeenVersion(commit, asked_at))

    async def _commit(self, held: Holding) -> str:
        """A public copy is checked without the token first, so that this node notices when it is public no more."""
        hub, tree = self._place()
        if held.is_private:
            return await hub.commit(tree, await self._token())
        try:
            return await hub.commit(tree, None)
        except UpstreamRefused:
            if (token := await self._token()) is None:
                raise
        return await hub.commit(tree, token)

    async def probe(self) -> str:
        """See `KeptContent`."""
        hub, tree = self._place()
        return await hub.source.commit(tree, await self._token())

    async def _has_credential(self) -> bool:
        return await self._token() is not None

    async def is_fetched_with(self, identity: Identity) -> bool:
        """See `KeptContent`."""
        if identity.authorization is None or self._model.hub not in self._tools.puller.hubs:
            return False
        return identity.authorization == await self._token()

    async def _probe_all(self) -> None:
        hub, tree = self._place()
        commit = await self.probe()
        with suppress(Unlisted):  # Unlike its files, the commit of a gated model is public.
            await hub.source.listing(tree.at(commit), await self._token())

    async def job(self, version: SeenVersion | None, via: Via) -> PullJob:
        """The job resolves the branch itself, because it must keep that name too."""
        return self._job(self._model, via, await self._token())

    def is_refused(self) -> bool:
        """See `KeptContent`."""
        if (held := self.held) is None or self._model.hub not in self._tools.puller.hubs or not self._is_public(held):
            return False
        hub, tree = self._place()
        return self._tools.copies.is_closed(repository_scope(hub.source.url, tree))

    async def needs_consent(self, held: Holding) -> bool:
        """See `KeptContent`."""
        if not held.is_private or (token := await self._token()) is None:
            return await self._is_closed(held, asks_nodes=False)
        hub, tree = self._place()
        return await self._tools.copies.is_token_refused(repository_scope(hub.source.url, tree), hub.source.url, token)

    async def verify(self, held: Holding, via: Via) -> bool:
        """If it is closed, only a download finds out whether it is public again, or uses this node's token."""
        if via is Via.ANY and await self.needs_consent(held):
            return False
        return await super().verify(held, via)

    async def secure(self, held: Holding, answer: Answer, *, is_new: bool) -> Open | Closed:
        """See `KeptContent`."""
        if await self._is_closed(held, asks_nodes=not isinstance(answer, Named)):
            return Closed("the hub has refused an anonymous request for it")
        if not held.is_private:
            return Open(Audience.EVERYBODY)
        hub, tree = self._place()
        return await self._tools.copies.secure_private(repository_scope(hub.source.url, tree))

    async def _is_closed(self, held: Holding, *, asks_nodes: bool) -> bool:
        """Whether a holding is the public copy of a model that has been gated or made private since."""
        hub, tree = self._place()
        return self._is_public(held) and await hub.is_closed(tree, asks_nodes=asks_nodes)

    def _is_public(self, held: Holding) -> bool:
        hub, tree = self._place()
        return not held.is_private and hub.memory.public_listing_name(tree.at(held.version)).identity in held.names

    def _place(self) -> tuple[Hub, Target]:
        """Its hub, and its list of files there. Raises ContentUnknown."""
        hub = self._tools.puller.hubs.get(self._model.hub)
        tree = parse_target(self._model.files)
        if hub is None or tree is None:
            raise ContentUnknown(f"{self._model.hub} is not a hub of this node (--hub)")
        return hub, tree

    async def _token(self) -> str | None:
        hub, _ = self._place()
        found = await asyncio.to_thread(self._tools.credentials.find, hub.source.host, self._model.repository)
        return f"Bearer {found[0].password}" if found else None
