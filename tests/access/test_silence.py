"""When a registry counts as silent, and how often a pull waits for that, with real retries and `--mirror-timeout`."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from unittest.mock import AsyncMock, MagicMock

import pytest

from app.access.checks.content_access import ContentAccess
from app.access.outages import (
    IMAGE_SECONDS_MAX,
    SILENT_IMAGE_SECONDS,
    Fallback,
    NoUsableResponse,
    OutageDetector,
    PullStep,
)
from app.concurrency.single_flight import SingleFlight
from app.concurrency.tasks import Tasks
from app.content.digest import Digest
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.requester import Requester
from app.errors import PeerdError, Unobtainable, UpstreamDown, UpstreamUnavailable
from app.routes.responses.mirror_timeout import MirrorTimeout
from app.upstream.lookup_progress import Probed, note_waiting_peer
from app.upstream.messages import Hop, UpstreamResponse
from app.upstream.policy.url import UpstreamUrl
from app.upstream.retry import RetryPolicy
from tests.support.virtual_time import in_virtual_time

IMAGE = ManifestInRegistry("reg.test", "team/app", "v1", requester=Requester.NODE)
BLOB = BlobInRegistry("reg.test", "team/app", Digest.of(b"layer"), requester=Requester.NODE)
HOP = Hop(UpstreamUrl.parse("https://reg.test/v2/team/app/manifests/v1", Requester.NODE))
TAG, LAYER = PullStep("pull", is_first=True), PullStep("pull", has_digest=True)
HANGS = 30.0

Response = tuple[float, int]
"""After how many seconds it arrives, and its status."""


@dataclass
class Registry:
    """Each lookup waits `peer_seconds` for a peer, and then makes one request for each of the `responses`."""

    responses: Sequence[Response]
    peer_seconds: int = 0
    probed: Probed = Probed.UP
    is_kept: bool = True
    tasks: Tasks = field(default_factory=Tasks)

    def __post_init__(self) -> None:
        self._clock = asyncio.get_running_loop().time
        self._outages = OutageDetector(self._probe, tasks=self.tasks, ttl_seconds=30, clock=self._clock)
        self._lookups = SingleFlight[object, str]()

    async def _probe(self, _location: object, seconds: float) -> Probed:
        await asyncio.sleep(0.1 if self.probed is Probed.UP else seconds)
        return self.probed

    async def _look_up(self) -> str:
        async def send(response: Response, _hop: Hop) -> UpstreamResponse:
            await asyncio.sleep(response[0])
            if response[0] >= HANGS:
                raise UpstreamDown("no response")
            return UpstreamResponse(response[1], {"Retry-After": "1"})

        for _ in range(self.peer_seconds):
            await asyncio.sleep(1)
            note_waiting_peer()
        budget = RetryPolicy(clock=self._clock).begin()
        try:
            statuses = [(await budget.send(HOP, partial(send, one))).status for one in self.responses]
        except UpstreamUnavailable as error:
            raise NoUsableResponse(error, is_outage=False) from None
        if 500 in statuses:
            raise NoUsableResponse(UpstreamDown("500"), is_outage=True)
        return "new"

    async def get(self, step: PullStep = TAG, *, lookup: object = None) -> tuple[str, float]:
        """What containerd gets, and after how many seconds. Equal values of `lookup` share one."""

        async def serve(_reason: PeerdError) -> str:
            return "old"

        async def fallback() -> Fallback[str]:
            return Fallback(serve, SILENT_IMAGE_SECONDS, is_reusable=False, is_kept=self.is_kept)

        request, began = object(), self._clock()
        ask = partial(self._lookups.ask, lookup or request, self._look_up)
        async with MirrorTimeout(5).limit(partial(self._outages.activity, step.pull)):
            result = await self._outages.result_or_fallback(request, IMAGE, ask, fallback, step)
        return result, round(self._clock() - began, 3)


def login(seconds: float) -> list[Response]:
    """The challenge, the token, the tag's digest and the manifest."""
    return [(seconds, 401), (seconds, 200), (seconds, 200), (seconds, 200)]


