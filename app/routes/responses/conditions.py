"""Evaluates conditional requests (RFC 9110, section 13) for content that has an entity tag or a modification time.

Some servers send tags without quotes, such as Azure's blob store for requests without an API version. Clients send them
back in the same form.
"""

import re
from collections.abc import Callable
from operator import eq, gt

from app.content.http_date import parse_http_date

_TAG = re.compile(r'(?:W/)?"[^"]*"')


def if_match_holds(header: str | None, etag: str | None) -> bool:
    """Return whether `If-Match` holds or is absent (section 13.1.1). A weak entity tag never matches."""
    if header is None:
        return True
    if header.strip() == "*":
        return True
    return etag is not None and not etag.startswith("W/") and etag in _tags(header)


def if_none_match_holds(header: str | None, etag: str | None) -> bool:
    """Return whether `If-None-Match` holds or is absent (section 13.1.2), with weak comparison.

    False means that the client has this version, and should get a 304.
    """
    if header is None:
        return True
    if header.strip() == "*":
        return False
    return etag is None or etag.removeprefix("W/") not in (tag.removeprefix("W/") for tag in _tags(header))


def if_modified_since_holds(header: str | None, last_modified: str | None) -> bool:
    """Return whether `If-Modified-Since` holds (section 13.1.3). Call this only if there is no `If-None-Match`.

    False means that the client has this version, and should get a 304. Returns True if either time is missing or
    invalid.
    """
    return _compare(gt, last_modified, header) is not False


def if_unmodified_since_holds(header: str | None, last_modified: str | None) -> bool:
    """Return whether `If-Unmodified-Since` holds (section 13.1.4). Call this only if there is no `If-Match`.

    Returns True if either time is missing or invalid.
    """
    return _compare(gt, last_modified, header) is not True


def if_range_holds(header: str | None, etag: str | None, last_modified: str | None) -> bool:
    """Return whether `If-Range` holds or is absent (section 13.1.5). If it does not hold, ignore `Range`.

    The header must be the content's strong entity tag, or exactly its modification time.
    """
    if header is None:
        return True
    text = header.strip()
    if text.startswith(('"', "W/")) or (text and text == etag):
        return text == etag and not text.startswith("W/")
    return _compare(eq, text, last_modified) is True


def _compare(relation: Callable[[float, float], bool], time: str | None, other: str | None) -> bool | None:
    """Return `relation(time, other)` for two HTTP dates, or None if either date is missing or invalid."""
    first, second = parse_http_date(time), parse_http_date(other)
    return None if first is None or second is None else relation(first, second)


def _tags(header: str) -> list[str]:
    """Return the entity tags in a header. If none is in quotes, return the header's comma-separated elements."""
    return _TAG.findall(header) or [element.strip() for element in header.split(",")]
