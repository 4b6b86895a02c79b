"""Reads when the signature of a URL expires, for the schemes in `app.content.signatures`.

A signature covers its expiry, so a client that changes the expiry needs a new access check, which the store denies.
"""

import base64
import math
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from urllib.parse import parse_qsl

_Parameters = Mapping[str, str]

_POLICY_ALPHABET = str.maketrans("-_~", "+=/")
_END_OF_POLICY = re.compile(rb'"DateLessThan"\s*:\s*\{\s*"AWS:EpochTime"\s*:\s*"?([0-9]+)')


def _date(text: str) -> float:
    """Parse an ISO 8601 date or time, such as `2030-01-01` or `20300101T000000Z`. The default zone is UTC."""
    parsed = datetime.fromisoformat(text)
    return parsed.replace(tzinfo=parsed.tzinfo or UTC).timestamp()


def _end_of_policy(policy: str) -> float:
    """Return the end of a CloudFront custom policy, which is JSON in CloudFront's variant of Base64."""
    found = _END_OF_POLICY.search(base64.b64decode(policy.translate(_POLICY_ALPHABET)))
    return math.inf if found is None else int(found[1])


def _end_of_oss(query: _Parameters) -> float:
    """Return the expiry for Alibaba OSS. `x-oss-expires` is a duration in version 4, and a time in version 2."""
    return int(query["x-oss-expires"]) + (_date(query["x-oss-date"]) if "x-oss-date" in query else 0.0)


_EXPIRIES: tuple[tuple[str, Callable[[_Parameters], float]], ...] = (
    # Azure. A user delegation signature also ends with its key.
    ("sig", lambda query: _date(query["se"])),
    ("sig", lambda query: _date(query["ske"])),
    # Version 4 of S3 and of Google Cloud Storage.
    ("x-amz-signature", lambda query: _date(query["x-amz-date"]) + int(query["x-amz-expires"])),
    ("x-goog-signature", lambda query: _date(query["x-goog-date"]) + int(query["x-goog-expires"])),
    # CloudFront's canned policy, Google Cloud CDN, and the older versions of S3, Google, Alibaba and Huawei.
    ("signature", lambda query: int(query["expires"])),
    ("key-pair-id", lambda query: _end_of_policy(query["policy"])),
    ("x-oss-signature", _end_of_oss),
    # Tencent COS: `start;end`.
    ("q-signature", lambda query: int(query["q-sign-time"].partition(";")[2])),
)
"""For each way to state an expiry: the parameter that identifies the scheme, and a function that reads the expiry."""


def expires_at(query: str) -> float:
    """Return when the signature in a URL's query string expires, in seconds since the epoch.

    The result is infinite if the query states no expiry in a known form. If a parameter is repeated, its first and its
    last value both count, because stores differ in which they use.
    """
    pairs = [(name.lower(), value) for name, value in parse_qsl(query)]
    return min(_earliest(dict(pairs)), _earliest(dict(reversed(pairs))))


def _earliest(query: _Parameters) -> float:
    earliest = math.inf
    for parameter, read in _EXPIRIES:
        if parameter in query:
            with suppress(KeyError, ValueError, OverflowError):
                earliest = min(earliest, float(read(query)))
    return earliest
