"""Lists cached content as people think of it: images with their layers, files, and models with their files.

Each row of the list is an `Item`. The list is computed on request, from the content that the node has, its manifests,
and its labels, which are the names that clients have requested. A label is ignored if the node has none of its content.
Content without a label is listed too: an image by the digest of its manifest, and anything else by its content key.
"""

import asyncio
import heapq
import logging
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Literal, NamedTuple

from app.access.records.store import FactStore
from app.access.rules.policy import Mode
from app.api.models import Holders, Item, ItemList, MissingNodes, NodesByState, StateCounts
from app.cache.chunk_cache import ChunkCache
from app.concurrency.single_flight import SingleFlight
from app.concurrency.threads import Threads
from app.containerd.store import ContainerdStore
from app.containerd.store.inventory import Change
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.manifest_document import DOCUMENT_SIZE_MAX, children, is_document_type
from app.content.names import Name
from app.content.url_names import public_name
from app.errors import SourceError
from app.hub.formats import LISTING_TYPE, RESPONSE_TYPE
from app.observability.content_labels import Labels, is_shown
from app.observability.formats import Label
from app.peer_rpc.calls import ITEMS, LIST_SECONDS
from app.peer_rpc.documents import PART_DIGITS, NodeItems
from app.peer_rpc.nodes import OtherNodes
from app.peer_rpc.reports import EVERYTHING, IDS_MAX, ItemFilter, ItemQuery

log = logging.getLogger(__name__)

CLUSTER_SECONDS = LIST_SECONDS
"""How long this node waits for the other nodes' responses when it builds a cluster-wide list.

Nodes that have not responded by then are reported as missing.
"""

CLUSTER_ITEMS_MAX = 100_000
"""Limits the items that other nodes send for a cluster-wide list, so that a large cluster does not exhaust memory.

Each other node may send at most this number divided by the node count.
"""

NODE_ITEMS_MAX = 3000
"""Limit for the items that a node sends to another, so that they fit into a response of 4 MiB."""

PARTS_PER_ITEM = 5
"""How many IDs of parts a node may send with its content list, for each requested item. This limits the list's size.

A part is a manifest, layer or file that belongs to a listed image or model. The receiver uses the IDs to avoid listing
a part as an item of its own.
"""

MISSING_NAMES_MAX = 10

Kind = Literal["image", "file", "model", "blob"]
Reason = Literal["no_answer", "truncated"]
_STATES = tuple(StateCounts.model_fields)


@dataclass(frozen=True, slots=True)
class _LocalContent:
    """A manifest, blob or file on this node. The node has `count` of its `size` bytes.

    `last_read` is the time of the last read from the cache, or of the image's last pull by containerd. `key` is the
    cache's key, by which the list of transfers shows the content.
    """

    kind: Literal["manifest", "blob", "file"]
    source: str
    size: int
    count: int
    last_read: float | None = None
    key: str = ""


@dataclass(frozen=True, slots=True)
class _ManifestSizes:
    """The digests and sizes that one manifest or index lists.

    `manifests` has the digests of the manifests that an index lists. `sizes` has the size of the manifest or index
    itself and the size of each blob that it lists, by digest.
    """

    manifests: Sequence[str]
    sizes: Mapping[str, int]


@dataclass(frozen=True, slots=True)
class _Group:
    """The content that forms one row of the list.

    `parts` has the size of each manifest, blob or file in the row, by content ID. `has_size` is false if the total is
    unknown, as for an index whose manifests are not on this node.
    """

    kind: Kind
    name: str | None
    id: str
    parts: dict[str, int]
    has_size: bool = True


