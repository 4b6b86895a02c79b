"""Conditional requests, one row for each clause of RFC 9110, section 13."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.routes.responses.conditions import (
    if_match_holds,
    if_modified_since_holds,
    if_none_match_holds,
    if_range_holds,
    if_unmodified_since_holds,
)

CHANGED = "Wed, 21 Oct 2015 07:28:00 GMT"
FAR = "Wed, 21 Oct 99999999999 07:28:00 GMT"


@pytest.mark.parametrize(
    ("header", "etag", "holds"),
    [
        pytest.param(None, '"a"', True, id="no header, no condition"),
        pytest.param("*", '"a"', True, id="* holds if the resource exists (13.1.1)"),
        pytest.param("*", None, True, id="* holds without a tag"),
        pytest.param('"a"', '"a"', True, id="the same tag"),
        pytest.param('"b"', '"a"', False, id="another tag"),
        pytest.param('"b", "a"', '"a"', True, id="one of several"),
        pytest.param('"b","c"', '"a"', False, id="none of several"),
        pytest.param('W/"a"', '"a"', False, id="comparison is strong: a weak tag never matches (8.8.3.2)"),
        pytest.param('W/"a"', 'W/"a"', False, id="a weak tag does not even match itself"),
        pytest.param('"a"', 'W/"a"', False, id="a strong tag does not match a weak one"),
        pytest.param('"a"', None, False, id="a resource without a tag matches no tag"),
        pytest.param('"x, "a"', '"a"', False, id="a tag inside a malformed one does not match"),
        pytest.param("a", '"a"', False, id="quotes are part of a tag"),
        pytest.param("0x8D", "0x8D", True, id="a server that sends no quotes"),
        pytest.param("0x8C, 0x8D", "0x8D", True, id="one of several without quotes"),
    ],
)
def test_if_match(header: str | None, etag: str | None, holds: bool) -> None:
    assert if_match_holds(header, etag) is holds


@pytest.mark.parametrize(
    ("header", "etag", "holds"),
    [
        pytest.param(None, '"a"', True, id="no header, no condition"),
        pytest.param("*", '"a"', False, id="* fails if the resource exists (13.1.2)"),
        pytest.param("*", None, False, id="* fails without a tag"),
        pytest.param('"a"', '"a"', False, id="the client has this version"),
        pytest.param('"b"', '"a"', True, id="the client has another version"),
        pytest.param('"b", "a"', '"a"', False, id="the client has this version and others"),
        pytest.param('W/"a"', '"a"', False, id="comparison is weak (8.8.3.2)"),
        pytest.param('"a"', 'W/"a"', False, id="comparison is weak in both directions"),
        pytest.param('W/"a"', 'W/"a"', False, id="two weak tags match"),
        pytest.param('"a"', None, True, id="a resource without a tag matches no tag"),
        pytest.param("0x8D", "0x8D", False, id="a server that sends no quotes"),
    ],
)
def test_if_none_match(header: str | None, etag: str | None, holds: bool) -> None:
    assert if_none_match_holds(header, etag) is holds


@pytest.mark.parametrize(
    ("header", "etag", "last_modified", "holds"),
    [
        pytest.param(None, '"a"', CHANGED, True, id="no header, no condition"),
        pytest.param('"a"', '"a"', None, True, id="the same tag"),
        pytest.param("0x8D", "0x8D", CHANGED, True, id="a server that sends no quotes"),
        pytest.param('"b"', '"a"', None, False, id="another tag: Range is ignored (13.1.5)"),
        pytest.param('W/"a"', 'W/"a"', None, False, id="a weak tag never holds"),
        pytest.param('W/"a"', '"a"', None, False, id="a weak tag does not match a strong one"),
        pytest.param('"a"', None, CHANGED, False, id="a tag for a resource without one"),
        pytest.param(CHANGED, '"a"', CHANGED, True, id="the exact time"),
        pytest.param(
            "Wednesday, 21-Oct-15 07:28:00 GMT", None, CHANGED, True, id="the exact time in an obsolete format (5.6.7)"
        ),
        pytest.param("Wed, 21 Oct 2015 07:28:01 GMT", None, CHANGED, False, id="a later time is another version"),
        pytest.param("Wed, 21 Oct 2015 07:27:59 GMT", None, CHANGED, False, id="an earlier time is another version"),
        pytest.param(CHANGED, '"a"', None, False, id="a time for a resource without one"),
        pytest.param("yesterday", None, CHANGED, False, id="an invalid time"),
        pytest.param(FAR, None, CHANGED, False, id="a year that Python cannot represent"),
        pytest.param("", None, CHANGED, False, id="an empty header"),
    ],
)
def test_if_range(header: str | None, etag: str | None, last_modified: str | None, holds: bool) -> None:
    assert if_range_holds(header, etag, last_modified) is holds


@given(header=st.text(max_size=40), last_modified=st.text(max_size=40))
def test_any_header_value_is_accepted(header: str, last_modified: str) -> None:
    assert if_range_holds(header, None, last_modified) in (True, False)
    assert if_match_holds(header, '"a"') in (True, False)
    assert if_none_match_holds(header, '"a"') in (True, False)


@pytest.mark.parametrize(
    ("header", "last_modified", "holds"),
    [
        pytest.param(None, CHANGED, True, id="no header, no condition"),
        pytest.param(CHANGED, CHANGED, False, id="not changed since (13.1.3)"),
        pytest.param("Wed, 21 Oct 2015 07:28:01 GMT", CHANGED, False, id="not changed since a later time"),
        pytest.param("Wed, 21 Oct 2015 07:27:59 GMT", CHANGED, True, id="changed since"),
        pytest.param(CHANGED, None, True, id="the time of the change is unknown"),
        pytest.param("yesterday", CHANGED, True, id="an invalid time is ignored"),
        pytest.param(FAR, CHANGED, True, id="a year that Python cannot represent"),
        pytest.param(CHANGED, FAR, True, id="such a year of upstream"),
        pytest.param("Wed Oct 21 07:28:00 2015", CHANGED, False, id="a time without a zone is in UTC"),
    ],
)
def test_if_modified_since(header: str | None, last_modified: str | None, holds: bool) -> None:
    assert if_modified_since_holds(header, last_modified) is holds


@pytest.mark.parametrize(
    ("header", "last_modified", "holds"),
    [
        pytest.param(None, CHANGED, True, id="no header, no condition"),
        pytest.param(CHANGED, CHANGED, True, id="not changed since (13.1.4)"),
        pytest.param("Wed, 21 Oct 2015 07:27:59 GMT", CHANGED, False, id="changed since"),
        pytest.param(CHANGED, None, True, id="the time of the change is unknown"),
        pytest.param("yesterday", CHANGED, True, id="an invalid time is ignored"),
    ],
)
def test_if_unmodified_since(header: str | None, last_modified: str | None, holds: bool) -> None:
    assert if_unmodified_since_holds(header, last_modified) is holds
