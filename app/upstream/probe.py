"""The first request for a file: finds out its size, its version, and whether upstream supports ranges.

It is a `GET` with `Range: bytes=0-0`. `HEAD` would fail for URLs that are signed for `GET`, and only a 206 proves that
ranges work. Some servers cannot handle this header, but send the whole file without it.
"""

import contextlib
from collections.abc import Awaitable, Callable, Mapping

from app.content.byte_range import ByteRange
from app.content.source import Stat
from app.content.validator import Validator
from app.errors import SourceLied
from app.upstream.messages import Answer
from app.upstream.transport.body import REFUSES_RANGES, content_encoding, content_length, content_range, refuse_partial

RANGE_OF_ONE_BYTE = {"Range": "bytes=0-0"}

AskFor = Callable[[Mapping[str, str]], Awaitable[Answer]]
"""Requests the file with these headers."""


async def probe_file(ask_for: AskFor, what: str) -> Stat:
    """Find out size and version of a file; one request, or two if the response to the first cannot be used.

    Raises:
        UpstreamRefused, UpstreamUnavailable, ContentUnknown: upstream's answer for `what`.
        SourceLied: the response contradicts itself.
    """
    answer = await ask_for(RANGE_OF_ONE_BYTE)
    # Without a byte 0, the file is empty (RFC 9110, section 15.5.17). A 416 has no validator and no media type, so
    # request the whole file.
    is_empty = answer.status == 416
    if answer.status == 206:
        with contextlib.suppress(SourceLied):
            span, total = content_range(answer.headers)
            if span == ByteRange(0, 1) and total != 0:
                return _stat(answer.headers, total, ranged=True)
    if answer.status in (206, 416, *REFUSES_RANGES):
        answer = await ask_for({})
    refuse_partial(answer, what)
    size = content_length(answer.headers)
    return _stat(answer.headers, size, ranged=is_empty and size == 0)


def _stat(headers: Mapping[str, str], size: int | None, *, ranged: bool) -> Stat:
    return Stat(
        size=size,
        validator=Validator.of_headers(headers, size),
        media_type=headers.get("Content-Type"),
        ranged=ranged,
        last_modified=headers.get("Last-Modified"),
        encoding=content_encoding(headers),
    )
