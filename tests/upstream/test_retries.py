import asyncio
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime

import pytest

from app.errors import UpstreamUnavailable
from app.upstream.source import UpstreamSource
from app.upstream.transport.exchange import Answer
from tests.upstream.conversation import Asked, Wire, part, response, upstream
from tests.upstream.reading import VirtualTime, content, etag, fetch, file

DATA = bytes(range(256))


class Replies:
    """Returns or raises the next reply at each call, after some virtual seconds."""

    def __init__(self, time: VirtualTime, *replies: Answer | Exception, seconds: float = 0.0) -> None:
        self.time, self.replies, self.seconds = time, list(replies), seconds

    async def __call__(self) -> Answer:
        self.time.now += self.seconds
        reply = self.replies.pop(0)
        if isinstance(reply, Exception):
            raise reply
        return reply


OK = Answer(200, {})
UNREACHABLE = UpstreamUnavailable("refused")


@pytest.mark.parametrize(
    ("replies", "pauses"),
    [
        pytest.param([OK], [], id="no retry"),
        pytest.param([Answer(503, {"Retry-After": "3"}), OK], [3.0], id="waits for Retry-After"),
        pytest.param(
            [Answer(429, {"Retry-After": " 2 "}), Answer(429, {"Retry-After": "5"}), OK], [2.0, 5.0], id="twice"
        ),
        pytest.param([Answer(503, {"Retry-After": "0"}), OK], [0.0], id="at once"),
        pytest.param(
            [Answer(429, {"RateLimit": '"day";r=9;t=4000, "resolvers";r=0;t=7'}), OK], [7.0], id="waits for RateLimit"
        ),
        pytest.param([Answer(404, {}), OK], [], id="404 is not retried"),
    ],
)
async def test_busy_upstream_is_retried(time: VirtualTime, replies: list[Answer], pauses: list[float]) -> None:
    await time.retries().begin().retry(Replies(time, *replies), "a.example")
    assert time.pauses == pauses


async def test_retry_after_with_date(time: VirtualTime) -> None:
    later = format_datetime(datetime.now(UTC) + timedelta(seconds=5), usegmt=True)
    await time.retries().begin().retry(Replies(time, Answer(503, {"Retry-After": later}), OK), "a.example")
    assert 3 < time.pauses[0] <= 5


@pytest.mark.parametrize(
    "value", ["", "soon", "-1", "Tue, 99 Foo 2025", "\uff11", "Tue, 01 Jul 99999999999 00:00:00 GMT"]
)
async def test_random_pauses_without_valid_retry_after(time: VirtualTime, value: str) -> None:
    busy = Answer(503, {"Retry-After": value})
    await time.retries().begin().retry(Replies(time, busy, busy, busy, OK), "a.example")
    assert len(time.pauses) == 3
    assert all(0 < seconds <= 0.25 * 2**attempt for attempt, seconds in enumerate(time.pauses, start=1))


async def test_retry_after_of_zero_causes_no_storm_of_requests(time: VirtualTime) -> None:
    replies = Replies(time, *[Answer(503, {"Retry-After": "0"})] * 100)
    with pytest.raises(UpstreamUnavailable):
        await time.retries(10).begin().retry(replies, "a.example")
    assert time.pauses[0] == 0
    assert len(time.pauses) < 20


async def test_error_at_deadline_has_retry_after(time: VirtualTime) -> None:
    with pytest.raises(UpstreamUnavailable, match=r"a\.example keeps answering 503") as error:
        await time.retries(10).begin().retry(Replies(time, Answer(503, {"Retry-After": "120"})), "a.example")
    assert error.value.retry_after_seconds == 120
    assert time.pauses == []


async def test_requests_of_one_operation_share_deadline(time: VirtualTime) -> None:
    budget = time.retries(10).begin()
    await budget.retry(Replies(time, Answer(503, {"Retry-After": "6"}), OK), "a.example")
    with pytest.raises(UpstreamUnavailable):
        await budget.retry(Replies(time, Answer(503, {"Retry-After": "6"}), OK), "b.example")


