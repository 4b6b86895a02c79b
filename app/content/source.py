"""The interfaces of the sources of chunks: peers, containerd's store and upstream.

`app.download` knows its sources only through these interfaces, and uses them in two steps. First, `candidates` lists
the places that may have a chunk, the best first; this only reads memory. Then a candidate's `fetch` uses the network or
disk, and writes the bytes of a range to a sink, in order. So the downloading code controls which source is used. If a
candidate fails, it continues with the next candidate.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Protocol

from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.file_headers import Fields
from app.content.freshness import Freshness
from app.content.key import ContentKey
from app.content.location import FileAtUrl, Location, ManifestInRegistry
from app.content.names import Name, Resolution
from app.content.opening import UnreadBody
from app.content.requester import Requester
from app.content.validator import Validator


class SourceKind(StrEnum):
    """Where bytes came from: the label of `peerd_served_bytes_total`, and the detail of `Cache-Status`."""

    CACHE = "cache"
    CONTAINERD = "containerd"
    PEER = "peer"
    UPSTREAM = "upstream"


@dataclass(frozen=True, slots=True)
class Stat:
    """What is known about a blob or file before it is fetched.

    Attributes:
        size: the size in bytes, or None if upstream does not report it (chunked transfer coding).
        validator: identifies the file's version. It is None if the digest identifies the content, or if upstream sends
            no trustworthy validator. A file with neither digest nor validator is sent to the client without being
            cached.
        media_type: the media type that upstream reports.
        ranged: whether upstream supports `Range`.
        last_modified: upstream's `Last-Modified`, for clients' conditional requests.
        encoding: the `Content-Encoding`, if upstream encodes the file even when asked not to. Otherwise None.
        headers: a file's other response headers that are passed on to clients.
        freshness: how long a file may be reused, considering the redirects that led to it.
    """

    size: int | None
    validator: Validator | None
    media_type: str | None = None
    ranged: bool = True
    last_modified: str | None = None
    encoding: str | None = None
    headers: Fields = field(default=(), repr=False, compare=False)
    freshness: Freshness | None = field(default=None, repr=False, compare=False)


@dataclass(frozen=True, slots=True)
class Content:
    """One blob or file, with everything that a source needs to fetch it.

    Attributes:
        key: the key under which its chunks are cached and shared until it is verified.
        digest: the expected digest of the whole content, if it is known.
        size: the size in bytes.
        location: where upstream has the content, with the client's credentials. None if upstream must not be asked.
        is_following: whether a peer is still downloading the blob, and this node fetches only the bytes that the peer
            already has. This node then prefetches nothing. It also does not tell the peer which chunks it has, because
            the peer would then expect it to share the download.
        is_background: whether the content is downloaded because the operator wants it kept cached or pre-pulled, and
            not for a client. Fetches for clients then have priority.
        is_for_containerd: whether the client is containerd, and this node can read the file that containerd stores.
        is_verified_by_client: whether containerd's content store is about to write the whole blob, and so will verify
            its digest. The `User-Agent` does not show that, because other programs use containerd's library.
        is_unproven: whether only the word of `location`'s host says that it has the digest. A copy that another host
            delivers meanwhile must then not be used.
    """

    key: ContentKey
    digest: Digest | None
    size: int
    stat: Stat
    location: Location | None
    is_following: bool = False
    is_background: bool = False
    is_for_containerd: bool = False
    is_verified_by_client: bool = False
    is_unproven: bool = False

    @property
    def requester(self) -> Requester:
        """Whether the content is fetched for the node or for a pod. Each has its own connections and queues."""
        return Requester.NODE if self.location is None else self.location.requester

    @property
    def outlasts_readers(self) -> bool:
        """Whether fetches continue for a while after clients have stopped reading the content.

        That is true for the node's own clients, but not for pods or background work. A lazily loaded container, for
        example, will probably read more of its layer.
        """
        return self.requester is Requester.NODE and not self.is_background

    @property
    def may_expire(self) -> bool:
        """Whether the content's URL has a signature, which may expire before a later request."""
        return isinstance(self.location, FileAtUrl) and self.location.is_signed

    @property
    def opened_bytes(self) -> int:
        """How many bytes of the content, from its first on, wait in the response to the access check.

        The response to another client's headers is never used, because they may have led to any server.
        """
        location = self.location
        if location is None or location.opening is None or (held := location.opening.held) is None:
            return 0
        version, span = held.version, held.body.span
        if isinstance(location, FileAtUrl) and self.digest is None:
            is_same = (held.credential, version.validator) == (location.credential, self.stat.validator)
        else:
            is_same = version.digest == self.digest
        if not is_same or (version.size, version.encoding) != (self.size, self.stat.encoding):
            return 0
        return self.size if span is None else 0 if span.start else span.stop


class Sink(Protocol):
    """Receives the bytes that a candidate fetches. Any thread may call it, but only one candidate at a time."""

    def write(self, data: bytes | memoryview) -> None:
        """Take the next bytes.

        Raises:
            SourceLied: the candidate has sent more bytes than the range has.
            Abandoned: the bytes are not needed any more. The candidate then stops and closes its connection.
        """

    def expect_checksum(self, checksum: bytes) -> None:
        """Set the expected checksum of the whole chunk that contains the range. Call this before `write`.

        The checksum has 32 bytes: see `app.cache.hashing`.
        """


