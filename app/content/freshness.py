"""Decides how long peerd and its clients may reuse upstream's response about a file (RFC 9111, section 4.2).

A client sees one response where upstream may have sent a chain of redirects and then the file. So the shortest lifetime
in that chain applies to the whole chain. `of_chain` determines that lifetime, `fresh_seconds` applies it, and
`for_client` passes it on. This module does no I/O, and its section numbers refer to RFC 9111.
"""

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from app.content.file_headers import Fields, directives_in
from app.content.http_date import parse_http_date
from app.content.json_text import Count

StatusAndHeaders = tuple[int, Mapping[str, str]]
"""The status and the headers of a response. The headers are looked up by lower-case names."""

_Restriction = Literal["must-revalidate", "no-store", "private"]
_RESTRICTIONS: tuple[_Restriction, ...] = ("must-revalidate", "no-store", "private")
_FORBID_STALE = frozenset({"must-revalidate", "proxy-revalidate", "s-maxage", "no-store"})  # Section 5.2.2.
_TEMPORARY_REDIRECTS = (302, 303, 307)
_SECONDS_MAX = 2**31  # Section 1.2.2.
_OF_ONE_RESPONSE = re.compile(r"expires|surrogate-control|.+-cache-control")


@dataclass(frozen=True, slots=True)
class Freshness:
    """How a file and the redirects that led to it may be cached. Lifetimes count from the arrival of the responses.

    Attributes:
        shared_seconds: the remaining lifetime in a shared cache such as peerd, or None if no response states one.
        client_seconds: the remaining lifetime in a client's own cache, or None if it is not limited.
        is_immutable: whether each response is `immutable` (RFC 8246), has a lifetime, and is not `private`.
        is_redirected: whether there was a redirect, so that the file's headers belong to another URL.
        restrictions: which of `must-revalidate`, `no-store` and `private` occur in any of the responses.
        forbids_stale: whether any of the responses forbids a shared cache to use it after its lifetime, even if
            upstream cannot be reached (section 4.2.4).
    """

    shared_seconds: Count | None = None
    client_seconds: Count | None = None
    is_immutable: bool = False
    is_redirected: bool = False
    restrictions: tuple[_Restriction, ...] = ()
    forbids_stale: bool = False


@dataclass(frozen=True, slots=True)
class Reuse:
    """The limits that peerd's options and a client's request put on reusing upstream's response.

    Attributes:
        ttl_seconds: the maximum age of the response: `--tag-ttl`, or less.
        not_before: the time of the oldest response that the client accepts, in seconds since the epoch, or None.
        trusts_immutable: whether to ignore `ttl_seconds` and `not_before` for an immutable file. It has no effect if
            `ttl_seconds` is 0.
    """

    ttl_seconds: float
    not_before: float | None = None
    trusts_immutable: bool = False


def fresh_seconds(freshness: Freshness, reuse: Reuse, *, seen_at: float, now: float) -> float:
    """Return for how many more seconds a response from the time `seen_at` may be reused, or 0 if it is stale."""
    stated = math.inf if freshness.shared_seconds is None else freshness.shared_seconds
    if freshness.is_immutable and reuse.trusts_immutable and reuse.ttl_seconds > 0:
        lifetime = stated
    elif reuse.not_before is not None and seen_at < reuse.not_before:
        lifetime = 0
    else:
        lifetime = min(stated, reuse.ttl_seconds)
    age = max(0.0, now - seen_at)  # The clock of another node may be ahead.
    return max(0.0, lifetime - age)


def usable_until(freshness: Freshness, *, seen_at: float) -> float:
    """Return the time until which a response from the time `seen_at` may be used if upstream cannot be reached."""
    if not freshness.forbids_stale:
        return math.inf
    return seen_at + freshness.shared_seconds if freshness.shared_seconds else -math.inf


def for_storage(freshness: Freshness) -> Fields:
    """Return the headers to store with a file, so that `of_unknown_chain` leads to the same `usable_until`."""
    if not freshness.forbids_stale:
        return ()
    return (("cache-control", f"must-revalidate, s-maxage={freshness.shared_seconds or 0}"),)


def of_request(cache_control: str, pragma: str, *, now: float) -> float | None:
    """Return the time of the oldest response that a request with these headers accepts (section 5.2.1).

    The result is the value for `Reuse.not_before`. None means that the request sets no limit.
    """
    directives = directives_in(cache_control or pragma)
    if "no-cache" in directives:
        return now
    return now - _seconds(directives["max-age"]) if "max-age" in directives else None


