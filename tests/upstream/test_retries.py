import asyncio
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from types import SimpleNamespace

import pytest

from app.content.requester import Requester
from app.errors import UpstreamLimited, UpstreamUnavailable
from app.upstream.messages import Hop, UpstreamResponse
from app.upstream.policy.url import UpstreamUrl
from app.upstream.source import UpstreamSource
from tests.support.origin import always
from tests.upstream.conversation import Asked, Wire, in_turn, part, response, serving, upstream
from tests.upstream.reading import VirtualTime, content, etag, fetch, file

DATA = bytes(range(256))


class Replies:
    """Returns or raises the next reply at each call, after some virtual seconds."""

    def __init__(self, time: VirtualTime, *replies: UpstreamResponse | Exception, seconds: float = 0.0) -> None:
        self.time, self.replies, self.seconds = time, list(replies), seconds

    async def __call__(self, _hop: Hop) -> UpstreamResponse:
        self.time.now += self.seconds
        reply = self.replies.pop(0)
        if isinstance(reply, Exception):
            raise reply
        return reply


HOP, OTHER_HOP = (Hop(UpstreamUrl.parse(f"https://{host}/x", Requester.NODE)) for host in ("a.example", "b.example"))
OK = UpstreamResponse(200, {})
UNREACHABLE = UpstreamUnavailable("refused")


@pytest.mark.parametrize(
    ("replies", "pauses"),
    [
        pytest.param([OK], [], id="no retry"),
        pytest.param([UpstreamResponse(503, {"Retry-After": "3"}), OK], [3.0], id="waits for Retry-After"),
        pytest.param(
            [UpstreamResponse(429, {"Retry-After": " 2 "}), UpstreamResponse(429, {"Retry-After": "5"}), OK],
            [2.0, 5.0],
            id="twice",
        ),
        pytest.param([UpstreamResponse(503, {"Retry-After": "0"}), OK], [0.0], id="at once"),
        pytest.param(
            [UpstreamResponse(429, {"RateLimit": '"day";r=9;t=4000, "resolvers";r=0;t=7'}), OK],
            [7.0],
            id="waits for RateLimit",
        ),
        pytest.param([UpstreamResponse(404, {}), OK], [], id="404 is not retried"),
    ],
)
async def test_busy_upstream_is_retried(
    time: VirtualTime, replies: list[UpstreamResponse], pauses: list[float]
) -> None:
    await time.retries().begin().send(HOP, Replies(time, *replies))
    assert time.pauses == pauses


@pytest.fixture
def now(monkeypatch: pytest.MonkeyPatch) -> datetime:
    """The date by which `Retry-After` is read. It stands still, however slow the machine is."""
    moment = datetime(2027, 1, 1, tzinfo=UTC)
    monkeypatch.setattr("app.content.retry_after.time", SimpleNamespace(time=moment.timestamp))
    return moment


async def test_retry_after_with_date(time: VirtualTime, now: datetime) -> None:
    later = format_datetime(now + timedelta(seconds=5), usegmt=True)
    await time.retries().begin().send(HOP, Replies(time, UpstreamResponse(503, {"Retry-After": later}), OK))
    assert time.pauses == [5]


@pytest.mark.parametrize(
    "value", ["", "soon", "-1", "Tue, 99 Foo 2025", "\uff11", "Tue, 01 Jul 99999999999 00:00:00 GMT"]
)
async def test_random_pauses_without_valid_retry_after(time: VirtualTime, value: str) -> None:
    busy = UpstreamResponse(503, {"Retry-After": value})
    await time.retries().begin().send(HOP, Replies(time, busy, busy, busy, OK))
    assert len(time.pauses) == 3
    assert all(0 < seconds <= 0.25 * 2**attempt for attempt, seconds in enumerate(time.pauses, start=1))


async def test_retry_after_of_zero_causes_no_storm_of_requests(time: VirtualTime) -> None:
    replies = Replies(time, *[UpstreamResponse(503, {"Retry-After": "0"})] * 100)
    with pytest.raises(UpstreamUnavailable):
        await time.retries(10).begin().send(HOP, replies)
    assert time.pauses[0] == 0
    assert len(time.pauses) < 20


async def test_error_at_deadline_has_retry_after(time: VirtualTime) -> None:
    with pytest.raises(UpstreamUnavailable, match=r"a\.example:443 keeps answering 503") as error:
        await time.retries(10).begin().send(HOP, Replies(time, UpstreamResponse(503, {"Retry-After": "120"})))
    assert error.value.retry_after_seconds == 120
    assert time.pauses == []


async def test_requests_of_one_operation_share_deadline(time: VirtualTime) -> None:
    budget = time.retries(10).begin()
    await budget.send(HOP, Replies(time, UpstreamResponse(503, {"Retry-After": "6"}), OK))
    with pytest.raises(UpstreamUnavailable):
        await budget.send(OTHER_HOP, Replies(time, UpstreamResponse(503, {"Retry-After": "6"}), OK))


async def test_endless_429_without_retry_after(time: VirtualTime) -> None:
    with pytest.raises(UpstreamUnavailable) as error:
        await time.retries(10).begin().send(HOP, Replies(time, *[UpstreamResponse(429, {})] * 1000))
    assert error.value.retry_after_seconds >= 1
    assert 0 < time.now <= 10


