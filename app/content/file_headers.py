"""Decides which headers pass between a client of `/blobs` and upstream, and what they mean for a shared cache.

Any header may carry a token or select a file, so a list of allowed headers would be incomplete. Instead, peerd lists
the headers that it drops, and passes on all others. It treats the request headers that it passes on as possible
credentials. `app.access.checks.header_variants` finds out whether such headers matter. This module does no I/O.
"""

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache

Fields = tuple[tuple[str, str], ...]
"""Headers as pairs of name and value, sorted by name. The names are in lower case and unique."""

RESPONSE_BYTES_MAX = 8 << 10
"""The maximum total size in bytes of the response headers that a node remembers for a file (see `of_response`)."""

NAME = r"^[-!#$%&'*+.^_`|~0-9a-z]+$"
VALUE = r"^[\t\x20-\x7e\x80-\xff]*$"
"""The pattern for a valid header value. `NAME` is the pattern for a name (RFC 9110, sections 5.1 and 5.5)."""


def _names(*groups: str) -> re.Pattern[str]:
    """Return a pattern that matches the header names in `groups`. Spaces separate the names, and `*` is a wildcard."""
    return re.compile("|".join(" ".join(groups).split()).replace("*", ".*"))


# RFC 9110, section 7.6.1
_OF_THE_CONNECTION = "connection keep-alive proxy-* te trailer transfer-encoding upgrade http2-settings content-length"
_NOT_FOR_UPSTREAM = _names(
    _OF_THE_CONNECTION,
    # The node handles these itself, and asks upstream for other ranges than the client does.
    "host expect range if-* x-ms-range* accept-encoding want-* cache-control pragma priority x-ms-peerd-*",
    # `FileAtUrl` has fields for these.
    "authorization user-agent x-ms-version",
    # Upstream may trust them because they come from a node.
    "via forwarded x-forwarded-* x-real-ip x-original-* x-rewrite-url x-http-method* x-method-override",
    # Tracing headers, most of which differ in each request. If this list misses one, that costs extra requests or
    # copies, but no client gets wrong bytes.
    "traceparent tracestate baggage b3 x-b3-* uber-trace-id sentry-trace x-datadog-* x-amzn-trace-id x-envoy-* l5d-*",
    "x-cloud-trace-context x-request-id x-correlation-id amz-sdk-* x-goog-api-client x-goog-gcs-idempotency-token",
    "x-ms-date x-ms-client-request-id x-ms-return-client-request-id",
    # With these, a browser describes its relation to the node and not to upstream.
    "sec-* upgrade-insecure-requests",
)
_NOT_FOR_CLIENTS = _names(
    _OF_THE_CONNECTION,
    # The node sets these itself.
    "accept-ranges content-range content-type content-encoding etag last-modified date age server cache-status",
    "docker-* x-ms-peerd-*",
    # These describe only the response from which the node has learned the file's size.
    "content-md5 content-digest x-ms-content-crc64 x-amz-checksum-* x-ms-client-request-id location retry-after",
    # These would apply to the node's address, which all upstreams and the API share, or would instruct a proxy in front
    # of the node.
    "set-cookie* *authenticat* access-control-* strict-transport-security alt-svc clear-site-data service-worker-*",
    "nel report-to reporting-endpoints x-accel-* x-sendfile",
)
_PREFERENCES = frozenset({"accept", "accept-charset", "accept-language", "user-agent"})
_OF_ONE_RUN = _names("npm-session npm-command pacote-* referer")
_DIRECTIVE = re.compile(r'([^\s,=]+)(?:=("[^"]*"|[^\s,]*))?')


@lru_cache(256)
def is_for_upstream(name: bytes) -> bool:
    """Return whether the request header with this lower-case name belongs in `FileAtUrl.headers`."""
    return _NOT_FOR_UPSTREAM.fullmatch(name.decode("latin-1")) is None


def of_request(lines: Iterable[tuple[bytes, bytes]]) -> Fields:
    """Return the client's headers that are passed on to upstream. The names in `lines` must be in lower case."""
    sent: dict[str, str] = {}
    for line_name, line_value in lines:
        name, value = line_name.decode("latin-1"), line_value.decode("latin-1").strip(" \t")
        sent[name] = f"{sent[name]}{'; ' if name == 'cookie' else ', '}{value}" if name in sent else value
    dropped = _members(sent.get("connection", ""))
    if sent.get("accept") == "*/*":  # This means the same as no `Accept` (RFC 9110, section 12.5.1).
        dropped.add("accept")
    if "sec-fetch-site" in sent:  # A browser adds the cookies of all programs at the node's address.
        dropped.add("cookie")
    return tuple(sorted(one for one in sent.items() if one[0] not in dropped and is_for_upstream(one[0].encode())))