class PeerCandidate(ABC):
    """A candidate that is a peer. It has methods for facts that only peers report."""

    @abstractmethod
    def is_verified(self) -> bool:
        """Return whether the peer advertises the whole blob as verified against its digest."""

    @abstractmethod
    def was_from_memory(self) -> bool:
        """Return whether the peer reports that the bytes were never on a disk, so no disk can have corrupted them."""

    def is_relaying(self) -> bool:
        """Return whether a running fetch is delayed only because the peer itself is still waiting for upstream."""
        return False


class RangeSink(Sink, ABC):
    """A sink for a chunk that can also take the following chunks in the same request (`app.download.range_fetch`).

    A candidate that wants to fetch the following chunks too calls `extend` on the event loop, just before its request.
    The candidate may stop after any chunk. It calls `expect_checksum` once for each chunk, in order.
    """

    @property
    @abstractmethod
    def planned(self) -> range:
        """The indices of the following chunks that are needed, and that no other request will fetch."""

    @abstractmethod
    def extend(self, stop: int) -> ByteRange:
        """Extend the request to the `planned` chunks before index `stop`, and return the byte range to request.

        Other requests will fetch the planned chunks from `stop` on.
        """


class Abandoned(Exception):
    """The sink no longer needs the bytes, so the candidate should stop fetching them."""


class Candidate(Protocol):
    """One source that may have a chunk: a single peer, containerd's store or upstream."""

    @property
    def kind(self) -> SourceKind:
        """The kind of source, under which metrics count the fetched bytes."""

    @property
    def name(self) -> str:
        """The name for logs and metrics: a node's name or upstream's host, but never a URL with its query."""

    @property
    def trusted(self) -> bool:
        """Whether clients may get the bytes as they arrive. If not, the chunk's checksum must be verified first."""

    async def fetch(self, span: ByteRange, sink: Sink) -> None:
        """Write all bytes of `span` to `sink`, in order. Returns after the last one.

        Raises:
            SourceUnavailable, SourceLied, RangesUnsupported: another candidate may succeed. The sink decides which of
                the bytes that it already has remain valid.
            ContentChanged: upstream has another version now.
            UpstreamDenied, UpstreamUnavailable, UpstreamForbidden, ContentUnknown: the error that upstream reported.
        """


class Source(Protocol):
    """A place where chunks come from: peers, containerd's store or upstream."""

    def candidates(self, content: Content, chunk: int) -> Iterator[Candidate]:
        """Yield the candidates for a chunk, the best first. This only reads memory, and is fast and never raises."""


@dataclass(slots=True)
class WaitCounters:
    """Counts the reasons for which a fetch has not received bytes yet. Each value only grows.

    A growing value shows that the fetch is delayed and not stalled. The client's request should then keep waiting,
    instead of failing so that containerd falls back to the registry.

    Attributes:
        limit_seconds: how long the fetch has waited for a bandwidth limit.
        overdue_seconds: how long it has waited for peers beyond the usual timeout, because the cluster is overloaded.
        replies: how often a peer has responded without the chunk, for example because it is busy or is still fetching
            the chunk. Such a peer is alive, and the fetch itself turns to another source if the peer makes no progress.
    """

    limit_seconds: float = 0.0
    overdue_seconds: float = 0.0
    replies: int = 0


@dataclass(slots=True, eq=False)
class Demand:
    """Describes how urgently a chunk is needed, and which further chunks the same request may fetch.

    A fetch shares this object with the queues in which it waits, so that they notice when it becomes more urgent.

    Attributes:
        awaited: whether a client or background work (a pre-pull, or a download of content to keep cached) waits for the
            chunk. If not, the fetch is a prefetch, which is postponed while all nodes that have the chunk are busy.
        has_raised_priority: whether the fetch is urgent even if no client waits. It is set if a peer waits for the
            chunk, if a pause would make upstream close the connection, or if a bandwidth limit has delayed the fetch
            for too long.
        is_background: returns whether only background work needs the chunk.
        has_local_client: returns whether a local client, such as containerd, reads the blob. Pods and background work
            do not count.
        file_order: the sequence number of the chunk's file. Files whose prefetch began earlier have lower numbers.
        until: the end of the needed range, as an exclusive chunk index. The same request may fetch the chunks up to
            there.
        is_paced: whether all chunks below `until` come in one response, which is read only as fast as the clients read.
        block: the only range of the chunk that is needed, or None if the whole chunk is needed.
        own_chunks: returns a bit field of the blob's chunks that this node has. It is sent with requests to peers.
        waits: counts why the chunk has not arrived yet.
    """

    awaited: bool
    has_raised_priority: bool = False
    is_background: Callable[[], bool] = lambda: False
    has_local_client: Callable[[], bool] = lambda: False
    file_order: int = 0
    until: int = 0
    is_paced: bool = False
    block: ByteRange | None = None
    own_chunks: Callable[[], int] = lambda: 0
    waits: WaitCounters = field(default_factory=WaitCounters)

    @property
    def has_client(self) -> bool:
        """Whether a client waits for the chunk, and not only background work."""
        return self.awaited and not self.is_background()

    @property
    def is_urgent(self) -> bool:
        """Whether the fetch has priority over prefetching and background work."""
        return self.has_client or self.has_raised_priority


