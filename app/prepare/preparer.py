"""Runs one task for each image that this node should prepare, and records the progress of each image."""

import asyncio
import logging
import random
from dataclasses import dataclass, replace
from itertools import count

from app.concurrency.backoff import backoff_seconds
from app.concurrency.tasks import Tasks
from app.concurrency.timeouts import sleep_until_set
from app.content.reference import ImageReference
from app.errors import PeerdError
from app.peer_rpc.advertisements import Advertisements
from app.peer_rpc.documents import GoalState
from app.prepare.formats import HAS_GOALS
from app.prepare.layers import Unsuitable
from app.prepare.next_versions import NextVersions
from app.prepare.unpacking import Unpacker, UnpackTarget

log = logging.getLogger(__name__)

POLL_SECONDS = 1.0
"""How often `Preparer` checks which images are wanted, and whether they are still unpacked. That needs no I/O."""

RETRY_SECONDS = 0.25
"""The pause before an image is unpacked again after a failure. It doubles with each further failure.

The first pause is short, because the first attempt often fails only because gossip does not yet show which node has the
image.
"""

_LATE = "containerd had to pull it before it was prepared"


@dataclass(frozen=True, slots=True)
class Prepared:
    """This node's progress in unpacking an image ahead of a pull.

    `why` is a message for the operator, such as the reason why the image is not ready.
    """

    image: ImageReference
    state: GoalState = "waiting"
    why: str | None = None


class Preparer:
    """Unpacks the images that `versions.wanted()` returns, before containerd pulls them.

    While there are such images, the node advertises HAS_GOALS, so that other nodes ask it for its progress. `rng` adds
    jitter to the retries.
    """

    def __init__(
        self,
        versions: NextVersions,
        unpacker: Unpacker,
        advertisements: Advertisements,
        *,
        pause_seconds_max: float,
        rng: random.Random,
    ) -> None:
        self._versions = versions
        self._unpacker = unpacker
        self._advertisements = advertisements
        self._pause_seconds_max = pause_seconds_max
        self._rng = rng
        self._prepared: dict[ImageReference, Prepared] = {}
        self._woken = asyncio.Event()

    def current(self) -> list[Prepared]:
        """Return the progress of all images that this node should prepare.

        An image that has just lost its snapshots is reported as waiting.
        """
        return [replace(one, state="waiting") if self._is_lost(one) else one for one in self._prepared.values()]

    def size_of(self, image: ImageReference) -> int | None:
        """Return the total size of an image's layer blobs, or None until an attempt to unpack it has read its manifest.

        So the size is None on a node that has pulled the image without preparing it.
        """
        return self._unpacker.size_of(_unpack_target(image))

    def wake(self) -> None:
        """Make `run` look at the wanted images now, without waiting for the end of its pause."""
        self._woken.set()

    async def run(self) -> None:
        """Start a task for each wanted image, and stop the task when the image is no longer wanted, until cancelled."""
        running: dict[ImageReference, asyncio.Task[None]] = {}
        async with Tasks() as tasks:
            while True:
                self._woken.clear()
                self._versions.reconcile()
                wanted = self._versions.wanted()
                for image in self._prepared.keys() - wanted:
                    await self._give_up(image, running.pop(image, None))
                for image in wanted:
                    if image not in running:
                        self._prepared[image] = Prepared(image)
                        running[image] = tasks.create_task(self._stay_prepared(image), name="prepare an image")
                self._advertisements.publish("prepared", [HAS_GOALS] if wanted else [])
                await sleep_until_set(self._woken, POLL_SECONDS)

    async def _give_up(self, image: ImageReference, task: asyncio.Task[None] | None) -> None:
        if task is not None:
            task.cancel()
            await asyncio.wait([task])
        self._unpacker.release(_unpack_target(image))
        del self._prepared[image]

    async def _stay_prepared(self, image: ImageReference) -> None:
        """Unpack an image, and do so again whenever its snapshots are lost.

        This runs until it is cancelled, or until the image turns out to be impossible to unpack on this node.
        """
        try:
            while True:
                await self._unpack_with_retries(image)
                is_late = self._versions.is_pulled_after_notice(image)
                self._report(Prepared(image, "ready", _LATE if is_late else None))
                await asyncio.sleep(POLL_SECONDS)
                while self._holds(image):  # noqa: ASYNC110 -- snapshots and images are lost in many ways
                    await asyncio.sleep(POLL_SECONDS)
        except Unsuitable as error:
            self._report(Prepared(image, "skipped", f"not unpacked: {error}"))

    async def _unpack_with_retries(self, image: ImageReference) -> None:
        for failures in count():
            if self._holds(image):
                return
            self._prepared[image] = replace(self._prepared[image], state="unpacking")
            try:
                await self._unpacker.unpack(_unpack_target(image), image)
            except Unsuitable:
                raise
            except Exception as error:
                if not isinstance(error, PeerdError | OSError):
                    log.exception("%s (prepared) failed", image)
                self._report(Prepared(image, "failed", str(error) or type(error).__name__))
                pause = backoff_seconds(failures, first=RETRY_SECONDS, longest=self._pause_seconds_max)
                await asyncio.sleep(pause * self._rng.uniform(0.9, 1.1))
            else:
                return

    def _holds(self, image: ImageReference) -> bool:
        return self._unpacker.holds(_unpack_target(image), image)

    def _is_lost(self, prepared: Prepared) -> bool:
        return prepared.state == "ready" and not self._holds(prepared.image)

    def _report(self, new: Prepared) -> None:
        """Record and log the new state of an image.

        Even failures are logged at INFO, because the web page shows warnings to all clients, and the image may be
        private.
        """
        if new.why is None or new.why != self._prepared[new.image].why:
            log.info("%s (prepared): %s%s", new.image, new.state, f": {new.why}" if new.why else "")
        self._prepared[new.image] = new


def _unpack_target(image: ImageReference) -> UnpackTarget:
    return UnpackTarget(str(image), is_kept=False)
