"""Dates in HTTP headers."""

import pytest

from app.content.http_date import parse_http_date


@pytest.mark.parametrize(
    "text",
    [
        "Sun, 06 Nov 1994 08:49:37 GMT",
        "Sunday, 06-Nov-94 08:49:37 GMT",
        "Sun Nov  6 08:49:37 1994",
        "Sun, 06 Nov 1994 09:49:37 +0100",
    ],
)
def test_each_form_gives_the_same_time(text: str) -> None:
    assert parse_http_date(text) == 784111777


@pytest.mark.parametrize(
    "text", [None, "", "0", "soon", "Sun, 32 Nov 1994 08:49:37 GMT", f"Sun, 06 Nov {10**30} 08:49:37 GMT"]
)
def test_invalid_date_is_none(text: str | None) -> None:
    assert parse_http_date(text) is None
