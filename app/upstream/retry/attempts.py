"""Limits how often a chunk is requested from upstream. Attempts continue as long as they make progress.

Some servers close each connection after part of the body, but still deliver. So only attempts that start at the same byte count towards the limit.
Attempts that time out always count: each costs a whole time-out, and the client may have another server.

Clients that have already received the beginning cannot use another server. And a file of 10,000 chunks must not fail because upstream answers one in
twenty requests with an error. So later chunks have more attempts than the first, unless upstream no longer has the file or sends something else.
"""

from collections.abc import Awaitable, Callable, Iterator

from app.content.byte_range import ByteRange
from app.content.location import Location
from app.content.source import Content, Sink, SourceKind
from app.errors import (
    ContentUnknown,
    SourceLied,
    SourceUnavailable,
    UpstreamRefused,
    UpstreamUnavailable,
    UpstreamUntrusted,
)

ATTEMPTS_MAX = 3
"""Maximum number of consecutive attempts from the same byte, and of attempts that time out."""

LATER_ATTEMPTS_MAX = 6
"""Maximum number of consecutive attempts from the same byte, after temporary errors, for all chunks but the first."""

Fetch = Callable[[Content, Location, ByteRange, Sink], Awaitable[None]]
"""Writes a range of the content to a sink; raises the same errors as `Offer.fetch`."""

BackOff = Callable[[int], Awaitable[None]]
"""Pauses before the attempt of this number, counted from 0."""


def attempts(
    content: Content, location: Location, fetch: Fetch, back_off: BackOff, *, chunk: int = 0
) -> Iterator["Attempt"]:
    """Yield attempts for one chunk, until too many in a row started at the same byte, or ATTEMPTS_MAX timed out."""
    number, start, timeouts = 0, -1, 0
    while True:
        attempt = Attempt(content, location, fetch, back_off, number=number, previous_start=start)
        yield attempt
        number, start, timeouts = attempt.number + 1, attempt.start, timeouts + attempt.timed_out
        number_max = LATER_ATTEMPTS_MAX if chunk and not attempt.is_lasting else ATTEMPTS_MAX
        # Only the start of the next attempt shows whether the received bytes were kept.
        if attempt.is_last or timeouts >= ATTEMPTS_MAX or number >= number_max + attempt.has_received:
            return


class Attempt:
    """One attempt at upstream; an Offer.

    Attributes:
        number: how many attempts before this one started at the same byte.
        start: that byte; -1 before `fetch`.
        has_received: whether any bytes arrived.
        timed_out: whether it failed because nothing arrived in time.
        is_lasting: whether it failed because upstream does not have the file or sends something else.
        is_last: whether another attempt would not help: upstream is busy, not trusted or requires another credential.
    """

    kind = SourceKind.UPSTREAM
    trusted = True

    def __init__(
        self,
        content: Content,
        location: Location,
        fetch: Fetch,
        back_off: BackOff,
        *,
        number: int = 0,
        previous_start: int = -1,
    ) -> None:
        self.number = number
        self.start = -1
        self.has_received = self.timed_out = self.is_lasting = self.is_last = False
        self._content = content
        self._location = location
        self._fetch = fetch
        self._back_off = back_off
        self._previous_start = previous_start

    @property
    def name(self) -> str:
        """Upstream's host, or the registry's name."""
        return self._location.host

    async def fetch(self, span: ByteRange, sink: Sink) -> None:
        """As `Offer.fetch`; pauses first if the previous attempt made no progress."""
        if self.start < 0:  # A second call requests the whole file, because upstream ignores ranges.
            self.start = span.start
            if span.start > self._previous_start:
                self.number = 0
            await self._back_off(self.number)
        receipt = _ReceiptSink(sink)
        try:
            await self._fetch(self._content, self._location, span, receipt)
        except UpstreamRefused:
            self.is_last = True
            raise
        except (ContentUnknown, SourceLied):
            self.is_lasting = True
            raise
        except (UpstreamUnavailable, SourceUnavailable) as error:
            self.timed_out = _has_timed_out(error)
            self.is_last = isinstance(error, UpstreamUnavailable) or isinstance(error.__cause__, UpstreamUntrusted)
            raise
        finally:
            self.has_received |= receipt.has_any

    def __repr__(self) -> str:
        return f"<upstream {self._location}, attempt {self.number + 1}>"


def _has_timed_out(error: BaseException | None) -> bool:
    """Whether nothing arrived in time, before the response or within its body."""
    while error is not None and not isinstance(error, TimeoutError):
        error = error.__cause__
    return error is not None


class _ReceiptSink:
    """A sink that records whether any bytes arrived."""

    def __init__(self, sink: Sink) -> None:
        self.has_any = False
        self._sink = sink

    def write(self, data: bytes | memoryview) -> None:
        """See `Sink`."""
        self._sink.write(data)
        self.has_any = True

    def expect_checksum(self, checksum: bytes) -> None:
        """See `Sink`."""
        self._sink.expect_checksum(checksum)
