"""Follows redirects, and logs in on the way.

Short requests and file transfers both use `ask`, so redirects are followed in one place only: a limited number of
times, with the guard checking each target, and never with a credential for another origin.
"""

from collections.abc import Awaitable, Callable

from app.errors import UpstreamUnavailable
from app.upstream.messages import Answer, Hop, Send
from app.upstream.policy.guard import Guard
from app.upstream.retry import RetryBudget

# Statuses that mean "send the same request there" (RFC 9110, section 15.4). 300 has no single target, and 304 and 305
# are not redirects.
_REDIRECTS = frozenset({301, 302, 303, 307, 308})
# As in browsers (WHATWG Fetch, "HTTP-redirect fetch"). Go stops after 10, curl after 50.
_REDIRECTS_MAX = 20
LogIn = Callable[[Hop, Answer], Awaitable[str | None]]
"""Returns the `Authorization` to send next to a host that answered 401 or 403; None if there is nothing more to try."""


async def ask(
    hop: Hop, send: Send, *, guard: Guard, budget: RetryBudget, log_in: LogIn | None = None, by_registry: bool = False
) -> tuple[Hop, Answer]:
    """Send a request to `hop` with `send`, and follow redirects. Returns the last hop and its response.

    `budget` decides how long to wait for a busy upstream.
    `by_registry` as in `Guard.redirected`.

    Raises:
        UpstreamForbidden: the guard forbids the target of a redirect.
        UpstreamUnavailable: upstream cannot be reached, stays busy, or redirects too often.
    """
    first, redirects = hop.url, 0
    while redirects <= _REDIRECTS_MAX:
        answer = await budget.send(hop, send)
        if log_in is not None and answer.status in (401, 403):
            authorization = await log_in(hop, answer)
            if authorization is None:
                return hop, answer
            # Restart at the first URL of this host: it may have redirected to a login page because the credential was
            # missing.
            hop = Hop(first if hop.url.origin == first.origin else hop.url, authorization)
            continue
        location = answer.headers.get("Location")
        if answer.status not in _REDIRECTS or not location:
            return hop, answer
        hop = hop.redirected(guard.redirected(hop.url, location, by_registry=by_registry))
        redirects += 1
    raise UpstreamUnavailable(f"{hop.url.origin} redirects more than {_REDIRECTS_MAX} times")
