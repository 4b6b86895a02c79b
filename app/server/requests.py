"""Parses the requests of one connection with httptools (RFC 9112).

This adds what llhttp, the parser in httptools, lacks: limits for the size of heads and trailers, a check of the Host
header, and a way to decline offers to switch to another protocol. Java's HTTP client, and curl with `--http2`, send such
offers (`Upgrade: h2c`). The server may respond in HTTP/1.1 (RFC 9110, section 7.8), but llhttp takes everything after the head
for data of the other protocol. So the head is parsed again, without the offer.
"""

import re
from dataclasses import dataclass
from http import HTTPStatus
from typing import Protocol
from urllib.parse import quote

import httptools

HEAD_BYTES_MAX = 64 << 10
"""Enough for a request line with a signed URL of 16 KiB and a header with a token of the same size. nginx accepts 32
KiB, Go 1 MiB. It is also the limit for trailers, and for the extensions of a chunk."""

_HEADER_OBJECTS_BYTES = 160
"""The memory of a header besides its text."""

_WITHOUT_HOST = frozenset(("0.9", "1.0"))
"""HTTP versions in which the header is optional."""

# An empty host is valid, as the target URI may have no authority. Clients send zone identifiers of IPv6 addresses
# escaped or not.
_HOST = re.compile(
    rb"(?:\[[0-9A-Fa-f:.]+(?:%[A-Za-z0-9._~%-]+)?\]|(?:[A-Za-z0-9._~!$&'()*+,;=-]|%[0-9A-Fa-f]{2})*)(?::[0-9]*)?"
)


_ASCII = bytes(range(128))


class InvalidRequest(Exception):
    """A request that gets an error response, after which the connection is closed."""

    def __init__(self, status: HTTPStatus, message: str) -> None:
        super().__init__(message)
        self.status = status


REPEATED_BYTES_MAX = 8 << 10
"""Longer requests are always parsed, because each connection remembers one."""

REPEATED_HEADERS_MAX = 32
"""So are requests with more headers."""

# A Range header in its usual form. With any other form, only an identical request is recognised as repeated.
_RANGE_LINE = re.compile(rb"\r\nrange: ?(bytes=\d{1,18}-\d{0,18})\r\n", re.IGNORECASE)
_RANGE = re.compile(rb"bytes=\d{1,18}-\d{0,18}")


@dataclass(frozen=True, slots=True)
class Head:
    """The head of a request. Header names are in lower case; `target` is as it was sent."""

    method: bytes
    target: bytes
    version: str
    headers: list[tuple[bytes, bytes]]
    keeps_alive: bool

    @property
    def held_bytes(self) -> int:
        """Its size in memory, with the copies of the target that the application gets."""
        headers = sum(len(name) + len(value) + _HEADER_OBJECTS_BYTES for name, value in self.headers)
        return 4 * len(self.target) + headers


class Receiver(Protocol):
    """Its methods are called as the parts of a request arrive."""

    def request_begins(self) -> None:
        """The first byte has arrived."""

    def head_arrived(self, head: Head) -> None:
        """The head is complete."""

    def body_arrived(self, data: bytes) -> None:
        """More of the body has arrived."""

    def request_ends(self) -> None:
        """The last byte has arrived."""


