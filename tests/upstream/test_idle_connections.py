import ssl
from dataclasses import replace

import pytest

from app.upstream.connections import IdleConnections
from app.upstream.pinned import Route
from app.upstream.proxies import Proxy
from app.upstream.trust import ClientTls
from app.upstream.url import Origin
from tests.upstream.reading import VirtualTime

TLS = ClientTls([ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)])
A, B = (
    Route(Origin("https", host, 443), None, None, TLS, TLS.contexts[0], False) for host in ("a.example", "b.example")
)
PROXIED = replace(A, proxy=Proxy(Origin("http", "proxy.example", 3128)))


class FakeConnection:
    """A connection that records whether it was closed."""

    def __init__(self) -> None:
        self.is_connected = True

    def close(self) -> None:
        self.is_connected = False


@pytest.fixture
def idle(time: VirtualTime) -> IdleConnections:
    return IdleConnections(per_origin_max=2, total_max=3, clock=time.clock)


def test_newest_connection_is_reused_first(idle: IdleConnections) -> None:
    old, new = FakeConnection(), FakeConnection()
    idle.put(A, old)
    idle.put(A, new)
    assert [idle.take(A) for _ in range(3)] == [new, old, None]


def test_connection_is_only_reused_for_same_origin_and_proxy(idle: IdleConnections) -> None:
    direct, proxied = FakeConnection(), FakeConnection()
    idle.put(A, direct)
    idle.put(PROXIED, proxied)
    assert idle.take(B) is None
    assert idle.take(PROXIED) is proxied
    assert idle.take(PROXIED) is None
    assert idle.take(A) is direct


def test_connection_is_only_reused_for_same_referrer(idle: IdleConnections) -> None:
    referred = FakeConnection()
    idle.put(replace(A, referrer=B.origin), referred)
    assert idle.take(A) is None
    assert idle.take(replace(A, referrer=B.origin)) is referred


def test_oldest_connection_of_origin_is_closed(idle: IdleConnections) -> None:
    connections = [FakeConnection() for _ in range(3)]
    for connection in connections:
        idle.put(A, connection)
    assert [connection.is_connected for connection in connections] == [False, True, True]


def test_oldest_connection_is_closed(idle: IdleConnections) -> None:
    connections = [FakeConnection() for _ in range(4)]
    for connection, route in zip(connections, (A, A, B, B), strict=True):
        idle.put(route, connection)
    assert [connection.is_connected for connection in connections] == [False, True, True, True]
    assert repr(idle) == "<IdleConnections 3 of 3>"


def test_expired_connection_is_closed(idle: IdleConnections, time: VirtualTime) -> None:
    connection = FakeConnection()
    idle.put(A, connection)
    time.now += 51
    assert idle.take(A) is None
    assert not connection.is_connected


def test_close(idle: IdleConnections) -> None:
    before, after = FakeConnection(), FakeConnection()
    idle.put(A, before)
    idle.close()
    idle.put(A, after)
    assert not before.is_connected
    assert not after.is_connected
    assert idle.take(A) is None
