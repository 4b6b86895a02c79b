"""Opens the connections to upstreams, for short requests and for transfers, and classifies connection errors.

SNI, the certificate check and `Host` use the server's host name, but the socket connects to an address that the guard
has checked.
"""

import asyncio
import errno
import os
import socket
import ssl
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from aiohappyeyeballs import start_connection

from app.concurrency.timeouts import stepped_timeout
from app.errors import UpstreamDown, UpstreamUnavailable, UpstreamUntrusted
from app.http1 import HANG_UPS, Connection, NotHttp, TlsHangUp
from app.upstream.messages import Hop
from app.upstream.policy.guard import Guard
from app.upstream.policy.proxies import Proxy
from app.upstream.policy.trust import ClientTls, Trust
from app.upstream.policy.url import Address, Origin, UpstreamUrl
from app.upstream.transport.tunnels import Rejected, ServerUnreachable, open_tunnel, proxy_refusal

# How long an address is tried alone before the next one is tried too (RFC 8305, section 5), as in Go.
_NEXT_ADDRESS_SECONDS = 0.3
# What OpenSSL reports if a server responds to a handshake in plain text. The second name is used from OpenSSL 3.2 on.
_NOT_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")
# Errors that mean that this node has run out of file descriptors or memory. They say nothing about upstream.
_EXHAUSTED = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS)
# X509_V_ERR_CERT_HAS_EXPIRED. OpenSSL checks the dates last, after the issuer and the host name.
_CERT_HAS_EXPIRED = 10


@dataclass(frozen=True, slots=True)
class Route:
    """Everything that determines a connection. Requests share connections only if their routes are equal.

    Attributes:
        origin: the server.
        proxy: the proxy to connect through; None for a direct connection.
        referrer: the registry that has named the server in a redirect or a challenge, if any (see `UpstreamUrl`). The
            server may then have a private address, so requests with another `referrer` must not reuse the connection.
        tls: the TLS settings for the server and, as in containerd, for an `https` proxy.
        context: the SSL context to use, which is one of `tls.contexts`.
        may_be_plain: whether to use plain HTTP if the server does not speak TLS.
    """

    origin: Origin
    proxy: Proxy | None
    referrer: Origin | None
    tls: ClientTls
    context: ssl.SSLContext
    may_be_plain: bool

    @property
    def forwarding_proxy(self) -> Proxy | None:
        """The proxy if it forwards plain HTTP requests; None if there is no proxy, or if it provides a tunnel."""
        return self.proxy if self.origin.scheme == "http" and self.proxy and not self.proxy.is_socks else None

    def request(self, hop: Hop, headers: Mapping[str, str]) -> tuple[str, dict[str, str]]:
        """Return the target for the request line, with its bytes unchanged, and all headers of the request."""
        fields = {"Host": hop.url.netloc, "Accept-Encoding": "identity", "User-Agent": "peerd", **headers}
        if hop.authorization is not None:
            fields["Authorization"] = hop.authorization.strip()
        if (proxy := self.forwarding_proxy) is None:
            return hop.url.target, fields
        # A forwarding proxy needs an absolute URL (RFC 9112, section 3.2.2), and its login in each request.
        return str(hop.url), fields | ({"Proxy-Authorization": proxy.authorization} if proxy.authorization else {})

    def check_status(self, status: int) -> None:
        """Raise Rejected if `status` is the 407 of a forwarding proxy, which means that the proxy refuses this node."""
        if status == 407 and self.forwarding_proxy:
            raise proxy_refusal(status)

    def failed(self, error: OSError) -> UpstreamUnavailable:
        """Return the error to raise for a connection error on this route.

        If the client certificate may be the cause, the next route to this server uses the next certificate.
        """
        through = f" through the proxy {self.proxy.origin}" if self.proxy else ""
        message = f"{self.origin} cannot be reached{through}: {reason(error)}"
        if isinstance(error, ssl.SSLCertVerificationError):
            return UpstreamUntrusted(message, has_expired=error.verify_code == _CERT_HAS_EXPIRED)
        if _is_outage(error):
            return UpstreamDown(message)
        if isinstance(error, ssl.SSLError | Rejected | TlsHangUp):
            self.tls.rejected(self.origin, self.context)
        return UpstreamUnavailable(message)


