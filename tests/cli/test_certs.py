"""`peerd certs`: TLS accepts its certificates, and only for the right names."""

import datetime as dt
import ipaddress
import resource
import socket
import ssl
import subprocess
import threading
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from app.cli.authority import Credentials, issue, new_authority, trusted_certificates
from app.cli.pem import read_certificates, read_key
from tests.cli.conftest import Peerd
from tests.support.needs import installed


@pytest.fixture
def certs(peerd: Peerd, tmp_path: Path) -> Path:
    assert peerd("certs", "init", "--out", str(tmp_path)).exit_code == 0
    for name in ("node-a", "node-b"):
        issued = peerd("certs", "issue", "--name", name, "--ip", "127.0.0.1", "--ip", "fd00::7", "--out", str(tmp_path))
        assert issued.exit_code == 0, issued.stderr
    return tmp_path


def context(purpose: ssl.Purpose, certs: Path, name: str) -> ssl.SSLContext:
    created = ssl.create_default_context(purpose, cafile=str(certs / "ca.crt"))
    created.verify_flags |= ssl.VERIFY_X509_STRICT
    created.verify_mode = ssl.CERT_REQUIRED
    created.load_cert_chain(certs / f"{name}.crt", certs / f"{name}.key")
    return created


def handshake(server: ssl.SSLContext, client: ssl.SSLContext, expected: str) -> str:
    """The name in the client's certificate, as the server sees it; raises SSLError if either side refuses."""
    client_socket, server_socket = socket.socketpair()
    received: list[object] = []

    def serve() -> None:
        try:
            with server.wrap_socket(server_socket, server_side=True) as stream:
                received.append(stream.getpeercert())
                stream.send(b"!")
        except OSError as error:
            received.append(error)
            server_socket.close()

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        with client_socket, client.wrap_socket(client_socket, server_hostname=expected) as stream:
            stream.recv(1)
    finally:
        thread.join()
    (certificate,) = received
    if isinstance(certificate, OSError):
        raise certificate
    assert isinstance(certificate, dict)
    return str(dict(certificate["subjectAltName"])["DNS"])


def connect(server_certs: Path, client_certs: Path, expected: str) -> str:
    """A handshake between node-a as the server and node-b as the client."""
    server = context(ssl.Purpose.CLIENT_AUTH, server_certs, "node-a")
    return handshake(server, context(ssl.Purpose.SERVER_AUTH, client_certs, "node-b"), expected)


def test_nodes_of_one_ca_accept_each_other(certs: Path) -> None:
    for expected in ("node-a.peerd", "127.0.0.1", "fd00::7"):
        assert connect(certs, certs, expected) == "node-b.peerd"


@pytest.mark.parametrize("expected", ["node-b.peerd", "node-a", "127.0.0.2"])
def test_wrong_node_name_is_refused(expected: str, certs: Path) -> None:
    with pytest.raises(ssl.SSLCertVerificationError):
        connect(certs, certs, expected)


def test_node_of_another_ca_is_refused(certs: Path, peerd: Peerd, tmp_path: Path) -> None:
    other = tmp_path / "other"
    peerd("certs", "init", "--out", str(other))
    peerd("certs", "issue", "--name", "node-a", "--ip", "127.0.0.1", "--out", str(other))
    with pytest.raises(ssl.SSLError):
        connect(other, certs, "node-a.peerd")


def test_only_the_owner_can_read_keys(certs: Path) -> None:
    assert {path.name: path.stat().st_mode & 0o777 for path in certs.glob("*.key")} == {
        "ca.key": 0o600,
        "node-a.key": 0o600,
        "node-b.key": 0o600,
    }


def test_node_certificate_cannot_issue_certificates(certs: Path, peerd: Peerd, tmp_path: Path) -> None:
    ca = ("--ca", str(certs / "node-a.crt"), "--ca-key", str(certs / "node-a.key"))
    error = peerd("certs", "issue", "--name", "node-c", *ca, "--out", str(tmp_path / "other")).error(1)
    assert "node-a.crt is not a CA's certificate" in error

    certificate, key = read_certificates(certs / "node-a.crt")[0], read_key(certs / "node-a.key")
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    issued = issue(Credentials(certificate, key), "node-c", [], days=1, now=dt.datetime.now(dt.UTC))
    issued.write(tmp_path / "node-c.crt", tmp_path / "node-c.key")
    chained = tmp_path / "chain.crt"
    chained.write_bytes((tmp_path / "node-c.crt").read_bytes() + (certs / "node-a.crt").read_bytes())
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(chained, tmp_path / "node-c.key")
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(server, context(ssl.Purpose.SERVER_AUTH, certs, "node-b"), "node-c.peerd")


