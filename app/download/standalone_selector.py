"""Chooses the sources of chunks for a node without peers. Also has helpers that `app.swarm` shares."""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import override

from app.content.byte_range import ByteRange
from app.content.source import Candidate, Content, Demand, RangeSink, Sink, Source, SourceSelector


class StandaloneSelector(SourceSelector):
    """Tries the `local` sources and then upstream.

    It prefetches in the order in which the client reads.
    """

    def __init__(self, local: Sequence[Source], upstream: Source) -> None:
        self._local = local
        self._upstream = upstream

    @override
    def candidates(self, content: Content, chunk: int, demand: Demand) -> Iterator[Candidate]:
        """Yield the candidates of the local sources, and then those of upstream."""
        for source in self._local:
            yield from source.candidates(content, chunk)
        yield from map(RangeCandidate, self._upstream.candidates(content, chunk))

    @override
    def choose(self, content: Content, wanted: int, first: int) -> int:
        """Return the first chunk in the bit set `wanted` at or after `first`. If there is none, wrap around to 0."""
        return next_in_order(wanted, first)

    @override
    def others(self, content: Content) -> int:
        """Return 0, because no other node fetches the blob."""
        return 0

    @override
    def is_whole_nearby(self, content: Content) -> bool:
        """Return False, because there are no peers."""
        return False

    @override
    def link_share(self, content: Content) -> float:
        """Return 1, so that prefetching is not scaled down. `Parallelism` already adapts to the speed of the link."""
        return 1.0


class RangeCandidate:
    """Wraps an upstream candidate, so that one request brings all chunks that a range fetch has planned.

    `lease` asks the cluster for permission to download the planned chunks after the first. It returns the index of the
    first chunk that this node must not fetch. If `lease` is None, all planned chunks are fetched.
    """

    def __init__(self, candidate: Candidate, lease: Callable[[range], Awaitable[int]] | None = None) -> None:
        self.kind = candidate.kind
        self.name = candidate.name
        self.trusted = candidate.trusted
        self.candidate = candidate
        self.lease = lease

    async def fetch(self, span: ByteRange, sink: Sink) -> None:
        """Write `span` to `sink`. A `RangeSink` also gets its further planned chunks, as far as `lease` allows."""
        if isinstance(sink, RangeSink):
            span = sink.extend(sink.planned.stop if self.lease is None else await self.lease(sink.planned))
        await self.candidate.fetch(span, sink)


class OptionalCandidate(RangeCandidate):
    """An upstream candidate for chunks that peers have too. If it fails, those peers are tried next."""


def next_in_order(wanted: int, first: int) -> int:
    """Return the index of the first set bit of `wanted` at or after bit `first`. If there is none, wrap around to 0."""
    ahead = wanted >> first
    if ahead:
        return first + (ahead & -ahead).bit_length() - 1
    return (wanted & -wanted).bit_length() - 1


def next_ones(wanted: int, first: int, count: int) -> int:
    """Return the bit set `wanted`, with all bits cleared except `count` consecutive bits.

    Those bits start at the first set bit at or after position `first`, or else at the lowest set bit.
    """
    start = next_in_order(wanted, first)
    return wanted & ((1 << min(count, wanted.bit_length())) - 1) << start
