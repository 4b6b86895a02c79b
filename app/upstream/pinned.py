"""Blocking HTTP connections to addresses that the guard has checked.

SNI, the certificate check and `Host` use the name, but the socket connects to the given address. urllib3 does not resolve the name again.
"""

import os
import socket
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from http.client import HTTPException

import httpcore
from urllib3.connection import HTTPConnection, HTTPSConnection, ProxyConfig
from urllib3.exceptions import HTTPError

from app.errors import UpstreamDown, UpstreamUnavailable, UpstreamUntrusted
from app.http1 import NotHttp
from app.upstream.proxies import Proxy
from app.upstream.url import UpstreamUrl

# Errors of a connection and its responses. Callers convert them.
CONNECTION_ERRORS = (OSError, HTTPException, HTTPError)
# Several addresses share the time-out for connecting. Each gets at least the time for a repeated SYN (RFC 6298: 1 s), including a long round trip.
_CONNECT_SECONDS_MIN = 1.0


class _ToAddresses(HTTPConnection):
    """`http`, connected to the first of `addresses` that answers."""

    addresses: Sequence[str] = ()
    connect_timeout_seconds: float = 3.0

    def _new_conn(self) -> socket.socket:
        # The override point that urllib3's own SOCKS connections use (urllib3.contrib.socks).
        seconds_per_address = max(self.connect_timeout_seconds / len(self.addresses), _CONNECT_SECONDS_MIN)
        failure: OSError = OSError("no address to connect to")
        for address in self.addresses:
            try:
                connected = socket.create_connection((address, self.port), seconds_per_address)
            except OSError as error:
                failure = error
            else:
                connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                return connected
        raise failure


class _TlsToAddresses(HTTPSConnection, _ToAddresses):
    """`https`, connected in the same way. The certificate must match the name."""


@dataclass(frozen=True, slots=True)
class Dialler:
    """Opens connections. All threads share one Dialler.

    Attributes:
        tls: trusted CAs, for upstreams and proxies.
        connect_timeout_seconds: for TCP and TLS each.
        read_timeout_seconds: without progress, once connected.
    """

    tls: ssl.SSLContext
    connect_timeout_seconds: float
    read_timeout_seconds: float

    def dial(self, url: UpstreamUrl, proxy: Proxy | None, addresses: Sequence[str]) -> HTTPConnection:
        """Connect to the origin of `url`, directly or through `proxy`, at one of `addresses`. Blocks; raises CONNECTION_ERRORS."""
        connection = self._unconnected(url, proxy)
        connection.addresses = addresses
        connection.connect_timeout_seconds = self.connect_timeout_seconds
        try:
            connection.connect()
            connection.sock.settimeout(self.read_timeout_seconds)
        except BaseException:
            connection.close()
            raise
        return connection

    def _unconnected(self, url: UpstreamUrl, proxy: Proxy | None) -> _ToAddresses:
        upstream, next_hop = url.origin, proxy.origin if proxy else url.origin
        timeout = self.connect_timeout_seconds
        if "https" not in (upstream.scheme, next_hop.scheme):
            return _ToAddresses(next_hop.host, next_hop.port, timeout=timeout)
        connection = _TlsToAddresses(
            next_hop.host,
            next_hop.port,
            timeout=timeout,
            ssl_context=self.tls,
            proxy_config=ProxyConfig(
                self.tls, use_forwarding_for_https=False, assert_hostname=None, assert_fingerprint=None
            ),
        )
        if proxy is not None and upstream.scheme == "https":
            headers = {"Proxy-Authorization": proxy.authorization} if proxy.authorization else None
            connection.set_tunnel(upstream.host, upstream.port, headers, scheme=next_hop.scheme)
        return connection


def request_target(url: UpstreamUrl, proxy: Proxy | None) -> str:
    """The target for the request line, byte for byte; an absolute URL for a forwarding proxy (RFC 9112, section 3.2.2)."""
    return str(url) if proxy is not None and url.origin.scheme == "http" else url.target


def proxy_headers(url: UpstreamUrl, proxy: Proxy | None) -> dict[str, str]:
    """The login for a forwarding proxy, which it needs in each request. A tunnel needs it only once."""
    if proxy is None or proxy.authorization is None or url.origin.scheme != "http":
        return {}
    return {"Proxy-Authorization": proxy.authorization}


def unavailable(what: str, error: Exception) -> UpstreamUnavailable:
    """Convert a connection error; `what` begins the message."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, ssl.SSLCertVerificationError):
            return UpstreamUntrusted(f"{what}: {reason(cause)}")
        if isinstance(cause, ssl.SSLError) and cause.reason:  # The server is there, and other clients may suit it.
            return UpstreamUnavailable(f"{what}: {reason(error)}")
        cause = cause.__cause__ or cause.__context__
    return UpstreamDown(f"{what}: {reason(error)}")


def reason(error: Exception) -> str:
    """A description of a connection error. Not `str(error)` of a library, which may contain the URL and its signature."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not trusted: {error.verify_message}; to trust another CA, use --upstream-ca FILE"
    if isinstance(error, TimeoutError):
        return "timed out"
    if isinstance(error, NotHttp):
        return str(error)
    if isinstance(error, httpcore.ProxyError):
        return f"it answers {error}"
    if isinstance(error, ssl.SSLError) and error.reason == "WRONG_VERSION_NUMBER":
        return "the server does not use TLS; for a registry without TLS, use --registry NAME=http://HOST:PORT"
    if isinstance(error, ssl.SSLError) and error.reason:
        return f"TLS fails: {error.reason}"
    # Not `error.strerror`: asyncio puts the address into it, which the message already has.
    if isinstance(error, OSError) and error.errno is not None and error.errno > 0:
        return os.strerror(error.errno)
    cause = error.__cause__ or error.__context__
    if isinstance(cause, Exception) and cause is not error:
        return reason(cause)
    return type(error).__name__
