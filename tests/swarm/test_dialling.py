"""A lost SYN costs half of the time for a connection. Linux drops those that exceed a listener's backlog."""

import select
import socket
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from app.swarm.client import dialling
from app.swarm.client.dialling import dial


@pytest.fixture
def full_listener() -> Iterator[socket.socket]:
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as listener,
        socket.create_connection(listener.getsockname()),
    ):
        select.select([listener], [], [])
        yield listener


def test_lost_syn_is_repeated_in_time(full_listener: socket.socket, monkeypatch: pytest.MonkeyPatch) -> None:
    def poll_after_the_loss() -> SimpleNamespace:
        real = select.poll()
        pending = [full_listener]

        def poll(milliseconds: float) -> list[tuple[int, int]]:
            if pending:
                pending.pop().accept()[0].close()
            return real.poll(milliseconds)

        return SimpleNamespace(register=real.register, poll=poll)

    monkeypatch.setattr(dialling, "select", SimpleNamespace(poll=poll_after_the_loss, POLLOUT=select.POLLOUT))
    with dial(*full_listener.getsockname(), 0.3) as connection:
        assert connection.getpeername() == full_listener.getsockname()


def test_silent_machine_times_out(full_listener: socket.socket) -> None:
    with pytest.raises(TimeoutError):
        dial(*full_listener.getsockname(), 0.02)


def test_closed_port_is_refused() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(ConnectionRefusedError):
            dial(*closed.getsockname(), 30)