@pytest.mark.parametrize(
    "failed", [UNREACHABLE, *(UpstreamResponse(status, {}) for status in (408, 500, 502, 504, 520, 522))], ids=repr
)
async def test_quick_failure_is_retried_twice(time: VirtualTime, failed: UpstreamResponse | Exception) -> None:
    assert await time.retries().begin().send(HOP, Replies(time, failed, failed, OK)) == OK
    replies = Replies(time, failed, failed, failed, OK)
    if isinstance(failed, Exception):
        with pytest.raises(UpstreamUnavailable):
            await time.retries().begin().send(HOP, replies)
    else:
        assert await time.retries().begin().send(HOP, replies) == failed


@pytest.mark.parametrize(
    ("reply", "requests", "seconds"),
    [
        (UNREACHABLE, 3, 1.5),
        (UpstreamResponse(429, {}), 5, 2),
        (UpstreamResponse(429, {"Retry-After": "1"}), 11, 10),
        (UpstreamResponse(503, {"Retry-After": "1"}), 11, 10),
        (UpstreamResponse(503, {}), 11, 10),
    ],
)
async def test_worst_case(
    time: VirtualTime, reply: UpstreamResponse | Exception, requests: int, seconds: float
) -> None:
    """The table in the docstring of `app.upstream.retry`."""
    for seed in range(200):
        policy, replies, began = time.retries(), Replies(time, *[reply] * 100), time.now
        policy.rng.seed(seed)
        with pytest.raises(UpstreamUnavailable):
            await policy.begin().send(HOP, replies)
        assert 100 - len(replies.replies) <= requests
        assert time.now - began <= seconds


async def test_slow_failure_is_not_retried(time: VirtualTime) -> None:
    with pytest.raises(UpstreamUnavailable, match="refused"):
        await time.retries().begin().send(HOP, Replies(time, UNREACHABLE, OK, seconds=3.0))


async def test_stat_and_fetch_after_503(source: UpstreamSource, time: VirtualTime) -> None:
    busy, honest = always(response(503, b"later", Retry_After="4")), serving(DATA, ETag='"e"')
    async with upstream(in_turn(busy, honest, busy, honest)) as store:
        location = file(f"{store.url}/x")
        stat = await source.stat(location)
        assert await fetch(source, content(location, stat.size, etag('"e"')), 5, 9) == DATA[5:9]
        assert time.pauses == [4.0, 4.0]
        assert store.connections == 1, "a 503 closes no connection"


async def test_endless_503_is_reported_with_retry_after(source: UpstreamSource) -> None:
    async with upstream(always(response(503, Retry_After="60"))) as store:
        for ask in (source.stat(file(f"{store.url}/x")), fetch(source, content(file(f"{store.url}/x"), 256), 5, 9)):
            with pytest.raises(UpstreamUnavailable) as error:
                await ask
            assert error.value.retry_after_seconds == 60


async def test_unreachable_host_is_requested_again_after_429(time: VirtualTime) -> None:
    retries = time.retries()
    with pytest.raises(UpstreamUnavailable):
        await retries.begin(quick_retries=0).send(HOP, Replies(time, UpstreamResponse(429, {}), UNREACHABLE))
    assert await retries.begin().send(HOP, Replies(time, OK)) == OK


async def test_cancelled_request_after_429_does_not_block_others(time: VirtualTime) -> None:
    retries, asked = time.retries(), asyncio.Event()
    replies = [UpstreamResponse(429, {})]

    async def ask(_hop: Hop) -> UpstreamResponse:
        if replies:
            return replies.pop()
        asked.set()
        return await asyncio.Future()

    request = asyncio.create_task(retries.begin().send(HOP, ask))
    await asked.wait()
    request.cancel()
    await asyncio.wait({request})
    assert await retries.begin().send(HOP, Replies(time, OK)) == OK


async def test_retry_after_in_unix_time(time: VirtualTime, now: datetime) -> None:
    moment = str(int(now.timestamp()) + 6)
    await time.retries().begin().send(HOP, Replies(time, UpstreamResponse(429, {"Retry-After": moment}), OK))
    assert time.pauses == [6]


async def test_api_limit_of_model_hub_does_not_block_files(source: UpstreamSource) -> None:
    limited = response(429, RateLimit='"api";r=0;t=300', RateLimit_Policy='"fixed window";"api";q=500;w=300')

    async def script(asked: Asked, wire: Wire) -> None:
        await wire.send(limited if asked.target.startswith("/api/") else part(DATA, asked, ETag='"e"'))

    async with upstream(script) as hub:
        with pytest.raises(UpstreamUnavailable) as error:
            await source.stat(file(f"{hub.url}/api/models/org/model"))
        assert error.value.retry_after_seconds == 300
        assert (await source.stat(file(f"{hub.url}/org/model/resolve/main/config.json"))).size == len(DATA)


@pytest.mark.parametrize("headers", [{}, {"Retry-After": "1"}])
async def test_operation_that_must_not_wait_ends_at_its_first_429(time: VirtualTime, headers: dict[str, str]) -> None:
    replies = Replies(time, UpstreamResponse(429, headers), OK)
    with pytest.raises(UpstreamLimited) as raised:
        await time.retries().begin(waits_if_limited=False).send(HOP, replies)
    assert (raised.value.was_sent, replies.replies) == (True, [OK])