class Items:
    """Lists the images, models, files and blobs that this node has.

    The caller must pass each change of `store` to `changed`. `trusts_nodes` says whether other nodes are authenticated,
    and so may ask for the names of private images. `prepared` returns the digests of the images that are unpacked ahead
    of a pull.
    """

    def __init__(
        self,
        cache: ChunkCache,
        store: ContainerdStore,
        labels: Labels,
        facts: FactStore,
        *,
        threads: Threads,
        prepared: Callable[[], set[str]] = set,
        trusts_nodes: bool = False,
    ) -> None:
        self.consent = labels.consent
        self.trusts_nodes = trusts_nodes
        self._cache = cache
        self._store = store
        self._labels = labels
        self._facts = facts
        self._threads = threads
        self._prepared = prepared
        self._containerd_tags: dict[str, Digest] = {}
        self._manifests: dict[str, _ManifestSizes] = {}
        self._listing = asyncio.Lock()

    def changed(self, change: Change) -> None:
        """Apply a change of containerd's tags."""
        self._containerd_tags.update(change.tags_added)
        for tag in change.tags_removed:
            self._containerd_tags.pop(tag, None)

    def local_ids(self) -> set[str]:
        """Return the IDs of the content in the cache and in containerd's store.

        As a side effect, the parsed manifests that are in neither place any more are dropped from memory.
        """
        held = {*self._cache.content_ids(), *(str(blob.digest) for blob in self._store.blobs())}
        self._manifests = {digest: known for digest, known in self._manifests.items() if digest in held}
        return held

    async def for_client(self, limit: int, wanted: ItemFilter, *, has_key: bool = False) -> NodeItems:
        """Return the list for a client of this node.

        If the client has authenticated with the node's key (`has_key`), the list names all images in containerd, even
        private ones, and has the whole paths of URLs.
        """
        return await self._list(self._known_labels(has_key=has_key), limit, wanted)

    async def for_other_node(self, request: ItemQuery) -> NodeItems:
        """Return the list that another node has requested, with only the names that both nodes allow clients to see."""
        has_key = request.has_key and self.trusts_nodes
        labels = self._known_labels(has_key=True) if has_key else self._labels_for(request.consent)
        return await self._list(labels, min(request.limit, NODE_ITEMS_MAX), request.wanted)

    def shown_names(self, names: set[str], consent: str | None = None) -> set[str]:
        """Return the subset of the image names in `names` that clients may see.

        `consent` is None for this node's clients. For the clients of another node, it is that node's `--consent`.
        """
        if self.consent == Mode.CLUSTER and consent in (None, Mode.CLUSTER):
            return names
        labels = [one for one in self._labels if one.kind == "image" and one.name in names]
        return {one.name for one in labels if consent is None or self._is_for(consent, one)}

    def containerd_names(self) -> dict[str, str]:
        """Return a name for each digest of containerd's images, with a tag if there is one. It may be private."""
        images = (image for images in self._store.images().values() for image in images)
        by_digest = {str(image.root): str(image.location) for image in images}
        return by_digest | {str(digest): tag for tag, digest in self._containerd_tags.items()}

    async def parts_of(self, digest: str) -> list[str]:
        """Return the digests of an image's manifests and blobs, as far as this node has the manifests."""
        return list(_image(None, digest, await self._read_manifests([digest])).parts)

    def _labels_for(self, consent: str) -> list[Label]:
        return [one for one in self._known_labels() if self._is_for(consent, one)]

    def _is_for(self, consent: str, label: Label) -> bool:
        """Return whether a name may be shown to the clients of another node, whose `--consent` is `consent`."""
        if consent not in (Mode.CLUSTER, self.consent):
            return False
        # With `--registry-auth`, this node's clients get private images without a credential, but the clients of other
        # nodes might not.
        return self.consent == Mode.CLUSTER or not self._is_private(label)

    async def namer(self) -> Callable[[str], str | None]:
        """Return a function that maps a content key to the name of its image, model or file, or to None.

        A layer that several images share gets the name of the image that was requested last. An image with a tag takes
        precedence over an image without a tag.
        """
        labels = self._known_labels()
        manifests = await self._read_manifests(one.content for one in labels if one.kind == "image")
        names: dict[str, str] = {}
        for group in _groups(labels, manifests):
            if group.name is not None:
                for part in group.parts:
                    names.setdefault(part, group.name)

        def name_of(key: str) -> str | None:
            entry = self._cache.get(ContentKey(key))
            return names.get(key.partition("@")[0] if entry is None else entry.meta.content_id)

        return name_of

    def _known_labels(self, *, has_key: bool = False) -> list[Label]:
        """Return the content names that a client may see: requested names, newest first, and then containerd's names.

        peerd cannot tell whether containerd needed a credential for a pull, so it treats containerd's names as private.
        """
        labels = list(self._labels)
        if has_key or is_shown(self.consent, is_anonymous=False):
            labels[:0] = [Label("image", tag, str(digest), 0) for tag, digest in self._containerd_tags.items()]
        if has_key:
            labels = [replace(one, name=one.exact_name) if one.exact_name else one for one in labels]
            images = (image for images in self._store.images().values() for image in images)
            labels[:0] = [Label("image", str(image.location), str(image.root), 0) for image in images]
        return labels[::-1]

    def _is_private(self, label: Label) -> bool:
        return label.scope is not None and self._facts.of(Name(label.scope)).is_private

    async def _list(self, labels: Sequence[Label], limit: int, wanted: ItemFilter) -> NodeItems:
        async with self._listing:  # One list at a time, so that many lists do not starve other requests.
            held = await self._described()
            manifests = await self._read_manifests(content for content, one in held.items() if one.kind == "manifest")
            unpacked = dict.fromkeys(self._prepared(), "prepared") | dict.fromkeys(
                self.containerd_names(), "containerd"
            )
            return await asyncio.to_thread(_listed, held, labels, manifests, unpacked, limit, wanted)

    async def _described(self) -> dict[str, _LocalContent]:
        """Return the content of which this node has bytes, by content ID. The cached responses of hubs are left out."""
        held: dict[str, _LocalContent] = {}
        for blob in self._store.blobs():
            kind: Literal["manifest", "blob"] = "manifest" if is_document_type(blob.media_type) else "blob"
            held[str(blob.digest)] = _LocalContent(kind, "containerd", blob.size, blob.size)
        async for entry in self._cache:
            meta = entry.meta
            content = entry.meta.content_id
            count = entry.held_bytes
            is_best = content not in held or count >= held[content].count
            if is_best and (count or not meta.size) and meta.media_type not in (RESPONSE_TYPE, LISTING_TYPE):
                read = entry.last_read_wall
                held[content] = _LocalContent(meta.kind, meta.source, meta.size, count, read, meta.key.text)
        for digest, pulled_at in self._store.pulled_at().items():
            if (root := held.get(str(digest))) is not None:
                held[str(digest)] = replace(root, last_read=max(pulled_at, root.last_read or 0.0))
        return held

    async def _read_manifests(self, digests: Iterable[str]) -> dict[str, _ManifestSizes]:
        """Return the parsed manifests for these digests, and for the manifests that they list in turn.

        Manifests that this node does not have are left out. Parsed manifests are cached for later calls.
        """
        found: dict[str, _ManifestSizes] = {}
        pending = list(digests)
        while pending:
            digest = pending.pop()
            if digest not in found and (known := self._manifests.get(digest) or await self._read(digest)) is not None:
                found[digest] = self._manifests[digest] = known
                pending += known.manifests
        return found

    async def _read(self, digest: str) -> _ManifestSizes | None:
        entry = self._cache.get(ContentKey(digest))
        try:
            if entry is not None and entry.whole and entry.meta.kind == "manifest":
                file = entry.file()
                media_type = entry.meta.media_type or ""
                size = min(entry.meta.size, DOCUMENT_SIZE_MAX)
                data = await self._threads.disk(lambda: os.pread(file.fileno(), size, 0))
            elif (blob := self._store.shared(Digest.parse(digest))) is not None and blob.size <= DOCUMENT_SIZE_MAX:
                data = await self._store.read(blob.digest, ByteRange(0, blob.size))
                media_type = blob.media_type
            else:
                return None
        except (OSError, SourceError) as error:
            log.debug("cannot read manifest %s: %s", digest, error)
            return None
        listed = children(data, media_type)
        return _ManifestSizes(
            [str(one.digest) for one in listed if one.is_document],
            {digest: len(data)} | {str(one.digest): one.size for one in listed if not one.is_document},
        )


