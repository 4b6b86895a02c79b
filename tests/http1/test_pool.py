"""Which connections the pool keeps, and what aborting does to them."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from app.http1 import Connection, Pool, ask
from app.http1.pool import IDLE_PER_KEY_MAX, IDLE_SECONDS_MAX


class Server:
    """Accepts connections, and tells what has become of them."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.ends: dict[Connection, socket.socket] = {}

    def connect(self) -> Connection:
        connection = self._stack.enter_context(
            closing(Connection(socket.create_connection(self._listener.getsockname())))
        )
        self.ends[connection] = self._stack.enter_context(self._listener.accept()[0])
        return connection

    def is_open(self, connection: Connection) -> bool:
        try:
            return bool(self.ends[connection].recv(1, socket.MSG_DONTWAIT))
        except BlockingIOError:
            return True
        except ConnectionResetError:
            return False

    def used(self, pool: Pool, key: str, *, is_reusable: bool = True) -> Connection:
        with pool.using(key, self.connect, None) as connection:
            connection.is_reusable = is_reusable
        return connection


@pytest.fixture
def server() -> Iterator[Server]:
    with ExitStack() as stack:
        yield Server(stack)


@pytest.fixture
def pool() -> Pool:
    return Pool(idle_max=IDLE_PER_KEY_MAX + 2)


def test_newest_connection_of_the_same_key_is_taken_first(pool: Pool, server: Server) -> None:
    old, new, _ = (server.used(pool, key) for key in "aab")
    assert [pool.take("a") for _ in range(3)] == [new, old, None]


def test_connection_within_a_response_is_closed(pool: Pool, server: Server) -> None:
    assert not server.is_open(server.used(pool, "a", is_reusable=False))
    assert pool.take("a") is None


def test_taken_connection_is_kept_only_after_another_response(pool: Pool, server: Server) -> None:
    connection = server.used(pool, "a")
    with pool.using("a", lambda: pool.take("a") or server.connect(), None) as taken:
        assert taken is connection
    assert not server.is_open(connection)
    assert pool.take("a") is None


def test_connection_with_unrequested_data_is_closed(pool: Pool, server: Server) -> None:
    old, new = server.used(pool, "a"), server.used(pool, "a")
    server.ends[new].sendall(b"HTTP/1.1 408")
    assert pool.take("a") is old
    assert not server.is_open(new)


@pytest.mark.parametrize(
    ("keys", "closed"),
    [("b" + "a" * (IDLE_PER_KEY_MAX + 1), 1), ("bbb" + "a" * IDLE_PER_KEY_MAX, 0)],
    ids=["of a key", "of all"],
)
def test_oldest_of_too_many_is_closed(pool: Pool, server: Server, keys: str, closed: int) -> None:
    connections = [server.used(pool, key) for key in keys]
    assert [one for one in connections if not server.is_open(one)] == [connections[closed]]


def test_expired_connection_is_closed_at_any_request(server: Server) -> None:
    now = 0.0
    pool = Pool(idle_max=2, clock=lambda: now)
    connection = server.used(pool, "a")
    now += IDLE_SECONDS_MAX + 1
    assert pool.take("b") is None
    assert not server.is_open(connection)


def test_closed_pool_keeps_nothing(pool: Pool, server: Server) -> None:
    before = server.used(pool, "a")
    pool.close()
    assert not server.is_open(before)
    assert not server.is_open(server.used(pool, "a"))
    assert pool.take("a") is None


def test_abort_ends_only_the_uses_of_its_asker(pool: Pool, server: Server) -> None:
    asker = object()
    with pool.using("a", server.connect, asker) as aborted, pool.using("a", server.connect, object()) as other:
        aborted.is_reusable = other.is_reusable = True
        pool.abort(asker)
        assert (server.is_open(aborted), server.is_open(other)) == (False, True)
    assert [pool.take("a"), pool.take("a")] == [other, None]


def test_request_aborted_during_connect_is_not_sent(pool: Pool, server: Server) -> None:
    asker = object()

    def connect() -> Connection:
        pool.abort(asker)
        return server.connect()

    with pool.using("a", connect, asker) as connection, pytest.raises(ConnectionError):
        ask(connection, "GET", "/", {"Host": "h"}, silence_seconds=10)
    assert server.ends[connection].recv(100) == b""
