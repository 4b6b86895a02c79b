"""Nodes, transports and certificates on loopback addresses."""

import contextlib
import datetime as dt
import ipaddress
import itertools
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import pytest

from app.cli.authority import issue, new_authority
from peerd_gossip import (
    Gossip,
    GossipConfig,
    Member,
    MemberState,
    StaticMembership,
    TlsFiles,
)
from peerd_gossip.formats import MemberId
from peerd_gossip.membership.static import StaticTiming
from peerd_gossip.replication.messages import (
    Greeting,
    Message,
    Roster,
)
from peerd_gossip.transport.grpc_transport import GrpcTransport

INCARNATIONS = itertools.count(1_700_000_000_000)
QUICK = StaticTiming(greet_s=0.1, answer_s=0.5, failed_after_s=1.0)


class Authority:
    """A cluster CA as from `peerd certs`, stored in a directory. Its certificates were issued 400 days ago."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._issued_at = dt.datetime.now(dt.UTC) - dt.timedelta(days=400)
        self._ca = new_authority(days=1000, now=self._issued_at)
        self._ca.write(folder / "ca.pem", folder / "ca.key")

    def issue(self, name: str, host: str, *, days: int = 900) -> TlsFiles:
        files = TlsFiles(self._folder / "ca.pem", self._folder / f"{name}.pem", self._folder / f"{name}.key")
        issue(self._ca, name, [ipaddress.ip_address(host)], days=days, now=self._issued_at).write(files.cert, files.key)
        return files

    def node(self, name: str, host: str, *join: str) -> AbstractAsyncContextManager[Gossip]:
        return node(name, host, self.issue(name, host), *join)


def node(name: str, host: str, tls: TlsFiles | None, *join: str) -> AbstractAsyncContextManager[Gossip]:
    me = Member(name, next(INCARNATIONS), f"{host}:5001", f"{host}:0", zone="z1", version="test")
    return Gossip.running(GossipConfig(me=me, bind=f"{host}:0", tls=tls), StaticMembership(join, timing=QUICK))


def alive(gossip: Gossip) -> set[str]:
    return {member.name for member, state in gossip.members() if state is MemberState.ALIVE}


class RecordingHandler:
    """Records all messages."""

    def __init__(self) -> None:
        self.messages: list[tuple[Message, MemberId]] = []

    def on_message(self, message: Message, sender: MemberId) -> None:
        self.messages.append((message, sender))

    def on_greeting(self, greeting: Greeting) -> Roster:
        return ((greeting.member, MemberState.ALIVE),)

    def on_hello(self, member: Member) -> None:
        pass


@contextlib.asynccontextmanager
async def running_transport(
    host: str, name: str, incarnation: int = 1, *, tls: TlsFiles | None = None
) -> AsyncIterator[tuple[GrpcTransport, RecordingHandler, Member]]:
    handler = RecordingHandler()
    transport = GrpcTransport(handler, tls)
    bound: list[Member] = []

    def named(port: int) -> Member:
        bound.append(Member(name, incarnation, f"{host}:1", f"{host}:{port}"))
        return bound[0]

    async with transport.running(f"{host}:0", named):
        yield transport, handler, bound[0]


async def refused(starting: AbstractAsyncContextManager[object], error: type[Exception], match: str) -> None:
    """Check that a node or a client fails to start."""
    with pytest.raises(error, match=match):
        async with starting:
            pass
