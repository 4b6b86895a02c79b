"""Runs the tests on uvloop, as in production: its transports differ from asyncio's. Also shared fixtures."""

import datetime as dt
import os
from collections.abc import Callable

import pytest
import uvloop

from app.cli.authority import new_authority
from tests.server.responding import Serve
from tests.server.serving import for_clients, for_peers


def pytest_asyncio_loop_factories() -> dict[str, Callable[[], uvloop.Loop]]:
    return {"uvloop": uvloop.new_event_loop}


@pytest.fixture
def served(request, tmp_path):
    kind = getattr(request, "param", "clients")
    authority = new_authority(days=10, now=dt.datetime.now(dt.UTC)) if kind == "peers with TLS" else None
    return Serve(for_clients if kind == "clients" else for_peers, authority, tmp_path)


@pytest.fixture
def frequent_checks(monkeypatch):
    monkeypatch.setattr("app.server.for_clients.CHECK_SECONDS", 0.1)


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "data"
    path.write_bytes(os.urandom(9 << 20))
    fd = os.open(path, os.O_RDONLY)
    yield fd, path.read_bytes()
    os.close(fd)
