"""Plays a scenario with whole nodes, and measures it. Import it after `replace_clocks`."""

import asyncio
import random
import time
from pathlib import Path

from app import assembly
from app.concurrency.single_flight import mark_retrieved
from tests.search.histories.copies import temporary_folder
from tests.search.histories.machine import Machine
from tests.search.histories.surroundings import Gossip, replaced_surroundings, serve, spread
from tests.search.histories.transfers.links import Link, with_links
from tests.search.histories.transfers.scenario import (
    CHUNK_BYTES,
    COMES_BACK,
    FALLS_BACK,
    FAST,
    KILLED,
    LAZY,
    Measured,
    Scenario,
)
from tests.search.histories.transfers.turns import LoopWithThreads
from tests.search.histories.upstream import REFUSES, Reply, Upstream, login
from tests.search.histories.versions import FILE, HOST, Version, is_image, large_version_of, reference_of
from tests.search.histories.world import logged_defects
from tests.support.client import REPETITIONS_MAX

START_SECONDS = 12.0
"""Until all nodes know each other, and none counts as new."""

GOSSIP_SECONDS, PULL_SECONDS_MAX, AFTERMATH_SECONDS = 2.0, 300.0, 5.0
CACHE_KIB = 64 << 10


class Crowd:
    """The world of the machines in a scenario."""

    has_provider = False

    def __init__(self, scenario: Scenario, folder: Path) -> None:
        self._scenario = scenario
        self.upstream = Upstream(401, has_tokens=False, is_model_held=bool, is_file_kept=bool)
        self.upstream_link = Link(FAST)
        self.gossips: list[Gossip] = []
        self._declined = 0
        names = sorted({*scenario.pulling, *scenario.holding, *scenario.idle})
        self.links = {name: Link(FAST) for name in names}
        self.machines = {
            name: Machine(self, name, folder / name, has_credential=False, pool="x", architecture="amd64")
            for name in names
        }
        for tag in {scenario.tag, *scenario.other_tags.values()}:
            self.upstream.add(large_version_of(tag, scenario.size))

    async def play(self) -> Measured:
        gossip = asyncio.create_task(spread(self.gossips))
        try:
            for machine in self.machines.values():
                machine.options = {"chunk_size": f"{CHUNK_BYTES}B"} | dict(self._scenario.options)
                await machine.start(CACHE_KIB)
            await asyncio.sleep(START_SECONDS)
            for name in self._scenario.holding:
                await self._pull(name)
                await asyncio.sleep(GOSSIP_SECONDS)
            return await self._measure()
        finally:
            gossip.cancel()
            for machine in self.machines.values():
                await machine.stop(is_killed=True)

    async def _measure(self) -> Measured:
        scenario, upstream = self._scenario, self.upstream
        self.upstream_link = Link(scenario.upstream_rate)
        self.links = {name: Link(scenario.rates.get(name, FAST)) for name in self.links}
        for name in scenario.starved:
            self.machines[name].starved_since = time.monotonic()
        upstream.outage = REFUSES if scenario.is_upstream_down else None
        began, answers_before = time.monotonic(), len(upstream.answers)
        pulls = {name: asyncio.create_task(self._pull(name)) for name in scenario.pulling}
        for name in pulls.keys() & scenario.failing:
            pulls[name].add_done_callback(mark_retrieved)
        if scenario.fails_after:
            await asyncio.sleep(scenario.fails_after)
            assert not any(one.done() for one in pulls.values()), "a pull has ended before the failure"
        for name, how in scenario.failing.items():
            await self._fail(name, how)
        await asyncio.gather(*(pulls[name] for name in pulls if name not in scenario.failing))
        seconds = time.monotonic() - began
        await asyncio.sleep(AFTERMATH_SECONDS)  # Needless downloads may still be running.
        answers, version = upstream.answers[answers_before:], upstream.tags[scenario.tag]
        return Measured(
            seconds,
            copies=self.upstream_link.sent / scenario.size,
            peer_copies=sum(one.sent for one in self.links.values()) / scenario.size,
            name_requests=sum(_is_for_name(one.path, is_check=one.is_check) for one in answers),
            manifest_downloads=sum(one.is_download and one.reference in version.media_types for one in answers),
            declined=self._declined,
        )

    async def _fail(self, name: str, how: str) -> None:
        if how == KILLED:
            await self.machines[name].stop(is_killed=True)
        else:
            self.links[name].is_silent = True

    async def _pull(self, name: str) -> None:
        version = self.upstream.tags[self._scenario.other_tags.get(name, self._scenario.tag)]
        async with asyncio.timeout(PULL_SECONDS_MAX):
            await (self._pull_image if is_image(version.tag) else self._download)(self.machines[name], version)

    async def _pull_image(self, machine: Machine, image: Version) -> None:
        """As containerd does: the tag, the manifest, and then all blobs at once."""
        headers = {"User-Agent": "containerd/2"}
        if image.repository in self.upstream.private:
            headers["Authorization"] = login("alice")

        async def get(digest: str) -> None:
            target = f"{image.path(digest)}?ns={HOST}"
            if behaviour in (FALLS_BACK, COMES_BACK):
                first = {"Host": "localhost", "Cache-Control": "max-stale=0", **headers}
                reply = await serve(machine.process, "--http-addr", "GET", target, first)
                self._declined += reply.status == 404
                if reply.body == image.parts[digest] or (reply.status, behaviour) == (404, FALLS_BACK):
                    return
            await _request(machine, "GET", target, headers, image.parts[digest])

        behaviour = self._scenario.containerd
        blobs = [one for one in image.parts if one != image.id][: 1 if behaviour == LAZY else None]  # Layers follow.
        tag = f"/v2/{image.tag.replace(':', '/manifests/')}?ns={HOST}"
        with machine.containerd.pulling():
            await _request(machine, "HEAD", tag, headers, b"")
            await get(image.id)
            if behaviour is not None:  # Meanwhile, the node reads ahead, or notices that it is starved.
                await asyncio.sleep(0.5)
            await asyncio.gather(*(get(digest) for digest in blobs))
        machine.containerd.store(image)

    async def _download(self, machine: Machine, version: Version) -> None:
        """The file, or all files of the model at the commit that the first response names."""
        revision = "main"
        for path, data in version.files.items():
            in_model = f"/hf/{version.repository}/resolve/{revision}/{path}"
            target = f"/blobs/{reference_of(FILE)}" if version.tag == FILE else in_model
            revision = (await _request(machine, "GET", target, {}, data)).headers.get("X-Repo-Commit")


