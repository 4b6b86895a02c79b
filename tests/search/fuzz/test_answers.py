"""Tests of the response parser: responses to HEAD, interim and incomplete responses."""

import pytest

from tests.search.fuzz.answers import answers

INTERIM = b"HTTP/1.1 100 Continue\r\n\r\n"
HEAD = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n"
WHOLE = HEAD + b"<!do"


@pytest.mark.parametrize(
    ("sent", "bodies"),
    [
        (WHOLE + WHOLE, [b"<!do", b"<!do"]),
        (HEAD + WHOLE, [b"", b"<!do"]),
        (INTERIM + WHOLE, [b"<!do"]),
        (INTERIM + WHOLE + HEAD, [b"<!do", b""]),
        (INTERIM + HEAD + WHOLE, [b"", b"<!do"]),
    ],
    ids=["two", "HEAD first", "interim", "interim, then HEAD", "interim response to HEAD"],
)
def test_responses_are_separated(sent: bytes, bodies: list[bytes]) -> None:
    found = answers(sent)
    assert [one.body for one in found] == bodies
    assert all(one.whole for one in found)


def test_interim_response_alone_is_incomplete() -> None:
    assert [one.whole for one in answers(INTERIM)] == [False]
