"""Host headers, one row for each clause of RFC 9112, section 3.2."""

import asyncio
from collections.abc import AsyncIterator

import pytest
from starlette.responses import PlainTextResponse

from app.server.listener import Listener
from tests.server.serving import for_clients

SECONDS_MAX = 20


@pytest.fixture
async def listener() -> AsyncIterator[Listener]:
    async with for_clients(PlainTextResponse()) as opened:
        yield opened


async def status(connect, sent: bytes) -> int:
    """The status of the response to the request `sent`."""
    async with asyncio.timeout(SECONDS_MAX):
        reader, _ = await connect(sent)
        return int((await reader.readuntil(b"\r\n\r\n")).split()[1])


@pytest.mark.parametrize(
    "sent",
    [
        pytest.param(b"GET / HTTP/1.1\r\n\r\n", id="missing"),
        pytest.param(b"HEAD / HTTP/1.1\r\nAccept: */*\r\n\r\n", id="missing among others"),
        pytest.param(b"GET http://a/ HTTP/1.1\r\n\r\n", id="missing next to a target that names a host"),
        pytest.param(b"GET / HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n", id="missing in an offer"),
        pytest.param(b"GET / HTTP/1.1\r\nHost: a\r\nHost: a\r\n\r\n", id="two that agree"),
        pytest.param(b"GET / HTTP/1.1\r\nhost: a\r\nHOST: b\r\n\r\n", id="two in other letter case"),
        pytest.param(b"GET / HTTP/1.0\r\nHost: a\r\nHost: b\r\n\r\n", id="two in HTTP/1.0"),
        pytest.param(b"GET / HTTP/1.1\r\nHost: a b\r\n\r\n", id="a space"),
        pytest.param(b"GET / HTTP/1.1\r\nHost: http://a\r\n\r\n", id="a URL"),
        pytest.param(b"GET / HTTP/1.1\r\nHost: a:b\r\n\r\n", id="a port that is not a number"),
        pytest.param(b"GET / HTTP/1.1\r\nHost: ::1\r\n\r\n", id="an IPv6 address without brackets"),
    ],
)
async def test_invalid_host_is_400(connect, sent: bytes) -> None:
    assert await status(connect, sent) == 400


@pytest.mark.parametrize(
    "sent",
    [
        pytest.param(b"GET / HTTP/1.0\r\n\r\n", id="HTTP/1.0 needs none"),
        pytest.param(b"GET / HTTP/1.1\r\nHost:\r\n\r\n", id="empty"),
        pytest.param(b"GET / HTTP/1.1\r\nhOST:\t127.0.0.1:5000 \r\n\r\n", id="blanks around it"),
        pytest.param(b"GET / HTTP/1.1\r\nHost: my_node.example.:80\r\n\r\n", id="a name with an underscore"),
        pytest.param(b"GET / HTTP/1.1\r\nHost: [fe80::1%25eth0]:5000\r\n\r\n", id="an IPv6 address with a zone"),
        pytest.param(b"GET http://a/?b HTTP/1.1\r\nHost: a\r\n\r\n", id="a target in absolute form"),
    ],
)
async def test_valid_host_is_served(connect, sent: bytes) -> None:
    assert await status(connect, sent) == 200


async def test_second_request_of_a_connection_is_checked(connect) -> None:
    good = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"
    async with asyncio.timeout(SECONDS_MAX):
        reader, writer = await connect()
        for sent, status in ((good, b"200"), (good, b"200"), (b"GET / HTTP/1.1\r\n\r\n", b"400")):
            writer.write(sent)
            assert (await reader.readuntil(b"\r\n\r\n")).split()[1] == status
