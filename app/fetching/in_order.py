"""Asks sources one after another, for a node without peers."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from app.content.byte_range import ByteRange
from app.content.source import Content, Offer, RunSink, Sink, Source, Want, WrappedOffer


class InOrder:
    """Returns the offers of each source in turn, and prefetches chunks in the order in which the client reads.

    See `Asker`.
    """

    def __init__(self, sources: Sequence[Source]) -> None:
        self._sources = sources

    def offers(self, content: Content, chunk: int, want: Want) -> Iterator[Offer]:  # noqa: ARG002
        """The offers of all sources."""
        for source in self._sources:
            yield from source.offers(content, chunk)

    def choose(self, content: Content, wanted: int, first: int) -> int:  # noqa: ARG002
        """The next chunk that the client will read; if there is none, the first one."""
        return next_in_order(wanted, first)

    def others(self, content: Content) -> int:  # noqa: ARG002
        """There are no other nodes."""
        return 0

    def link_share(self, content: Content) -> float:  # noqa: ARG002
        """The window of the upstream host adapts to the link."""
        return 1.0


@dataclass(frozen=True, slots=True)
class InRuns:
    """A source whose offers take any range, and which no other node asks."""

    source: Source

    def offers(self, content: Content, chunk: int) -> Iterator[Offer]:
        """The source's offers, each for the whole run."""
        return map(_Extending, self.source.offers(content, chunk))


@dataclass(frozen=True, slots=True)
class _Extending(WrappedOffer):
    async def fetch(self, span: ByteRange, sink: Sink) -> None:
        if isinstance(sink, RunSink):
            span = sink.extend(sink.planned.stop)
        await self.offer.fetch(span, sink)


def next_in_order(wanted: int, first: int) -> int:
    """The lowest set bit of `wanted` from bit `first` on; if there is none, the lowest of all."""
    ahead = wanted >> first
    if ahead:
        return first + (ahead & -ahead).bit_length() - 1
    return (wanted & -wanted).bit_length() - 1
