"""The interface of an image, a model or a file that this node should keep."""

import asyncio
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Final

from app.calls.documents import PullInstruction
from app.consent.access import Access
from app.consent.copies import Closed, Copies, Open
from app.consent.rule import Identity
from app.content.digest import Digest
from app.content.names import Name, Resolution
from app.content.reference import Reference, full_text
from app.errors import ContentUnknown, PeerdError, SourceLied, UpstreamRefused, UpstreamUnavailable
from app.keeping.formats import Holding
from app.keeping.goal import Goal, Progress
from app.keeping.rules import Answer, SeenVersion
from app.keeping.versions import CHECK_SECONDS, KeptVersions
from app.operations.puller import Puller, PullJob, Via
from app.upstream import UpstreamSource
from app.upstream.auth.credentials import CredentialFile

OUTAGES: Final = (UpstreamUnavailable, SourceLied)

UPSTREAM_SECONDS = 5.0
"""How long to wait for upstream while the disk is short."""


@dataclass(frozen=True, slots=True)
class Tools:
    """What all kinds use.

    Attributes:
        puller: downloads.
        versions: what this node and others keep.
        access: with this node's credentials.
        copies: keeps the right to read a copy with it.
        upstream: is asked directly where a remembered answer will not do.
        credentials: the password of a hub's host is this node's token for it.
        pull_through: whether this node may ask registries.
    """

    puller: Puller
    versions: KeptVersions
    access: Access
    copies: Copies
    upstream: UpstreamSource
    credentials: CredentialFile
    pull_through: bool


class KeptContent(ABC):
    """The content of one goal, on this node."""

    def __init__(self, goal: Goal, tools: Tools) -> None:
        self.goal = goal
        self._tools = tools
        self._holdings = tools.versions.list.holdings

    @property
    def held(self) -> Holding | None:
        """Its last complete version on this node."""
        return self._holdings.get(self.goal.id)

    # Asking upstream

    @abstractmethod
    async def ask(self, progress: Progress) -> Answer:
        """Find the version to keep. Raises PeerdError if no node knows one. `progress` has the previous answer."""

    async def is_at_upstream(self) -> bool | None:
        """Whether upstream itself says now that all of it could be fetched; None if it gives no answer."""
        try:
            async with asyncio.timeout(UPSTREAM_SECONDS):
                await self._probe_all()
        except (ContentUnknown, UpstreamRefused):
            return False
        except (PeerdError, TimeoutError):
            return None
        return True

    async def gets_page(self) -> bool | None:
        """Whether upstream answers this node's credential with a page in place of the content; None if it cannot tell.

        Without a credential, that may be a page that asks for a login.
        """
        try:
            if not await self._has_credential():
                return None
            await asyncio.wait_for(self.probe(), CHECK_SECONDS)
        except SourceLied:
            return True
        except (PeerdError, TimeoutError):
            return None
        return False

    async def _has_credential(self) -> bool:
        return False

    async def is_fetched_with(self, identity: Identity) -> bool:
        """Whether this is the node's own credential for it."""
        return False

    @abstractmethod
    async def probe(self) -> object:
        """Ask upstream itself for the current version, past all caches. Raises PeerdError."""

    async def _probe_all(self) -> None:
        """The same for all parts of that version."""
        await self.probe()

    # Downloading

    @abstractmethod
    async def job(self, version: SeenVersion | None, via: Via) -> PullJob:
        """A new job that downloads it. Raises PeerdError."""

    def _job(self, reference: Reference, via: Via, token: str | None = None) -> PullJob:
        instruction = PullInstruction(self.goal.id, (full_text(reference),), selection=self.goal.selection)
        return PullJob(instruction, token, via=via)

    def own_names(self, version: SeenVersion) -> dict[Name, Resolution]:
        """What leads to a version without upstream, apart from the names that its job finds."""
        return {}

    # Checking the copy

    def upgrade(self, held: Holding) -> None:
        """Add to a holding what releases up to 0.4.0 did not store."""
        names = self.own_names(SeenVersion(held.version, held.seen_at))
        self._holdings.describe(self.goal.id, self.goal.subject, stored_names(names))

    def is_refused(self) -> bool:
        """Whether upstream has refused the identity for which the copy was made. A client's request can show that."""
        return False

    async def needs_consent(self, held: Holding) -> bool:
        """Whether a copy is closed, to some clients or to all, until upstream consents again."""
        return self.is_refused()

    async def verify(self, held: Holding, via: Via) -> bool:
        """Whether a whole copy has all that a client needs. Earlier releases kept no names."""
        return bool(held.names) or Digest.if_valid(held.version) is not None

    @abstractmethod
    async def secure(self, held: Holding, answer: Answer, *, is_new: bool) -> Open | Closed:
        """Have the right to read a complete copy stay with it, and return who can read it without upstream."""


def stored_names(names: dict[Name, Resolution]) -> dict[str, str]:
    """See `Holding.names`."""
    return {name.identity: found.to_json() for name, found in names.items()}