class SourceSelector(Protocol):
    """Chooses the sources for a chunk, and their order.

    `app.download` gets chunks from peers and upstream only through this interface.
    """

    def candidates(self, content: Content, chunk: int, demand: Demand) -> Iterator[Candidate]:
        """Yield the candidates for a chunk.

        Try each candidate before taking the next, because the outcome affects which candidate comes next.

        Raises:
            FetchDeferred: no client waits for the chunk, and the nodes that have it are busy.
        """

    def choose(self, content: Content, wanted: int, first: int) -> int:
        """Return the chunk to prefetch next, among those that no client waits for.

        `wanted` has bit i set for each such chunk i, and is not 0. `first` is the chunk that the client is reading.
        """

    def others(self, content: Content) -> int:
        """Return how many other nodes are known to be fetching the blob."""

    def is_whole_nearby(self, content: Content) -> bool:
        """Return whether a peer in this node's zone has reported that it has all of the blob."""

    def link_share(self, content: Content) -> float:
        """Return the factor, at most 1, by which to scale the number of concurrent prefetches of this content.

        The factor is less than 1 if other nodes fetch the blob too, and the links are slow or not measured yet.
        """


class PeerTrace(Protocol):
    """A peer's access trace: the order in which a program has read a blob on that peer."""

    @property
    def order(self) -> Sequence[int]:
        """The numbers of the blob's fragments (`app.cache.fragments`), in the order in which they were first read."""

    async def fetch(self, fragments: Sequence[int]) -> Sequence[memoryview]:
        """Fetch `fragments` from the peer, and return the bytes of each.

        Raises SourceError if the peer fails, or if the bytes do not match its checksum.
        """


@dataclass(frozen=True, slots=True)
class ManifestStat:
    """The digest, media type and size of the manifest that upstream has for a tag or digest.

    `data` is the manifest's body, or None if a HEAD request was enough to learn the other fields.
    """

    digest: Digest
    media_type: str
    size: int
    data: bytes | None = field(default=None, repr=False)


class Upstream(Source, Protocol):
    """What `app.download` and the resolver need from upstream, in addition to its candidates for chunks."""

    async def stat(self, location: Location) -> Stat:
        """Ask upstream for the size and validator of a blob or file. Raises UpstreamError or ContentUnknown."""

    async def respond(self, location: Location, selection: Mapping[str, str]) -> tuple[Stat, UnreadBody]:
        """Ask upstream like `stat`, and also return the unread body of the same response.

        The body has the range that the request headers in `selection` name, or else the whole content.
        """

    async def manifest_stat(self, location: ManifestInRegistry) -> ManifestStat:
        """Return the digest, type and size of the manifest that `location` currently refers to.

        This sends a HEAD request, and a GET if the response to HEAD does not show that the content is a manifest.
        """

    async def manifest(self, location: ManifestInRegistry) -> tuple[bytes, str]:
        """Download a manifest by tag or digest, and return its bytes and media type.

        Raises SourceLied if the response is not a manifest. The caller verifies the digest.
        """


class MetadataSource(Protocol):
    """Other nodes or containerd's store, which may know a blob or a name without a request to upstream."""

    async def find(self, keys: Sequence[ContentKey]) -> Stat | None:
        """Return the size and media type of the content under any of `keys`, or None if it is unknown."""

    async def resolve(self, name: Name) -> Resolution | None:
        """Return what a tag or URL last resolved to according to any one node, or None if that is unknown."""

    async def resolutions(self, name: Name) -> list[Resolution]:
        """Return what a tag or URL last resolved to. If this source is the peers, several may each give a result."""


class Turns(Protocol):
    """Lets only the first of the nodes that need a manifest or a new file request its bytes."""

    def manifest(self, location: ManifestInRegistry) -> AbstractAsyncContextManager[tuple[bytes, str] | None]:  # noqa: ARG002
        """Yield the unverified bytes and the media type of a manifest from the first node.

        After None, this node should download the manifest within the block, for whose end other nodes wait.
        """
        return nullcontext()

    def file(self, host: str, name: Name) -> AbstractAsyncContextManager[tuple[()] | None]:  # noqa: ARG002
        """Yield None on the first node that needs the file at a URL, which should begin its download within the block.

        On other nodes, the block begins when that of the first node has ended, and has no result to yield.
        """
        return nullcontext()

    def is_in_crowd(self, location: Location) -> bool:  # noqa: ARG002
        """Return whether this node has just met another in a turn for this repository, or for a file at this host."""
        return False


class NoTurns(Turns):
    """The `Turns` of a node that runs alone."""
