"""Determines which blobs belong to an image, and which of them no other image needs, from the manifests on this node.

An index lists manifests, and a manifest lists its configuration and layers. A manifest that is not on this node lists
nothing here.
"""

from collections.abc import Collection, Iterable, Mapping

from app.content.digest import Digest
from app.content.manifest_document import children

Graph = Mapping[Digest, Collection[Digest]]
"""Each manifest on this node, with the digests that it lists."""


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
    """Return `roots` and those of their parts that no other manifest on this node needs.

    `parts` are additional parts known from other nodes, because their manifests may be missing here.
    """
    own = parts_of([*roots, *parts], graph)
    others = [manifest for manifest in graph if manifest not in own]
    return own - parts_of(others, graph, without=roots)
