"""Each listener has a share of the files that the process may open, and cannot exceed it."""

import asyncio
import resource
from collections.abc import Iterator

import pytest

from app.server import limits
from app.server.listener import Listener
from tests.server.responding import REQUEST, respond
from tests.server.serving import for_clients, for_peers
from tests.support.waiting import until

SECONDS_MAX = 20


@pytest.fixture
def file_limits() -> Iterator[tuple[int, int]]:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    yield before
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


@pytest.mark.parametrize(
    ("soft", "hard", "want"),
    [
        pytest.param(256, 4096, 4096, id="up to the hard limit"),
        pytest.param(1024, 1 << 30, 1 << 20, id="a huge hard limit is not reached"),
        pytest.param(1024, resource.RLIM_INFINITY, 1 << 20, id="no hard limit"),
        pytest.param(1 << 30, 1 << 30, 1 << 20, id="a huge soft limit is lowered"),
        pytest.param(4096, 4096, None, id="nothing to do"),
    ],
)
def test_soft_limit_is_raised_to_the_hard_limit(monkeypatch, soft: int, hard: int, want: int | None) -> None:
    set_limits = []
    monkeypatch.setattr(resource, "getrlimit", lambda _which: (soft, hard))
    monkeypatch.setattr(resource, "setrlimit", lambda _which, both: set_limits.append(both))
    limits.set_soft_limit()
    assert set_limits == ([] if want is None else [(want, hard)])


waiting: list[object] = []
"""The requests for /slow, which get no response."""


async def app(scope, _receive, send):
    if scope["path"] == "/slow":
        waiting.append(scope)
        await asyncio.Event().wait()
    await respond(send, b"bytes")


@pytest.fixture(params=[for_clients, for_peers])
async def listener(request, file_limits: tuple[int, int]):
    """A listener that may have 10 connections."""
    waiting.clear()
    resource.setrlimit(resource.RLIMIT_NOFILE, (100, file_limits[1]))
    async with request.param(app, drain_seconds=0) as opened:
        resource.setrlimit(resource.RLIMIT_NOFILE, file_limits)
        yield opened


async def is_served(reader: asyncio.StreamReader) -> bool:
    async with asyncio.timeout(SECONDS_MAX):
        try:
            return (await reader.readuntil(b"bytes")).startswith(b"HTTP/1.1 200 ")
        except asyncio.IncompleteReadError, ConnectionResetError:
            return False


def messages(caplog) -> list[str]:
    return [text for record in caplog.records if "is full" in (text := record.getMessage())]


async def test_full_listener_closes_idle_connections_for_new_ones(listener: Listener, connect, caplog) -> None:
    for _ in range(30):
        reader, _ = await connect(REQUEST)
        assert await is_served(reader)
    assert len(listener.connections) <= 10
    (message,) = messages(caplog)
    assert message.startswith("--test-addr is full: it has 10 connections")
    assert "LimitNOFILE" in message


async def test_listener_without_idle_connections_refuses_new_ones(listener: Listener, connect, caplog) -> None:
    busy = [await connect(REQUEST.replace(b"/", b"/slow", 1)) for _ in range(10)]
    await until(lambda: len(waiting) == 10)
    reader, _ = await connect(REQUEST)
    assert not await is_served(reader)
    assert len(messages(caplog)) == 1
    assert not any(reader.at_eof() for reader, _ in busy)


@pytest.mark.parametrize("soft", [1 << 20, resource.RLIM_INFINITY])
def test_many_open_files_do_not_allow_more_connections(monkeypatch, soft: int) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _which: (soft, soft))
    assert limits.connections_max() == limits.CONNECTIONS_MAX
    assert limits.connections_max(limits.PEER_CONNECTIONS_MAX) >= 2 * 3000


async def test_clients_that_never_finish_a_request_do_not_keep_others_out(listener: Listener, connect) -> None:
    for _ in range(10):
        await connect(b"GET / HT")
    await until(lambda: sum(one.is_idle for one in listener.connections) == 10)
    reader, _ = await connect(REQUEST)
    assert await is_served(reader)


@pytest.mark.parametrize("listener", [for_clients], indirect=True)
async def test_responses_count_after_their_clients_have_left(listener: Listener, connect) -> None:
    busy = [await connect(REQUEST.replace(b"/", b"/slow", 1)) for _ in range(10)]
    await until(lambda: len(waiting) == 10)
    for _, one in busy:
        one.close()
    await until(lambda: not listener.connections)
    reader, _ = await connect(REQUEST)
    assert not await is_served(reader)
