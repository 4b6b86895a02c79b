"""Careless clients hurt neither the node nor other clients.

Each lap has its share of the visits, and two crowds (`habits`). The crowds stay until a well-behaved pod and containerd
have got their bytes, so a client that has to wait for them fails. `PEERD_CARELESS_PROGRAM` names a release, or the path
of another `peerd`.
"""

import asyncio
import logging
import os
import random
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

from app.access.outages import BACKGROUND_SECONDS
from tests.search.careless.clients import TIMEOUT_SECONDS, Client, File
from tests.search.careless.habits import MIB, SILENT_REGISTRY, Habits
from tests.search.careless.machine import Machine, running_machine
from tests.search.careless.servers import Server
from tests.support.forked import EXECUTABLE
from tests.support.ports import free_port
from tests.support.releases import program_of
from tests.support.seeds import SEED, sized
from tests.support.tables import Figures
from tests.support.waiting import until

log = logging.getLogger(__name__)

pytestmark = [pytest.mark.search, pytest.mark.stress]


@dataclass(frozen=True)
class Plan:
    """The size of a trial. `fills_cache`: whether it has the crowds that move as many bytes as the quota allows."""

    name: str
    huge_files: int
    small_files: int
    laps: int
    quota: int
    fills_cache: bool


FULL_CACHE = Plan(
    "full_cache", sized(100, soak=700), sized(200, soak=4200), sized(4, soak=14), 256 * MIB, fills_cache=True
)
MANY_URLS = Plan("many_urls", 10_000, 90_000, 10, 4096 * MIB, fills_cache=False)
"""The quota has room for an entry for each URL, which takes the most memory."""

MEMORY_MAX = 400 * MIB

VISITORS = 8
SAMPLE_SECONDS = 0.5

Visit = Callable[[random.Random], Awaitable[None]]
Crowd = Callable[[random.Random, AsyncExitStack], Awaitable[None]]


