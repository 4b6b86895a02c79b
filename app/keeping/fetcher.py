"""Brings the current version of one kept goal into the cache, with the puller of preheats.

If upstream fails, the version that this node has stays. A node without one takes the version of the other holders.
"""

import asyncio
import time
from collections.abc import Mapping
from dataclasses import replace

from app.consent import Access, Staleness
from app.content.digest import Digest
from app.content.reference import FileReference, ImageReference, ModelReference, full_text
from app.errors import ContentError, ContentUnknown, PeerdError, SourceLied, UpstreamUnavailable
from app.hub.hub import Hub
from app.hub.target import parse_target
from app.keeping.goal import Goal, Progress
from app.keeping.holdings import Holding
from app.keeping.versions import KeptVersions
from app.operations.documents import PullInstruction
from app.operations.puller import Puller, PullJob
from app.upstream import UpstreamSource
from app.upstream.auth.credentials import CredentialFile

PARALLEL_GOALS = 2
"""So that one large model does not delay everything else."""


class Fetcher:
    """Checks and downloads kept goals.

    Args:
        puller: downloads.
        versions: what this node and others keep.
        access: with this node's credentials.
        hubs: by name.
        upstream: None if this node does not fetch from registries.
        credentials: the password of a hub's host is this node's token for it.
    """

    def __init__(
        self,
        puller: Puller,
        versions: KeptVersions,
        access: Access,
        hubs: Mapping[str, Hub],
        *,
        upstream: UpstreamSource | None,
        credentials: CredentialFile,
    ) -> None:
        self._puller = puller
        self._versions = versions
        self._holdings = versions.list.holdings
        self._access = access
        self._hubs = hubs
        self._upstream = upstream
        self._credentials = credentials
        self._slots = asyncio.Semaphore(PARALLEL_GOALS)

    async def fetch(self, progress: Progress) -> None:
        """Ask upstream for the current version, and download it unless it is here. Raises PeerdError or OSError.

        A refusal is raised even if the content is here, because clients are refused too.
        """
        goal, held = progress.goal, self._holdings.whole(progress.goal.id)
        is_image = isinstance(goal.reference, ImageReference)
        try:
            version, failure = await self._current(goal, held), None
        except PeerdError as error:
            version, failure = None, error
        is_deleted = is_image and isinstance(failure, ContentUnknown) and self._upstream is not None
        is_outage = isinstance(failure, UpstreamUnavailable | SourceLied)
        progress.upstream = "deleted" if is_deleted else "unavailable" if failure else "available"
        if held is None or version not in (None, held.version):
            seen_at = time.time()
            if failure is not None and isinstance(goal.reference, ImageReference):
                version, seen_at = await self._last_version(goal, goal.reference, failure)
            await self._download(progress, version, seen_at)
        if failure is not None and not (is_deleted or is_outage):
            raise failure

    async def _current(self, goal: Goal, held: Holding | None) -> str | None:
        """The version that upstream has; None if only the download can tell."""
        match reference := goal.reference:
            case ImageReference(digest=None):
                return str((await self._access.find_manifest(reference.location, Staleness.NEVER)).digest)
            case ImageReference():  # It cannot change, so one node is enough to notice its deletion.
                if held is not None and self._upstream is not None and self._versions.list.is_first_holder(goal):
                    await self._upstream.manifest_stat(reference.location)
                return str(reference.digest)
            case FileReference() if held is not None:
                return await self._puller.file_id(reference)
            case ModelReference() if held is not None and (tree := parse_target(reference.files)) is not None:
                token = await self._token(reference) if held.is_private else None
                return (await self._hub(reference).memory.at_commit(tree, token)).revision
        return None

    async def _last_version(self, goal: Goal, image: ImageReference, failure: PeerdError) -> tuple[str, float]:
        """The digest of a tag that upstream does not resolve, and its time. Raises `failure` if no node knows one."""
        if (kept := await self._versions.of_image(goal)) is not None:
            return str(kept.digest), kept.seen_at
        if not isinstance(failure, UpstreamUnavailable):
            raise failure
        return str((await self._access.find_manifest(image.location)).digest), 0.0

    async def _download(self, progress: Progress, version: str | None, seen_at: float) -> None:
        goal, reference = progress.goal, progress.goal.reference
        if isinstance(reference, ImageReference) and version is not None:
            reference = replace(reference, digest=Digest.parse(version))
        token = await self._token(reference) if isinstance(reference, ModelReference) else None
        instruction = PullInstruction(goal.id, (full_text(reference),), selection=goal.selection)
        if progress.state == "ready":
            progress.state = "waiting"
        async with self._slots:
            # The parts must be known first: they must fit, and must not evict each other.
            await self._puller.plan(plan := PullJob(instruction, token))
            _check(plan, reference)
            with self._holdings.downloading(goal.id, plan.parts):
                progress.state, progress.job = "fetching", PullJob(instruction, token)
                await self._puller.pull(job := progress.job)
                _check(job, reference)
                is_inherited = progress.upstream != "available" or self._versions.list.is_irreplaceable(goal)
                if isinstance(reference, ImageReference) and is_inherited:
                    await self._access.inherit_grants(reference.location, map(Digest.parse, job.parts))
                self._holdings.put(goal.id, job.versions[0], seen_at, job.parts, is_private=bool(job.private_commits))

    def _hub(self, model: ModelReference) -> Hub:
        if (hub := self._hubs.get(model.hub)) is None:
            raise ContentUnknown(f"{model.hub} is not a hub of this node (--hub)")
        return hub

    async def _token(self, model: ModelReference) -> str | None:
        found = await asyncio.to_thread(self._credentials.find, self._hub(model).source.host, model.repository)
        return f"Bearer {found[0].password}" if found else None


def _check(job: PullJob, reference: object) -> None:
    if (error := job.progress.error) is not None:
        raise ContentError(error.removeprefix(f"{reference}: "))
