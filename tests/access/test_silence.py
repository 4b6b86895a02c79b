"""How long, and how often, a pull waits for a silent registry, with real retries and `--mirror-timeout`."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from unittest.mock import AsyncMock, MagicMock

import pytest

from app.access.checks.content_access import ContentAccess
from app.access.outages import BLOB_SECONDS, MANIFEST_SECONDS, Fallback, NoUsableResponse, OutageDetector, Waiter
from app.concurrency.tasks import Tasks
from app.content.digest import Digest
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.requester import Requester
from app.errors import PeerdError, Unobtainable, UpstreamDown, UpstreamUnavailable
from app.routes.responses.mirror_timeout import MirrorTimeout
from app.upstream.hosts import Hosts, Probed
from app.upstream.messages import Hop, UpstreamResponse
from app.upstream.policy.url import UpstreamUrl
from app.upstream.retry import RetryPolicy
from tests.support.virtual_time import in_virtual_time

IMAGE = ManifestInRegistry("reg.test", "team/app", "v1", requester=Requester.NODE)
BLOB = BlobInRegistry("reg.test", "team/app", Digest.of(b"layer"), requester=Requester.NODE)
HOP = Hop(UpstreamUrl.parse("https://reg.test/v2/team/app/manifests/v1", Requester.NODE))
TAG, LAYER = Waiter("client"), Waiter("client", has_digest=True)
HANGS = 30.0

Response = tuple[float, int]
"""After how many seconds it arrives, and its status."""


@dataclass
class Registry:
    """Each lookup waits `peer_seconds` for a peer, and then makes one request for each of the `responses`."""

    responses: Sequence[Response]
    peer_seconds: int = 0
    probed: Probed = Probed.UP
    tasks: Tasks = field(default_factory=Tasks)

    def __post_init__(self) -> None:
        self._clock = asyncio.get_running_loop().time
        self._hosts = Hosts(self._clock)
        self._outages = OutageDetector(self._hosts, self._probe, tasks=self.tasks, ttl_seconds=30)
        self.replies_of_peer = 0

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
            self.replies_of_peer += 1
        budget = RetryPolicy(clock=self._clock).begin()
        try:
            statuses = [(await budget.send(HOP, partial(send, one))).status for one in self.responses]
        except UpstreamUnavailable as error:
            raise NoUsableResponse(error, is_outage=False) from None
        if 500 in statuses:
            raise NoUsableResponse(UpstreamDown("500"), is_outage=True)
        if statuses:
            self._hosts.note_response(IMAGE.host)
        return "new"

    async def get(self, waiter: Waiter = TAG) -> tuple[str, float]:
        """What containerd gets, and after how many seconds."""

        async def serve(_reason: PeerdError) -> str:
            return "old"

        async def fallback() -> Fallback[str]:
            return Fallback(serve, BLOB_SECONDS if waiter.has_digest else MANIFEST_SECONDS, is_reusable=False)

        began = self._clock()
        async with MirrorTimeout(5).limit(partial(self._outages.activity, waiter.client)):
            result = await self._outages.result_or_fallback(waiter, IMAGE, self._look_up, fallback)
        return result, round(self._clock() - began, 3)


def login(seconds: float) -> list[Response]:
    """The challenge, the token, the tag's digest and the manifest."""
    return [(seconds, 401), (seconds, 200), (seconds, 200), (seconds, 200)]


@pytest.mark.parametrize(
    ("behaviour", "expected"),
    [
        pytest.param({"responses": [(6, 200)], "probed": Probed.SILENT}, ("new", 6), id="takes six seconds"),
        pytest.param({"responses": login(3.9)}, ("new", 15.6), id="very busy"),
        pytest.param({"responses": login(1.2), "peer_seconds": 5}, ("new", 9.8), id="busy, also for a peer"),
        pytest.param({"responses": login(3) * 3}, ("old", MANIFEST_SECONDS), id="slower than containerd waits"),
        pytest.param({"responses": login(HANGS), "probed": Probed.SILENT}, ("old", MANIFEST_SECONDS), id="hangs"),
        pytest.param({"responses": [(1.5, 401), (HANGS, 200)]}, ("old", MANIFEST_SECONDS), id="token server hangs"),
        pytest.param({"responses": login(HANGS), "probed": Probed.DOWN}, ("old", 3), id="drops packets"),
    ],
)
@in_virtual_time
async def test_wait_for_a_tag(behaviour: dict, expected: tuple) -> None:
    registry = Registry(**behaviour)
    async with registry.tasks:
        assert await registry.get() == expected


@pytest.mark.parametrize("token", [(HANGS, 200), (0, 503), (0, 429), (3, 500)], ids=["hangs", "503", "429", "late 500"])
@in_virtual_time
async def test_client_waits_only_once_for_its_token_server(token: Response) -> None:
    registry = Registry([(0, 401), token])
    async with registry.tasks:
        assert (await registry.get())[0] == "old"
        assert [await registry.get(waiter) for waiter in (LAYER, LAYER, TAG)] == [
            ("old", 0.5),
            ("old", 0.5),
            ("old", 2),
        ]


@in_virtual_time
async def test_layer_that_peers_know_as_public_does_not_end_the_outage() -> None:
    registry = Registry([(HANGS, 200)], probed=Probed.DOWN)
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
    authorizer = MagicMock(outages=registry._outages, client_of=lambda _location: LAYER.client)
    authorizer.facts.peers.activity = lambda _layer: registry.replies_of_peer
    access = ContentAccess(authorizer, *(MagicMock() for _ in range(5)))
    began = clock()
    async with registry.tasks:
        with pytest.raises(Unobtainable, match="--mirror-timeout"):
            async with MirrorTimeout(5).limit(partial(access.activity, location)):
                await access.outages.result_or_fallback(
                    LAYER, location, registry._look_up, AsyncMock(return_value=None)
                )
    assert clock() - began == pytest.approx(waited, abs=0.51)
