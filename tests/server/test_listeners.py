"""Listening sockets from a former process, which closes them a little later."""

import asyncio
import os
import socket
from pathlib import Path

import pytest

from app.server.handover import Inherited, take_over
from app.server.sockets import Endpoint, ListenError, bind, check_addresses
from app.settings import Address, load_settings


def test_inherited_port_can_be_bound_at_another_host() -> None:
    with socket.create_server(("0.0.0.0", 0)) as former:
        port = former.getsockname()[1]
        inherited = Inherited(listeners=[os.dup(former.fileno())])
        with bind(Endpoint("--http-addr", Address("127.0.0.1", port)), inherited) as listener:
            assert listener.getsockname() == ("127.0.0.1", port)


def test_address_of_another_host_is_an_error_before_takeover() -> None:
    with socket.create_server(("127.0.0.1", 0)) as former:
        used = f"127.0.0.1:{former.getsockname()[1]}"
        check_addresses(load_settings({"http_addr": used, "metrics_addr": "127.0.0.1:0"}, {}))
        with pytest.raises(ListenError, match=r"--metrics-addr: cannot listen on 192\.0\.2\.1:5004: Cannot assign"):
            check_addresses(load_settings({"http_addr": used, "metrics_addr": "192.0.2.1:5004"}, {}))


async def test_failed_connection_to_former_process_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    obstacles = iter(["another peerd uses the folder", None])
    with socket.socket(socket.AF_UNIX) as endpoint:
        endpoint.bind(str(tmp_path / "handover"))  # Without listen(2), connections are refused.
        await take_over(tmp_path, obstacle=lambda: next(obstacles), ended=asyncio.Event())
    assert caplog.messages == [
        f"waiting while another peerd uses the folder; {tmp_path / 'handover'}: Connection refused"
    ]


def test_only_loopback_connections_get_another_congestion_control() -> None:
    def algorithm(one: socket.socket) -> bytes:
        return one.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0")

    with (
        bind(Endpoint("--http-addr", Address("127.0.0.1", 0))) as listener,
        socket.create_connection(listener.getsockname()),
        listener.accept()[0] as accepted,
    ):
        assert algorithm(accepted) == b"reno"
    with bind(Endpoint("--peer-addr", Address("0.0.0.0", 0))) as listener, socket.socket() as default:
        assert algorithm(listener) == algorithm(default)
