"""Nodes, transports and certificates on loopback addresses."""

import contextlib
import datetime as dt
import ipaddress
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from peerd_gossip import (
    Gossip,
    GossipConfig,
    Member,
    MemberState,
    StaticMembership,
    TlsFiles,
)
from peerd_gossip.member import MemberId
from peerd_gossip.membership.static import StaticTiming
from peerd_gossip.replication.messages import (
    Greeting,
    Message,
    Roster,
)
from peerd_gossip.transport.grpc_transport import GrpcTransport

INCARNATIONS = itertools.count(1_700_000_000_000)
Until = Callable[..., Awaitable[None]]
QUICK = StaticTiming(greet_s=0.1, answer_s=0.5, failed_after_s=1.0)


class Authority:
    """A cluster CA, stored in a directory."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self._folder = folder
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "peerd test CA")])
        self._cert = self._sign(self._name, self._key.public_key(), [], ca=True)
        (folder / "ca.pem").write_bytes(self._cert.public_bytes(serialization.Encoding.PEM))

    def issue(self, name: str, host: str) -> TlsFiles:
        key = ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        names = [x509.DNSName(f"{name}.peerd"), x509.IPAddress(ipaddress.ip_address(host))]
        cert = self._sign(subject, key.public_key(), names, ca=False)
        files = TlsFiles(self._folder / "ca.pem", self._folder / f"{name}.pem", self._folder / f"{name}.key")
        files.cert.write_bytes(cert.public_bytes(serialization.Encoding.PEM))
        files.key.write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
            )
        )
        return files

    def _sign(
        self, subject: x509.Name, key: ec.EllipticCurvePublicKey, names: list[x509.GeneralName], *, ca: bool
    ) -> x509.Certificate:
        now = dt.datetime.now(dt.UTC)
        builder = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._name)
            .public_key(key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - dt.timedelta(hours=1))
            .not_valid_after(now + dt.timedelta(hours=1))
            .add_extension(x509.BasicConstraints(ca=ca, path_length=None), critical=True)
        )
        if names:
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        return builder.sign(self._key, hashes.SHA256())


def node(name: str, host: str, tls: TlsFiles | None, *join: str) -> AbstractAsyncContextManager[Gossip]:
    me = Member(name, next(INCARNATIONS), f"{host}:5001", f"{host}:0")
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
    host: str, name: str, incarnation: int = 1
) -> AsyncIterator[tuple[GrpcTransport, RecordingHandler, Member]]:
    handler = RecordingHandler()
    transport = GrpcTransport(handler, None)
    bound: list[Member] = []

    def named(port: int) -> Member:
        bound.append(Member(name, incarnation, f"{host}:1", f"{host}:{port}"))
        return bound[0]

    async with transport.running(f"{host}:0", named):
        yield transport, handler, bound[0]
