"""An HTTP/1.1 client for one request at a time over a connected socket. Blocking, for use in threads."""

from app.http1.nested_tls import NestedTls, Wire, socket_of
from app.http1.parsing import HEAD_BYTES_MAX, Headers, NotHttp, Parsed
from app.http1.request import ask
from app.http1.response import Response
from app.http1.sockets import is_quiet

__all__ = [
    "HEAD_BYTES_MAX",
    "Headers",
    "NestedTls",
    "NotHttp",
    "Parsed",
    "Response",
    "Wire",
    "ask",
    "is_quiet",
    "socket_of",
]
