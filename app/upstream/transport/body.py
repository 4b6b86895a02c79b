"""Checks upstream's responses, and writes their bodies to a sink.

A response to a range request must state its byte range, and any total size that it states must be the expected size. If
the content has no digest, the response must also identify the file's version (`ETag` or `Last-Modified`). A body must
have exactly the expected length. Clients receive these bytes directly, and a misplaced byte would be a corrupt disk in
a container.

The first request for a file finds out its size, its version, and whether upstream supports ranges. It is a `GET` for
the file's beginning, or for its first byte. `HEAD` would fail for URLs that are signed for `GET`, and only a 206 proves
that ranges work. Some servers reject the `Range` header, so the request is then repeated without it.
"""

import contextlib
from collections.abc import Awaitable, Callable, Mapping

from app.content.byte_range import ByteRange, ContentRange
from app.content.opening import FIRST_BYTE, Write
from app.content.source import Stat
from app.content.validator import Validator
from app.errors import ContentChanged, RangesUnsupported, SourceLied, SourceUnavailable
from app.http1 import Response
from app.upstream.messages import UpstreamResponse, failure
from app.upstream.transport.dialler import reason

# Received bytes are passed on once there are this many. That is half a chunk of the default size, so that clients get
# the beginning of a chunk while the rest arrives.
_ENOUGH_BYTES = 512 << 10
# On a slow line, received bytes are passed on after this time: clients wait for the first byte, and `--mirror-timeout`
# requires progress.
_READ_SECONDS_MAX = 0.5

REFUSES_RANGES = frozenset({400, 405, 501})
"""Statuses with which some servers reject a `Range` header, instead of ignoring it (RFC 9110, section 14.2)."""

Accepts = Callable[[Stat], bool]
"""Returns whether the bytes of a response with the given version may be used."""

AskFor = Callable[[Mapping[str, str]], Awaitable[UpstreamResponse]]
"""Requests the file with the given headers, and returns the response."""


async def probe_file(ask_for: AskFor, selection: Mapping[str, str], what: str) -> tuple[Stat, ByteRange | None]:
    """Find out the size and version of a file, with one request, or two if the first response cannot be used.

    `selection` has the headers that select a range in the first request, and may be empty. `what` names the file in
    error messages. Returns the file's `Stat`, and the byte range in the body of the last response. The range is None if
    that body is the whole file.

    Raises:
        UpstreamDenied, UpstreamUnavailable, ContentUnknown: upstream has responded with an error.
        SourceLied: the response contradicts itself.
    """
    response = await ask_for(selection)
    # Without a byte 0, the file is empty (RFC 9110, section 15.5.17). A 416 has no validator and no media type, so
    # request the whole file.
    is_empty = response.status == 416
    if selection and response.status == 206:
        with contextlib.suppress(SourceLied):
            span, total = content_range(response.headers)
            if span is not None and total != 0 and _is_usable(span, selection, response):
                return _stat(response.headers, total, ranged=True), span
    if selection and response.status in (206, 416, *REFUSES_RANGES):
        response = await ask_for({})
    refuse_partial(response, what)
    size = content_length(response.headers)
    return _stat(response.headers, size, ranged=is_empty and size == 0), None


def _is_usable(span: ByteRange, selection: Mapping[str, str], response: UpstreamResponse) -> bool:
    if selection == FIRST_BYTE:
        return span == ByteRange(0, 1)
    is_misplaced = span.start > 0 and selection["Range"].startswith("bytes=0-")
    return not is_misplaced and content_length(response.headers) in (None, len(span))


def stat_of(answer: UpstreamResponse) -> Stat:
    """Return what a response with status 200 or 206 says about the whole file.

    Raises SourceLied if its `Content-Range` or `Content-Length` is invalid.
    """
    if answer.status == 206:
        return _stat(answer.headers, content_range(answer.headers)[1], ranged=True)
    return _stat(answer.headers, content_length(answer.headers), ranged=False)


def _stat(headers: Mapping[str, str], size: int | None, *, ranged: bool) -> Stat:
    return Stat(
        size=size,
        validator=Validator.of_headers(headers, size),
        media_type=headers.get("Content-Type"),
        ranged=ranged,
        last_modified=headers.get("Last-Modified"),
        encoding=content_encoding(headers),
    )