@pytest.mark.parametrize(
    ("behaviour", "expected"),
    [
        pytest.param({"responses": login(1.2)}, ("new", 4.8), id="busy"),
        pytest.param({"responses": login(3.9)}, ("new", 15.6), id="very busy"),
        pytest.param({"responses": login(1.2), "peer_seconds": 5}, ("new", 9.8), id="busy, also for a peer"),
        pytest.param({"responses": login(3) * 3}, ("old", IMAGE_SECONDS_MAX), id="slower than containerd waits"),
        pytest.param({"responses": login(HANGS), "probed": Probed.SILENT}, ("old", 4), id="hangs"),
        pytest.param(
            {"responses": login(HANGS), "probed": Probed.SILENT, "peer_seconds": 5}, ("old", 4), id="hangs for a peer"
        ),
        pytest.param({"responses": [(1.5, 401), (HANGS, 200)]}, ("old", 5.5), id="token server hangs"),
        pytest.param({"responses": [(0.5, 401), (0, 503)]}, ("old", 4.5), id="a 503 is no progress"),
        pytest.param({"responses": [(0, 429)]}, ("old", 4), id="a 429 is no progress"),
    ],
)
@pytest.mark.parametrize("is_kept", [True, False])
@in_virtual_time
async def test_silence_counts_from_the_last_response(behaviour: dict, expected: tuple, is_kept: bool) -> None:
    registry = Registry(**behaviour, is_kept=is_kept)
    async with registry.tasks:
        assert await registry.get() == expected


@in_virtual_time
async def test_request_that_joins_a_lookup_hears_its_responses() -> None:
    registry = Registry(login(2))
    assert await asyncio.gather(*(registry.get(lookup="tag") for _ in range(2))) == [("new", 8)] * 2


@in_virtual_time
async def test_responses_to_another_pull_do_not_prolong_the_wait() -> None:
    registry = Registry([(HANGS, 200)])
    async with registry.tasks:
        waiting = asyncio.create_task(registry.get())
        await asyncio.sleep(1)
        registry.responses = login(2)
        assert await registry.get(PullStep("other", is_first=True)) == ("new", 8)
        assert await waiting == ("old", 4)


@pytest.mark.parametrize(
    ("token", "first"),
    [
        pytest.param((HANGS, 200), 4, id="hangs"),
        pytest.param((0, 503), 4, id="503"),
        pytest.param((0, 429), 4, id="429"),
        pytest.param((2, 500), 2, id="late 500"),
    ],
)
@in_virtual_time
async def test_pull_waits_only_once_for_its_token_server(token: Response, first: float) -> None:
    """A tag or a URL that is not kept waits again, because its fallback may be stale."""
    registry = Registry([(0, 401), token], is_kept=False)
    steps = TAG, LAYER, LAYER, PullStep("other", has_digest=True), PullStep("pull"), TAG
    async with registry.tasks:
        got = [await registry.get(step) for step in steps]
    assert got == [("old", seconds) for seconds in (first, 0.5, 0.5, first, first, first)]


@in_virtual_time
async def test_layer_that_peers_know_as_public_does_not_end_the_outage() -> None:
    registry = Registry([(HANGS, 200)], probed=Probed.DOWN, is_kept=False)
    async with registry.tasks:
        assert await registry.get(LAYER) == ("old", 3)
        hanging, registry.responses = registry.responses, []
        assert await registry.get(LAYER) == ("new", 0)
        registry.responses = hanging
        assert await registry.get(LAYER) == ("old", 0.55)


@pytest.mark.parametrize(
    ("location", "peer_seconds", "waited"),
    [
        pytest.param(BLOB, 4, 9, id="a live peer checks a blob"),
        pytest.param(BLOB, 0, 5, id="no peer responds"),
        pytest.param(IMAGE, 4, 5, id="a manifest is not worth it"),
    ],
)
@in_virtual_time
async def test_mirror_timeout_counts_from_the_last_reply_of_a_peer(
    location: BlobInRegistry | ManifestInRegistry, peer_seconds: int, waited: int
) -> None:
    """The registry then hangs, and there is no fallback."""
    registry, clock = Registry(login(HANGS), peer_seconds), asyncio.get_running_loop().time
    authorizer = MagicMock(outages=registry._outages, pull_of=lambda _location: LAYER.pull)
    access = ContentAccess(authorizer, *(MagicMock() for _ in range(5)))
    began = clock()
    async with registry.tasks:
        with pytest.raises(Unobtainable, match="--mirror-timeout"):
            async with MirrorTimeout(5).limit(partial(access.activity, location)):
                await access.outages.result_or_fallback(
                    object(), location, registry._look_up, AsyncMock(return_value=None), LAYER
                )
    assert clock() - began == pytest.approx(waited, abs=0.51)
