"""Evaluates conditional requests (RFC 9110, section 13) for content that has an entity tag or a modification time.

Some servers send tags without quotes, such as Azure's blob store for requests without an API version. Clients send them
back in the same form.
"""

import re
from collections.abc import Callable
from datetime import datetime
from email.utils import parsedate_to_datetime
from operator import eq, gt

_TAG = re.compile(r'(?:W/)?"[^"]*"')


def if_match_holds(header: str | None, etag: str | None) -> bool:
    """Evaluate `If-Match` (section 13.1.1). The comparison is strong: a weak tag never matches."""
    if header is None:
        return True
    if header.strip() == "*":
        return True
    return etag is not None and not etag.startswith("W/") and etag in _tags(header)


def if_none_match_holds(header: str | None, etag: str | None) -> bool:
    """Evaluate `If-None-Match` (section 13.1.2), with weak comparison.

    False: the client has this version; send a 304.
    """
    if header is None:
        return True
    if header.strip() == "*":
        return False
    return etag is None or etag.removeprefix("W/") not in (tag.removeprefix("W/") for tag in _tags(header))


def if_modified_since_holds(header: str | None, last_modified: str | None) -> bool:
    """Evaluate `If-Modified-Since` (section 13.1.3), for requests without `If-None-Match`.

    False: the client has this version; send a 304. Invalid times are ignored.
    """
    return _compare(gt, last_modified, header) is not False


def if_unmodified_since_holds(header: str | None, last_modified: str | None) -> bool:
    """Evaluate `If-Unmodified-Since` (section 13.1.4), for requests without `If-Match`. Invalid times are ignored."""
    return _compare(gt, last_modified, header) is not True


def if_range_holds(header: str | None, etag: str | None, last_modified: str | None) -> bool:
    """Evaluate `If-Range` (section 13.1.5): a tag with strong comparison, or an exact time. False: ignore `Range`."""
    if header is None:
        return True
    text = header.strip()
    if text.startswith(('"', "W/")) or (text and text == etag):
        return text == etag and not text.startswith("W/")
    return _compare(eq, text, last_modified) is True


def _compare(relation: Callable[[datetime, datetime], bool], time: str | None, other: str | None) -> bool | None:
    """Whether two times have this relation; None if one of them is missing or invalid."""
    if time is None or other is None:
        return None
    try:
        return relation(parsedate_to_datetime(time), parsedate_to_datetime(other))
    except (TypeError, ValueError, OverflowError):
        return None


def _tags(header: str) -> list[str]:
    """The entity tags in a list; its elements if they have no quotes."""
    return _TAG.findall(header) or [element.strip() for element in header.split(",")]