def content_range(headers: Mapping[str, str]) -> tuple[ByteRange | None, int | None]:
    """Return the range and the total size in `Content-Range`. Either is None if the header has `*` in its place.

    Raises SourceLied if the header is missing or invalid.
    """
    sent = ContentRange.parse(headers.get("Content-Range"))
    if sent is None:
        raise SourceLied("upstream sends a part of the file without a valid Content-Range")
    return sent.span, sent.size


def content_length(headers: Mapping[str, str]) -> int | None:
    """Return the value of `Content-Length`, or None if the body is chunked or ends with the connection.

    Raises SourceLied if the value is invalid.
    """
    length = headers.get("Content-Length")
    if length is None or "Transfer-Encoding" in headers:
        return None
    if not (length.isascii() and length.isdigit() and len(length) <= 18):
        raise SourceLied("upstream's Content-Length is not a valid size")
    return int(length)


def content_encoding(headers: Mapping[str, str]) -> str | None:
    """Return the value of `Content-Encoding`, or None if the body is not encoded.

    Requests accept only `identity`, but some servers ignore that for files that they store encoded (S3, nginx with
    `gzip_static always`).
    """
    encoding: str = headers.get("Content-Encoding", "").strip()
    return None if encoding.lower() in ("", "identity") else encoding


def refuse_encoded(headers: Mapping[str, str]) -> None:
    """Raise SourceLied if the response has a `Content-Encoding` other than `identity`."""
    if (encoding := content_encoding(headers)) is not None:
        raise SourceLied(f"upstream sends Content-Encoding {encoding[:32]!r} though identity was asked for")


def check_span(answer: UpstreamResponse, span: ByteRange, stat: Stat, accepts: Accepts | None) -> None:
    """Raise an error unless `answer` has the bytes `span` of the version that `stat` describes.

    A response with only the beginning of `span` is accepted too, because some servers limit the size of a response. The
    caller then requests the rest, as after a lost connection.

    Args:
        answer: the response to a request for `span`.
        span: the requested range.
        stat: size and version, from the first request for this file.
        accepts: decides whether the response's version may be combined with the bytes received so far. None if the
            content has a digest, which identifies the version whatever the `ETag` is.

    Raises:
        ContentChanged: the response is for another version.
        RangesUnsupported: the response has the right version, but the whole file instead of `span`. For content with a
            digest, this error is also raised if the server rejects `Range`, or sends a 206 without a valid
            `Content-Range`.
        SourceLied: the response contradicts itself or `stat`.
        PeerdError: the error from `failure`, for any other status.
    """
    if answer.status == 416:
        raise ContentChanged(
            f"upstream no longer has bytes {span.start} to {span.stop}; the file had {stat.size} bytes before"
        )
    if accepts is None and (
        answer.status in REFUSES_RANGES
        or (answer.status == 206 and ContentRange.parse(answer.headers.get("Content-Range")) is None)
    ):
        raise RangesUnsupported(f"upstream answers {answer.status}, and not with the bytes {span.start} to {span.stop}")
    if answer.status not in (200, 206):
        raise failure(answer, "the content")
    _check_encoding(answer, stat, accepts)
    if answer.status == 200:
        _check_version(answer.headers, content_length(answer.headers), stat, accepts)
        raise RangesUnsupported(f"upstream sends the whole file instead of bytes {span.start} to {span.stop}")
    _check_range(answer, span, stat, accepts)


def _check_range(answer: UpstreamResponse, span: ByteRange, stat: Stat, accepts: Accepts | None) -> None:
    """Check the version, range and length of a response with status 206, for `check_span`."""
    received, total = content_range(answer.headers)
    _check_version(answer.headers, total, stat, accepts)
    length = content_length(answer.headers)
    is_shortened = (
        received is not None and length is not None and received.start == span.start and received.stop < span.stop
    )
    if received is None or (received != span and not is_shortened):
        sent = "no bytes" if received is None else f"bytes {received.start} to {received.stop}"
        raise SourceLied(f"upstream sends {sent} instead of bytes {span.start} to {span.stop}")
    if total is not None and total != stat.size:
        raise SourceLied(f"upstream says {total} bytes in all where it said {stat.size} before")
    if length is not None and length != len(received):
        raise SourceLied(f"upstream announces a range of {len(received)} bytes, but a Content-Length of {length}")


def check_whole(answer: UpstreamResponse, stat: Stat, accepts: Accepts | None) -> None:
    """Raise an error unless `answer` has the whole file in the version that `stat` describes.

    Raises the same errors as `check_span`.
    """
    refuse_partial(answer, "the content")
    _check_encoding(answer, stat, accepts)
    length = content_length(answer.headers)
    _check_version(answer.headers, stat.size if length is None else length, stat, accepts)
    if None not in (length, stat.size) and length != stat.size:
        raise SourceLied(f"upstream says {length} bytes in all where it said {stat.size} before")


