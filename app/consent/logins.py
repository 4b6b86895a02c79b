"""Follows containerd's logins through the two entries that this node has in a mirror file.

containerd resolves an image at this node, then at the registry, and then at this node again. It logs in separately at
each. After a refusal at the first entry, its next step shows what happened:

- It returns to the first entry with a credential that works: all is well.
- It reaches the second entry without having returned: the token server refused it. Another challenge would only add
  failed logins, after which registries lock the account.
- It never reaches the second entry: the registry accepted it, so the pull went past this node.
"""

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum, auto

from cachetools import TTLCache

from app.content.location import BlobInRegistry, ManifestInRegistry
from app.errors import NODE_CREDENTIAL_ADVICE, UpstreamRefused
from app.upstream import challenges

log = logging.getLogger(__name__)

WAIT_SECONDS = 90.0
"""How long containerd may need to reach the second entry: it waits 30 s each for the token server and the registry."""

WARNING_SECONDS = 3600.0
"""Between two warnings about one registry."""

REFUSALS_MAX = 1024


class Turn(Enum):
    """The entry of a mirror file through which containerd resolves an image."""

    FIRST = auto()
    SECOND = auto()


@dataclass(slots=True)
class _Refusal:
    """At the first entry. `awaits_token`: whether it sent containerd to a token server."""

    awaits_token: bool
    timer: asyncio.TimerHandle
    has_pull_failed: bool = False


class Logins:
    """The recent refusals at the first entry, by image."""

    def __init__(self, wait_seconds: float = WAIT_SECONDS) -> None:
        self._wait_seconds = wait_seconds
        self._refusals: dict[str, _Refusal] = {}
        self._warned: TTLCache[str, None] = TTLCache(REFUSALS_MAX, WARNING_SECONDS)

    @contextmanager
    def following(self, location: BlobInRegistry | ManifestInRegistry, turn: Turn | None) -> Iterator[None]:
        """Note how the request in this block ends, and remove a challenge that would repeat a failed login.

        `turn` is None for all other requests than those with which containerd resolves an image.
        """
        image = str(location)
        if turn is Turn.FIRST:
            self._forget(image)
        elif turn is Turn.SECOND and image in self._refusals:
            self._refusals[image].has_pull_failed = True
        try:
            yield
        except UpstreamRefused as error:
            earlier = self._refusals.get(image)
            if turn is Turn.FIRST:
                self._refused(location, error)
            elif turn is Turn.SECOND and earlier is not None and earlier.awaits_token:
                raise UpstreamRefused(str(error), status=error.status) from None
            raise

    def _refused(self, location: BlobInRegistry | ManifestInRegistry, error: UpstreamRefused) -> None:
        image = str(location)
        self._forget(image)
        if len(self._refusals) < REFUSALS_MAX:
            is_bearer = any(one.scheme == "bearer" for one in challenges(error.challenge))
            awaits_token = is_bearer and location.authorization is None
            cause = _cause(location, error, awaits_token=awaits_token)
            timer = asyncio.get_running_loop().call_later(self._wait_seconds, self._ended, image, location.host, cause)
            self._refusals[image] = _Refusal(awaits_token, timer)

    def _forget(self, image: str) -> None:
        if (refusal := self._refusals.pop(image, None)) is not None:
            refusal.timer.cancel()

    def _ended(self, image: str, registry: str, cause: str) -> None:
        if not self._refusals.pop(image).has_pull_failed and registry not in self._warned:
            self._warned[registry] = None
            log.warning(
                "containerd seems to pull private images of %s directly, so they are not shared: %s",
                registry,
                cause,
            )


def _cause(location: BlobInRegistry | ManifestInRegistry, error: UpstreamRefused, *, awaits_token: bool) -> str:
    """Why containerd was accepted by the registry but not here, and the remedy."""
    if awaits_token:
        return (
            "it got no token for this node; its own log says why. It asks the token server with the TLS settings and "
            f"the dial_timeout of peerd's entry in hosts.toml; correct these, or {NODE_CREDENTIAL_ADVICE}"
        )
    if error.challenge is None:
        return (
            f"upstream refuses this node, and offers no login that containerd could use here; {NODE_CREDENTIAL_ADVICE}"
        )
    sent = "no credential" if location.authorization is None else "a credential that upstream refuses"
    return (
        f"it sends this node {sent}, as it does if the password is in its own configuration; "
        f"give pods imagePullSecrets, or {NODE_CREDENTIAL_ADVICE}"
    )
