"""How long a request waits for upstream if it has a fallback."""

import asyncio
import gc
from dataclasses import dataclass, field

import pytest

from app.access.outages import (
    BACKGROUND_MAX,
    MANIFEST_SECONDS,
    PROBE_SECONDS,
    REUSE_SECONDS,
    SILENT_SECONDS,
    Fallback,
    FindFallback,
    NoUsableResponse,
    OutageDetector,
    Waiter,
)
from app.concurrency.tasks import Tasks
from app.content.location import FileAtUrl
from app.content.requester import Requester
from app.errors import PeerdError, UpstreamDenied, UpstreamDown, UpstreamUnavailable
from app.upstream.hosts import Hosts, Probed
from tests.support.virtual_time import in_virtual_time

LOCATION = FileAtUrl("http://upstream.test/file", requester=Requester.NODE)
MIRROR_TIMEOUT = 5


async def _serve_old(_reason: PeerdError) -> str:
    return "old"


@dataclass
class Upstream:
    """Ends each request after `seconds`, with `error` if there is one.

    `drops_packets` and `ignores_probes` say what happens to probes. With `has_credential`, no error proves an outage.
    """

    seconds: float = 0.0
    error: PeerdError | None = None
    drops_packets: bool = False
    ignores_probes: bool = False
    has_credential: bool = False
    peer_delay: float = 0.0
    ended: int = 0
    tasks: Tasks = field(default_factory=Tasks)

    def __post_init__(self) -> None:
        self.clock = asyncio.get_running_loop().time
        self._hosts = Hosts(self.clock)
        self._outages = OutageDetector(
            self._hosts, self._probe, tasks=self.tasks, ttl_seconds=30, peer_delay=lambda: self.peer_delay
        )

    async def _probe(self, _location: object, seconds: float) -> Probed:
        await asyncio.sleep(seconds if self.drops_packets or self.ignores_probes else 0.1)
        return Probed.DOWN if self.drops_packets else Probed.SILENT if self.ignores_probes else Probed.UP

    async def _ask(self) -> str:
        await asyncio.sleep(self.seconds)
        self.ended += 1
        if not isinstance(self.error, UpstreamUnavailable):
            self._hosts.note_response(LOCATION.host)
        if isinstance(self.error, UpstreamUnavailable):
            raise NoUsableResponse(
                self.error, is_outage=isinstance(self.error, UpstreamDown) and not self.has_credential
            )
        if self.error is not None:
            raise self.error
        return "fresh"

    async def get(self, *, needs_outage: bool, request: object = 0, is_reusable: bool = False) -> tuple[str, float]:
        """The result, or the name of the error, and how long it took."""

        async def fallback() -> Fallback[str]:
            return Fallback(_serve_old, needs_outage=needs_outage, is_reusable=is_reusable)

        return await self._timed(Waiter(request, request), fallback)

    async def get_tag(self, client: str = "a") -> tuple[str, float]:
        async def fallback() -> Fallback[str]:
            return Fallback(_serve_old, MANIFEST_SECONDS, needs_outage=True, accepts_silence=True)

        return await self._timed(Waiter(client), fallback)

    async def _timed(self, waiter: Waiter, fallback: FindFallback[str]) -> tuple[str, float]:
        began = self.clock()
        try:
            result = await self._outages.result_or_fallback(waiter, LOCATION, self._ask, fallback)
        except PeerdError as error:
            result = type(error).__name__
        return result, round(self.clock() - began, 3)


BUSY, DOWN, REFUSED = UpstreamUnavailable("429"), UpstreamDown("refused"), UpstreamDenied("401", status=401)


@pytest.mark.parametrize(
    ("behaviour", "in_outage", "after_any_failure"),
    [
        pytest.param({"seconds": 3}, "fresh", "fresh", id="slow"),
        pytest.param({"seconds": 20}, "fresh", "old", id="slower than clients wait"),
        pytest.param({"seconds": 3, "error": REFUSED}, "UpstreamDenied", "UpstreamDenied", id="slow refusal"),
        pytest.param({"error": BUSY}, "UpstreamUnavailable", "old", id="429"),
        pytest.param({"error": DOWN}, "old", "old", id="connection refused"),
        pytest.param({"seconds": 12, "error": DOWN, "drops_packets": True}, "old", "old", id="packets dropped"),
    ],
)
@in_virtual_time
async def test_what_counts_as_an_outage(behaviour: dict, in_outage: str, after_any_failure: str) -> None:
    results = [(await Upstream(**behaviour).get(needs_outage=needs))[0] for needs in (True, False)]
    assert results == [in_outage, after_any_failure]


@in_virtual_time
async def test_dropped_packets_cost_less_than_the_mirror_timeout_and_recovery_is_noticed_at_once() -> None:
    upstream = Upstream(12, DOWN, drops_packets=True)
    (_, tag), (_, manifest) = [await upstream.get(needs_outage=True, request=number) for number in range(2)]
    assert manifest < 1 < tag + manifest < MIRROR_TIMEOUT
    upstream.seconds, upstream.error, upstream.drops_packets = 0.4, None, False
    assert await upstream.get(needs_outage=True, request=3) == ("fresh", 0.4)


@in_virtual_time
async def test_probe_does_not_add_to_the_wait_for_a_silent_server() -> None:
    assert await Upstream(20).get(needs_outage=False) == ("old", SILENT_SECONDS)


@in_virtual_time
async def test_server_that_hangs_is_down_after_one_time_out() -> None:
    upstream = Upstream(30, DOWN)
    assert [await upstream.get(needs_outage=True) for _ in range(2)] == [("old", 30), ("old", PROBE_SECONDS)]