def for_other_origin(fields: Fields) -> Fields:
    """Return the request headers that are not secret, and so may be sent to another server after a redirect."""
    return tuple(field for field in fields if field[0].lower() in _PREFERENCES)


def secrets(fields: Fields) -> Fields:
    """Return the request headers that may be secret: all except preferences such as `Accept`."""
    return tuple(field for field in fields if field[0] not in _PREFERENCES)


def credential_of(authorization: str | None, fields: Fields) -> str | None:
    """Return one text with everything in a request that may be a credential, or None if there is nothing.

    Hashes of this text are stored and compared between nodes. A migration cannot convert a hash, so another format
    would invalidate the stored hashes.
    """
    if not fields:
        return authorization
    return "\n".join((authorization or "", *(f"{name}: {value}" for name, value in fields)))


def of_response(headers: Mapping[str, str], redirects: Iterable[Mapping[str, str]] = ()) -> Fields:
    """Return upstream's response headers that are passed on to clients.

    The resulting `Vary` also includes the `Vary` of the `redirects` that led to the file. If the total size exceeds
    RESPONSE_BYTES_MAX, the longest headers are dropped, except `Vary` and `Cache-Control`.
    """
    sent = {name.lower(): value for name, value in headers.items()}
    varying = {name for one in (headers, *redirects) for name in _members(one.get("Vary", ""))} - {"accept-encoding"}
    sent["vary"] = ", ".join(sorted(varying))
    dropped = _members(sent.get("connection", ""))
    passed, bytes_left = [], RESPONSE_BYTES_MAX
    for name, value in sorted(sent.items(), key=lambda field: len(field[1])):
        is_valid = re.fullmatch(NAME, name) and re.fullmatch(VALUE, value)
        if value and is_valid and name not in dropped and not _NOT_FOR_CLIENTS.fullmatch(name):
            bytes_left -= len(name) + len(value)
            if bytes_left >= 0 or name in ("vary", "cache-control"):
                passed.append((name, value))
    return tuple(sorted(passed))


def lasting(fields: Fields) -> Fields:
    """Return the response headers that are stored for use during an outage.

    These are `Vary` and `Content-*`. Other headers may be specific to the client that made the request.
    """
    return tuple(field for field in fields if field[0] == "vary" or field[0].startswith("content-"))


def varies_by(response: Fields) -> set[str]:
    """Return the names in a response's `Vary`: the request headers that selected it (RFC 9111, section 4.1)."""
    return _members(dict(response).get("vary", ""))


def selecting(response: Fields, request: Fields) -> Fields:
    """Return the `request` headers on which the `response` depends, according to its `Vary`.

    `User-Agent` is left out. Many servers list it in `Vary` only because they turn off compression for some browsers.
    """
    names = varies_by(response) - {"user-agent"}
    return tuple(field for field in request if field[0] in names)


def shape_of(request: Fields, response: Fields) -> Fields:
    """Return the `request` headers, but blank the values that differ in each run of a tool, such as `npm-session`.

    A header keeps its value if the response's `Vary` lists that header.
    """
    named = varies_by(response)
    return tuple((name, "" if _OF_ONE_RUN.fullmatch(name) and name not in named else value) for name, value in request)


def is_private(response: Fields) -> bool:
    """Return whether a response has `Cache-Control: private`, and so is for a single user.

    `private` with a value does not count, because it applies only to the headers that it lists.
    """
    return _directives(response).get("private") == ""


def may_be_stored(response: Fields, *, is_shared: bool) -> bool:
    """Return whether a cache may store the response (RFC 9111, section 3).

    `is_shared` says that the stored copy could be served to other users, for whom upstream may have different bytes. In
    that case, a response with `Cache-Control: private` must not be stored.
    """
    is_forbidden = "no-store" in _directives(response) or "*" in varies_by(response)
    return not (is_forbidden or (is_shared and is_private(response)))


def directives_in(cache_control: str) -> dict[str, str]:
    """Parse a `Cache-Control` header, and return the values of its directives by lower-case name.

    A directive without a value maps to the empty string, even if it also occurs with a value. Of several values for one
    directive, the first is used (RFC 9111, section 4.2.1).
    """
    directives: dict[str, str] = {}
    for name, value in _DIRECTIVE.findall(cache_control):
        directives.setdefault(name.lower(), value)
        if not value:  # Without a list of headers, `private` and `no-cache` are stricter.
            directives[name.lower()] = ""
    return directives


def _directives(response: Fields) -> dict[str, str]:
    return directives_in(dict(response).get("cache-control", ""))


def _members(value: str) -> set[str]:
    return {member.strip().lower() for member in value.split(",")} - {""}
