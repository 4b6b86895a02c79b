"""Finds the root URL of a registry's API if the registry's URL in `--registry` has a path.

`https://host/prefix` has two possible meanings. A registry that is mounted below a path (Artifactory) has its API at
`/prefix/v2/`. A pull-through cache (Harbor, GitLab, ECR, Nexus) puts the prefix before its repository names, so its
root is `/v2/prefix/`. A path with `v2` in it is the API itself, as with `override_path` in containerd's `hosts.toml`.
"""

from collections.abc import Awaitable, Callable, Sequence
from enum import IntEnum

from app.upstream.firewalls import is_page
from app.upstream.messages import UpstreamResponse
from app.upstream.policy.url import UpstreamUrl

_FOUND_SECONDS = 600.0
_NEEDS_LOGIN_SECONDS = 60.0
# After a failed request, the chosen root may be outdated. Failures cause a new choice at most this often.
_RECHECK_SECONDS = 10.0


class ApiLikelihood(IntEnum):
    """How strongly a response suggests that a URL is a registry's API; higher is stronger."""

    NONE = 0
    BUSY = 1
    NEEDS_LOGIN = 2
    FOUND = 3

    @classmethod
    def of(cls, answer: UpstreamResponse) -> ApiLikelihood:
        """Rate a response. An HTML page does not count as FOUND, because many servers send a page for any path."""
        if answer.status in (401, 403):
            return cls.NEEDS_LOGIN
        if answer.status >= 500:
            return cls.BUSY
        return cls.FOUND if answer.status in (200, 206, 416) and not is_page(answer) else cls.NONE


Probe = Callable[[str], Awaitable[ApiLikelihood]]
"""Requests the wanted blob or manifest below the given root URL, and rates the response."""


def api_roots(base: UpstreamUrl) -> tuple[str, ...]:
    """Return the root URLs below which the registry at `base` may have its repositories, without a trailing slash."""
    path = base.target.rstrip("/")
    host = f"{base.origin.scheme}://{base.netloc}"
    if "v2" in path.split("/"):
        return (f"{host}{path}",)
    return (f"{host}{path}/v2", f"{host}/v2{path}") if path else (f"{host}/v2",)


class ApiRoots:
    """Finds out which of a registry's possible root URLs has its API, and remembers the result for a while."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._chosen: dict[Sequence[str], tuple[str, float, float]] = {}

    def known(self, roots: Sequence[str]) -> str | None:
        """Return the root that has the API, or None if that is not known. Sends no request."""
        if len(roots) == 1:
            return roots[0]
        root, _, until = self._chosen.get(roots, (None, 0.0, 0.0))
        return root if self._clock() < until else None

    async def find(self, roots: Sequence[str], probe: Probe) -> str:
        """Return the root that most likely has the API, after probing `roots` in order until one has the content.

        If a root has the content, the choice is remembered for `_FOUND_SECONDS`. If no root has it, but exactly one
        root asks for a login, the choice is remembered for `_NEEDS_LOGIN_SECONDS`. Otherwise it is not remembered.
        """
        evidence: list[ApiLikelihood] = []
        for root in roots:
            evidence.append(await probe(root))
            if is_found := evidence[-1] is ApiLikelihood.FOUND:
                break
        best = roots[evidence.index(max(evidence))]
        now = self._clock()
        if is_found or evidence.count(ApiLikelihood.NEEDS_LOGIN) == 1:
            self._chosen[roots] = best, now, now + (_FOUND_SECONDS if is_found else _NEEDS_LOGIN_SECONDS)
        return best

    def recheck(self, roots: Sequence[str]) -> None:
        """Make the remembered choice among `roots` expire soon, because a request below the chosen root has failed."""
        if roots in self._chosen:
            root, since, until = self._chosen[roots]
            self._chosen[roots] = root, since, min(until, since + _RECHECK_SECONDS)