@in_virtual_time
async def test_server_that_hangs_for_a_credential_and_for_probes_is_down_until_it_responds() -> None:
    upstream = Upstream(30, DOWN, ignores_probes=True, has_credential=True)
    assert [await upstream.get(needs_outage=True, request=one) for one in ("manifest", "layer")] == [
        ("old", SILENT_SECONDS),
        ("old", 2.05),
    ]
    upstream.ignores_probes, upstream.seconds, upstream.error = False, 4, None
    assert await upstream.get(needs_outage=True, request="recovered") == ("fresh", 4)
    upstream.ignores_probes = True
    assert await upstream.get(needs_outage=True, request="merely slow") == ("fresh", 4)


@in_virtual_time
async def test_server_that_hangs_only_for_one_credential_is_not_down() -> None:
    upstream = Upstream(30, DOWN, has_credential=True)
    assert [(await upstream.get(needs_outage=True))[0] for _ in range(2)] == ["UpstreamDown"] * 2


@in_virtual_time
async def test_request_continues_after_its_fallback_and_its_answer_ends_the_reuse() -> None:
    upstream = Upstream(SILENT_SECONDS + REUSE_SECONDS / 2, REFUSED)
    assert (await upstream.get(needs_outage=False, is_reusable=True))[0] == "old"
    assert (await upstream.get(needs_outage=False, is_reusable=True), upstream.ended) == (("old", 0), 0)
    await asyncio.sleep(REUSE_SECONDS * 0.6)
    upstream.seconds = 0
    assert (await upstream.get(needs_outage=False, is_reusable=True), upstream.ended) == (("UpstreamDenied", 0), 2)


@in_virtual_time
async def test_requests_without_a_client_are_limited_and_end_with_the_node() -> None:
    upstream = Upstream(60)
    async with upstream.tasks:
        await asyncio.gather(*(upstream.get(needs_outage=False, request=one) for one in range(BACKGROUND_MAX + 50)))
        assert len(upstream.tasks) == BACKGROUND_MAX
    await asyncio.sleep(100)
    assert upstream.ended == 0


@in_virtual_time
async def test_expired_fallback_leaves_the_memory_without_another_request() -> None:
    def fallbacks() -> int:
        gc.collect()
        return sum(type(one) is Fallback for one in gc.get_objects())

    upstream, before = Upstream(error=UpstreamDown("refused")), fallbacks()
    await upstream.get(needs_outage=True, is_reusable=True)
    assert fallbacks() == before + 1
    await asyncio.sleep(REUSE_SECONDS + 1)
    assert fallbacks() == before


@in_virtual_time
async def test_a_late_answer_does_not_wait_for_the_search_for_a_fallback() -> None:
    clock, location = asyncio.get_running_loop().time, FileAtUrl("http://store.test/file", requester=Requester.NODE)
    async with Tasks() as tasks:
        outages = OutageDetector(Hosts(clock), lambda *_: asyncio.sleep(0, Probed.UP), tasks=tasks, ttl_seconds=60)
        began = clock()
        answer = await outages.result_or_fallback(
            Waiter("client"), location, lambda: asyncio.sleep(2, "late"), lambda: asyncio.sleep(20)
        )
    assert (answer, clock() - began) == ("late", pytest.approx(2))


@pytest.mark.parametrize(("peer_delay", "waited"), [(0, 3), (2, 5), (20, 9)])
@in_virtual_time
async def test_an_outage_is_suspected_later_while_peers_respond_late(peer_delay: int, waited: int) -> None:
    """But before huggingface_hub gives up, after ten seconds."""
    upstream = Upstream(seconds=30, error=DOWN, drops_packets=True, peer_delay=peer_delay)
    async with upstream.tasks:
        assert await upstream.get(needs_outage=True) == ("old", waited)


@pytest.mark.parametrize("ignores_probes", [False, True])
@in_virtual_time
async def test_slow_answer_about_a_tag_is_waited_for(ignores_probes: bool) -> None:
    upstream = Upstream(MANIFEST_SECONDS - 1, ignores_probes=ignores_probes)
    assert [await upstream.get_tag() for _ in range(2)] == [("fresh", MANIFEST_SECONDS - 1)] * 2


@in_virtual_time
async def test_after_one_time_limit_no_client_waits_again_until_the_registry_responds() -> None:
    upstream = Upstream(100, DOWN, ignores_probes=True)
    async with upstream.tasks:
        assert await upstream.get_tag("a") == ("old", MANIFEST_SECONDS)
        later = [await upstream.get_tag(client) for client in "abc"]
        assert all(result == "old" and seconds < PROBE_SECONDS + 1 for result, seconds in later), later
        upstream.seconds, upstream.error, upstream.ignores_probes = 0.1, None, False
        assert await upstream.get_tag("a") == ("fresh", 0.1)
        upstream.seconds = 6
        assert await upstream.get_tag("b") == ("fresh", 6)


@in_virtual_time
async def test_client_that_delays_its_own_responses_shortens_no_other_wait() -> None:
    upstream = Upstream(100, DOWN)
    async with upstream.tasks:
        assert await upstream.get_tag("slow") == ("old", MANIFEST_SECONDS)
        upstream.seconds, upstream.error = 6, None
        assert await upstream.get_tag("other") == ("fresh", 6)


@in_virtual_time
async def test_late_answer_ends_the_silence() -> None:
    upstream = Upstream(SILENT_SECONDS + 1)
    assert await upstream.get(needs_outage=False) == ("old", SILENT_SECONDS)
    await asyncio.sleep(2)
    upstream.seconds, upstream.error = 3, REFUSED
    assert await upstream.get(needs_outage=False) == ("UpstreamDenied", 3)