async def _request(machine: Machine, method: str, target: str, headers: dict[str, str], expected: bytes) -> Reply:
    """Like containerd, repeat a request after a 408."""
    for _ in range(1 + REPETITIONS_MAX):
        reply = await serve(machine.process, "--http-addr", method, target, {"Host": "localhost", **headers})
        if reply.status != 408:
            break
    assert reply.status == 200, f"{machine.name} has responded to {target} with {reply.status}: {reply.body[:300]}"
    assert method == "HEAD" or reply.body == expected, f"{machine.name} has sent wrong bytes for {target}"
    return reply


def _is_for_name(path: str, *, is_check: bool) -> bool:
    is_tag = "/manifests/" in path and "sha256:" not in path
    return is_tag or "/main" in path or (path == "/data" and is_check)


def measured(scenario: Scenario, seed: int) -> Measured:
    """Raises AssertionError if a client fails, or a node logs an exception."""
    random.seed(seed)
    assembly._RANDOM.seed(seed)

    async def play() -> Measured:
        return await Crowd(scenario, Path(folder)).play()

    with (
        temporary_folder() as folder,
        replaced_surroundings(),
        with_links(),
        logged_defects() as defects,
        asyncio.Runner(loop_factory=LoopWithThreads) as runner,
    ):
        result = runner.run(play())
    assert not defects, defects[0]
    return result