def _listed(
    held: Mapping[str, _LocalContent],
    labels: Sequence[Label],
    manifests: Mapping[str, _ManifestSizes],
    unpacked: Mapping[str, str],
    limit: int,
    wanted: ItemFilter,
) -> NodeItems:
    """Return a node's list. `unpacked` has the state of each image that is in containerd or prepared, by digest."""
    groups = list(_groups(labels, manifests))
    grouped = {part for group in groups for part in group.parts}
    single = [content for content in held if content not in grouped]
    if wanted:
        groups = [group for group in groups if _is_wanted(group, held, wanted)]
        single = [content for content in single if _is_wanted(_alone(content, held[content]), held, wanted)]
    newest = heapq.nlargest(limit, single, key=lambda content: held[content].last_read or 0.0)
    groups += (_alone(content, held[content]) for content in newest)
    found = [(group, parts) for group in groups if (parts := [held[one] for one in group.parts if one in held])]
    found.sort(key=lambda pair: -_last_read(pair[1]))
    ends = {one[-PART_DIGITS:]: None for group, _ in found[:limit] for one in group.parts if one != group.id}
    items = [_item(group, parts, unpacked.get(group.id)) for group, parts in found[:limit]]
    total = len(found) + max(0, len(single) - limit)
    return NodeItems(items=items, total=total, parts=list(ends)[: limit * PARTS_PER_ITEM])