@pytest.mark.parametrize(
    ("authority", "key", "fault"),
    [
        pytest.param("ca.key", "ca.crt", "ca.key is not a certificate in PEM format", id="swapped files"),
        pytest.param("absent", "ca.key", "absent cannot be read: No such file or directory", id="missing file"),
        pytest.param("ca.crt", "node-a.key", "node-a.key does not belong to", id="key of a node"),
        pytest.param("ca.crt", "encrypted.key", "encrypted.key is encrypted; save the key without", id="encrypted key"),
        pytest.param("rsa.crt", "rsa.key", "rsa.key is not an elliptic-curve key", id="RSA"),
    ],
)
def test_error_names_the_unusable_file_of_the_ca(
    authority: str, key: str, fault: str, certs: Path, peerd: Peerd
) -> None:
    encryption = serialization.BestAvailableEncryption(b"secret")
    pkcs8 = (serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8)
    (certs / "encrypted.key").write_bytes(read_key(certs / "ca.key").private_bytes(*pkcs8, encryption))
    rsa_key, now = rsa.generate_private_key(65537, 2048), dt.datetime.now(dt.UTC)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "another CA")])
    rsa_ca = x509.CertificateBuilder(name, name, rsa_key.public_key(), 1, now, now + dt.timedelta(days=1))
    (certs / "rsa.crt").write_bytes(rsa_ca.sign(rsa_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
    (certs / "rsa.key").write_bytes(rsa_key.private_bytes(*pkcs8, serialization.NoEncryption()))

    ca = ("--ca", str(certs / authority), "--ca-key", str(certs / key))
    assert fault in peerd("certs", "issue", "--name", "node-c", *ca, "--out", str(certs)).error(1)


def test_existing_ca_is_replaced_only_with_force(certs: Path, peerd: Peerd) -> None:
    before = (certs / "ca.crt").read_bytes()
    assert "--force" in peerd("certs", "init", "--out", str(certs)).error(2)
    assert (certs / "ca.crt").read_bytes() == before
    assert peerd("certs", "init", "--force", "--out", str(certs)).exit_code == 0
    assert (certs / "ca.crt").read_bytes() != before


def test_issue_accepts_a_ca_in_another_folder(certs: Path, peerd: Peerd, tmp_path: Path) -> None:
    ca = ("--ca", str(certs / "ca.crt"), "--ca-key", str(certs / "ca.key"))
    result = peerd("certs", "issue", "--name", "node-c", *ca, "--out", str(tmp_path / "elsewhere"))
    assert result.stdout.split() == [str(tmp_path / "elsewhere" / f"node-c.{kind}") for kind in ("crt", "key")]


def test_missing_ca_error_names_the_command(peerd: Peerd, tmp_path: Path) -> None:
    assert "peerd certs init" in peerd("certs", "issue", "--name", "node-a", "--out", str(tmp_path)).error(1)


@pytest.mark.parametrize(
    "words", [("--name", "a b"), ("--name", "a", "--ip", "10.0.0."), ("--name", "a", "--days", "0")]
)
def test_error_names_the_invalid_value(words: tuple[str, ...], peerd: Peerd, tmp_path: Path) -> None:
    assert repr(words[-1]).strip("'") in peerd("certs", "issue", *words, "--out", str(tmp_path)).error(2)


def test_certificate_expires_no_later_than_its_ca() -> None:
    now = dt.datetime(2025, 1, 1, tzinfo=dt.UTC)
    authority = new_authority(days=10, now=now)
    address = ipaddress.ip_address("10.0.0.7")
    short = issue(authority, "node-a", [address], days=3, now=now).certificate
    long = issue(authority, "node-a", [address], days=300, now=now).certificate
    assert short.not_valid_after_utc == now + dt.timedelta(days=3)
    assert long.not_valid_after_utc == authority.certificate.not_valid_after_utc == now + dt.timedelta(days=10)
    assert short.not_valid_before_utc < now
    names = short.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.IPAddress) == [address]


@pytest.mark.system
@pytest.mark.parametrize("minutes", [-10, 0, 10])
def test_ca_from_a_machine_with_a_fast_clock_is_accepted(minutes: int, tmp_path: Path) -> None:
    """Helm's CA is valid from the current time of Helm's machine. A node's clock is `minutes` ahead of that."""
    created = dt.datetime(2026, 1, 1, 12, tzinfo=dt.UTC)
    cluster_ca = new_authority(days=10, now=created + dt.timedelta(days=1))
    assert cluster_ca.certificate.not_valid_before_utc == created
    cluster_ca.write(tmp_path / "ca.crt", tmp_path / "ca.key")
    other = new_authority(days=10, now=created).certificate.public_bytes(serialization.Encoding.PEM)
    (tmp_path / "ca.crt").write_bytes((tmp_path / "ca.crt").read_bytes() + other)

    now = created + dt.timedelta(minutes=minutes)
    trusted = trusted_certificates(tmp_path / "ca.crt", cluster_ca, now=now)
    assert trusted.endswith(other)
    (tmp_path / "trusted.crt").write_bytes(trusted)
    issue(cluster_ca, "node-a", [], days=5, now=now).write(tmp_path / "node-a.crt", tmp_path / "node-a.key")
    slowest = int((created - dt.timedelta(minutes=30)).timestamp())
    words = ["verify", "-x509_strict", "-attime", str(slowest), "-CAfile", tmp_path / "trusted.crt"]
    subprocess.run([installed("openssl", "openssl"), *words, tmp_path / "node-a.crt"], check=True)


def test_ca_with_another_kind_of_key_identifier_is_accepted(peerd: Peerd, tmp_path: Path) -> None:
    """Go 1.25 and later, and so Helm, derives the key identifier from SHA-256 (RFC 7093, section 2, method 1)."""
    cluster_ca = new_authority(days=10, now=dt.datetime.now(dt.UTC))
    builder = x509.CertificateBuilder(
        cluster_ca.certificate.issuer,
        cluster_ca.certificate.subject,
        cluster_ca.key.public_key(),
        cluster_ca.certificate.serial_number,
        cluster_ca.certificate.not_valid_before_utc,
        cluster_ca.certificate.not_valid_after_utc,
    ).add_extension(x509.SubjectKeyIdentifier(bytes(range(20))), critical=False)
    for extension in cluster_ca.certificate.extensions:
        if not isinstance(extension.value, x509.SubjectKeyIdentifier):
            builder = builder.add_extension(extension.value, extension.critical)
    Credentials(builder.sign(cluster_ca.key, hashes.SHA256()), cluster_ca.key).write(
        tmp_path / "ca.crt", tmp_path / "ca.key"
    )
    for name in ("node-a", "node-b"):
        peerd("certs", "issue", "--name", name, "--out", str(tmp_path))
    assert connect(tmp_path, tmp_path, "node-a.peerd") == "node-b.peerd"


@pytest.mark.parametrize("words", [("init",), ("issue", "--name", "node-c")], ids=lambda words: words[0])
def test_too_many_days_are_refused(words: tuple[str, ...], certs: Path, peerd: Peerd) -> None:
    assert "--days" in peerd("certs", *words, "--out", str(certs), "--days", "9999999").error(2)


def test_full_disk_keeps_the_old_certificate_and_key(certs: Path, peerd: Peerd) -> None:
    """The key is written first. A new one next to the old certificate would stop the node at its next start."""
    before = {path.name: path.read_bytes() for path in certs.iterdir()}
    key_size = len(before["node-a.key"])
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (key_size + 10, hard))
    try:
        result = peerd("certs", "issue", "--name", "node-a", "--out", str(certs))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert result.exit_code == 1
    assert f"cannot write {certs / 'node-a.crt'}: File too large" in result.stderr
    assert {path.name: path.read_bytes() for path in certs.iterdir()} == before