def refuse_partial(answer: UpstreamResponse, what: str) -> None:
    """Raise an error unless `answer`, the response to a request without a range, has the whole content.

    Some servers respond with 206 to every request. That is accepted if `Content-Range` covers all bytes. Any other 206,
    and a 416, raise SourceLied. Other statuses raise the error from `failure`, whose message names `what`.
    """
    if answer.status == 206:
        span, total = content_range(answer.headers)
        if span is not None and total is not None and span.covers(total):
            return
    if answer.status in (206, 416):
        raise SourceLied(f"upstream answers {answer.status} to a request without a range")
    if answer.status != 200:
        raise failure(answer, what)


def copy_body(response: Response, write: Write, size: int, *, from_whole: bool) -> None:
    """Pass a response's body to `write`. Blocks, so call it in a thread.

    Args:
        response: a response whose body has not been read yet.
        write: receives the bytes.
        size: the expected number of bytes.
        from_whole: whether to read only the first `size` bytes of a longer body.

    Raises:
        SourceUnavailable: the body ended too early.
        SourceLied: the body has more than `size` bytes.
        Abandoned: the bytes are no longer needed.
    """
    count = 0

    def counting(data: memoryview) -> None:
        nonlocal count
        count += len(data)
        if count > size:
            raise SourceLied(f"upstream sends more than the expected {size} bytes")
        write(data)

    # Ask for one byte more than expected, to notice a body that is too long.
    bytes_max = size if from_whole else size + 1
    try:
        response.copy_to(counting, bytes_max, enough_bytes=_ENOUGH_BYTES, seconds_max=_READ_SECONDS_MAX)
    except OSError as error:
        raise SourceUnavailable(f"upstream ended after {count} of {size} bytes: {reason(error)}") from error
    if count < size or (response.is_over and response.length):
        raise SourceUnavailable(f"upstream ended after {count} of {size} bytes: closed")


def _check_encoding(answer: UpstreamResponse, stat: Stat, accepts: Accepts | None) -> None:
    """Raise SourceLied if the response's `Content-Encoding` shows that it may have other bytes than expected.

    A file without a digest must have the same encoding as in `stat`.

    Content with a digest may have any encoding, if the response states its length and the blob's total size, which the
    caller then checks. With the right sizes, the encoding is only metadata that was stored with the blob. Compression
    by a proxy would change the sizes.
    """
    encoding = content_encoding(answer.headers)
    if accepts is None:
        has_total = answer.status == 200 or content_range(answer.headers)[1] is not None
        is_expected = encoding is None or (has_total and content_length(answer.headers) is not None)
    else:
        is_expected = encoding == stat.encoding
    if not is_expected:
        raise SourceLied(
            f"upstream sends Content-Encoding {(encoding or 'identity')[:32]!r}, not {stat.encoding or 'identity'!r}"
        )


def _check_version(headers: Mapping[str, str], size: int | None, stat: Stat, accepts: Accepts | None) -> None:
    """Raise ContentChanged if `accepts` rejects the response's version.

    Raises SourceLied if the response lacks the `ETag` or `Last-Modified` that is needed to identify its version.
    """
    if accepts is None or stat.validator is None:
        return
    last_modified = headers.get("Last-Modified")
    if stat.validator.etag is not None and headers.get("ETag") == stat.validator.etag:
        validator: Validator | None = stat.validator
    else:
        # Compare the same header as before. Another server behind the URL may add an ETag where the first server sent
        # only a time.
        name = "Last-Modified" if stat.validator.etag is None else "ETag"
        if name not in headers:
            # This server sends no ETags. Accept the same time and size, which also identify the version of a file that
            # never has an ETag.
            if last_modified is not None and (last_modified, size) == (stat.last_modified, stat.size):
                return
            # A 206 must have the ETag and, without If-Range, the Last-Modified that a 200 would have (RFC 9110, section
            # 15.3.7). Without them it is unknown whether this range belongs to the same version.
            raise SourceLied("upstream answers without the ETag or Last-Modified that it sent before")
        validator = Validator.of_headers({name: headers[name]}, size)
    if not accepts(Stat(size, validator, last_modified=last_modified)):
        raise ContentChanged(f"upstream has a new version: {validator} instead of {stat.validator}")