def _alone(content: str, held: _LocalContent) -> _Group:
    """Return the group for a file without a name, or for a blob of no known image."""
    return _Group("file" if held.kind == "file" else "blob", None, content, {content: held.size})


def _is_wanted(group: _Group, held: Mapping[str, _LocalContent], wanted: ItemFilter) -> bool:
    local = [held[one] for one in group.parts if one in held]
    parts = [*group.parts, *(one.key for one in local)]
    source = local[0].source if local else ""
    return wanted.selects(kind=group.kind, name=group.name, id_=group.id, source=source, parts=parts)


def _groups(labels: Sequence[Label], manifests: Mapping[str, _ManifestSizes]) -> Iterator[_Group]:
    """Yield one group of content for each image, model and file.

    Each tag gets its own group. A manifest without a tag gets a group only if no other image includes it.
    """
    in_images: set[str] = set()
    in_indexes = {digest for one in manifests.values() for digest in one.manifests}
    named = [(one.is_tag, one.name, one.content) for one in labels if one.kind == "image" and one.content in manifests]
    roots: list[tuple[bool, str | None, str]] = [*dict.fromkeys(named), *((False, None, one) for one in manifests)]
    roots.sort(key=lambda root: (not root[0], root[1] is None, root[2] in in_indexes))
    for is_tag, name, digest in roots:
        if is_tag or digest not in in_images:
            image = _image(name, digest, manifests)
            in_images.update(image.parts)
            yield image
    models: defaultdict[str, dict[str, int]] = defaultdict(dict)
    for label in labels:
        if label.kind == "model":
            models[label.name][label.content] = label.size
        elif label.kind == "file" and label.content not in in_images:  # overlaybd reads layers by their URL.
            yield _Group("file", label.name, label.content, {label.content: label.size})
    for model, files in models.items():
        yield _Group("model", model, model.rpartition("@")[2], files)


def _image(name: str | None, root: str, manifests: Mapping[str, _ManifestSizes]) -> _Group:
    """Return the group for an image, including each platform whose manifest this node has."""
    parts: dict[str, int] = {}
    pending = [root]
    has_size = False
    while pending:
        digest = pending.pop()
        if digest not in parts and (manifest := manifests.get(digest)) is not None:
            parts |= manifest.sizes
            pending += manifest.manifests
            if not manifest.manifests:  # An index alone does not tell the size.
                has_size = True
    # A manifest may claim any size, so the sum is checked.
    return _Group("image", name, root, parts, has_size and sum(parts.values()) < 1 << 63)


def _last_read(held: Iterable[_LocalContent]) -> float:
    return max(one.last_read or 0.0 for one in held)


def _item(group: _Group, held: Sequence[_LocalContent], state: str | None) -> Item:
    size = sum(group.parts.values()) if group.has_size else None
    count = sum(one.count for one in held)
    read = _last_read(held)
    if state is None and count == size:
        state = "cached"
    elif state is None:
        state = "manifest_only" if all(one.kind == "manifest" for one in held) else "partly_cached"
    return Item(
        kind=group.kind,
        name=group.name,
        id=group.id,
        source=held[0].source,
        size_bytes=size,
        held_bytes=count,
        nodes=1,
        complete_nodes=1 if count == size else 0,
        last_read_at=datetime.fromtimestamp(read, UTC) if read else None,
        states=_state_counts([state]) if group.kind == "image" else None,
    )


