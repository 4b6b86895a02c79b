"""Which certificate chains are accepted.

The expected results are those of Go's `crypto/x509`, which a test confirms.
"""

import json
import ssl
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from app.errors import UpstreamUntrusted
from app.upstream.config import UpstreamConfig
from tests.support.commands import output_of
from tests.support.needs import CACHE, installed
from tests.support.traces import with_home
from tests.upstream.connecting import FakeDns, failures, honest, stat_and_fetch
from tests.upstream.conversation import upstream

PEM = serialization.Encoding.PEM
SIGNS_ONLY_DATA = x509.KeyUsage(True, *[False] * 8)


@dataclass(frozen=True)
class Link:
    """One certificate of a chain. None has key identifiers or critical extensions, which strict checks require."""

    extensions: tuple[x509.ExtensionType, ...]
    is_trusted: bool = False
    is_expired: bool = False
    rsa_bits: int | None = None


def named(host: str) -> x509.ExtensionType:
    return x509.SubjectAlternativeName([x509.DNSName(host)])


CA = Link((x509.BasicConstraints(ca=True, path_length=None),))
LEAF = Link((named("store.test"),))
ROOT, TRUSTED_LEAF = replace(CA, is_trusted=True), replace(LEAF, is_trusted=True)

# From the self-signed certificate to the server's.
ACCEPTED = {
    "root without key usage": [ROOT, LEAF],
    "root and intermediate": [ROOT, CA, LEAF],
    "trusted intermediate": [CA, ROOT, LEAF],
    "trusted intermediate of an expired root": [replace(CA, is_expired=True), ROOT, LEAF],
    "trusted leaf": [CA, TRUSTED_LEAF],
    "self-signed leaf": [TRUSTED_LEAF],
    "self-signed leaf that is a CA": [Link((*CA.extensions, *LEAF.extensions), is_trusted=True)],
    "self-signed leaf that may not sign certificates": [Link((SIGNS_ONLY_DATA, *LEAF.extensions), is_trusted=True)],
    "root with 1024 bits": [replace(ROOT, rsa_bits=1024), LEAF],
}
REFUSED = {
    "expired leaf": [ROOT, replace(LEAF, is_expired=True)],
    "expired trusted leaf": [CA, replace(TRUSTED_LEAF, is_expired=True)],
    "expired trusted intermediate": [CA, replace(ROOT, is_expired=True), LEAF],
    "expired root": [replace(ROOT, is_expired=True), LEAF],
    "another name": [ROOT, Link((named("other.test"),))],
    "trusted leaf with another name": [CA, Link((named("other.test"),), is_trusted=True)],
    "issued by a trusted leaf": [CA, TRUSTED_LEAF, LEAF],
    "intermediate that is no CA": [ROOT, LEAF, LEAF],
    "root that may not sign certificates": [Link((*CA.extensions, SIGNS_ONLY_DATA), is_trusted=True), LEAF],
    "too long": [Link((x509.BasicConstraints(ca=True, path_length=0),), is_trusted=True), CA, LEAF],
    "only for clients": [ROOT, Link((*LEAF.extensions, x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])))],
}


def write(chain: list[Link], folder: Path) -> None:
    """Write `ca.pem` with the trusted certificates, and `server.pem` with the whole chain and its key."""
    now, issuer, sent, trusted = datetime.now(UTC), None, b"", b""
    for number, link in enumerate(chain):
        key = (
            rsa.generate_private_key(65537, link.rsa_bits) if link.rsa_bits else ec.generate_private_key(ec.SECP256R1())
        )
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"link {number}")])
        issuer_name, issuer_key = issuer or (name, key)
        until = now + timedelta(hours=-1 if link.is_expired else 1)
        builder = x509.CertificateBuilder(
            issuer_name, name, key.public_key(), number + 1, now - timedelta(days=1), until
        )
        for extension in link.extensions:
            builder = builder.add_extension(extension, critical=False)
        pem = builder.sign(issuer_key, hashes.SHA256()).public_bytes(PEM)
        issuer, sent, trusted = (name, key), pem + sent, trusted + pem * link.is_trusted
    folder.mkdir(exist_ok=True)
    (folder / "ca.pem").write_bytes(trusted)
    secret = key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (folder / "server.pem").write_bytes(sent + secret)


@pytest.mark.parametrize("case", [*ACCEPTED, *REFUSED])
async def test_chain(open_source, tmp_path: Path, case: str) -> None:
    write((ACCEPTED | REFUSED)[case], tmp_path)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.set_ciphers("DEFAULT:@SECLEVEL=0")
    tls.load_cert_chain(tmp_path / "server.pem")
    source = await open_source(
        UpstreamConfig(allow=("*.test",), ca=tmp_path / "ca.pem"), resolve=FakeDns(["127.0.0.1"])
    )
    async with upstream(honest, ssl=tls) as store:
        url = f"https://store.test:{store.port}/x"
        if case in ACCEPTED:
            await stat_and_fetch(source, url)
        else:
            assert [type(error) for error in await failures(source, url)] == [UpstreamUntrusted] * 2


@pytest.mark.system
def test_go_agrees(tmp_path: Path) -> None:
    for case, chain in (ACCEPTED | REFUSED).items():
        write(chain, tmp_path / case)
    command = [installed("go", "golang-go"), "run", Path(__file__).with_name("verify_chains.go"), *ACCEPTED, *REFUSED]
    accepted = output_of(command, cwd=tmp_path, env=with_home(tmp_path) | {"GOCACHE": str(CACHE / "go-build")})
    assert json.loads(accepted) == [*ACCEPTED]
