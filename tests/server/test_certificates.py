"""Which clients a listener with TLS accepts, before and after its certificates are replaced."""

import asyncio
import datetime as dt
import ssl

import pytest
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, NoEncryption, PrivateFormat

from app.cli.authority import new_authority
from app.server.certificates import Certificates
from tests.security.certificates import client_context
from tests.server.responding import client_of, five_bytes
from tests.server.serving import for_peers
from tests.support.certificates import written

NOW = dt.datetime.now(dt.UTC)
LONG_AGO = NOW - dt.timedelta(days=400)


@pytest.fixture
def authority():
    return new_authority(days=1000, now=LONG_AGO)


@pytest.fixture
async def address(tmp_path, authority):
    certificates = Certificates(written(tmp_path / "server", authority, "node-a"))
    async with for_peers(five_bytes, certificates, drain_seconds=1) as opened:
        yield opened.address


async def body_for(address, context, *, sni="node-a.peerd"):
    """The body that a client with this context receives; empty if the server refuses the client."""
    try:
        reader, writer = await asyncio.open_connection(address.host, address.port, ssl=context, server_hostname=sni)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        response = await asyncio.wait_for(reader.read(), 30)
        writer.close()
    except OSError, ssl.SSLError:
        return b""
    return response.partition(b"\r\n\r\n")[2]


@pytest.mark.parametrize("sni", ["node-a.peerd", ""])
async def test_client_with_certificate_is_served(address, tmp_path, authority, sni):
    assert await body_for(address, client_of(written(tmp_path / "b", authority, "node-b")), sni=sni) == b"bytes"


async def test_client_without_certificate_is_refused(address, tmp_path):
    assert await body_for(address, client_context(None)) == b""


async def test_client_with_certificate_of_another_ca_is_refused(address, tmp_path):
    context = client_of(written(tmp_path / "b", new_authority(days=10, now=NOW), "node-b"))
    context.verify_mode = ssl.CERT_NONE
    assert await body_for(address, context) == b""


async def test_client_with_expired_certificate_is_refused(address, tmp_path, authority):
    assert await body_for(address, client_of(written(tmp_path / "b", authority, "node-b", days=1, now=LONG_AGO))) == b""


async def test_tls_1_2_is_refused(address, tmp_path, authority):
    context = client_of(written(tmp_path / "b", authority, "node-b"))
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_2
    assert await body_for(address, context) == b""


async def test_replaced_ca_takes_effect_without_restart(address, tmp_path, authority):
    old_client = client_of(written(tmp_path / "b", authority, "node-b"))
    assert await body_for(address, old_client) == b"bytes"
    new = new_authority(days=10, now=NOW)
    written(tmp_path / "server", new, "node-a")
    old_client.verify_mode = ssl.CERT_NONE
    assert await body_for(address, old_client) == b""
    assert await body_for(address, client_of(written(tmp_path / "b", new, "node-b"))) == b"bytes"


def test_certificates_change_only_when_all_files_are_valid(tmp_path, authority):
    files = written(tmp_path / "a", authority, "node-a")
    certificates = Certificates(files)
    before = certificates.client()
    files.cert.write_text("-----BEGIN CERTIFICATE-----\nhalf")
    assert certificates.client() is before
    assert certificates.generation == 0
    written(tmp_path / "a", authority, "node-a", days=5, now=NOW)
    assert certificates.client() is not before
    assert certificates.generation == 1
    assert certificates.in_use.expires_at == pytest.approx((NOW + dt.timedelta(days=5)).timestamp(), abs=2)


def test_expiry_of_an_expired_certificate_is_read(tmp_path, authority):
    ended = written(tmp_path, authority, "node-a", days=5, now=LONG_AGO)
    assert Certificates(ended).in_use.expires_at == pytest.approx((LONG_AGO + dt.timedelta(days=5)).timestamp(), abs=2)


async def test_idle_connection_does_not_delay_shutdown(tls):
    async with asyncio.timeout(15):  # Waiting for the client to close the connection would take 30 s.
        async with for_peers(five_bytes, tls.own, drain_seconds=60) as opened:
            address = opened.address
            reader, writer = await asyncio.open_connection(
                address.host, address.port, ssl=tls.client, server_hostname="node-a.peerd"
            )
            writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            await reader.readuntil(b"bytes")
            writer.transport.pause_reading()
        writer.transport.abort()


@pytest.mark.parametrize(
    ("wrong", "content", "message"),
    [
        ("ca", "junk", r"ca\.crt contains no certificate in PEM format"),
        ("cert", "junk", r"node\.crt contains no certificate in PEM format"),
        ("key", "junk", r"node\.key contains no private key in PEM format"),
        ("key", "another", r"node\.key is not the key of .*node\.crt"),
        ("key", "encrypted", r"node\.key is encrypted; save the key without a password"),
        ("cert", "cut", r"node\.key is damaged: "),
    ],
)
def test_error_names_the_wrong_file(tmp_path, authority, wrong, content, message):
    files = written(tmp_path, authority, "node-a")
    key = authority.key.private_bytes(
        Encoding.PEM,
        PrivateFormat.PKCS8,
        BestAvailableEncryption(b"secret") if content == "encrypted" else NoEncryption(),
    )
    texts = {"junk": b"junk", "another": key, "encrypted": key, "cut": files.cert.read_bytes()[:200]}
    getattr(files, wrong).write_bytes(texts[content])
    with pytest.raises(ValueError, match=message):
        Certificates(files)