def of_chain(chain: Sequence[StatusAndHeaders], *, asked_at: float, now: float) -> Freshness:
    """Return the combined freshness of the redirects and the final response to a request sent at `asked_at`."""
    each = [_of_response(status, headers, asked_at, now) for status, headers in chain]
    return Freshness(
        _shortest(one.shared_seconds for one in each),
        _shortest(one.client_seconds for one in each),
        is_immutable=all(one.is_immutable for one in each),
        is_redirected=len(each) > 1,
        restrictions=tuple(sorted({name for one in each for name in one.restrictions})),
        forbids_stale=any(one.forbids_stale for one in each),
    )


def of_unknown_chain(headers: Fields, *, seen_at: float) -> Freshness:
    """Return a cautious freshness for a file whose redirects are unknown, by assuming a temporary redirect.

    The redirects are unknown if the file's metadata was read from disk.
    """
    return of_chain([(302, {}), (200, dict(headers))], asked_at=seen_at, now=seen_at)


def for_client(headers: Fields, freshness: Freshness, age_seconds: float) -> Fields:
    """Return a file's headers for a client, with only the remaining lifetime in `Cache-Control`.

    Sending `Age` instead would not be enough, because some clients ignore it.
    """
    fields = dict(headers)
    stated = directives_in(fields.get("cache-control", ""))
    directives = dict(stated)
    if freshness.is_redirected:
        fields = {name: value for name, value in headers if not _OF_ONE_RESPONSE.fullmatch(name)}
        directives = {name: value for name, value in stated.items() if not name.startswith("stale-")}
        if not freshness.is_immutable:
            directives.pop("immutable", None)
        if "private" in freshness.restrictions:
            directives.pop("public", None)
    directives |= dict.fromkeys(freshness.restrictions, "")
    if "no-store" not in directives and directives.get("no-cache") != "":
        own = freshness.client_seconds
        shared = _shortest([own, freshness.shared_seconds])
        if own is not None:
            directives["max-age"] = str(max(0, own - int(age_seconds)))
        if shared is not None and (shared != own or "s-maxage" in directives):
            directives["s-maxage"] = str(max(0, shared - int(age_seconds)))
    elif freshness.is_redirected:
        directives = {name: value for name, value in directives.items() if name not in ("max-age", "s-maxage")}
    if directives != stated:
        fields["cache-control"] = ", ".join(f"{name}={value}" if value else name for name, value in directives.items())
    return tuple(sorted(field for field in fields.items() if field[1]))


def _of_response(status: int, headers: Mapping[str, str], asked_at: float, now: float) -> Freshness:
    directives = directives_in(headers.get("cache-control", ""))
    date = parse_http_date(headers.get("date")) or now
    age = int(max(now - date, _seconds(headers.get("age", "").partition(",")[0]) + now - asked_at))  # Section 4.2.3.

    def left(*names: str) -> int | None:
        """Return the remaining lifetime in seconds, or None if the response states none.

        The lifetime is 0 with `no-cache` or `no-store`. Otherwise it comes from the first directive in `names` that the
        response has, or else from `Expires`. An invalid value counts as expired (RFC 9111, section 4.2.1).
        """
        if directives.get("no-cache") == "" or "no-store" in directives:
            return 0
        for name in names:
            if name in directives:
                return max(0, _seconds(directives[name]) - age)
        if "expires" in headers:
            expires = parse_http_date(headers["expires"])
            return 0 if expires is None else max(0, int(expires - date) - age)
        return None

    shared = left("s-maxage", "max-age")
    own = left("max-age")
    if own is None and status in _TEMPORARY_REDIRECTS:  # No client would cache it (section 4.2.2).
        own = 0
    restrictions = tuple(name for name in _RESTRICTIONS if directives.get(name) == "")
    is_immutable = "immutable" in directives and bool(shared) and "private" not in restrictions
    forbids_stale = directives.get("no-cache") == "" or not _FORBID_STALE.isdisjoint(directives)
    return Freshness(shared, own, is_immutable, restrictions=restrictions, forbids_stale=forbids_stale)


def _shortest(lifetimes: Iterable[int | None]) -> int | None:
    return min((one for one in lifetimes if one is not None), default=None)


def _seconds(text: str) -> int:
    """Parse a number of seconds in a header. Returns 0 if it is invalid."""
    digits = text.strip('" ')
    return int(min(float(digits), _SECONDS_MAX)) if digits.isascii() and digits.isdigit() else 0