async def test_endless_429_without_retry_after(time: VirtualTime) -> None:
    with pytest.raises(UpstreamUnavailable) as error:
        await time.retries(10).begin().retry(Replies(time, *[Answer(429, {})] * 1000), "a.example")
    assert error.value.retry_after_seconds >= 1
    assert 0 < time.now <= 10


@pytest.mark.parametrize(
    "failed", [UNREACHABLE, *(Answer(status, {}) for status in (408, 500, 502, 504, 520, 522))], ids=repr
)
async def test_quick_failure_is_retried_twice(time: VirtualTime, failed: Answer | Exception) -> None:
    assert await time.retries().begin().retry(Replies(time, failed, failed, OK), "a.example") == OK
    replies = Replies(time, failed, failed, failed, OK)
    if isinstance(failed, Exception):
        with pytest.raises(UpstreamUnavailable):
            await time.retries().begin().retry(replies, "a.example")
    else:
        assert await time.retries().begin().retry(replies, "a.example") == failed


async def test_slow_failure_is_not_retried(time: VirtualTime) -> None:
    with pytest.raises(UpstreamUnavailable, match="refused"):
        await time.retries().begin().retry(Replies(time, UNREACHABLE, OK, seconds=3.0), "a.example")


async def test_stat_and_fetch_after_503(source: UpstreamSource, time: VirtualTime) -> None:
    async def script(asked: Asked, wire: Wire) -> None:
        busy = len(store.asked) % 2
        await wire.send(response(503, b"later", Retry_After="4") if busy else part(DATA, asked, ETag='"e"'))

    async with upstream(script) as store:
        location = file(f"{store.url}/x")
        stat = await source.stat(location)
        assert await fetch(source, content(location, stat.size, etag('"e"')), 5, 9) == DATA[5:9]
        assert time.pauses == [4.0, 4.0]
        assert store.connections == 1, "a 503 closes no connection"


async def test_endless_503_is_reported_with_retry_after(source: UpstreamSource) -> None:
    async def script(asked: Asked, wire: Wire) -> None:
        await wire.send(response(503, Retry_After="60"))

    async with upstream(script) as store:
        for ask in (source.stat(file(f"{store.url}/x")), fetch(source, content(file(f"{store.url}/x"), 256), 5, 9)):
            with pytest.raises(UpstreamUnavailable) as error:
                await ask
            assert error.value.retry_after_seconds == 60


async def test_unreachable_host_is_requested_again_after_429(time: VirtualTime) -> None:
    retries = time.retries()
    with pytest.raises(UpstreamUnavailable):
        await retries.begin(quick_retries=0).retry(Replies(time, Answer(429, {}), UNREACHABLE), "a.example")
    assert await retries.begin().retry(Replies(time, OK), "a.example") == OK


async def test_cancelled_request_after_429_does_not_block_others(time: VirtualTime) -> None:
    retries, asked = time.retries(), asyncio.Event()
    replies = [Answer(429, {})]

    async def ask() -> Answer:
        if replies:
            return replies.pop()
        asked.set()
        return await asyncio.Future()

    request = asyncio.create_task(retries.begin().retry(ask, "a.example"))
    await asked.wait()
    request.cancel()
    await asyncio.wait({request})
    assert await retries.begin().retry(Replies(time, OK), "a.example") == OK


async def test_retry_after_in_unix_time(time: VirtualTime) -> None:
    moment = str(int(datetime.now(UTC).timestamp()) + 6)
    await time.retries().begin().retry(Replies(time, Answer(429, {"Retry-After": moment}), OK), "a.example")
    assert 3 < time.pauses[0] <= 6


async def test_api_limit_of_model_hub_does_not_block_files(source: UpstreamSource) -> None:
    limited = response(429, RateLimit='"api";r=0;t=300', RateLimit_Policy='"fixed window";"api";q=500;w=300')

    async def script(asked: Asked, wire: Wire) -> None:
        await wire.send(limited if asked.target.startswith("/api/") else part(DATA, asked, ETag='"e"'))

    async with upstream(script) as hub:
        with pytest.raises(UpstreamUnavailable) as error:
            await source.stat(file(f"{hub.url}/api/models/org/model"))
        assert error.value.retry_after_seconds == 300
        assert (await source.stat(file(f"{hub.url}/org/model/resolve/main/config.json"))).size == len(DATA)
