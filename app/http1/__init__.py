"""A small blocking HTTP/1.1 client, with which threads receive content from peers and from upstream."""

from app.http1.connection import HANG_UPS, Connection, TlsHangUp
from app.http1.parsing import Headers, NotHttp, Parsed
from app.http1.pool import Pool
from app.http1.response import Response, ask
from app.http1.tls_socket import TlsSocket

__all__ = [
    "HANG_UPS",
    "Connection",
    "Headers",
    "NotHttp",
    "Parsed",
    "Pool",
    "Response",
    "TlsHangUp",
    "TlsSocket",
    "ask",
]
