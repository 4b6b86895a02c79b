"""Value types for requests to upstream and its responses, and the conversion of unsuccessful responses to errors."""

import re
from collections.abc import Awaitable, Callable, Hashable, Mapping
from dataclasses import dataclass, field

from app.errors import (
    ContentUnknown,
    PeerdError,
    UnknownWithoutLogin,
    UpstreamDenied,
    UpstreamDown,
    UpstreamRejected,
    UpstreamUnavailable,
)
from app.upstream.policy.url import UpstreamUrl

# Statuses that are caused by a proxy, the connection or the server's load, and not by what was requested.
_NOT_ABOUT_THE_REQUEST = (407, 408, 421, 425, 429)
# Matches the explanation in the error document of a blob store (XML) or a registry (JSON). The match ends before
# anything that could be a credential or the query of a URL: a word with ? or =, or a word that is as long as a personal
# access token (26 characters at GitLab, 36 at Docker Hub).
_WORD = rb"(?!(?i:basic|bearer) )[!#-;>@-~]{1,25}"
_EXPLANATION = re.compile(rb'(?:<Message>|"message" ?: ?")((?:' + _WORD + rb" ){0,60}" + _WORD + rb")(?![!#-;=-~])")


@dataclass(frozen=True, slots=True)
class Hop:
    """One request in a chain of redirects and logins: its URL and its `Authorization`."""

    url: UpstreamUrl
    authorization: str | None = field(default=None, repr=False)

    def redirected(self, url: UpstreamUrl) -> Hop:
        """Return the hop for a redirect to `url`, with the credential only if scheme, host and port are unchanged.

        Another port is another server, and `http` would send the credential in plain text (RFC 9110, section 15.4;
        CVE-2018-1000007 in curl). A signed URL needs no credential, and S3 even responds with 400 to a request that has
        both a signature and a credential.
        """
        return Hop(url, self.authorization if url.origin == self.url.origin else None)

    @property
    def quota(self) -> Hashable:
        """A key that is equal for requests that share a rate limit. After a 429, the requests with this key are paused.

        The key includes a hash of the credential, because each account has its own limit. It includes the kind of path,
        because Docker Hub limits manifests but not blobs, and the Hugging Face Hub limits files separately.
        """
        target = self.url.target
        return (
            self.url.origin,
            hash((self.authorization, self.url.headers)),
            "/manifests/" in target,
            "/resolve" in target,
        )


@dataclass(frozen=True, slots=True)
class UpstreamResponse:
    """A response from upstream.

    Attributes:
        status: the status of the final response, not of an interim (1xx) response.
        headers: the response's headers, whose names are case-insensitive.
        body: None if the caller did not ask for the body, or if the body is longer than the caller's limit.
        lacked_login: whether the request lacked a login that containerd may have, so that a 404 proves nothing.
    """

    status: int
    headers: Mapping[str, str] = field(repr=False)
    body: bytes | None = field(default=None, repr=False)
    lacked_login: bool = False


Send = Callable[[Hop], Awaitable[UpstreamResponse]]
"""Sends one request and returns its response. Raises UpstreamUnavailable if the host cannot be reached."""


def sending(request: Callable[..., Awaitable[UpstreamResponse]], headers: Mapping[str, str]) -> Send:
    """Return a `Send` function that calls `request` with both `hop.url.headers` and `headers`.

    If both have the same header, the value in `headers` is used.
    """
    return lambda hop: request(hop, headers={**dict(hop.url.headers), **headers})


def failure(answer: UpstreamResponse, what: str) -> PeerdError:
    """Return the error to raise for an unsuccessful response. `what` names the requested thing in the message."""
    match answer.status:
        case 401 | 403 as status:
            challenge = answer.headers.get("WWW-Authenticate")
            return UpstreamDenied(failure_text(answer, what), status=status, challenge=challenge)
        case 404 | 410 as status:
            kind = UnknownWithoutLogin if answer.lacked_login else ContentUnknown
            return kind(f"upstream answers {status} for {what}: not found")
        case status if status >= 500:
            return UpstreamDown(failure_text(answer, what))
        case status if status >= 400 and status not in _NOT_ABOUT_THE_REQUEST:
            return UpstreamRejected(failure_text(answer, what))
        case _:
            return UpstreamUnavailable(failure_text(answer, what))


def blocked_text(url: UpstreamUrl) -> str:
    """Return the error message for the 403 of a firewall or a CDN at `url`."""
    return f"{url.origin} answers 403 without checking a credential, so it probably blocks this node's address"


def failure_text(answer: UpstreamResponse, what: str) -> str:
    """Return the error message for an unsuccessful response to a request for `what`.

    The message includes upstream's own explanation if the body has one, for example that a signature has expired.
    """
    explanation = _EXPLANATION.search(answer.body or b"")
    if explanation is not None:
        reason = f": {explanation[1].decode()}"
    else:
        reason = ": it requires another credential" if answer.status in (401, 403) else ""
    return f"upstream answers {answer.status} for {what}{reason}"
