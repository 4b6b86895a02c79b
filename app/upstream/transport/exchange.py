"""Requests to upstream and its responses, as values, and the handling of redirects and logins.

Short requests and file transfers both use `ask`, so redirects are followed in one place only: a limited number of times, with the guard checking each
target, and never with a credential for another origin.
"""

import re
from collections.abc import Awaitable, Callable, Hashable, Mapping
from dataclasses import dataclass, field

from app.errors import ContentUnknown, PeerdError, UpstreamDown, UpstreamRefused, UpstreamRejected, UpstreamUnavailable
from app.upstream.policy import Guard, Origin, UpstreamUrl
from app.upstream.retry import RetryBudget

# Statuses that mean "send the same request there" (RFC 9110, section 15.4). 300 has no single target, and 304 and 305 are not redirects.
_REDIRECTS = frozenset({301, 302, 303, 307, 308})
# As in browsers (WHATWG Fetch, "HTTP-redirect fetch"). Go stops after 10, curl after 50.
_NOT_ABOUT_THE_REQUEST = (407, 408, 421, 425, 429)
"""Statuses about a proxy, the connection or the load."""

_REDIRECTS_MAX = 20
# The explanation in the error document of a blob store (XML) or a registry (JSON). It ends before anything that could be a credential or the query
# of a URL: a word with ? or =, or one that is as long as a personal access token (26 characters at GitLab, 36 at Docker Hub).
_WORD = rb"(?!(?i:basic|bearer) )[!#-;>@-~]{1,25}"
_EXPLANATION = re.compile(rb'(?:<Message>|"message" ?: ?")((?:' + _WORD + rb" ){0,60}" + _WORD + rb")(?![!#-;=-~])")

Quota = tuple[Origin, Hashable, int, bool, bool]


@dataclass(frozen=True, slots=True)
class Hop:
    """The URL of one request, and its `Authorization`."""

    url: UpstreamUrl
    authorization: str | None = field(default=None, repr=False)

    def redirected(self, url: UpstreamUrl) -> "Hop":
        """The hop for a redirect to `url`. It has the credential only if scheme, host and port are unchanged.

        Another port is another server, and `http` would send the credential in plain text (RFC 9110, section 15.4; CVE-2018-1000007 in curl). A signed
        URL needs no credential, and S3 even answers 400 if there are two.
        """
        return Hop(url, self.authorization if url.origin == self.url.origin else None)

    @property
    def quota(self) -> Quota:
        """A key for requests that share a rate limit. Contains only a keyed hash of the credential.

        Registries limit each account separately. Docker Hub limits manifests but not blobs, and the Hugging Face Hub limits files separately.
        A certificate that is refused for a file may be trusted for a registry.
        """
        target = self.url.target
        return (
            self.url.origin,
            self.url.registry,
            hash(self.authorization),
            "/manifests/" in target,
            "/resolve" in target,
        )


@dataclass(frozen=True, slots=True)
class Answer:
    """A response.

    Attributes:
        status: of the final response, not of an interim one.
        headers: case-insensitive.
        body: None if it was not requested, or is longer than the limit.
    """

    status: int
    headers: Mapping[str, str] = field(repr=False)
    body: bytes | None = field(default=None, repr=False)


Send = Callable[[Hop], Awaitable[Answer]]

LogIn = Callable[[Hop, Answer], Awaitable[str | None]]
"""Returns the `Authorization` to send next to a host that answered 401 or 403; None if there is nothing more to try."""


async def ask(
    hop: Hop, send: Send, *, guard: Guard, budget: RetryBudget, log_in: LogIn | None = None, by_registry: bool = False
) -> tuple[Hop, Answer]:
    """Send a request to `hop` with `send`, and follow redirects. Returns the last hop and its response.

    `send` makes one request and raises UpstreamUnavailable if the host cannot be reached. `budget` decides how long to wait for a busy upstream.
    `by_registry` as in `Guard.redirected`.

    Raises:
        UpstreamForbidden: the guard forbids the target of a redirect.
        UpstreamUnavailable: upstream cannot be reached, stays busy, or redirects too often.
    """
    first, redirects = hop.url, 0
    while redirects <= _REDIRECTS_MAX:
        answer = await budget.retry(_sender(send, hop), str(hop.url.origin), hop.quota)
        if log_in is not None and answer.status in (401, 403):
            authorization = await log_in(hop, answer)
            if authorization is None:
                return hop, answer
            # Restart at the first URL of this host: it may have redirected to a login page because the credential was missing.
            hop = Hop(first if hop.url.origin == first.origin else hop.url, authorization)
            continue
        location = answer.headers.get("Location")
        if answer.status not in _REDIRECTS or not location:
            return hop, answer
        hop = hop.redirected(guard.redirected(hop.url, location, by_registry=by_registry))
        redirects += 1
    raise UpstreamUnavailable(f"{hop.url.origin} redirects more than {_REDIRECTS_MAX} times")


def failure(answer: Answer, what: str) -> PeerdError:
    """The error for an unsuccessful response to a request for `what`."""
    match answer.status:
        case 401 | 403 as status:
            challenge = answer.headers.get("WWW-Authenticate")
            return UpstreamRefused(refusal_text(answer, what), status=status, challenge=challenge)
        case 404 | 410 as status:
            return ContentUnknown(f"upstream answers {status} for {what}: not found")
        case status if status >= 500:
            return UpstreamDown(refusal_text(answer, what))
        case status if status >= 400 and status not in _NOT_ABOUT_THE_REQUEST:
            return UpstreamRejected(refusal_text(answer, what))
        case _:
            return UpstreamUnavailable(refusal_text(answer, what))


def refusal_text(answer: Answer, what: str) -> str:
    """Describes an unsuccessful response, with upstream's own explanation if it sent one: a signature may have expired, or a policy may apply."""
    explanation = _EXPLANATION.search(answer.body or b"")
    if explanation is not None:
        reason = f": {explanation[1].decode()}"
    else:
        reason = ": it requires another credential" if answer.status in (401, 403) else ""
    return f"upstream answers {answer.status} for {what}{reason}"


def _sender(send: Send, hop: Hop) -> Callable[[], Awaitable[Answer]]:
    return lambda: send(hop)
