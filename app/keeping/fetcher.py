"""Brings the current version of one kept goal into the cache, with the puller of preheats.

If upstream fails, the node keeps the newest version that any holder has, and copies it from other nodes.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace

from app.calls.documents import PullInstruction
from app.consent.access import Access, Staleness
from app.content.digest import Digest
from app.content.location import FileAtUrl, ManifestInRegistry
from app.content.names import Name, Resolution
from app.content.reference import FileReference, ImageReference, ModelReference, full_text
from app.errors import (
    ContentError,
    ContentUnknown,
    NotCached,
    PeerdError,
    SourceLied,
    UpstreamRefused,
    UpstreamUnavailable,
)
from app.hub.hub import Hub
from app.hub.source import Unlisted
from app.hub.target import parse_target
from app.keeping.formats import Holding
from app.keeping.goal import Goal, Progress
from app.keeping.kept_list import POLL_SECONDS
from app.keeping.rules import SeenVersion, version_to_keep
from app.keeping.versions import KeptVersions
from app.operations.puller import Puller, PullJob, Via
from app.settings import Settings
from app.upstream import UpstreamSource
from app.upstream.auth.credentials import CredentialFile

PARALLEL_GOALS = 2
"""How many downloads begin together."""

TURN_SECONDS = 20.0
"""How long a download holds up the others at most."""

PARTS_INTERVALS = 10
"""At each of these many checks, one holder of each platform asks upstream for all parts of an image."""

_OUTAGES = (UpstreamUnavailable, SourceLied)

UPSTREAM_SECONDS = 5.0
"""How long to wait for upstream while the disk is short."""


@dataclass(frozen=True, slots=True)
class _Answer:
    """What a request to upstream about a goal has led to.

    Attributes:
        wanted: the version to keep; None if only the download can tell.
        failure: why upstream has named no version.
        is_lost: whether that is because it is down or has deleted the content, and not because it refuses this node.
    """

    wanted: SeenVersion | None
    failure: PeerdError | None = None
    is_lost: bool = False

    @property
    def via(self) -> Via:
        """Lost content is copied from other nodes."""
        return Via.COPY if self.is_lost else Via.ANY


class Fetcher:
    """Checks and downloads kept goals.

    Args:
        settings: the password of a hub's host in `--registry-auth` is this node's token for it.
        puller: downloads.
        versions: what this node and others keep.
        access: with this node's credentials.
        upstream: is asked directly where a remembered answer will not do.
    """

    def __init__(
        self, settings: Settings, puller: Puller, versions: KeptVersions, access: Access, upstream: UpstreamSource
    ) -> None:
        self._puller = puller
        self._versions = versions
        self._holdings = versions.list.holdings
        self._access = access
        self._upstream = upstream
        self._pull_through = settings.pull_through
        self._credentials = CredentialFile(settings.registry_auth)
        self._slots = asyncio.Semaphore(PARALLEL_GOALS)

    async def fetch(self, progress: Progress) -> None:
        """Ask upstream for the current version, and download it unless it is here. Raises PeerdError or OSError.

        A refusal is raised even if the content is here, because clients are refused too.
        """
        goal = progress.goal
        self._holdings.save()
        self._upgrade(goal)
        was_available = progress.upstream == "available"
        answer = await self._ask_upstream(progress)
        wanted = answer.wanted
        held = self._holdings.get(goal.id)
        is_held = held is not None and (wanted is None or wanted.version == held.version)
        if is_held:
            seen_at = wanted.seen_at if wanted else 0.0
            self._holdings.update(goal.id, is_deleted=progress.upstream == "deleted", seen_at=seen_at)
        if not progress.is_hashed:
            await self._holdings.hash(goal.id)
            progress.is_hashed = True
        if not is_held:
            await self._download(progress, wanted, answer.via)
        elif not await self._is_intact(progress, answer, was_available=was_available):
            progress.is_checked = False
            await self._download(progress, wanted, answer.via)
        progress.is_checked = True
        if answer.failure is not None and not answer.is_lost:
            raise answer.failure
        if (held := self._holdings.get(goal.id)) is not None:
            await self._check_usable(progress, held)

    async def _ask_upstream(self, progress: Progress) -> _Answer:
        """Find the version to keep, and set `progress.upstream`. Raises PeerdError if no node knows an image's."""
        reference = progress.goal.reference
        try:
            wanted = await self._current(progress)
        except PeerdError as failure:
            if isinstance(reference, ImageReference):
                return await self._without_upstream(progress, reference, failure)
            progress.upstream = "unavailable"
            # In an outage, the gate names a file's kept version. If it does not, clients cannot get the file either.
            is_lost = isinstance(failure, _OUTAGES) and not isinstance(reference, FileReference)
            return _Answer(None, failure, is_lost=is_lost)
        progress.upstream = "available"
        return _Answer(wanted)

    async def _is_intact(self, progress: Progress, answer: _Answer, *, was_available: bool) -> bool:
        """Whether the version that this node holds needs no download."""
        if (whole := self._holdings.whole(progress.goal.id)) is None:
            return False
        if answer.failure is None and await self._is_closed_model(progress, whole):
            return False  # A download finds out whether it is public again, or uses this node's token.
        if answer.failure is None:
            # A copy made without upstream lacks its consent. And only new consent ends a refusal.
            was_usable = progress.is_checked and was_available and not progress.failures
            needs_check = not was_usable or self.is_refused(progress.goal)
        else:
            needs_check = answer.is_lost and not progress.is_checked  # A refused node cannot check more.
        return not needs_check or await self._is_complete(progress.goal, whole, answer.via)

    async def _check_usable(self, progress: Progress, held: Holding) -> None:
        """Raise ContentError if a complete copy would be of no use to a pull, now or after a restart."""
        goal = progress.goal
        if not self._holdings.is_saved(goal.id):
            raise ContentError("this node cannot save that it keeps this; free space on its disk")
        if await self._is_closed_model(progress, held):
            raise ContentError("it is kept, but closed: the hub has refused an anonymous request for it")
        if isinstance(image := goal.reference, ImageReference):
            parts = list(map(Digest.parse, held.parts))
            is_alone = progress.upstream != "available"
            # Upstream may have named a new copy, and then failed for a part, which came on other nodes' word.
            inherits = is_alone or progress.state == "fetching"
            if inherits and not self._access.is_readable(image.location, parts):
                await self._access.inherit_grants(image.location, parts)
            await self._access.renew_grants(image.location, parts, inherits=inherits)
            if inherits and not self._access.is_readable(image.location, parts):
                raise ContentError("it is kept, but closed: no node has seen upstream give all of it to any client")
            if is_alone and self.is_refused(goal) and await self._access.has_own_credential(image.location):
                raise ContentError("it is kept, but closed: upstream has refused this node's credential")

    def is_refused(self, goal: Goal) -> bool:
        """Whether this node holds a private image, and upstream has refused its credential for the repository."""
        if not isinstance(image := goal.reference, ImageReference) or (held := self._holdings.get(goal.id)) is None:
            return False
        return self._access.is_node_refused(image.location, held.version)

    async def _is_closed_model(self, progress: Progress, held: Holding) -> bool:
        """Whether a holding is the public copy of a model that has been gated or made private since."""
        model = progress.goal.reference
        if not isinstance(model, ModelReference) or (tree := parse_target(model.files)) is None:
            return False
        hub = self._hub(model)
        was_public = (
            not held.is_private and hub.memory.public_listing_name(tree.at(held.version)).identity in held.names
        )
        return was_public and await hub.is_closed(tree, asks_nodes=progress.upstream != "available")

    def _upgrade(self, goal: Goal) -> None:
        """Releases up to 0.4.0 stored no subject or names, and knew the node's access only by its password."""
        if (held := self._holdings.get(goal.id)) is not None and held.subject is None:
            if isinstance(image := goal.reference, ImageReference):
                self._access.claim_own_download(image.location, map(Digest.parse, held.parts))
            self._holdings.describe(goal.id, goal.subject, _names(goal, SeenVersion(held.version, held.seen_at), {}))

    async def follow_passwords(self, interval_seconds: float) -> None:
        """Note this node's password for each listed repository, also if it is no holder. Runs until cancelled."""
        await asyncio.sleep(POLL_SECONDS)  # For the list.
        while True:
            for goal in {goal.subject: goal for goal in self._versions.list.listed()}.values():
                if isinstance(goal.reference, ImageReference):
                    with suppress(PeerdError):
                        await self._access.note_password(goal.reference.location)
            for goal in self._versions.list.listed():
                await self._renew_if_deleted(goal)
            await asyncio.sleep(interval_seconds)

    async def _renew_if_deleted(self, goal: Goal) -> None:
        """Checks of a deleted image are rare, but other nodes can pull it only with a password that a holder knows."""
        held = self._holdings.get(goal.id)
        if held is not None and held.is_deleted and isinstance(image := goal.reference, ImageReference):
            with suppress(PeerdError):
                await self._access.renew_grants(image.location, map(Digest.parse, held.parts), inherits=False)

    async def _is_complete(self, goal: Goal, held: Holding, via: Via) -> bool:
        """The records of an image's parts may have been lost, and earlier releases kept less."""
        if not isinstance(image := goal.reference, ImageReference):
            return bool(held.names) or Digest.if_valid(held.version) is not None
        plan = PullJob(PullInstruction(goal.id, (str(replace(image, digest=Digest.parse(held.version))),)), via=via)
        for blob in await self._puller.plan(plan):
            if via is Via.ANY and not blob.urls:
                try:
                    await self._access.find(blob.location)  # Records consent for this node's credential.
                except PeerdError:
                    return False
        # Foreign layers are left out if they are unavailable, so such an image is read again.
        is_same = not plan.errors and plan.parts == held.parts
        return is_same and self._access.is_readable(image.location, map(Digest.parse, held.parts))

    async def _current(self, progress: Progress) -> SeenVersion | None:
        """The version that upstream has; None if only the download can tell."""
        goal = progress.goal
        held = self._holdings.get(progress.goal.id)
        now = time.time()
        match reference := goal.reference:
            case ImageReference(digest=None):
                found = await self._access.find_manifest(reference.location, Staleness.NEVER)
                await self._check_parts(progress, reference, str(found.digest))
                return SeenVersion(str(found.digest), found.seen_at)
            case ImageReference():  # It cannot change, so one node is enough to notice its deletion.
                is_in_doubt = held is None or held.is_deleted or progress.failures or progress.upstream != "available"
                if self._pull_through and (is_in_doubt or self._versions.list.is_first_holder(goal)):
                    await self._upstream.manifest_stat(reference.location)
                await self._check_parts(progress, reference, str(reference.digest))
                return SeenVersion(str(reference.digest), now)
            case FileReference() if held is not None:
                return SeenVersion(await self._puller.file_id(reference), now)
            case ModelReference() if held is not None and (tree := parse_target(reference.files)) is not None:
                token = await self._token(reference) if held.is_private else None
                return SeenVersion(await self._hub(reference).commit(tree, token), now)
        return None

    async def _check_parts(self, progress: Progress, image: ImageReference, version: str) -> None:
        """Raise ContentUnknown if upstream still names the version that this node has, but lacks a part of it."""
        goal = progress.goal
        kept = self._versions.list
        if not self._pull_through or (held := self._holdings.get(goal.id)) is None or held.version != version:
            return
        progress.checks += 1
        is_due = progress.checks % PARTS_INTERVALS == 0 and kept.is_first_holder(goal)
        if is_due or held.is_deleted or self._versions.is_deleted_somewhere(image, held):
            await self._versions.check_parts(image, version)

    async def _without_upstream(self, progress: Progress, image: ImageReference, failure: PeerdError) -> _Answer:
        """The version of an image that upstream does not name. Raises `failure` if no node knows one."""
        goal = progress.goal
        held = self._holdings.get(goal.id)
        is_missing = isinstance(failure, ContentUnknown) and self._pull_through
        may_be_lost = is_missing or isinstance(failure, _OUTAGES)
        if (wanted := await self._known_version(progress, image, may_be_lost=may_be_lost)) is None:
            progress.upstream = "deleted" if is_missing else "unavailable"
            raise failure
        pinned = replace(image, digest=Digest.parse(wanted.version)).location
        is_lost = may_be_lost and await self._is_lost(pinned, is_missing=is_missing, is_held=held is not None)
        was_deleted = (held is not None and held.is_deleted) or self._holdings.is_deleted(goal.subject, wanted.version)
        is_deleted = is_lost and (is_missing or was_deleted)
        if is_deleted and held is not None and progress.upstream != "deleted":  # This copy may outlast all others.
            await self._access.inherit_grants(pinned, map(Digest.parse, held.parts))
        progress.upstream = "deleted" if is_deleted else "unavailable"
        return _Answer(wanted, failure, is_lost=is_lost)

    async def _known_version(
        self, progress: Progress, image: ImageReference, *, may_be_lost: bool
    ) -> SeenVersion | None:
        """The newest version that a node keeps. If none does and it `may_be_lost`, the last one that any has seen."""
        goal = progress.goal
        held = self._holdings.get(goal.id)
        kept = [SeenVersion(str(image.digest), 0.0)] if image.digest else await self._versions.of_holders(goal)
        if held is not None and not progress.failures:  # A damaged copy may be repaired from containerd.
            kept.append(SeenVersion(held.version, held.seen_at))
        known = await self._access.last_seen(image.location) if not kept and may_be_lost else None
        return version_to_keep(kept, SeenVersion(str(known.digest), known.seen_at) if known else None)

    async def _is_lost(self, image: ManifestInRegistry, *, is_missing: bool, is_held: bool) -> bool:
        """Whether an outage or a 404 means that upstream lacks an image, rather than that it refuses this node."""
        if not await self._access.may_keep(image, is_missing=is_missing):
            return False
        if is_missing:
            if not is_held and await self._versions.is_at_upstream(image):
                return False  # Upstream hides it from this node alone.
            await self._access.record_login(image)
        return True

    async def is_at_upstream(self, goal: Goal) -> bool | None:
        """Whether upstream itself says now that all of a goal could be fetched; None if it gives no answer."""
        if isinstance(goal.reference, ImageReference) and not self._pull_through:
            return None
        try:
            async with asyncio.timeout(UPSTREAM_SECONDS):
                match reference := goal.reference:
                    case ImageReference():
                        stat = await self._upstream.manifest_stat(reference.location)
                        await self._versions.check_parts(reference, str(stat.digest))
                    case FileReference():
                        await self._upstream.stat(FileAtUrl(reference.url))
                    case ModelReference() if (tree := parse_target(reference.files)) is not None:
                        source = self._hub(reference).source
                        token = await self._token(reference)
                        commit = await source.commit(tree, token)
                        with suppress(Unlisted):  # Unlike its files, the commit of a gated model is public.
                            await source.listing(tree.at(commit), token)
        except (ContentUnknown, UpstreamRefused):
            return False
        except (PeerdError, TimeoutError):
            return None
        return True

    async def _download(self, progress: Progress, wanted: SeenVersion | None, via: Via) -> None:
        goal = progress.goal
        reference = progress.goal.reference
        if isinstance(reference, ImageReference) and wanted is not None:
            reference = replace(reference, digest=Digest.parse(wanted.version))
        token = await self._token(reference) if isinstance(reference, ModelReference) else None
        instruction = PullInstruction(goal.id, (full_text(reference),), selection=goal.selection)
        if progress.state == "ready":
            progress.state = "waiting"

        async def parts() -> dict[str, int]:
            await self._puller.plan(plan := PullJob(instruction, token, via=via))
            plan.check()
            return plan.parts

        await parts()  # Without a slot, so that a silent host holds up no other goal.
        async with self._turn():
            planned = await parts()  # They must fit, and must not evict each other.
            with self._holdings.downloading(goal.id, planned, instead_of=await self._to_replace(progress, planned)):
                progress.state = "fetching"
                progress.job = PullJob(instruction, token, via=via)
                await self._puller.pull(job := progress.job)
                job.check()
                if not job.has_all_names:
                    raise NotCached("the hub's responses did not stay in the cache; free space, or select fewer files")
                is_inherited = progress.upstream != "available" or self._versions.list.is_irreplaceable(goal)
                if isinstance(reference, ImageReference) and is_inherited:
                    await self._access.inherit_grants(reference.location, map(Digest.parse, job.parts))
                got = SeenVersion(job.versions[0], wanted.seen_at if wanted else 0.0)
                names = _names(goal, got, {name: self._access.dated(name, one) for name, one in job.names.items()})
                holding = Holding(got.version, got.seen_at, job.parts, subject=goal.subject, names=names)
                is_private = bool(job.private_commits)
                is_deleted = progress.upstream == "deleted"
                self._holdings.put(goal.id, replace(holding, is_private=is_private, is_deleted=is_deleted))

    @asynccontextmanager
    async def _turn(self) -> AsyncIterator[None]:
        """Wait for a slot. It is free again after this block, or after TURN_SECONDS."""
        await self._slots.acquire()
        turn = asyncio.create_task(asyncio.sleep(TURN_SECONDS), name="turn of a kept goal")
        turn.add_done_callback(lambda _turn: self._slots.release())
        try:
            yield
        finally:
            turn.cancel()

    async def _to_replace(self, progress: Progress, parts: Mapping[str, int]) -> set[str]:
        """The holdings that must make room for a new version. They do so only if upstream has just shown all of it."""
        old = self._versions.list.predecessors(progress.goal)
        helps = self._holdings.shortage(parts) is not None and self._holdings.shortage(parts, without=old) is None
        return old if helps and progress.upstream == "available" and await self.is_at_upstream(progress.goal) else set()

    def _hub(self, model: ModelReference) -> Hub:
        if (hub := self._puller.hubs.get(model.hub)) is None:
            raise ContentUnknown(f"{model.hub} is not a hub of this node (--hub)")
        return hub

    async def _token(self, model: ModelReference) -> str | None:
        found = await asyncio.to_thread(self._credentials.find, self._hub(model).source.host, model.repository)
        return f"Bearer {found[0].password}" if found else None


def _names(goal: Goal, kept: SeenVersion, planned: Mapping[Name, Resolution]) -> dict[str, str]:
    """See `Holding.names`. An image is planned by its digest, so its tag is added."""
    if isinstance(image := goal.reference, ImageReference) and image.name is not None:
        # Next to a digest, a tag is not followed. It counts only after upstream has deleted it.
        name = image.name if image.digest is None else Name.of_deleted(image.name)
        planned = {name: Resolution(None, Digest.parse(kept.version), seen_at=kept.seen_at)}
    return {name.identity: found.to_json() for name, found in planned.items()}
