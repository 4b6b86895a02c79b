"""How long a new node's requests wait for gossip."""

import asyncio
import math
from typing import Any

import pytest

from app.swarm.first_requests import INFORMED_WITHIN_SECONDS, LATE_SECONDS_MAX, FirstRequests
from tests.support.virtual_time import VirtualLoop, in_virtual_time


async def served_at(*paths: str, informed_from: float, until: float = math.inf, pause: float = 0.0) -> list[float]:
    """The times at which requests reach the application. Each is sent `pause` after the one before has."""
    now = asyncio.get_running_loop().time
    times = []

    async def app(*_: Any) -> None:
        times.append(now())

    gate = FirstRequests(app, lambda: -math.inf if informed_from <= now() < until else math.inf, now)
    for path in paths:
        await gate({"path": path}, None, None)
        await asyncio.sleep(pause)
    return times


@pytest.mark.parametrize(
    ("path", "informed_from", "seconds"),
    [
        pytest.param("/v2/app/manifests/v1", 0.0, 0.0, id="alone"),
        pytest.param("/v2/app/manifests/v1", 0.4, 0.4, id="image"),
        pytest.param("/blobs/https://example.com/file", 0.4, 0.4, id="file"),
        pytest.param("/hf/org/model/resolve/main/file", 0.4, 0.4, id="model"),
        pytest.param("/v2/app/manifests/v1", math.inf, INFORMED_WITHIN_SECONDS, id="the filters never arrive"),
        pytest.param("/readyz", math.inf, 0.0, id="probe"),
        pytest.param("/metrics/prometheus", math.inf, 0.0, id="metrics"),
    ],
)
@in_virtual_time
async def test_wait_of_the_first_request(path: str, informed_from: float, seconds: float) -> None:
    assert await served_at(path, informed_from=informed_from) == [pytest.approx(seconds, rel=0.05)]


@in_virtual_time
async def test_limit_is_for_all_requests_together() -> None:
    first, second = await served_at("/v2/", "/v2/", informed_from=math.inf)
    assert second == first


@in_virtual_time
async def test_node_that_joins_later_holds_no_request() -> None:
    assert await served_at("/v2/", "/v2/", informed_from=0.0, until=0.5, pause=1.0) == [0.0, 1.0]


@pytest.mark.parametrize(
    ("informed_from", "seconds"),
    [
        pytest.param(6.0, 6.0, id="until its filters arrive"),
        pytest.param(math.inf, INFORMED_WITHIN_SECONDS + LATE_SECONDS_MAX, id="but not for ever"),
    ],
)
@in_virtual_time
async def test_node_that_is_short_of_cpu_time_waits_longer(informed_from: float, seconds: float) -> None:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    for number in range(40):
        loop.call_at(number * 0.5, loop.skip, 0.45)
    assert await served_at("/v2/", informed_from=informed_from) == [pytest.approx(seconds, abs=0.5)]
