"""Purges content from the cache of this node or of all nodes.

Clients that are reading a purged blob can finish, and containerd's own copies stay. Purging an image removes its
top-level manifest, even if other tags refer to that manifest. The image's other manifests and blobs are removed unless
another image in the node's cache needs them. The facts about who may read them go too, but no denial does.

A purge never removes kept content, which may be the last copy. Any local client can purge, whereas only the operator
can change the keep list.
"""

import logging
import os
from collections.abc import AsyncIterator, Collection, Iterable, Mapping

from app.access.records.store import FactStore
from app.access.rules.facts import content_id
from app.admin.purge_targets import parse_target
from app.cache.chunk_cache import ChunkCache
from app.cache.entry import Entry
from app.cache.layout import Meta
from app.concurrency.threads import Threads
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.manifest_document import children
from app.content.names import Name, Resolution
from app.content.reference import FileReference, ImageReference
from app.content.signatures import named_url
from app.content.url_digest import digest_in_url
from app.errors import SourceError
from app.peer_rpc.calls import PURGE
from app.peer_rpc.documents import PurgeInstruction, PurgeResult
from app.peer_rpc.nodes import OtherNodes
from app.resolver.resolver import Resolver

log = logging.getLogger(__name__)

_ENCODINGS = (None, "gzip", "br", "zstd", "deflate")
"""The values of `Content-Encoding` that a purge tries. A file's content key depends on its encoding."""

Graph = Mapping[Digest, Collection[Digest]]
"""Maps each manifest or index in this node's cache to the digests that it lists."""


