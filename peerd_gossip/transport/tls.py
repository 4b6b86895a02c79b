"""Certificates for gossip: read from files, and read again when the files change.

A member's certificate contains the name `<member's name>.peerd`; both sides of a connection check that it belongs to
the expected member.
"""

import logging
from dataclasses import dataclass
from pathlib import Path

import grpc

from peerd_gossip.errors import GossipUnavailable

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """PEM files: the cluster's CA, this member's certificate (or chain) and its private key."""

    ca: Path
    cert: Path
    key: Path

    def read(self) -> tuple[bytes, bytes, bytes]:
        """Return CA, certificate and key; raises GossipUnavailable if one cannot be read."""
        try:
            pem = self.ca.read_bytes(), self.cert.read_bytes(), self.key.read_bytes()
        except OSError as error:
            raise GossipUnavailable(f"cannot read the certificates for gossip: {error}") from error
        if not all(pem):  # being written just now; gRPC would abort the process
            raise GossipUnavailable("a certificate file for gossip is empty")
        return pem


def tls_name(name: str) -> str:
    """Return the DNS name in a member's certificate."""
    return f"{name}.peerd"


def server_credentials(files: TlsFiles) -> grpc.ServerCredentials:
    """Credentials that require a client certificate of the CA.

    The files are checked for changes before each handshake.
    """
    last = files.read()

    def fetch() -> grpc.ServerCertificateConfiguration | None:
        nonlocal last
        try:
            now = files.read()
        except GossipUnavailable as error:  # the files are being replaced; the previous ones are still valid
            log.warning("%s; using the previous certificates", error)
            return None
        if now == last:
            return None
        last = now
        return _configuration(now)

    return grpc.dynamic_ssl_server_credentials(_configuration(last), fetch, require_client_authentication=True)


def client_credentials(files: TlsFiles) -> grpc.ChannelCredentials:
    """Credentials from the current files; an open channel keeps the ones that it started with."""
    ca, cert, key = files.read()
    return grpc.ssl_channel_credentials(root_certificates=ca, private_key=key, certificate_chain=cert)


def _configuration(pem: tuple[bytes, bytes, bytes]) -> grpc.ServerCertificateConfiguration:
    ca, cert, key = pem
    return grpc.ssl_server_certificate_configuration([(key, cert)], root_certificates=ca)
