"""Parses the dates in HTTP headers (RFC 9110, section 5.6.7)."""

from datetime import UTC
from email.utils import parsedate_to_datetime


def parse_http_date(text: str | None) -> float | None:
    """Return the date in seconds since the epoch, or None if it is missing or invalid. The default zone is UTC."""
    try:
        moment = parsedate_to_datetime(text or "")
    except ValueError, OverflowError:
        return None
    return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
