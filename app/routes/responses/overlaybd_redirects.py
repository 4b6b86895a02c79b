"""Redirects overlaybd to upstream if this node may not or cannot fetch what overlaybd reads.

Other clients report an error or fall back to the registry. overlaybd never bypasses its proxy by itself, so its
containers would stall or never start. But it follows a redirect, and asks this node again for its next read.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable

from cachetools import TTLCache
from starlette.responses import Response

from app.content.keyed_hash import KeyedHash
from app.content.location import FileAtUrl
from app.errors import (
    BadRequest,
    ContentChanged,
    ContentUnknown,
    DigestMismatch,
    PeerdError,
    RangeNotSatisfiable,
    UpstreamDenied,
    UpstreamDown,
    UpstreamRejected,
    UpstreamUnavailable,
    anew,
    without_frames,
)

log = logging.getLogger(__name__)


FIND_SECONDS = 20.0
"""How long this node tries to find a file before it redirects overlaybd.

overlaybd gives up opening a layer after 30 s, and needs some of that time for its own request to upstream.
"""

FAILED_SECONDS = 30.0
"""How long overlaybd's reads of a URL are redirected at once, after upstream was unavailable for that URL.

This node does not ask upstream meanwhile, because each read would have to wait for another timeout.
"""

REPORTED_SECONDS = 600.0
"""The minimum interval, per upstream host, between warnings that overlaybd's reads bypass this node."""

_REMEMBERED_MAX = 1024


def is_bypass(error: PeerdError) -> bool:
    """Return whether overlaybd should read directly from upstream after `error`, because that may still succeed."""
    if isinstance(error, UpstreamUnavailable) and error.retry_after_seconds is not None:
        return False  # Upstream is busy, and would give overlaybd the same response.
    about_the_request = BadRequest | RangeNotSatisfiable | ContentUnknown
    needs_a_retry = ContentChanged | DigestMismatch
    return not isinstance(error, about_the_request | needs_a_retry | UpstreamDenied | UpstreamRejected)


async def _in_time[T](finding: Awaitable[T]) -> T:
    try:
        async with asyncio.timeout(FIND_SECONDS):
            return await finding
    except TimeoutError as error:
        raise UpstreamDown(f"no response within {FIND_SECONDS:g} s") from error


class OverlaybdRedirects:
    """Decides when overlaybd is redirected, and remembers recent failures. `clock` returns the time in seconds."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._hash = KeyedHash()
        self._failures: TTLCache[bytes, PeerdError] = TTLCache(_REMEMBERED_MAX, FAILED_SECONDS, clock)
        self._reported: TTLCache[str, None] = TTLCache(_REMEMBERED_MAX, REPORTED_SECONDS, clock)

    async def unless_failed[T](self, location: FileAtUrl, find: Callable[[FileAtUrl], Awaitable[T]]) -> T:
        """Return the result of `find`, unless upstream was recently unavailable for the same URL and credential.

        In that case the earlier error is raised again at once. Raises UpstreamDown if `find` takes longer than
        FIND_SECONDS.
        """
        request = self._hash.of(repr((location.url, location.credential)))
        if (failure := self._failures.get(request)) is not None:
            raise anew(failure)
        try:
            return await _in_time(find(location))
        except UpstreamUnavailable as error:
            if is_bypass(error):
                self._failures[request] = without_frames(anew(error))
            raise

    def redirect(self, location: FileAtUrl, error: PeerdError) -> Response | None:
        """Return a redirect to the file's own URL after `error`, or None if overlaybd should get the error."""
        if is_bypass(error):
            self._report(location, error)
        # UpstreamRejected is redirected too. A 400 usually means an expired signature, but some servers also send it to
        # a node without a client certificate.
        elif not isinstance(error, UpstreamRejected):
            return None
        return Response(status_code=307, headers={"Location": location.url, "Cache-Control": "no-store"})

    def _report(self, location: FileAtUrl, error: PeerdError) -> None:
        host = location.host.rpartition("@")[2]
        if host not in self._reported:
            self._reported[host] = None
            log.warning("overlaybd's reads from %s bypass this node, and are not shared: %s", host, error)
