"""Makes one attempt to bring a goal into the cache: asks upstream, inspects the copy, and downloads if needed."""

import asyncio
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial

from app.access.background.readiness import Servable, Unservable
from app.errors import ContentError, ContentUnknown, NotCached, PeerdError, UpstreamUnavailable
from app.keep.formats import KeptCopy
from app.keep.goal import Goal, GoalProgress
from app.keep.kinds import KeepContext, KeptContent, content_of
from app.keep.kinds.base import stored_names
from app.keep.rules import (
    CopyState,
    Deleted,
    Followed,
    LookupFailed,
    Resolved,
    SeenVersion,
    SyncStep,
    UpstreamState,
    next_step,
    refusal_after,
)
from app.puller import PullJob, Via

PARALLEL_GOALS = 2
"""How many downloads of kept content may run at once.

The limit keeps a long list from starting all of its downloads together. Downloads that have run for TURN_SECONDS do not
count towards the limit.
"""

TURN_SECONDS = 20.0
"""How long a download counts towards PARALLEL_GOALS.

After this time the download continues, but a waiting download may start too. So a large or slow download does not hold
up the other goals.
"""


class Syncer:
    """Checks a goal at upstream, and downloads it if this node's copy is missing, outdated or unusable."""

    def __init__(self, context: KeepContext) -> None:
        self._context = context
        self._list = context.versions.list
        self._kept_copies = context.versions.list.kept_copies
        self._slots = asyncio.Semaphore(PARALLEL_GOALS)

    async def is_at_upstream(self, goal: Goal) -> bool | None:
        """Return whether upstream still has all content of a goal, or None if upstream gives no usable response."""
        return await content_of(goal, self._context).is_at_upstream()

    async def fetch(self, progress: GoalProgress) -> None:
        """Make sure that this node has a usable copy of the version to keep.

        Raises PeerdError or OSError if the attempt fails.
        """
        content = content_of(progress.goal, self._context)

        was_steady = progress.is_checked and progress.is_steady
        try:
            progress.upstream_state = upstream_state = await content.ask(progress)
        except PeerdError as error:
            progress.refusal = refusal_after(LookupFailed(error), progress.refusal, now=time.time())
            raise
        self._note(content, upstream_state)
        progress.refusal = refusal_after(upstream_state, progress.refusal, now=time.time())

        copy = await self._inspect(content, progress, was_steady=was_steady)
        if (via := _DOWNLOADS.get(next_step(copy, upstream_state))) is not None:
            if copy is not CopyState.MISSING:
                progress.is_checked = False
            try:
                await self._download(content, progress, via)
            except ContentUnknown as error:
                if not await self._copy_deleted(content, progress, error):
                    raise
            await self._check_readiness(content, progress)
        progress.is_checked = True

        if isinstance(upstream_state, LookupFailed):
            raise upstream_state.error
        if content.kept_copy is not None and not self._kept_copies.is_saved(content.goal.id):
            await self._save(content.goal)
        if isinstance(progress.access, Unservable):
            raise ContentError(f"it is kept, but closed: {progress.access.reason}")

    async def _save(self, goal: Goal) -> None:
        """Wait until a goal's copy is saved. Raises ContentError if the disk refuses that."""
        await self._kept_copies.save()
        if not self._kept_copies.is_saved(goal.id):
            raise ContentError("this node cannot save that it keeps this; free space on its disk")

    def _note(self, content: KeptContent, upstream_state: UpstreamState) -> None:
        """Update the kept copy's record with what upstream has just reported, unless that concerns another version."""
        if _is_about(upstream_state, content.kept_copy):
            self._kept_copies.update(
                content.goal.id,
                is_deleted=isinstance(upstream_state, Deleted),
                seen_at=_seen_at(upstream_state),
                was_named=_was_named(upstream_state),
            )

    async def _inspect(self, content: KeptContent, progress: GoalProgress, *, was_steady: bool) -> CopyState:
        """Return whether this node's copy of the wanted version is sound, missing, damaged or unauthorized.

        The first call for a goal hashes the copy, to find damage on the disk.
        """
        goal = content.goal
        if not progress.is_hashed:
            await self._kept_copies.hash(goal.id)
            progress.is_hashed = True
        if not _is_about(progress.upstream_state, content.kept_copy):
            return CopyState.MISSING
        if (whole := self._kept_copies.whole(goal.id)) is None:
            return CopyState.DAMAGED
        if not was_steady and isinstance(progress.upstream_state, Resolved) and await content.has_left_out(whole):
            return CopyState.DAMAGED
        await self._check_readiness(content, progress)
        if isinstance(progress.access, Unservable) and not isinstance(progress.upstream_state, LookupFailed):
            return CopyState.DAMAGED if progress.access.is_incomplete else CopyState.UNAUTHORIZED
        return CopyState.SOUND

    async def _check_readiness(self, content: KeptContent, progress: GoalProgress) -> None:
        """Simulate pulls to find out which clients can get the copy without upstream.

        The simulation is skipped if the last one succeeded for the same copy, and its result is still valid.
        """
        if (kept_copy := content.kept_copy) is None or isinstance(progress.upstream_state, LookupFailed):
            return
        copy = await content.as_copy(kept_copy, progress.upstream_state)
        last = progress.access
        if isinstance(last, Servable) and last.copy == copy and not (last.may_widen or last.has_lapsed):
            progress.access = replace(last, repeat_after=last.repeat_after - 1)
            return
        progress.access = await self._context.readiness.check(copy, partial(content.pull, kept_copy))
        # A keeper that only follows pods was refused the image, whatever older facts say.
        is_public = isinstance(progress.access, Servable) and progress.access.is_public
        if is_public and not isinstance(progress.upstream_state, Followed):
            self._kept_copies.note_public(content.goal.id)

    # Downloading

    async def _download(self, content: KeptContent, progress: GoalProgress, via: Via) -> None:
        upstream_state = progress.upstream_state
        if progress.state == "ready":
            progress.state = "waiting"
        # Plan once without a slot, so that a host which does not respond delays no other goal.
        await self._parts(content, upstream_state, via)
        async with self._download_slot():
            # The parts must be known in advance, because they must fit and must not evict each other.
            parts = await self._parts(content, upstream_state, via)
            job = await content.job(upstream_state.version, via)
            replaced = await self._to_replace(content, upstream_state, parts)
            with self._kept_copies.downloading(content.goal.id, parts, instead_of=replaced):
                progress.state = "fetching"
                progress.job = job
                await self._context.puller.pull(job)
                job.check()
                if not job.has_all_names:
                    raise NotCached("the hub's responses did not stay in the cache; free space, or select fewer files")
                kept_copy = self._kept_copy_of(content, upstream_state, job)
                await self._check_successor(content, kept_copy, upstream_state)
                self._kept_copies.put(content.goal.id, kept_copy)
                progress.access = None

    async def _copy_deleted(self, content: KeptContent, progress: GoalProgress, error: ContentUnknown) -> bool:
        """Copy a version from other nodes if its download has shown it to be deleted. Return whether that worked.

        Raises NotCached if there is no room, which the operator can mend, unlike the 404.
        """
        before = progress.upstream_state
        deleted = await content.deleted_by(progress, error) if isinstance(before, Resolved) else None
        # Other keepers may have an older version, about which the 404 says nothing.
        if deleted is None or before.version is None or deleted.version.version != before.version.version:
            return False
        progress.upstream_state = deleted
        try:
            await self._download(content, progress, Via.COPY)
        except NotCached:
            raise
        except PeerdError:
            progress.upstream_state = before
            return False
        return True

    async def _check_successor(self, content: KeptContent, new: KeptCopy, upstream_state: UpstreamState) -> None:
        """Before `new` replaces a complete version for clients, simulate pulls of it, which collects their facts.

        If some of the pulls fail while upstream is down, raise UpstreamUnavailable, so that the old version stays kept.
        If upstream responds, `new` is kept anyway. Otherwise the node might never move to the new version. A node
        without a credential keeps the old version until some client may read the new one.
        """
        if not (isinstance(upstream_state, Resolved | Followed) and await content.replaces(new, upstream_state)):
            return
        copy = await content.as_copy(new, upstream_state)
        access = await self._context.readiness.check(copy, partial(content.pull, new))
        if isinstance(upstream_state, Followed):
            if isinstance(access, Unservable):
                raise ContentError(f"the version that pods have pulled is closed: {access.reason}")
        elif (isinstance(access, Unservable) or access.may_widen) and await content.is_at_upstream() is None:
            raise UpstreamUnavailable("upstream has stopped answering before the new version was ready for all clients")

    async def _parts(self, content: KeptContent, upstream_state: UpstreamState, via: Via) -> dict[str, int]:
        plan = await content.job(upstream_state.version, via)
        await self._context.puller.plan(plan)
        plan.check()
        return plan.parts

    @asynccontextmanager
    async def _download_slot(self) -> AsyncIterator[None]:
        """Wait for a download slot, and hold it until this block ends or TURN_SECONDS have passed."""
        await self._slots.acquire()
        turn = asyncio.create_task(asyncio.sleep(TURN_SECONDS), name="turn of a kept goal")
        turn.add_done_callback(lambda _download_slot: self._slots.release())
        try:
            yield
        finally:
            turn.cancel()

    async def _to_replace(
        self, content: KeptContent, upstream_state: UpstreamState, parts: Mapping[str, int]
    ) -> set[str]:
        """Return the IDs of the kept copies to give up so that a new version fits.

        The result is empty if the new version fits anyway, or would not fit even then. It is also empty unless upstream
        confirms that it has all of the new version.
        """
        old = self._list.predecessors(content.goal)
        helps = self._kept_copies.shortage(parts) is not None and self._kept_copies.shortage(parts, without=old) is None
        return old if helps and isinstance(upstream_state, Resolved) and await content.is_at_upstream() else set()

    def _kept_copy_of(self, content: KeptContent, upstream_state: UpstreamState, job: PullJob) -> KeptCopy:
        old, got = content.kept_copy, SeenVersion(job.versions[0], _seen_at(upstream_state))
        return KeptCopy(
            got.version,
            got.seen_at,
            job.parts,
            is_private=bool(job.private_commits),
            is_deleted=isinstance(upstream_state, Deleted),
            subject=content.goal.subject,
            names=stored_names(job.names | content.own_names(got)),
            was_named=_was_named(upstream_state),
            is_public=old is not None and old.version == got.version and old.is_public,
        )


_DOWNLOADS = {SyncStep.DOWNLOAD: Via.ANY, SyncStep.COPY_FROM_PEERS: Via.COPY}


def _is_about(upstream_state: UpstreamState, kept_copy: KeptCopy | None) -> bool:
    """Return whether there is a kept copy, and it has the version to keep according to `upstream_state`."""
    return kept_copy is not None and (
        upstream_state.version is None or upstream_state.version.version == kept_copy.version
    )


def _seen_at(upstream_state: UpstreamState) -> float:
    return upstream_state.version.seen_at if upstream_state.version else 0.0


def _was_named(upstream_state: UpstreamState) -> bool:
    return upstream_state.version is not None and upstream_state.version.was_named
