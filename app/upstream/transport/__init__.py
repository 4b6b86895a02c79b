"""Sends requests to upstreams: short ones on the event loop, transfers of files in threads."""

from app.upstream.transport.async_client import ControlClient, StreamedAnswer
from app.upstream.transport.body import (
    REFUSES_RANGES,
    Accepts,
    check_part,
    check_whole,
    content_encoding,
    content_length,
    content_range,
    copy_body,
    refuse_encoded,
    refuse_partial,
)
from app.upstream.transport.connections import ByteConnections
from app.upstream.transport.dialler import Dialler
from app.upstream.transport.exchange import ask
from app.upstream.transport.httpx_transport import GuardedTransport

__all__ = [
    "REFUSES_RANGES",
    "Accepts",
    "ByteConnections",
    "ControlClient",
    "Dialler",
    "GuardedTransport",
    "StreamedAnswer",
    "ask",
    "check_part",
    "check_whole",
    "content_encoding",
    "content_length",
    "content_range",
    "copy_body",
    "refuse_encoded",
    "refuse_partial",
]