class Purger:
    """Purges content on this node, and tells other nodes to do so."""

    def __init__(
        self,
        cache: ChunkCache,
        resolver: Resolver,
        facts: FactStore,
        *,
        threads: Threads,
        registry_hosts: Collection[str],
    ) -> None:
        self._cache = cache
        self._resolver = resolver
        self._facts = facts
        self._threads = threads
        self._registry_hosts = registry_hosts

    async def purge(self, instruction: PurgeInstruction) -> PurgeResult:
        """Purge a target from this node, and return what was removed. For a URL, all cached versions are purged.

        Kept content stays, and so does the tag or URL that resolves to it. Raises BadRequest if the target is invalid.
        """
        target = parse_target(instruction.target)
        roots: frozenset[Digest] = frozenset()
        parts: Collection[Digest] = ()
        match target:
            case ContentKey():  # A digest also matches downloads that are not verified yet.
                found = [one for one in self._cache if target.text in (one.meta.key.text, str(one.meta.digest))]
                name = None
            case FileReference():
                found = [entry async for entry in self._versions_of(target)]
                name = Name.of_url(target.url)
            case ImageReference():
                roots = instruction.roots.union(self._digests_of(target))
                parts = needed_only_by(roots, await self._graph(), instruction.parts)
                found = [entry for entry in self._cache if entry.meta.digest in parts]
                name = target.name
        # The entries that the cache does not own are containerd's files.
        owned = [entry for entry in found if entry.owned]
        is_kept = any(map(self._cache.is_kept, owned))
        names = 0
        if name is not None:  # The resolver may have a fresh resolution in memory even if none is stored.
            await self._resolver.expire(name)
        for remembered in () if is_kept else self._remembered(name):
            await self._resolver.forget(remembered)
            names = 1
        # Nothing is awaited from here on, so that no entry can become kept between this check and its removal.
        removed = [entry for entry in owned if not self._cache.is_kept(entry)]
        freed = sum(self._cache.forget(entry) for entry in removed)
        keys = {*map(ContentKey.of_digest, parts), *(ContentKey(entry.meta.content_id) for entry in found)}
        keys |= {target} if isinstance(target, ContentKey) else set()
        kept = {ContentKey(entry.meta.content_id) for entry in owned if entry not in removed}
        await self._facts.purge(set(map(content_id, keys)) - set(map(content_id, kept)))
        if removed or names:
            log.info("purged %s: %d blobs, %d bytes", target, len(removed), freed)
        return PurgeResult(freed, len(removed), names, roots, frozenset(parts), is_kept)

    def _digests_of(self, image: ImageReference) -> list[Digest]:
        """Return the digest in a reference, or else the digests that this node remembers for its tag."""
        if image.digest:
            return [image.digest]
        return [one.digest for one in self._remembered(image.name).values() if one.digest]

    async def _versions_of(self, file: FileReference) -> AsyncIterator[Entry]:
        """Yield the cache entries of all versions of a URL.

        A content key does not reveal its URL. So for each entry, this computes the key that the URL would have with the
        entry's validator, and compares the two keys.
        """
        digest = digest_in_url(file.url, registry_hosts=self._registry_hosts)
        known = self._resolver.remembered(Name.of_url(file.url))
        encodings = {*_ENCODINGS, known.encoding if known is not None else None}
        async for entry in self._cache:
            is_version = any(_is_version(entry.meta, file.url, encoding) for encoding in encodings)
            if is_version or (digest is not None and entry.meta.digest == digest):
                yield entry

    def _remembered(self, name: Name | None) -> dict[Name, Resolution]:
        """Return the stored resolutions of a tag or URL: the current one, and any that is only for outages."""
        names = () if name is None else (name, Name.of_deleted(name), Name.of_pulled(name), Name.of_imported(name))
        return {one: known for one in names if (known := self._resolver.remembered(one)) is not None}

    async def _graph(self) -> Graph:
        graph: dict[Digest, Collection[Digest]] = {}
        for entry in self._cache:
            if (digest := entry.meta.digest) is not None and entry.meta.kind == "manifest" and entry.whole:
                try:
                    file = entry.file()
                    data = await self._threads.disk(os.pread, file.fileno(), entry.meta.size, 0)
                    graph[digest] = listed_in(data, entry.meta.media_type or "")
                except OSError as error:
                    log.warning("cannot read manifest %s: %s; purging without its list of blobs", entry.meta.key, error)
                    graph[digest] = ()
        return graph

    async def purge_nodes(
        self, text: str, me: str, others: OtherNodes, *, all_nodes: bool
    ) -> tuple[dict[str, PurgeResult], dict[str, SourceError]]:
        """Purge the content that `text` names, on this node or on all nodes.

        Return the result of each node, with this node first, and the errors of other nodes. Raises BadRequest if `text`
        is invalid.
        """
        target = parse_target(text)
        # Do not send URL signatures that are not part of the cached name to other nodes.
        text_for_others = named_url(target.url) if isinstance(target, FileReference) else text
        results = dict.fromkeys([me, *(others.live() if all_nodes else ())], PurgeResult())
        errors: dict[str, SourceError] = {}

        async def purge_on(nodes: Collection[str], instruction: PurgeInstruction) -> None:
            if me in nodes:
                results[me] += await self.purge(instruction)
            responses, failed = await others.ask_all((one for one in nodes if one != me), PURGE, instruction)
            errors.update(failed)
            for node, response in responses.items():
                results[node] += response

        await purge_on(results, PurgeInstruction(text_for_others))
        # Some nodes have layers or chunks of the image, but not the manifest that lists them. So these nodes get a
        # second request, with the parts that the other nodes have found.
        known = sum(results.values(), PurgeResult())
        without_parts = [node for node, one in results.items() if node not in errors and not one.parts >= known.parts]
        await purge_on(without_parts, PurgeInstruction(text_for_others, known.roots, known.parts))
        return results, errors


def listed_in(data: bytes, media_type: str) -> frozenset[Digest]:
    """Return the digests that a manifest or index lists, or none if it is invalid."""
    return frozenset(child.digest for child in children(data, media_type))


def parts_of(roots: Iterable[Digest], graph: Graph, *, without: Collection[Digest] = ()) -> set[Digest]:
    """Return `roots` and everything that they list, directly or indirectly. Digests in `without` are not followed."""
    found: set[Digest] = set()
    pending = list(roots)
    while pending:
        digest = pending.pop()
        if digest not in found and digest not in without:
            found.add(digest)
            pending.extend(graph.get(digest, ()))
    return found


def needed_only_by(roots: Collection[Digest], graph: Graph, parts: Collection[Digest] = ()) -> set[Digest]:
    """Return `roots`, and the manifests and blobs below them that no other image in `graph` needs.

    `parts` has digests that other nodes have found in the same image. They are needed if this node has some layers of
    the image, but not the manifest that lists them.
    """
    own = parts_of([*roots, *parts], graph)
    others = [manifest for manifest in graph if manifest not in own]
    return own - parts_of(others, graph, without=roots)


def _is_version(meta: Meta, url: str, encoding: str | None) -> bool:
    if meta.validator is None:
        return False
    whole_query = ContentKey.of_url(url, meta.validator, encoding)
    return meta.key.impersonal in (whole_query, ContentKey.of_alike(url, meta.validator, meta.size, encoding))
