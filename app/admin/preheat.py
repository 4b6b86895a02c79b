"""Preheats nodes: downloads images, models and files to many nodes, normally with one download from upstream.

First, one node downloads the content from upstream. If it cannot get everything, the next node tries. Then all other
nodes start at the same time. Each waits briefly for a node to advertise the content in gossip, and downloads it from
other nodes, or from upstream if that fails. They skip the references that the first nodes could not download, so that a
thousand nodes do not repeat a request that the registry denies.

The client's token for a model hub stays on the node that starts the preheat. The other nodes copy a private or gated
model from nodes that have it.
"""

import asyncio
import random
import secrets
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import zip_longest

from app.admin.jobs import JobList
from app.concurrency.tasks import Tasks
from app.content.reference import ALL_FILES, FileSelection, parse_reference
from app.errors import SourceError
from app.peer_rpc.calls import PROGRESS, PULL
from app.peer_rpc.documents import JobId, PullInstruction, PullProgress
from app.peer_rpc.nodes import OtherNodes
from app.puller import Puller, PullJob

FIRST_MAX = 3
"""The maximum number of nodes that try, one after the other, to download the content from upstream.

Without this limit, every node would repeat a request that upstream denies.
"""

POLL_SECONDS = 0.5
"""Time between two requests for a node's progress."""

REQUESTS_PER_SECOND = 100
"""How many progress requests per second a preheat may send on average, so that polling does not overload this node.

If a preheat has many nodes, each node is polled less often than every POLL_SECONDS.
"""

UNANSWERED_MAX = 10
"""A node counts as failed after this many progress requests in a row have failed."""


@dataclass(slots=True)
class NodePreheat:
    """The progress of one node in a preheat. `job` is None unless the node is the local node."""

    name: str
    progress: PullProgress = field(default_factory=PullProgress)
    job: PullJob | None = None

    @property
    def now(self) -> PullProgress:
        """The current progress of the local node's job, or the progress that another node has last reported."""
        return self.job.progress if self.job is not None and not self.progress.ended else self.progress

    def fail(self, reason: str) -> None:
        """Mark the node as failed, and add `reason` to any error that it has reported."""
        error = f"{self.now.error}; {reason}" if self.now.error else reason
        self.progress = replace(self.now, state="failed", error=error)


@dataclass(slots=True)
class Preheat:
    """A preheat of several nodes. Times are in seconds since the epoch."""

    id: str
    references: tuple[str, ...]
    nodes: Sequence[NodePreheat]
    started_at: float
    finished_at: float | None = None

    @property
    def ended(self) -> bool:
        """Whether all nodes have finished or failed."""
        return self.finished_at is not None

    @property
    def shown(self) -> list[str]:
        """The references as they may be displayed, without the secrets in URLs."""
        return [str(parse_reference(reference)) for reference in self.references]