@dataclass
class Trial:
    """One node with its clients, and the most that it has held so far."""

    plan: Plan
    machine: Machine
    habits: Habits
    hub: Server
    memory_bytes: int = 0
    disk_bytes: int = 0

    def sample(self) -> None:
        self.disk_bytes = max(self.disk_bytes, self.machine.disk_bytes())
        self.memory_bytes = max(self.memory_bytes, self.machine.memory_bytes())
        assert self.memory_bytes < MEMORY_MAX, f"the node has {self.memory_bytes // MIB} MiB of memory"
        assert self.disk_bytes <= self.plan.quota, f"the node has {self.disk_bytes / MIB:.1f} MiB on its disk"

    async def watch(self) -> None:
        while True:
            self.sample()
            await asyncio.sleep(SAMPLE_SECONDS)

    async def lap(self, number: int, crowds: list[Crowd]) -> None:
        rng = random.Random(f"{SEED} {number}")
        visits: list[Visit] = [self.habits.huge_file] * (self.plan.huge_files // self.plan.laps)
        visits += [self.habits.small_file] * (self.plan.small_files // self.plan.laps)
        rng.shuffle(visits)
        queue = iter([(visit, rng.random()) for visit in visits])
        async with asyncio.TaskGroup() as group, AsyncExitStack() as staying:
            for _ in range(VISITORS):
                group.create_task(_visit_all(queue))
            for crowd in crowds:
                await crowd(rng, staying)
            await self.behave_well(str(number))

    async def behave_well(self, name: str) -> None:
        pod, server = Client("127.0.2.1", self.habits.pod_port), self.habits.server
        await pod.check(File(server, "file", 100_000, "again"))
        await pod.check(File(server, "file", 5 * MIB + 1, name))
        await pod.check(File(server, "file", 7 * MIB, name), start=3 * MIB + 1)
        await pod.check(File(server, "plain", 3 * MIB, name))
        await asyncio.to_thread(self.machine.pull, name)

    async def wait_until_freed(self) -> None:
        """All clients have left."""
        await until(
            lambda: [server.unfinished for server in (self.habits.server, *self.habits.broken)],
            "the end of the node's requests",
            holds=lambda counts: not any(counts),
            seconds=TIMEOUT_SECONDS,
        )
        # If a model's file list is late, its client continues without it, and the node prefetches it for later ones.
        await until(lambda: not self.hub.unfinished, seconds=BACKGROUND_SECONDS + TIMEOUT_SECONDS)
        await until(
            lambda: [one for one in self.machine.open_files().values() if "/v2/" in one or "/memfd:" in one],
            "no open files of the cache",
            holds=lambda files: not files,
        )


async def _visit_all(queue: Iterator[tuple[Visit, float]]) -> None:
    for visit, seed in queue:
        await visit(random.Random(seed))


def _crowds(plan: Plan, habits: Habits) -> list[list[Crowd]]:
    """The crowds of each lap. Each kind comes once before any comes again."""
    rng = random.Random(SEED)
    kinds: list[Crowd] = [
        habits.hanging_host,
        habits.hanging_registry_and_hub,
        habits.hanging_bodies,
        habits.endless_streams,
        habits.stalled_downloads,
    ]
    if plan.fills_cache:
        kinds += [habits.ranges_of_streams, habits.stalled_cache_hits]
    order = [crowd for _ in range(plan.laps) for crowd in rng.sample(kinds, len(kinds))]
    return [order[2 * lap : 2 * lap + 2] for lap in range(plan.laps)]


@pytest.fixture
async def trial(tmp_path: Path, plan: Plan) -> AsyncIterator[Trial]:
    program = program_of(os.environ.get("PEERD_CARELESS_PROGRAM") or EXECUTABLE)
    async with AsyncExitStack() as stack:
        server, hub, *broken = [await stack.enter_async_context(Server.running()) for _ in range(4)]
        port = free_port()
        options = [
            *("--hub-addr", f"127.0.0.1:{port}", "--hub", f"hf=http://{hub.netloc}"),
            *("--registry", f"{SILENT_REGISTRY}=http://{broken[1].netloc}", "--pod-hosts", SILENT_REGISTRY),
            *(word for one in (server, *broken) for word in ("--pod-hosts", one.netloc)),
        ]
        machine = stack.enter_context(running_machine(tmp_path, program, plan.quota, options))
        yield Trial(plan, machine, Habits(port, machine.node.http_port, server, broken, plan.quota), hub)


@pytest.mark.timeout(sized(600, soak=7200))
@pytest.mark.parametrize("plan", sized([FULL_CACHE], soak=[FULL_CACHE, MANY_URLS]), ids=lambda plan: plan.name)
async def test_careless_clients(plan: Plan, trial: Trial, figures: Figures) -> None:
    machine = trial.machine
    async with asyncio.TaskGroup() as group:
        watching = group.create_task(trial.watch())
        for number, crowds in enumerate(_crowds(plan, trial.habits)):
            await trial.lap(number, crowds)
            log.info(
                "lap %d with %s: %d MiB of memory, %d of disk",
                number,
                [one.__name__ for one in crowds],
                trial.memory_bytes // MIB,
                trial.disk_bytes // MIB,
            )
        await trial.wait_until_freed()
        watching.cancel()
    machine.check_kept()

    machine.node.program.end(signal.SIGKILL)
    held = {"memory": trial.memory_bytes, "disk": trial.disk_bytes, "quota": plan.quota}
    cells = {f"{name}, MiB": count // MIB for name, count in held.items()}
    entries = sum(1 for _ in machine.root.glob("cache/v2/contents/*/*"))
    figures(
        "The most that careless clients made a node hold", {"trial": plan.name, **cells, "entries at the end": entries}
    )

    machine.node.program.start_again(seconds=sized(60, soak=600))
    await trial.behave_well("restarted")
    trial.sample()
    machine.check_kept()
