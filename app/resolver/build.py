"""Builds the *core*: the resolver, the downloader and the cache together, without access checks."""

import copy
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Self

from app.cache.advertised import KeyListener
from app.cache.chunk_cache import ChunkCache
from app.cache.document_table import NameTable
from app.cache.entry import Entry
from app.concurrency.tasks import Tasks
from app.concurrency.threads import Threads
from app.content.byte_range import ByteRange
from app.content.names import Name, Resolution
from app.content.source import Content, NoTurns
from app.download.digest_verification import DigestVerifier
from app.download.downloader import Downloader
from app.download.fetch import FetchCounter
from app.download.fill import Fill
from app.download.prefetch import Prefetcher
from app.download.prefetch_pause import PrefetchPause
from app.download.random_reads import RandomReads
from app.download.reader import Reader
from app.download.replaced_files import ReplacedFiles
from app.resolver.blobs import BlobFinder, Sources
from app.resolver.file_checks import FileChecks
from app.resolver.manifests import Manifests
from app.resolver.offline import OfflineResolver
from app.resolver.resolver import Resolver
from app.resolver.tag_answers import NoTagPeers, TagAnswers
from app.settings import Settings


class Core:
    """The objects that find and read content. They do not check access.

    `names` is the listener that advertises to peers which tags and URLs this node has resolved.
    """

    def __init__(
        self,
        settings: Settings,
        cache: ChunkCache,
        sources: Sources,
        *,
        names: KeyListener,
        counter: FetchCounter,
        from_upstream: Callable[[Content, ByteRange], None],
        on_chunk_committed: Callable[[Content, Fill], None],
        threads: Threads,
        tasks: Tasks,
    ) -> None:
        self.cache = cache
        self.sources = sources
        self.resolver = Resolver(
            NameTable(cache),
            sources.metadata_sources,
            ttl_seconds=settings.name_seconds,
            credential_ttl_seconds=settings.verdict_seconds,
            listener=names,
        )
        replaced = ReplacedFiles(cache.clock, self.resolver.expire, sources.announce_replaced)

        def on_committed(content: Content, fill: Fill) -> None:
            on_chunk_committed(content, fill)
            verifier.follow(content, fill.entry)
            checks.received(content, fill.entry)

        def on_file(content: Content, entry: Entry) -> None:
            checks.opened(content, entry)

        downloader = Downloader(
            cache,
            sources.selector,
            tasks=tasks,
            counter=counter,
            on_committed=on_committed,
            on_changed=replaced.changed,
            from_upstream=from_upstream,
            limits=sources.limits,
        )
        verifier: DigestVerifier = DigestVerifier(cache, downloader, threads=threads, tasks=tasks)
        pause = PrefetchPause()
        random_reads = RandomReads(downloader, find_trace=sources.find_trace, tasks=tasks, pause=pause)
        prefetcher = Prefetcher(
            cache,
            downloader,
            sources.selector,
            tasks=tasks,
            enabled=settings.prefetch,
            pause=pause,
            on_end=random_reads.end,
        )
        self.reader = Reader(cache, downloader, verifier, prefetcher, random_reads, replaced)
        self.manifests = Manifests(
            self.reader,
            self.resolver,
            sources,
            TagAnswers(self.resolver, sources.tag_peers, names, tasks),
            pull_through=settings.pull_through,
            tag_seconds=settings.tag_ttl or 0.0,
            shares_imports=settings.air_gapped,
        )
        self._new_blob_finder = partial(
            BlobFinder,
            self.reader,
            pull_through=settings.pull_through,
            checks_signatures=settings.consent != "cluster",
            serves_blobs_as_files=settings.consent != "upstream",
        )
        self.blob_finder = self._new_blob_finder(self.resolver, sources, self.manifests.blob_sizes, on_file=on_file)
        checks: FileChecks = FileChecks(cache, self.blob_finder.keys, sources.upstream, threads=threads, tasks=tasks)

    def knowing_only(self, names: Mapping[Name, Resolution]) -> Self:
        """Return a copy of this object that uses the same cache, but can resolve only the tags and URLs in `names`.

        The copy does not ask upstream, containerd or other nodes to resolve a name.
        """
        core = copy.copy(self)
        core.sources = replace(self.sources, metadata_sources=(), turns=NoTurns())
        core.resolver = OfflineResolver(names)
        answers = TagAnswers(core.resolver, NoTagPeers())
        core.manifests = Manifests(self.reader, core.resolver, core.sources, answers, pull_through=True)
        core.blob_finder = self._new_blob_finder(core.resolver, core.sources, core.manifests.blob_sizes)
        return core
