"""Splits the output of `kubectl get --output json` into Kubernetes objects.

The input is any number of lists and single objects, one after another. The list of 10,000 pods has over 100 MB, and
would take several times as much memory if it were parsed at once. So its items are parsed one by one.
"""

import json
import re
from collections.abc import Iterator
from io import BufferedReader, TextIOWrapper
from typing import Any, NoReturn, TextIO

from app.errors import BadRequest

OBJECT_LENGTH_MAX = 8 << 20
"""The most characters of one object. Kubernetes stores at most 1.5 MiB, to which kubectl adds indentation."""

_READ_LENGTH = 1 << 18
_SPACE = re.compile(r"[ \t\r\n\ufeff]*")
"""White space, and the byte order mark with which each of several joined files may begin."""


def objects_in(stream: BufferedReader) -> Iterator[Any]:
    """Yield each item of the lists in `stream`, and each object outside a list.

    Raises BadRequest if the text is not such JSON. The message never quotes the text, which contains secrets.
    """
    # PowerShell saves output as UTF-16, or in a code page. The fields that a drill reads are ASCII.
    reader = _Reader(TextIOWrapper(stream, json.detect_encoding(stream.peek()), errors="replace"))
    while reader.next_character():
        fields, is_list = {}, False
        for _ in reader.elements("{", "}"):
            name = reader.value()
            reader.skip(":")
            is_list |= name == "items"
            if name == "items" and reader.next_character() == "[":
                yield from (reader.value() for _ in reader.elements("[", "]"))
            elif name in ("kind", "metadata", "spec", "status", "type", "data"):
                fields[name] = reader.value()
            else:
                reader.value()
        if not is_list:
            yield fields


class _Reader:
    """Reads JSON values and the punctuation between them from a stream."""

    def __init__(self, text: TextIO) -> None:
        self._text = text
        self._decoder = json.JSONDecoder()
        self._buffer = ""
        self._position = 0
        self._lines_before = 0

    def next_character(self) -> str:
        """Skip white space, and return the character after it, or an empty text at the end."""
        while True:
            self._position = (_SPACE.match(self._buffer, self._position) or self._fail()).end()
            if self._position < len(self._buffer) or not self._read_more():
                return self._buffer[self._position : self._position + 1]

    def skip(self, character: str) -> None:
        """Skip a character that must come next."""
        if self.next_character() != character:
            self._fail()
        self._position += 1

    def elements(self, opening: str, closing: str) -> Iterator[None]:
        """Yield before each element of an array or an object. The caller reads the element."""
        self.skip(opening)
        if self.next_character() != closing:
            yield
            while self.next_character() == ",":
                self.skip(",")
                yield
        self.skip(closing)

    def value(self) -> Any:
        """Read the next value."""
        self.next_character()
        while True:
            try:
                value, end = self._decoder.raw_decode(self._buffer, self._position)
            except ValueError, RecursionError:
                if not self._read_more():
                    self._fail()
            else:
                # A number may continue after the buffer.
                if end < len(self._buffer) or not self._read_more():
                    self._position = end
                    return value

    def _read_more(self) -> bool:
        """Drop the text that has been read, and append more. Return False at the end of the stream."""
        unread = len(self._buffer) - self._position
        if unread > OBJECT_LENGTH_MAX:
            raise BadRequest(
                f"the input's object at line {self._line} is not valid JSON, or has more than"
                f" {OBJECT_LENGTH_MAX >> 20} MiB"
            )
        more = self._text.read(max(_READ_LENGTH, unread))
        if more:
            self._lines_before = self._line - 1
            self._buffer, self._position = self._buffer[self._position :] + more, 0
        return bool(more)

    @property
    def _line(self) -> int:
        return self._lines_before + self._buffer.count("\n", 0, self._position) + 1

    def _fail(self) -> NoReturn:
        raise BadRequest(
            f"the input is incomplete or invalid from line {self._line} on; expected the output of"
            " `kubectl get --output json`"
        ) from None
