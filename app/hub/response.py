"""A hub's response about a repository, in the form of a short document that nodes store and exchange.

This module selects the headers that clients need. It also removes references to Xet, the hub's newer storage system,
from headers and JSON bodies, because a client that used Xet would bypass the node.
"""

import json
import re
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Self

from app.content.digest import Digest
from app.content.json_text import parsed
from app.errors import UpstreamDenied
from app.upstream.hub_api import BODY_BYTES_MAX

RESPONSE_SIZE_MAX = BODY_BYTES_MAX + 128 * 1024
"""The maximum size in bytes of a stored response or file list that a node accepts from a peer. It limits the memory
that one such document can take."""

HEADER_BYTES_MAX = 128 * 1024
"""Maximum size in bytes of the first line of a stored response, which has the status and the headers. Only this many
bytes are read to get the headers, so that a large body need not be loaded."""

ERROR_BYTES_MAX = 2048
"""The body of an error response is dropped if it has more bytes than this, because thousands of errors may stay in
memory. Clients still show the reason, which is in the header `X-Error-Message`."""

_JSON = "application/json; charset=utf-8"
_HEADERS = (
    "Content-Type",
    "Retry-After",
    "WWW-Authenticate",
    "X-Error-Code",
    "X-Error-Message",
    "X-Repo-Commit",
    "X-Total-Count",
    # Only sent to clients that ask for access to Xet, because they listed the repository without peerd before.
    "X-Xet-Access-Token",
    "X-Xet-Cas-Url",
    "X-Xet-Token-Expiration",
)
# RFC 8288. A hub behind a mirror may name another host than the requested one.
_NEXT = re.compile(
    r"<[^<>]*?/(api/(?:models|datasets|spaces|kernels|buckets|collections|organizations|users|settings|jobs)[/?][^<>]*)>"
    r"[^,<]*\brel=\"?next\b"
)
_XET_KEYS = ("xetHash", "xetEnabled")
_MASKED = re.compile(rb'"oid": ?"\*+"')
_ERRORS_WITH_ACCESS = frozenset({"EntryNotFound", "RevisionNotFound"})


@dataclass(frozen=True, slots=True)
class HubResponse:
    """One response of a hub.

    Attributes:
        headers: the headers that clients need, with their names in lower case.
        next_page: the path and query of the next page of a list, or None if there is no further page.
        is_masked: whether the hub has replaced the hashes in a file list with asterisks. It does that for anonymous
            requests to a gated repository.
    """

    status: int
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""
    next_page: str | None = None
    is_masked: bool = False

    @classmethod
    def of(cls, status: int, headers: Mapping[str, str], body: bytes) -> Self:
        """Return a response with only the headers that clients need, and without the body's references to Xet.

        `headers` must be case-insensitive.
        """
        selected = {name.lower(): headers[name] for name in _HEADERS if name in headers}
        next_page = _NEXT.search(headers.get("Link", ""))
        is_masked = _MASKED.search(body) is not None
        return cls(status, selected, _without_xet(body), next_page[1] if next_page else None, is_masked)

    @classmethod
    def of_json(cls, document: object, next_page: str | None = None) -> Self:
        """Return a successful response with a JSON body, for a page that this node has built."""
        return cls(200, {"content-type": _JSON}, json.dumps(document, separators=(",", ":")).encode(), next_page)

    @classmethod
    def of_missing(cls, commit: str) -> Self:
        """Return the 404 response that the hub would send for a path that a commit does not have."""
        headers = {"x-error-code": "EntryNotFound", "x-error-message": "Entry not found", "x-repo-commit": commit}
        return cls(404, {**headers, "content-type": _JSON}, b'{"error":"Entry not found"}')

    @classmethod
    def of_file(cls, commit: str, etag: str, size: int | None, digest: Digest | None) -> Self:
        """Return a successful response that describes a file in its headers, and has no body.

        `digest` is None if the hub does not send the file's SHA-256, and peerd cannot compute it.
        """
        headers = {"etag": f'"{etag}"', "x-repo-commit": commit}
        if size is not None:
            headers["x-linked-size"] = str(size)
        if digest is not None:
            headers["docker-content-digest"] = str(digest)
        return cls(200, headers)

    @classmethod
    def from_bytes(cls, data: bytes) -> Self:
        """Parse the result of `to_bytes`. Raises ValueError for other data."""
        first_line, newline, body = data.partition(b"\n")
        match fields := parsed(first_line):
            case {"status": int(status), "headers": dict(headers), "next_page": str() | None as next_page} if newline:
                texts = {str(name): str(value) for name, value in headers.items()}
                return cls(status, texts, body, next_page, "is_masked" in fields)
        raise ValueError("not a hub's response")

    def to_bytes(self) -> bytes:
        """Return the response as nodes store and exchange it: a line of JSON, and then the body.

        Equal responses have equal bytes.
        """
        fields = {"status": self.status, "headers": dict(self.headers), "next_page": self.next_page}
        if self.is_masked:
            fields["is_masked"] = True
        return json.dumps(fields, sort_keys=True).encode() + b"\n" + self.body

    @property
    def digest(self) -> Digest | None:
        """The digest of a file, if it is known."""
        text = self.headers.get("docker-content-digest")
        return Digest.parse(text) if text else None

    @property
    def size(self) -> int | None:
        """The size of a file in bytes; None if the hub does not send it."""
        text = self.headers.get("x-linked-size")
        return int(text) if text else None

    @property
    def is_denial(self) -> bool:
        """Whether the hub denies access, so that another token might succeed.

        This covers the statuses 401, 403 and 404, because hubs also hide private repositories behind a 404. A missing
        file or revision in a readable repository is not a denial.
        """
        return self.status in (401, 403, 404) and self.headers.get("x-error-code") not in _ERRORS_WITH_ACCESS


@dataclass(frozen=True, slots=True)
class Streamed:
    """A response for a client, with a body that is read while it is sent.

    Attributes:
        head: the status and the headers.
        size: the size of the body in bytes, or None if it is unknown.
    """

    head: HubResponse
    size: int | None
    body: AsyncIterator[bytes]

    @classmethod
    def of(cls, response: HubResponse) -> Self:
        """Return the streamed form of a response whose body is in memory."""

        async def body() -> AsyncIterator[bytes]:
            yield response.body

        return cls(replace(response, body=b""), len(response.body), body())


class HubDenied(UpstreamDenied):
    """The hub has responded with an error, such as a denial or a missing file, which is passed on to the client."""

    def __init__(self, response: HubResponse) -> None:
        message = f"the hub answers {response.status} {response.headers.get('x-error-code', '')}".rstrip()
        super().__init__(message, status=response.status)
        self.response = response if len(response.body) <= ERROR_BYTES_MAX else replace(response, body=b"")


def _without_xet(body: bytes) -> bytes:
    """Return a JSON body without the fields that refer to Xet. Any other body is returned unchanged."""
    if b'"xet' not in body:
        return body
    try:
        document = json.loads(body, object_hook=lambda one: {key: one[key] for key in one if key not in _XET_KEYS})
    except ValueError, RecursionError:
        return body
    # Non-ASCII characters stay escaped: hubs truncate texts within a surrogate pair, and UTF-8 cannot encode half of
    # one.
    return json.dumps(document, separators=(",", ":")).encode()