@dataclass(frozen=True, slots=True)
class Dialler:
    """Opens connections, on the event loop.

    Attributes:
        guard: chooses the proxy and the addresses.
        trust: chooses the TLS settings.
        connect_timeout_seconds: the timeout for the TCP connection, and again for each TLS handshake.
        acknowledged_seconds: how long sent data may remain unacknowledged. This limit detects a dead server sooner than
            the timeout for its response would.
    """

    guard: Guard
    trust: Trust
    connect_timeout_seconds: float
    acknowledged_seconds: float

    async def route(self, url: UpstreamUrl) -> Route:
        """Return the route for a request to `url`, with the proxy and the TLS settings that apply to it."""
        origin = url.origin
        registry = url.registry
        proxy = self.guard.proxy_for(url)
        has_tls = origin.scheme == "https" or (proxy is not None and proxy.origin.scheme == "https")
        tls = await self.trust.for_registry(registry if has_tls else None)
        may_be_plain = tls.may_be_plain and registry is not None and origin == registry.origin
        return Route(origin, proxy, url.referrer, tls, tls.context_for(origin), may_be_plain)

    async def dial(self, route: Route, *, tunnel_seconds: float) -> Connection:
        """Open and return a connection for `route`. A proxy gets `tunnel_seconds` to reach the server.

        Raises OSError if the connection fails, and the errors of `Guard.addresses`.
        """
        try:
            return await self._dial(route, tunnel_seconds, has_tls=route.origin.scheme == "https")
        except (ssl.SSLError, TimeoutError) as error:
            # A server without TLS may reject the handshake, or take it for an HTTP request and wait for its end.
            # containerd's `httpFallback` also treats both as a sign of plain HTTP.
            is_plain = not isinstance(error, ssl.SSLError) or _tls_reason(error) in _NOT_TLS
            if not (route.may_be_plain and is_plain):
                raise
        return await self._dial(route, tunnel_seconds, has_tls=False)

    async def _dial(self, route: Route, tunnel_seconds: float, *, has_tls: bool) -> Connection:
        origin = route.origin
        proxy = route.proxy
        if proxy is None:
            addresses = await self.guard.addresses(origin.host, origin.port, route.referrer)
            port = origin.port
        else:
            addresses = await self.guard.proxy_addresses(proxy)
            port = proxy.origin.port
        connection = Connection(await self._connect(addresses, port))
        try:
            if proxy is not None and proxy.origin.scheme == "https":
                await self._encrypt(connection, route.context, proxy.origin.host)
            if proxy is not None and route.forwarding_proxy is None:
                async with asyncio.timeout(tunnel_seconds):
                    await open_tunnel(connection, proxy, origin)
            if has_tls:
                await self._encrypt(connection, route.context, origin.host)
        except BaseException:
            connection.close()
            raise
        return connection

    async def _encrypt(self, connection: Connection, context: ssl.SSLContext, host: str) -> None:
        connection.start_tls(context, host)
        async with stepped_timeout(self.connect_timeout_seconds):
            await connection.on_loop(connection.shake_hands)

    async def _connect(self, addresses: Sequence[Address], port: int) -> socket.socket:
        """Return a socket that is connected to the first of `addresses` that accepts.

        The attempts overlap, and alternate between IPv4 and IPv6 (Happy Eyeballs, RFC 8305).
        """
        families = {4: socket.AF_INET, 6: socket.AF_INET6}
        candidates = [(families[one.version], socket.SOCK_STREAM, 0, "", (str(one), port)) for one in addresses]
        try:
            async with stepped_timeout(self.connect_timeout_seconds):
                connected = await start_connection(candidates, happy_eyeballs_delay=_NEXT_ADDRESS_SECONDS)
        except (OSError, RuntimeError) as error:  # uvloop raises both.
            if isinstance(error, TimeoutError) or getattr(error, "errno", None):
                raise
            raise ServerUnreachable("none of its addresses accepts a connection") from error
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, round(self.acknowledged_seconds * 1000))
        return connected


def _is_outage(error: OSError) -> bool:
    """Return whether `error` suggests an outage: the server accepted no connection, or sent no response.

    Other errors, such as those of TLS, may affect only this node, while other clients get a response.
    """
    if isinstance(error, HANG_UPS):
        return not isinstance(error, TlsHangUp)
    return not isinstance(error, ssl.SSLError | Rejected | NotHttp) and error.errno not in _EXHAUSTED


def reason(error: OSError) -> str:
    """Return a description of a connection error for messages.

    A library's own message is not used, because it may contain a secret.
    """
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not trusted: {error.verify_message}; to trust another CA for all upstreams, use --upstream-ca FILE"
    if isinstance(error, TimeoutError):
        return "timed out"
    if isinstance(error, TlsHangUp):
        return f"{error}; it may require a client certificate"
    if isinstance(error, NotHttp | Rejected | ServerUnreachable):
        return str(error)
    if isinstance(error, ssl.SSLError) and not isinstance(error, HANG_UPS):
        if _tls_reason(error) in _NOT_TLS:
            return "the server does not use TLS; to send it requests and credentials unencrypted, use --registry NAME=http://HOST:PORT"
        return f"TLS fails: {_tls_reason(error)}"
    # Not `error.strerror`: asyncio puts the address into it, which the message already has.
    if not isinstance(error, ssl.SSLError) and (error.errno or 0) > 0:
        return os.strerror(error.errno or 0)
    return "closed by the other side" if isinstance(error, HANG_UPS) else type(error).__name__


def _tls_reason(error: ssl.SSLError) -> str:
    """Return OpenSSL's name for the error if Python knows it, and otherwise the error's text."""
    return getattr(error, "reason", None) or str(error.strerror)
