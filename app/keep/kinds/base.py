"""The common interface for keeping an image, a model or a file."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace

from app.access.background.node_login import NodeLogin
from app.access.background.readiness import CheckedCopy, ClientGroup, ClientRole, DryRunClient, ReadinessCheck
from app.access.checks.content_access import ContentAccess
from app.access.rules.decision import Identity
from app.content.location import Requested
from app.content.names import Name, Resolution
from app.content.reference import Reference, full_text
from app.errors import (
    ContentUnknown,
    NotCached,
    PageInsteadOfToken,
    PeerdError,
    SourceLied,
    UpstreamBlocked,
    UpstreamDenied,
)
from app.keep.formats import KeptCopy
from app.keep.goal import Goal, GoalProgress
from app.keep.keeper_versions import CHECK_SECONDS, KeeperVersions
from app.keep.rules import Deleted, Followed, Resolved, SeenVersion, UpstreamState
from app.peer_rpc.documents import PullInstruction
from app.puller import Puller, PullJob, Via
from app.upstream.auth.credentials import CredentialFile
from app.upstream.source import UpstreamSource

UPSTREAM_SECONDS = 5.0
"""How many seconds `is_at_upstream` waits for upstream before it returns None.

The wait is short because the caller usually needs the result to free disk space.
"""


@dataclass(frozen=True, slots=True)
class KeepContext:
    """The objects that kept images, models and files all need.

    Attributes:
        puller: downloads the content.
        versions: knows which versions this node and other nodes keep.
        access: finds content through the access check, with this node's credentials.
        readiness: finds out which clients can read a copy without upstream.
        login: manages this node's credential for registries.
        upstream: sends requests directly to registries and other servers, bypassing all caches.
        credentials: has this node's token for each hub, as the password of the hub's host.
        pull_through: whether this node may send requests to registries.
    """

    puller: Puller
    versions: KeeperVersions
    access: ContentAccess
    readiness: ReadinessCheck
    login: NodeLogin
    upstream: UpstreamSource
    credentials: CredentialFile
    pull_through: bool


class KeptContent(ABC):
    """The operations on one goal that depend on its kind: asking upstream, downloading, and checking the copy."""

    def __init__(self, goal: Goal, context: KeepContext) -> None:
        self.goal = goal
        self._context = context
        self._kept_copies = context.versions.list.kept_copies

    @property
    def kept_copy(self) -> KeptCopy | None:
        """The last version of the goal that was complete on this node, or None."""
        return self._kept_copies.get(self.goal.id)

    # Asking upstream

    @abstractmethod
    async def ask(self, progress: GoalProgress) -> UpstreamState:
        """Ask upstream which version to keep. `progress` has the result of the previous check.

        Raises PeerdError if neither upstream nor any node knows a version.
        """

    async def deleted_by(self, progress: GoalProgress, error: ContentUnknown) -> Deleted | None:
        """Return the state of upstream if a download's 404 shows that a part was deleted; otherwise None."""
        return None

    async def is_at_upstream(self) -> bool | None:
        """Return whether upstream still has all of the content. The requests bypass all caches.

        Return False also if upstream denies this node, and None if upstream gives no usable response in time. For a
        model, the commit and the list of files are checked, but not each file.
        """
        try:
            async with asyncio.timeout(UPSTREAM_SECONDS):
                await self._probe_all()
        except UpstreamBlocked:
            return None
        except ContentUnknown, UpstreamDenied:
            return False
        except PeerdError, TimeoutError:
            return None
        return True

    async def gets_page(self) -> bool | None:
        """Return whether upstream sends a login or maintenance page instead of the content, even to this node.

        Return None if the request fails or times out. Also return None if a login page may be this node's normal
        response: it has no credential, and upstream is not known to deny anonymous requests with a status.
        """
        try:
            if not await self._expects_no_page():
                return None
            await asyncio.wait_for(self.probe(), CHECK_SECONDS)
        except SourceLied, PageInsteadOfToken:
            return True
        except PeerdError, TimeoutError:
            return None
        return False

    async def _expects_no_page(self) -> bool:
        return False

    async def is_fetched_with(self, identity: Identity) -> bool:
        """Return whether `identity` is the credential with which this node itself fetches the content."""
        return False

    @abstractmethod
    async def probe(self) -> object:
        """Ask upstream for the current version, bypassing all caches. Raises PeerdError if the request fails."""

    async def _probe_all(self) -> None:
        """Like `probe`, but also check that upstream can supply the content of the current version."""
        await self.probe()

    # Downloading

    @abstractmethod
    async def job(self, version: SeenVersion | None, via: Via) -> PullJob:
        """Return a new job that downloads `version`. `via` says how the job is authorized. May raise PeerdError."""

    def _job(self, reference: Reference, via: Via, token: str | None = None) -> PullJob:
        instruction = PullInstruction(self.goal.id, (full_text(reference),), selection=self.goal.selection)
        return PullJob(instruction, token, via=via)

    def own_names(self, version: SeenVersion) -> dict[Name, Resolution]:
        """Return the names, such as an image's tag, that must resolve to `version` while upstream is down.

        The kept copy stores these names in addition to the names that the download job has recorded.
        """
        return {}

    # Checking the copy

    async def replaces(self, new: KeptCopy, upstream_state: UpstreamState) -> bool:
        """Return whether clients would get `new` in place of a complete version that is kept now."""
        old = self._kept_copies.whole(self.goal.id)
        return old is not None and old.version != new.version

    async def has_left_out(self, kept_copy: KeptCopy) -> bool:
        """Return whether a copy lacks optional content, such as a foreign layer, that a new download could get now."""
        return False

    async def _finds_more(self, kept_copy: KeptCopy, plan: PullJob) -> bool:
        await self._context.puller.plan(plan)
        return not plan.parts.keys() <= kept_copy.parts.keys()

    @abstractmethod
    async def as_copy(self, kept_copy: KeptCopy, upstream_state: UpstreamState) -> CheckedCopy:
        """Return the input for the readiness check, which simulates pulls of a complete copy without upstream.

        The result includes the clients to simulate, such as an anonymous client and a client with a credential.
        """

    @abstractmethod
    async def pull(self, kept_copy: KeptCopy, client: DryRunClient) -> None:
        """Request each manifest, blob or file of a copy, as a client that pulls the listed reference would.

        This is an `app.access.background.readiness.DryRunPull`.
        """

    def _copy(
        self,
        kept_copy: KeptCopy,
        upstream_state: UpstreamState,
        scope: Name,
        roles: Sequence[ClientRole],
        at: Requested | None,
    ) -> CheckedCopy:
        """Return the input for the readiness check, which simulates pulls of `kept_copy` by the clients in `roles`.

        `at` is the location of an image or a file. It is used to find out whether pods may request the content at the
        pod listener. `at` is None for a model, whose access rules depend neither on the listener nor on `--consent`.
        """
        if at is not None and not self._context.readiness.policy.uses_records:
            # Without stored facts, only a client's own recent authorization counts.
            roles = [replace(role, client_group=ClientGroup.ACCEPTED) for role in roles]
        return CheckedCopy(
            scope=scope,
            names=kept_copy.resolutions,
            roles=roles,
            is_for_pods=at is not None and self._context.upstream.is_for_pods(at),
            is_online=isinstance(upstream_state, Resolved | Followed),
            is_deleted=isinstance(upstream_state, Deleted),
        )


def check_kept(kept_copy: KeptCopy, part: object) -> None:
    """Raise NotCached unless the kept copy includes `part`, the content ID of something that a client needs."""
    if str(part) not in kept_copy.parts:
        raise NotCached(f"{part} is not a part of the kept version")


def stored_names(names: dict[Name, Resolution]) -> dict[str, str]:
    """Convert resolutions to the form in which `KeptCopy.names` stores them."""
    return {name.identity: found.to_json() for name, found in names.items()}
