"""TLS contexts with this node's certificate and the cluster's CA. Changed files are reloaded.

The files are checked for changes before each handshake, which takes only three stat calls. While they are being
replaced one by one, the previous certificates stay in use. After a change of the CA, peers with certificates of the old
CA are refused.
"""

import logging
import ssl
from contextlib import suppress
from pathlib import Path

from app.settings import TlsFiles

_NO_CHECK_TIME = 0x200000
"""X509_V_FLAG_NO_CHECK_TIME (X509_VERIFY_PARAM_set_flags(3)), which is missing in `ssl`."""

log = logging.getLogger(__name__)

# (device, inode, modification time in ns) of CA, certificate and key.
_Stamp = tuple[tuple[int, int, int], ...]


class Certificates:
    """TLS 1.3 contexts for servers and clients. The constructor raises OSError or ValueError for unusable files."""

    def __init__(self, files: TlsFiles) -> None:
        self._files = files
        self._stamp = self._current_stamp()
        self._server, self._client, self.expires_at = self._load()
        self.generation = 0

    def server(self) -> ssl.SSLContext:
        """The context for a connection from a peer."""
        self.refresh()
        return self._server

    def client(self) -> ssl.SSLContext:
        """The context for connections to peers. The caller sets the name to check."""
        self.refresh()
        return self._client

    def refresh(self) -> None:
        """Reload the files if they changed. `expires_at` and `generation` are those of the certificate in use."""
        try:
            stamp = self._current_stamp()
            if stamp == self._stamp:
                return
            self._server, self._client, self.expires_at = self._load()
        except (OSError, ssl.SSLError, ValueError) as error:
            log.warning("changed certificates cannot be used yet: %s; the previous ones stay in use", error)
            return
        self._stamp = stamp
        self.generation += 1
        log.info("certificates were read again; this node's ends at %d (seconds since the epoch)", self.expires_at)

    def _current_stamp(self) -> _Stamp:
        stats = [path.stat() for path in (self._files.ca, self._files.cert, self._files.key)]
        return tuple((one.st_dev, one.st_ino, one.st_mtime_ns) for one in stats)

    def _load(self) -> tuple[ssl.SSLContext, ssl.SSLContext, float]:
        server = self._new_context(ssl.PROTOCOL_TLS_SERVER)
        client = self._new_context(ssl.PROTOCOL_TLS_CLIENT)
        # A resumed session has no certificate check, so it would admit peers whose CA has been replaced.
        server.num_tickets = 0
        return server, client, _expiry_of(self._files.cert, server)

    def _new_context(self, protocol: int) -> ssl.SSLContext:
        """A context that requires a certificate of the cluster's CA from the other end, and at least TLS 1.3."""
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        try:
            context.load_cert_chain(self._files.cert, self._files.key, password=self._refuse_password)
            context.load_verify_locations(self._files.ca)
        except ssl.SSLError as error:
            raise ValueError(_fault(self._files, error)) from error
        context.verify_mode = ssl.CERT_REQUIRED
        return context

    def _refuse_password(self) -> str:
        """Called for an encrypted key. OpenSSL would ask on the terminal."""
        raise ValueError(f"{self._files.key} is encrypted; save the key without a password")


def _fault(files: TlsFiles, error: ssl.SSLError) -> str:
    """What is wrong with which file. OpenSSL's messages do not name it."""
    if error.reason == "KEY_VALUES_MISMATCH":
        return f"{files.key} is not the key of {files.cert}"
    for file, content in ((files.ca, "CERTIFICATE"), (files.cert, "CERTIFICATE"), (files.key, "PRIVATE KEY")):
        if f"{content}-----".encode() not in file.read_bytes():
            return f"{file} contains no {content.lower()} in PEM format"
    return f"{files.ca}, {files.cert} or {files.key} is damaged: {error.reason}"


def _expiry_of(certificate: Path, context: ssl.SSLContext) -> float:
    """When a certificate expires or expired, in seconds since the epoch.

    Raises ssl.SSLError if it is not valid for servers.

    A handshake in memory shows both, as another node would see them.
    """
    reader = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    reader.check_hostname = False
    reader.load_verify_locations(certificate)
    reader.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | _NO_CHECK_TIME
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = reader.wrap_bio(to_client, to_server)
    server = context.wrap_bio(to_server, to_client, server_side=True)
    for end in (client, server):  # Each end sends its first messages, and waits for a reply.
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    client.do_handshake()
    received = client.getpeercert() or {}
    return float(ssl.cert_time_to_seconds(str(received["notAfter"])))
