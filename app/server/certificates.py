"""TLS contexts with this node's certificate and the cluster's CA. Changed files are reloaded.

The files are checked for changes before each handshake, which takes only three stat calls. If the new files are
unusable, for example because the certificate has been replaced but its key has not yet, the previous certificates stay
in use. Once a CA is removed from the CA's file, new connections with its certificates are refused.
"""

import logging
import ssl
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from app.http1 import TlsSocket
from app.settings import TlsFiles

_NO_CHECK_TIME = 0x200000
"""X509_V_FLAG_NO_CHECK_TIME (X509_VERIFY_PARAM_set_flags(3)), which is missing in `ssl`."""

log = logging.getLogger(__name__)

# (device, inode, modification time in ns) of CA, certificate and key.
_Stamp = tuple[tuple[int, int, int], ...]


@dataclass(frozen=True, slots=True)
class Certificate:
    """The names and the validity period of a certificate.

    `names` are its DNS names. The times are in seconds since the epoch.
    """

    common_name: str
    names: tuple[str, ...]
    begins_at: float
    expires_at: float

    @classmethod
    def of(cls, fields: Mapping[str, Any]) -> Self:
        """Return the certificate that `fields` describes, in the format of `SSLSocket.getpeercert`."""
        subject = dict(pair for part in fields["subject"] for pair in part)
        names = tuple(name for kind, name in fields.get("subjectAltName", ()) if kind == "DNS")
        begins_at = ssl.cert_time_to_seconds(fields["notBefore"])
        return cls(subject.get("commonName", ""), names, begins_at, ssl.cert_time_to_seconds(fields["notAfter"]))

    @property
    def lifetime(self) -> float:
        """The length of the validity period, in seconds."""
        return self.expires_at - self.begins_at


class Certificates:
    """TLS 1.3 contexts for connections from and to peers.

    The constructor raises OSError or ValueError if a file is unusable.

    Attributes:
        in_use: this node's certificate, as the contexts present it.
        generation: the number of times that changed files have been reloaded.
    """

    def __init__(self, files: TlsFiles) -> None:
        self._files = files
        self._stamp = self._current_stamp()
        self._server, self._client, self.in_use = self._load()
        self.generation = 0

    def server(self) -> ssl.SSLContext:
        """Return the context for a connection from a peer, after reloading any changed files."""
        self.refresh()
        return self._server

    def client(self) -> ssl.SSLContext:
        """Return the context for a connection to a peer. The caller sets the name that the peer must have."""
        self.refresh()
        return self._client

    def refresh(self) -> None:
        """Reload the files if they have changed. If they are unusable, log that and keep using the previous ones."""
        try:
            stamp = self._current_stamp()
            if stamp == self._stamp:
                return
            self._server, self._client, self.in_use = self._load()
        except (OSError, ssl.SSLError, ValueError) as error:
            log.warning("changed certificates cannot be used yet: %s; the previous ones stay in use", error)
            return
        self._stamp = stamp
        self.generation += 1
        expires_at = self.in_use.expires_at
        log.info("certificates were read again; this node's ends at %d (seconds since the epoch)", expires_at)

    def _current_stamp(self) -> _Stamp:
        stats = [path.stat() for path in (self._files.ca, self._files.cert, self._files.key)]
        return tuple((one.st_dev, one.st_ino, one.st_mtime_ns) for one in stats)

    def _load(self) -> tuple[ssl.SSLContext, ssl.SSLContext, Certificate]:
        server = _new_context(self._files, ssl.PROTOCOL_TLS_SERVER)
        client = _new_context(self._files, ssl.PROTOCOL_TLS_CLIENT)
        # A resumed session has no certificate check, so it would accept peers whose CA has been replaced.
        server.num_tickets = 0
        return server, client, _presented_by(server, self._files.cert)


def verified_chain(files: TlsFiles) -> list[Certificate]:
    """Verify a node's certificate as another node with the same CA would, and return its chain up to the CA.

    Wrong names and dates raise no error; the caller must check them.

    Raises:
        ssl.SSLCertVerificationError: the certificate is refused as a server certificate or as a client certificate.
        OSError, ValueError: a file is unusable.
    """
    # Try with the dates first. If the CA's file has a renewed CA and its predecessor, they select the valid CA.
    with suppress(ssl.SSLCertVerificationError):
        return _chain(files, 0)
    return _chain(files, _NO_CHECK_TIME)


def _chain(files: TlsFiles, flags: int) -> list[Certificate]:
    server = _new_context(files, ssl.PROTOCOL_TLS_SERVER)
    client = _new_context(files, ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.verify_flags |= flags
    server.verify_flags |= flags
    client_end, server_end = _shake_hands(client, server)
    server_end.do_handshake()
    # The public method returns only DER, which `ssl` cannot parse.
    chain = client_end._sslobj.get_verified_chain()  # type: ignore[attr-defined]  # noqa: SLF001
    return [Certificate.of(one.get_info()) for one in chain]


def _new_context(files: TlsFiles, protocol: int) -> ssl.SSLContext:
    """Return a context that requires TLS 1.3, and accepts only peers with a certificate from the cluster's CA."""

    def refuse_password() -> str:
        """Raise ValueError for an encrypted key. Without this callback, OpenSSL would ask on the terminal."""
        raise ValueError(f"{files.key} is encrypted; save the key without a password")

    context = ssl.SSLContext(protocol)
    context.sslsocket_class = TlsSocket
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    try:
        context.load_cert_chain(files.cert, files.key, password=refuse_password)
        context.load_verify_locations(files.ca)
    except ssl.SSLError as error:
        raise ValueError(_fault(files, error)) from error
    context.verify_mode = ssl.CERT_REQUIRED
    return context


def _fault(files: TlsFiles, error: ssl.SSLError) -> str:
    """Return a message that says what is wrong with which file. OpenSSL's own messages do not name the file."""
    if error.reason == "KEY_VALUES_MISMATCH":
        return f"{files.key} is not the key of {files.cert}"
    for file, content in ((files.ca, "CERTIFICATE"), (files.cert, "CERTIFICATE"), (files.key, "PRIVATE KEY")):
        if f"{content}-----".encode() not in file.read_bytes():
            return f"{file} contains no {content.lower()} in PEM format"
    return f"{files.ca}, {files.cert} or {files.key} is damaged: {error.reason}"


def _presented_by(server: ssl.SSLContext, file: Path) -> Certificate:
    """Return the certificate that the context `server` presents to clients. `file` has that certificate.

    Raises ssl.SSLError if the certificate is not valid for servers.
    """
    reader = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    reader.check_hostname = False
    reader.load_verify_locations(file)
    reader.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | _NO_CHECK_TIME
    client_end, _ = _shake_hands(reader, server)
    return Certificate.of(client_end.getpeercert() or {})


def _shake_hands(client: ssl.SSLContext, server: ssl.SSLContext) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Run a TLS handshake in memory, and return the client's end and the server's end of the connection.

    The client has then verified the server, but the server has not yet verified the client.
    """
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client_end = client.wrap_bio(to_client, to_server)
    server_end = server.wrap_bio(to_server, to_client, server_side=True)
    for end in (client_end, server_end):  # Each end sends its first messages, and waits for a reply.
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    client_end.do_handshake()
    return client_end, server_end