class RequestParser:
    """Parses requests, and passes their parts to `receiver`.

    Attributes:
        in_request: whether a request has arrived in part.
    """

    def __init__(self, receiver: Receiver) -> None:
        self.in_request = False
        self._receiver = receiver
        self._parser = httptools.HttpRequestParser(self)
        # A client may send another request although it has asked to close the connection.
        self._parser.set_dangerous_leniencies(lenient_data_after_close=True)
        self._target = b""
        self._headers: list[tuple[bytes, bytes]] = []
        self._hosts: list[bytes] = []
        self._is_head_complete = False
        self._head_bytes = 0
        self._data_bytes = 0
        self._pending_bytes = 0
        self._has_advanced = False
        self._body_in_data = 0
        self._head_without_offer = b""
        self._is_closed = False

    @property
    def held_bytes(self) -> int:
        """An upper bound for the memory of an incomplete head or trailer."""
        return self._pending_bytes + len(self._headers) * _HEADER_OBJECTS_BYTES if self.in_request else 0

    def close(self) -> None:
        """Free an incomplete request, and break the reference cycles with the parser and the receiver."""
        if not self._is_closed:
            del self._parser, self._receiver
        self._is_closed = True
        self._target, self._headers, self._hosts, self._pending_bytes = b"", [], [], 0

    def feed(self, data: bytes) -> None:
        """Parse received data, which may be a part of a request or several requests. Raises InvalidRequest."""
        if not self.in_request and not data.isascii():
            # BusyBox's wget does not escape letters beyond ASCII in the target. nginx and Go accept them, llhttp does not.
            line, *rest = data.split(b"\n", 1)
            data = b"\n".join((quote(line, safe=_ASCII).encode(), *rest))
        self._has_advanced, self._body_in_data, self._data_bytes = False, 0, len(data)
        self._pending_bytes += len(data)
        try:
            try:
                self._parser.feed_data(data)
            except httptools.HttpParserUpgrade as offer:
                self._decline_offer(data, offer)
        except httptools.HttpParserError as error:
            if isinstance(error, httptools.HttpParserCallbackError) and error.__context__ is not None:
                raise error.__context__ from None  # Raised by a method below, or by the receiver.
            raise InvalidRequest(HTTPStatus.BAD_REQUEST, f"invalid HTTP request: {error}") from error
        if self._has_advanced:  # It is unknown how much of the data belongs to the head or trailers that follow.
            self._head_bytes, self._pending_bytes = 0, len(data) - self._body_in_data
        elif self.in_request:
            self._head_bytes += len(data)
            if self._head_bytes > HEAD_BYTES_MAX:
                raise _too_large()

    def _decline_offer(self, data: bytes | memoryview, offer: httptools.HttpParserUpgrade | None) -> None:
        """Parse the head of an offer again, without the offer, and then the rest of the data."""
        while offer is not None:
            head, self._head_without_offer = self._head_without_offer, b""
            if not head:  # CONNECT, which the application refuses.
                return
            data, offer = memoryview(data)[offer.args[0] :], None
            self._parser.feed_data(head)
            if not data:
                return
            try:
                self._parser.feed_data(data)
            except httptools.HttpParserUpgrade as another:
                offer = another

    # Called by httptools

    def on_message_begin(self) -> None:
        """Handle the first byte of a request."""
        self.in_request, self._is_head_complete = True, False
        self._head_bytes, self._pending_bytes = 0, self._data_bytes
        self._target, self._headers, self._hosts = b"", [], []
        self._receiver.request_begins()

    def on_url(self, part: bytes) -> None:
        """Handle a part of the target."""
        self._target += part

    def on_header(self, name: bytes, value: bytes) -> None:
        """Handle a header. Trailers after the body are ignored (RFC 9110, section 6.5.1)."""
        if self._is_head_complete:
            return
        name = name.lower()
        self._headers.append((name, value))
        if name == b"host":
            self._hosts.append(value)

    def on_headers_complete(self) -> None:
        """Handle the end of the head."""
        parser, headers = self._parser, self._headers
        method, version = parser.get_method(), parser.get_http_version()
        if self._pending_bytes > HEAD_BYTES_MAX:  # Otherwise the head cannot be too large.
            size = len(self._target) + sum(len(name) + len(value) + len(": \r\n") for name, value in headers)
            if size > HEAD_BYTES_MAX:
                raise _too_large()
        if len(self._hosts) != 1 or not _HOST.fullmatch(self._hosts[0].strip(b" \t")):
            self._check_host(version)
        if parser.should_upgrade() and method != b"CONNECT":
            lines = b"".join([b"%b: %b\r\n" % line for line in headers if line[0] != b"upgrade"])
            self._head_without_offer = b"%b %b HTTP/%b\r\n%b\r\n" % (method, self._target, version.encode(), lines)
            return
        self._is_head_complete = self._has_advanced = True
        keeps_alive = version != "1.0" and parser.should_keep_alive()
        head = Head(method, self._target, version, headers, keeps_alive)
        self._target, self._headers, self._hosts = b"", [], []  # An idle connection must not hold them.
        self._receiver.head_arrived(head)

    def _check_host(self, version: str) -> None:
        """Check the Host header (RFC 9112, section 3.2). Raises InvalidRequest."""
        if not self._hosts:
            if version in _WITHOUT_HOST:
                return
            fault = f"an HTTP/{version} request needs a Host header"
        elif len(self._hosts) > 1:
            fault = "a request has only one Host header"
        else:
            fault = "the Host header is not a host, with or without a port"
        raise InvalidRequest(HTTPStatus.BAD_REQUEST, fault)

    def on_body(self, data: bytes) -> None:
        """Handle a part of the body."""
        self._has_advanced = True
        self._body_in_data += len(data)
        self._receiver.body_arrived(data)

    def on_message_complete(self) -> None:
        """Handle the last byte of a request. llhttp also calls this after the head of an offer."""
        if not self._head_without_offer:
            self.in_request, self._has_advanced = False, True
            self._receiver.request_ends()


def _too_large() -> InvalidRequest:
    # RFC 6585, section 5
    text = f"a request's head and its trailers have at most {HEAD_BYTES_MAX} bytes each here\n"
    return InvalidRequest(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, text)


class RepeatedRequest:
    """Recognises a request that repeats this one, perhaps with another Range, without parsing it.

    A client that reads a file in ranges over one connection sends the same head each time. Calling Python for each of its
    headers takes a quarter of the time of a small cached response (`make bench BENCH=dataplane`, hot ranges of 4 KiB).

    Args:
        data: the bytes of a request without a body.
        target: as it was sent.
        headers: with names in lower case.
    """

    __slots__ = ("_after", "_before", "_headers", "target")

    def __init__(self, data: bytes, target: bytes, headers: list[tuple[bytes, bytes]]) -> None:
        others = [pair for pair in headers if pair[0] != b"range"]
        found = _RANGE_LINE.search(data)
        # A folded line (RFC 9112, section 5.2) has another value than its first part.
        if found is None or (b"range", found[1]) not in headers or len(others) != len(headers) - 1:
            self._before, self._after, self._headers = data, b"", headers
        else:
            start, stop = found.span(1)
            self._before, self._after, self._headers = data[:start], data[stop:], others
        self.target = target

    def headers_of(self, data: bytes) -> list[tuple[bytes, bytes]] | None:
        """The headers of the request in `data`, or None if it does not repeat this one."""
        if not (data.startswith(self._before) and data.endswith(self._after)):
            return None
        value = data[len(self._before) : len(data) - len(self._after)]
        if not self._after:
            return None if value else self._headers
        return [*self._headers, (b"range", value)] if _RANGE.fullmatch(value) else None
