"""Parses response heads and chunked bodies with llhttp (httptools), as `app/server` parses requests. It does no I/O."""

from collections.abc import Iterator, Mapping
from http.client import HTTPException
from typing import Any

import httptools

HEAD_BYTES_MAX = 64 << 10
"""Maximum size of a response head, including the heads of skipped interim responses (RFC 9110, section 15.2). Also the
maximum number of consecutive bytes without content in a chunked body."""


class NotHttp(HTTPException):
    """The response, or the request to send, is not valid HTTP/1.1. The message contains no text from the server and no host name."""


class Headers(Mapping[str, str]):
    """Header fields by case-insensitive name. Repeated fields are joined with commas (RFC 9110, section 5.3)."""

    __slots__ = ("_values",)

    def __init__(self) -> None:
        self._values: dict[bytes, bytes] = {}  # Decoded on access, because most are never read.

    def add(self, line_name: bytes, line_value: bytes) -> None:
        """Add a header line."""
        name = line_name.lower().rstrip(b" ")  # As llhttp does.
        known = self._values.get(name)
        self._values[name] = line_value if known is None else known.strip(b" \t") + b", " + line_value

    def clear(self) -> None:
        """Remove all header lines."""
        self._values.clear()

    def __getitem__(self, name: str) -> str:
        return self._values[name.lower().encode("latin-1")].decode("latin-1").strip(" \t")

    def get(self, name: str, default: Any = None) -> Any:
        """As `dict.get`. The implementation of `Mapping` would look the name up three times."""
        value = self._values.get(name.lower().encode("latin-1"))
        return default if value is None else value.decode("latin-1").strip(" \t")

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str) and name.lower().encode("latin-1") in self._values

    def __iter__(self) -> Iterator[str]:
        return (name.decode("latin-1") for name in self._values)

    def __len__(self) -> int:
        return len(self._values)

    def __repr__(self) -> str:
        return f"<Headers {', '.join(self)}>"  # Values may be secret.


class Parsed:
    """The parsed part of a response. llhttp calls the `on_…` methods.

    Attributes:
        status: below 200 until the head of the final response is complete.
        headers: of the final response's head; trailers after a chunked body are ignored.
        is_chunked: whether the head announces a chunked body.
        is_last: whether the connection ends with this response.
        body: received bytes that the caller has not taken yet.
        is_whole: whether the last byte has arrived.
    """

    __slots__ = (
        "_has_chunks",
        "_parser",
        "_without_content",
        "body",
        "headers",
        "is_chunked",
        "is_last",
        "is_whole",
        "status",
    )

    def __init__(self) -> None:
        self.status = 0
        self.headers = Headers()
        self.is_chunked = self._has_chunks = False
        self.is_last = True
        self.body = bytearray()
        self.is_whole = False
        self._without_content = 0
        self._parser: Any = httptools.HttpResponseParser(self)
        # Accept lines without CR, folded lines and spaces after a chunk's size. If a response has both a Content-Length
        # and chunks, the chunks count; two Content-Length headers remain an error. Interim responses do not end the
        # connection, whatever their headers say.
        self._parser.set_dangerous_leniencies(
            lenient_headers=True,
            lenient_chunked_length=True,
            lenient_keep_alive=True,
            lenient_optional_cr_before_lf=True,
            lenient_spaces_after_chunk_size=True,
        )

    def feed(self, data: bytes) -> None:
        """Parse received bytes. Raises NotHttp."""
        if self._parser is None:  # Parsing has failed before.
            raise NotHttp("the response is not HTTP/1.1")
        if self._without_content > HEAD_BYTES_MAX:
            self.end()
            raise NotHttp(f"the response has more than {HEAD_BYTES_MAX} consecutive bytes that are no content")
        self._without_content += len(data)
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            self.end()
            if not self.is_whole:
                raise NotHttp("the response is not HTTP/1.1") from error
            self.is_last = True  # Extra bytes after the response could be mistaken for the next one.

    def end(self) -> None:
        """Release the parser."""
        self._parser = None  # It refers to this object, which would be a cycle.

    # Called by llhttp; `feed` handles the errors that these raise.

    def on_message_begin(self) -> None:
        """Handle the first byte of a response."""
        if self.is_whole:
            raise NotHttp("the server sends data after the response")
        self.headers.clear()  # Drop the headers of an interim response.

    def on_header(self, name: bytes, value: bytes) -> None:
        """Handle a header or trailer."""
        if self.status < 200:
            self.headers.add(name, value)

    def on_headers_complete(self) -> None:
        """Handle the end of a head."""
        self.status = self._parser.get_status_code()
        self.is_last = not self._parser.should_keep_alive()
        self.is_chunked = "Transfer-Encoding" in self.headers
        if self.status >= 200:
            self._without_content = 0

    def on_chunk_header(self) -> None:
        """Handle the size of a chunk."""
        self._has_chunks = True

    def on_body(self, data: bytes) -> None:
        """Handle a part of the body."""
        if self.status < 200 or self.is_chunked is not self._has_chunks:
            raise NotHttp("the response has an unexpected body, or wrong chunks")
        self.body += data
        self._without_content = 0

    def on_message_complete(self) -> None:
        """Handle the last byte of a response."""
        self.is_whole = self.status >= 200