def _state_counts(states: Sequence[str]) -> StateCounts:
    return StateCounts(**{state: states.count(state) for state in _STATES})


def _state_of(item: Item) -> str:
    """Return the state of an image on the one node that has listed `item`."""
    if item.kind != "image":  # The node has the manifest's bytes, but cannot read them as a manifest.
        return "manifest_only"
    return next((state for state in _STATES if item.states and getattr(item.states, state)), "unknown")


class _Collected(NamedTuple):
    """What nodes have sent for one list: each node's items, all `NodeItems.parts`, and why items are missing."""

    by_node: dict[str, list[Item]]
    parts: set[str]
    missing: dict[str, Reason]

    def add(self, node: str, sent: NodeItems) -> None:
        self.by_node.setdefault(node, []).extend(sent.items)
        self.parts.update(sent.parts)
        if sent.total > len(sent.items):
            self.missing[node] = "truncated"


class ItemLists:
    """Lists the content of this node or of the whole cluster.

    A list of the cluster is built on demand, by asking each node. There is no background traffic for it.
    """

    def __init__(self, me: str, own: Items, others: OtherNodes) -> None:
        self._me = me
        self._own = own
        self._others = others
        self._asking: SingleFlight[tuple[ItemFilter, bool], _Collected] = SingleFlight()

    async def for_client(
        self, limit: int, expected: Sequence[str] | None, wanted: ItemFilter | None = None, *, has_key: bool = False
    ) -> ItemList:
        """Return the list for a client of this node. With `wanted`, it has only those items, and their holders.

        If `expected` is None, the list covers only this node. Otherwise it covers the cluster, and concurrent calls
        share the requests to the other nodes. `expected` has the names of the nodes that should be running. Each of
        these nodes that sends no list is reported as missing.
        """
        selection = wanted or EVERYTHING
        if expected is None:
            own = await self._own.for_client(limit, selection, has_key=has_key)
            listed = ItemList(items=own.items, total=own.total, nodes=1, missing=[])
            by_node = {self._me: own.items}
        else:
            collect = partial(self._collect, selection, has_key=has_key)
            by_node, parts, missing = await self._asking.ask((selection, has_key), collect)
            items = await asyncio.to_thread(_merged, by_node.values(), parts, selection)
            missing = unanswered(expected, by_node) | missing
            listed = ItemList(items=items[:limit], total=len(items), nodes=len(by_node), missing=missing_nodes(missing))
        return listed if wanted is None else listed.model_copy(update={"holders": _holders(listed.items, by_node)})

    async def _collect(self, wanted: ItemFilter, *, has_key: bool) -> _Collected:
        """Ask all nodes for the wanted items. Each node applies the filter before its limit.

        A node may have an item without knowing its name. So the nodes that have not listed all the items that were
        found are asked again, by the items' IDs.
        """
        names = [self._me, *self._others.live()]
        query = ItemQuery(self._own.consent, max(1, CLUSTER_ITEMS_MAX // len(names)), has_key, wanted)
        collected = _Collected({}, set(), {})
        await self._ask(names, query, collected)
        if wanted:
            items = await asyncio.to_thread(_merged, collected.by_node.values(), collected.parts, wanted)
            ids = tuple({one.id: None for one in items})[:IDS_MAX]
            lacking = [name for name, held in collected.by_node.items() if set(ids) - {one.id for one in held}]
            await self._ask(lacking, replace(query, wanted=ItemFilter(ids=ids)), collected)
        return collected

    async def _ask(self, names: Sequence[str], query: ItemQuery, collected: _Collected) -> None:
        """Add the responses of these nodes, which may include this node, to `collected`."""
        if self._me in names:
            collected.add(self._me, await self._own.for_client(CLUSTER_ITEMS_MAX, query.wanted, has_key=query.has_key))
        others = [name for name in names if name != self._me]
        responses, _ = await self._others.ask_all(others, ITEMS, query, CLUSTER_SECONDS)
        for name, sent in responses.items():
            parts = sent.parts[: query.limit * PARTS_PER_ITEM]
            collected.add(name, NodeItems(sent.items[: query.limit], sent.total, parts))
        collected.missing.update(unanswered(others, responses))


def unanswered(expected: Iterable[str], responses: Container[str]) -> dict[str, Reason]:
    """Return the expected nodes that have sent no list, each with the reason `no_answer`."""
    return {name: "no_answer" for name in expected if name not in responses}


def missing_nodes(reasons: Mapping[str, Reason]) -> list[MissingNodes]:
    """Group the nodes that are missing from a list by the reason why they are missing."""
    return [
        MissingNodes(
            reason=reason,
            count=count,
            names=sorted(name for name in reasons if reasons[name] == reason)[:MISSING_NAMES_MAX],
        )
        for reason, count in sorted(Counter(reasons.values()).items())
    ]


def _holders(items: Iterable[Item], by_node: Mapping[str, Sequence[Item]]) -> list[Holders]:
    rows = {item.id: item for item in items}
    holders = {
        id_: Holders(id=id_, complete=[], partial=[], states=NodesByState(**{state: [] for state in _STATES}))
        for id_ in rows
    }
    for node, held in sorted(by_node.items()):
        for item in {item.id: item for item in held if item.id in rows}.values():
            row = rows[item.id]
            found = holders[item.id]
            is_complete = _is_complete(item, row)
            (found.complete if is_complete else found.partial).append(node)
            cache_state = "cached" if is_complete else "partly_cached"
            getattr(found.states, _state_of(item) if row.kind == "image" else cache_state).append(node)
    return list(holders.values())


def _is_complete(item: Item, largest: Item) -> bool:
    """Return whether the node that has listed `item` has all of it. `largest` is the row with the largest size.

    A node's size of a model includes only the files requested there, so the largest size counts. An image may have
    another size on each platform, and still be complete.
    """
    size_min = (largest.size_bytes or 0) if largest.kind == "model" else 0
    return size_min <= item.held_bytes == item.size_bytes


def _merged(lists: Iterable[Sequence[Item]], parts: Container[str], wanted: ItemFilter) -> list[Item]:
    """Merge the content lists of several nodes into one list of the wanted rows, with the most recently read first.

    Content gets one row for each of its names. Each row counts all nodes that have the content, including nodes that do
    not know the name.

    `parts` has the shortened IDs of the manifests, layers and files that belong to some image or model. Such content
    gets no row of its own unless it has a name. Nodes may have fetched it for a peer without knowing its image or
    model.
    """
    copies: defaultdict[str, list[Item]] = defaultdict(list)
    names: defaultdict[str, dict[str, Kind]] = defaultdict(dict)
    for items in lists:
        for item in {item.id: item for item in items}.values():
            copies[item.id].append(item)
        for item in items:
            if item.name is not None:
                names[item.id][item.name] = item.kind
    merged: list[Item] = []
    for identity, same in copies.items():
        # One node may have pulled by tag what another has pulled by digest.
        known = {name: kind for name, kind in names[identity].items() if not name.endswith(f"@{identity}")}
        # A node that has restarted knows only the public name of a URL.
        for name in [name for name, kind in known.items() if kind == "file" and public_name(name) != name]:
            known.pop(public_name(name), None)
        if not known and identity[-PART_DIGITS:] in parts:
            continue
        rows = [{"name": name, "kind": kind} for name, kind in (known or names[identity]).items()]
        total = _total(same)
        merged += [total.model_copy(update=row) for row in rows or [{}]]
    if wanted:
        merged = [
            one
            for one in merged
            if wanted.selects(kind=one.kind, name=one.name, id_=one.id, source=one.source, parts=None)
        ]
    return sorted(merged, key=lambda item: -item.last_read_at.timestamp() if item.last_read_at else 0.0)


def _total(copies: Sequence[Item]) -> Item:
    """Merge the nodes' rows for one item: take the most complete row, count the nodes, and use the latest read time."""
    best = max(copies, key=lambda item: item.held_bytes)
    largest = max(copies, key=lambda item: item.size_bytes or 0)
    complete = [item for item in copies if _is_complete(item, largest)]
    last_read_at = max((item.last_read_at for item in copies if item.last_read_at), default=None)
    is_image_somewhere = any(item.kind == "image" for item in copies)
    states = _state_counts([_state_of(item) for item in copies]) if is_image_somewhere else None
    return best.model_copy(
        update={"nodes": len(copies), "complete_nodes": len(complete), "last_read_at": last_read_at, "states": states}
    )
