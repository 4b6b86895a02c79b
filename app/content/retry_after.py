"""Parses how long a busy server wants its clients to wait (RFC 9110, section 10.2.3)."""

import re
import time
from collections.abc import Mapping

from app.content.http_date import parse_http_date

# `RateLimit: "resolvers";r=0;t=55`, which the Hugging Face Hub sends instead of Retry-After: no requests remain for
# 55 s (draft-ietf-httpapi-ratelimit-headers).
_EXHAUSTED = re.compile(r";\s*r=0\s*;\s*t=([0-9]+)")
# Larger numbers are Unix times, not durations. As a Unix time, this number was in 2001.
_UNIX_TIME_MIN = 1e9


def retry_after_seconds(headers: Mapping[str, str]) -> float | None:
    """Return how many seconds to wait according to `Retry-After` or `RateLimit`, or None if neither says so."""
    value = headers.get("Retry-After", "").strip()
    if not value and (exhausted := _EXHAUSTED.search(headers.get("RateLimit", ""))):
        value = exhausted[1]
    if value.isascii() and value.isdigit():
        seconds = float(value[:18])
        # Docker Hub has been seen to send a Unix time here.
        return max(0.0, seconds - time.time()) if seconds >= _UNIX_TIME_MIN else seconds
    date = parse_http_date(value)
    return None if date is None else max(0.0, date - time.time())