class Preheats:
    """Coordinates the preheats that clients start on this node, and runs the downloads that other nodes ask for."""

    def __init__(
        self, me: str, zone: str, puller: Puller, others: OtherNodes, *, tasks: Tasks, rng: random.Random
    ) -> None:
        self._me = me
        self._zone = zone
        self._puller = puller
        self._others = others
        self._tasks = tasks
        self._rng = rng
        self._preheats: JobList[Preheat] = JobList(time.time)
        self._instructions: JobList[PullJob] = JobList(time.time)

    # Requests of clients

    def start(
        self,
        references: Sequence[str],
        count: int | None,
        selection: FileSelection = ALL_FILES,
        authorization: str | None = None,
    ) -> Preheat:
        """Start to download `references` to `count` nodes, this one first, or to all nodes if `count` is None.

        `selection` chooses the files of models, and `authorization` is sent to their hub.

        Raises:
            BadRequest: a reference is not a valid image, model or URL.
            TooManyJobs: too many preheats are running.
        """
        for text in references:
            parse_reference(text)
        names = [self._me, *choose(self._zone, self._others.live(), count, self._rng)]
        nodes = [NodePreheat(name) for name in names]
        preheat = Preheat(secrets.token_hex(8), tuple(references), nodes, time.time())
        self._preheats.put(preheat.id, preheat)
        instruction = PullInstruction(preheat.id, preheat.references, selection=selection)
        self._tasks.create_task(self._run(preheat, instruction, authorization), name=f"preheat {preheat.id}")
        return preheat

    def get(self, identity: str) -> Preheat | None:
        """Return the preheat with this id if it is running or has ended recently, and otherwise None."""
        return self._preheats.get(identity)

    async def _run(self, preheat: Preheat, instruction: PullInstruction, authorization: str | None) -> None:
        wanted = range(len(preheat.references))
        available: set[int] = set()
        try:
            for first in preheat.nodes[:FIRST_MAX]:
                await self._execute(first, instruction, authorization=authorization)
                if first.job is not None:
                    instruction = replace(
                        instruction, private_commits=first.job.private_commits, grantees=first.job.principals
                    )
                available |= first.progress.completed
                if available.issuperset(wanted):
                    break
            async with asyncio.TaskGroup() as tasks:
                for node in preheat.nodes:
                    # A node that could not get the content from upstream may get it from another node.
                    if not node.progress.completed.issuperset(available) or not node.progress.ended:
                        tasks.create_task(
                            self._download_from_nodes(node, preheat, instruction, sorted(available)),
                            name=f"preheat {node.name}",
                        )
        finally:
            for node in preheat.nodes:
                if not node.now.ended:
                    node.fail("the node that coordinated the preheat was stopped")
            preheat.finished_at = time.time()

    async def _download_from_nodes(
        self, node: NodePreheat, preheat: Preheat, instruction: PullInstruction, available: Sequence[int]
    ) -> None:
        """Make `node` download from its peers the references that the first nodes have fetched from upstream.

        `available` has the indexes of these references in `preheat.references`. If some references are not in
        `available`, the node first downloads the available references, and is then marked as failed.
        """
        if available:
            references = tuple(preheat.references[position] for position in available)
            poll_seconds = max(POLL_SECONDS, len(preheat.nodes) / REQUESTS_PER_SECOND)
            rest = replace(instruction, id=f"{preheat.id}.rest", references=references, from_members=True)
            await self._execute(node, rest, poll_seconds)
        missing = [text for position, text in enumerate(preheat.shown) if position not in available]
        if missing:
            node.fail(f"skipped, because the first nodes could not download it: {', '.join(missing)}")

    async def _execute(
        self,
        node: NodePreheat,
        instruction: PullInstruction,
        poll_seconds: float = POLL_SECONDS,
        *,
        authorization: str | None = None,
    ) -> None:
        """Have this node or another node execute a download instruction, and wait until it has finished or failed."""
        node.progress = PullProgress()
        if node.name == self._me:
            node.job = PullJob(instruction, authorization)
            await self._puller.pull(node.job)
            node.progress = node.job.progress
            return
        try:
            await self._others.ask(node.name, PULL, instruction)
            await self._watch(node, instruction, poll_seconds)
        except SourceError as error:
            node.fail(str(error))

    async def _watch(self, node: NodePreheat, instruction: PullInstruction, poll_seconds: float) -> None:
        unanswered = 0
        while not node.progress.ended:
            await asyncio.sleep(poll_seconds)
            try:
                node.progress = await self._others.ask(node.name, PROGRESS, JobId(instruction.id))
                unanswered = 0
            except SourceError:
                unanswered += 1
                if unanswered >= UNANSWERED_MAX or node.name not in self._others.live():
                    raise

    # Requests of other nodes

    def accept(self, instruction: PullInstruction) -> PullProgress:
        """Start the download that another node asks for, unless it was started before, and return its progress.

        Raises BadRequest for an invalid reference, and TooManyJobs if too many downloads are running.
        """
        for text in instruction.references:
            parse_reference(text)
        if (job := self._instructions.get(instruction.id)) is None:
            self._instructions.put(instruction.id, job := PullJob(instruction))
            self._tasks.create_task(self._puller.pull(job), name=f"pull {instruction.id}")
        return job.progress

    def progress(self, identity: str) -> PullProgress | None:
        """Return the progress of a download that another node has requested, or None if its ID is unknown here."""
        job = self._instructions.get(identity)
        return None if job is None else job.progress


def choose(zone: str, zones: Mapping[str, str], count: int | None, rng: random.Random) -> list[str]:
    """Choose the other nodes for a preheat that starts in `zone`: `count - 1` nodes, or all if `count` is None.

    `zones` has the zone of each other node. The nodes are taken from the zones round-robin, with `zone` last, so that
    even a preheat of two nodes covers two zones.
    """
    by_zone: dict[str, list[str]] = {}
    for name in rng.sample(list(zones), len(zones)):
        by_zone.setdefault(zones[name], []).append(name)
    by_zone[zone] = by_zone.pop(zone, [])
    chosen = [name for turn in zip_longest(*map(reversed, by_zone.values())) for name in turn if name is not None]
    return chosen if count is None else chosen[: count - 1]
