"""How the next process takes over. See docs/development/design.md, Formats."""

import asyncio
import socket
from pathlib import Path

import pytest

from app.server.handover import Handover


async def test_process_that_connects_gets_the_listeners(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # The whole path may be too long for a socket.
    requested = asyncio.Event()
    handover = Handover(requested.set)
    with (
        handover.offered(tmp_path),
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.socket(socket.AF_UNIX) as successor,
    ):
        successor.connect("handover")
        await requested.wait()
        handover.send([listener])
        message, (number,), *_ = socket.recv_fds(successor, 64, 16)
        with socket.socket(fileno=number) as received, handover._successor:
            assert (message, received.getsockname()) == (b"listeners", listener.getsockname())
