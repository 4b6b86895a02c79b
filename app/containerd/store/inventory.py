"""Works out which of containerd's content is shared, how that changes, and which keys advertise it. No I/O.

Taking an inventory needs few calls to containerd: one lists the images, one lists the complete blobs, and only new
manifests are read. A manifest never changes, so the store remembers what it refers to.

An image name in containerd is arbitrary text. Clients write `registry/repository:tag`, `registry/repository@digest` or
both. The CRI plugin adds a bare `sha256:…` (the image's ID) for each image that it pulls. This alias names no registry,
so `ShareRule` cannot be applied to it. An alias alone never makes an image shared, because that would bypass
`--share-filter`.
"""

import re
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple, Self

from app.cache import advertised
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import ManifestInRegistry
from app.content.manifest_document import BlobDescriptor, Platform
from app.content.names import Name, Resolution
from app.content.reference import split_image
from app.content.requester import Requester


@dataclass(frozen=True, slots=True)
class ImageRecord:
    """containerd's record of an image: a name, and the manifest or index that the name points to.

    Attributes:
        updated_at: when containerd last stored the record, in seconds since the epoch.
        is_preloaded: whether k3s or RKE2 has imported the image from a file. The labels of such an image's blobs may
            wrongly say that they were pulled.
        is_pinned: whether the image is exempt from the kubelet's garbage collection, like the sandbox image. Such an
            image is normally not pulled again.
    """

    name: str
    target: BlobDescriptor
    updated_at: float = 0.0
    is_preloaded: bool = False
    is_pinned: bool = False


class SourceRepository(NamedTuple):
    """A repository from which a blob was pulled, as recorded in containerd's labels. `host` has no port."""

    host: str
    repository: str


@dataclass(frozen=True, slots=True)
class ImageName:
    """An image name that includes a registry. `tag` is None if the image is named only by digest."""

    registry: str
    repository: str
    tag: str | None

    @classmethod
    def parse(cls, text: str) -> Self | None:
        """Parse a name. Returns None for an alias without a registry."""
        registry, repository, tag, _ = split_image(text)
        return cls(registry, repository, tag) if registry else None

    @property
    def reference(self) -> str | None:
        """`registry/repository:tag`, as clients may request it; None without a tag."""
        return f"{self.registry}/{self.repository}:{self.tag}" if self.tag is not None else None

    @property
    def source(self) -> SourceRepository:
        """The host and repository that containerd records in the labels of blobs when it pulls this image."""
        return SourceRepository(re.sub(r":\d+$", "", self.registry).strip("[]"), self.repository)


@dataclass(frozen=True, slots=True)
class ShareRule:
    """Decides which of containerd's images are shared, according to `--hosts` and `--share-filter`.

    Attributes:
        registries: the registries whose images are shared; all registries if this is empty or contains `_default`.
        pattern: a regular expression that must match somewhere in the image's full name; None allows every name.
    """

    registries: frozenset[str] = frozenset()
    pattern: re.Pattern[str] | None = None

    def allows(self, text: str) -> bool:
        """Return whether the image with this name may be shared."""
        name = ImageName.parse(text)
        if name is None:
            return False
        if self.registries and "_default" not in self.registries and name.registry not in self.registries:
            return False
        return self.pattern is None or self.pattern.search(text) is not None


# Each registry becomes a label value in the metrics, and all of them must fit into one Kubernetes event.
_UNMIRRORED_MAX = 5


class Unmirrored(NamedTuple):
    """A registry that is not in `--hosts`, with the number and compressed size of the images pulled from it."""

    registry: str
    images: int
    size_bytes: int


class SnapshotName(NamedTuple):
    """The identifier of a snapshot: its snapshotter, and its key within that snapshotter."""

    snapshotter: str
    key: str


@dataclass(frozen=True, slots=True)
class StoredBlob:
    """A complete blob in containerd.

    Attributes:
        size: in bytes.
        protects: the blobs that containerd's garbage collector retains for as long as this blob exists.
        sources: the repositories of all pulls that have included the blob, according to containerd's labels. A pull
            adds its repository even if containerd had the blob already and did not download it.
        created_at: when containerd stored the blob, in seconds since the epoch.
        snapshot: the snapshot of the top layer, if the blob is the configuration of a fully unpacked image.
    """

    size: int
    protects: frozenset[Digest] = frozenset()
    sources: frozenset[SourceRepository] = frozenset()
    created_at: float = 0.0
    snapshot: SnapshotName | None = None

    @property
    def is_pulled(self) -> bool:
        """Whether any pull from a registry has included this blob."""
        return bool(self.sources)


@dataclass(frozen=True, slots=True)
class SharedImage:
    """An image in containerd that this node shares, with what is known about the origin of its blobs.

    Attributes:
        location: the registry, repository and digest of the image's manifest or index.
        root: the digest of that manifest or index.
        blobs: the blobs of the image that containerd has. Some may have come from other repositories, because
            containerd reuses any blob whose digest the manifest lists.
        is_imported: whether the image was loaded from a file instead of being pulled from a registry.
        stored_at: when containerd stored one of the image's names, in seconds since the epoch.
        documents: the manifests and indexes among `blobs`.
        absent: the layers that the image lists, but that containerd has discarded or never downloaded.
        labelled: the `blobs` that containerd has labelled with the image's host and with no other.
        from_host: the `blobs` that are known to have been downloaded from the image's registry.
        from_repository: the `blobs` that are known to have been downloaded from the image's repository.
    """

    location: ManifestInRegistry
    root: Digest
    blobs: frozenset[Digest]
    is_imported: bool
    stored_at: float = field(default=0.0, compare=False)
    documents: frozenset[Digest] = frozenset()
    absent: frozenset[Digest] = frozenset()
    labelled: frozenset[Digest] = frozenset()
    from_host: frozenset[Digest] = frozenset()
    from_repository: frozenset[Digest] = frozenset()


@dataclass(frozen=True, slots=True)
class SharedBlob:
    """A complete blob in containerd that belongs to a shared image. `size` is in bytes."""

    digest: Digest
    size: int
    media_type: str


@dataclass(frozen=True, slots=True)
class Inventory:
    """Everything in containerd that is shared at one moment.

    Attributes:
        blobs: the shared blobs, by digest.
        tags: the digest of each `registry/repository:tag`.
        updated_at: when containerd stored each tag, in seconds since the epoch.
        images: the shared images of each repository. The key is `Name.of_scope("registry/repository")`.
        not_pulled: the `tags` whose image containerd has not pulled from the tag's repository.
        pulled_at: when containerd last stored any name of each image, as it does in each pull, by the image's digest.
    """

    blobs: Mapping[Digest, SharedBlob] = field(default_factory=dict)
    tags: Mapping[str, Digest] = field(default_factory=dict)
    updated_at: Mapping[str, float] = field(default_factory=dict)
    images: Mapping[Name, Sequence[SharedImage]] = field(default_factory=dict)
    not_pulled: frozenset[str] = frozenset()
    pulled_at: Mapping[Digest, float] = field(default_factory=dict, compare=False)

    def names(self) -> set[Name]:
        """Return the names to advertise for the repositories and tags of the shared images on this node.

        A repository with an image that was imported from a file has a second name, by which peers find such images.
        """
        imports = (scope for scope, images in self.images.items() if any(image.is_imported for image in images))
        return {*self.images, *map(Name.of_imports, imports), *self.resolutions()}

    def resolutions(self) -> dict[Name, Resolution]:
        """Return the digest, size and media type of each tag, for other nodes and the resolver.

        Anybody with access to containerd can set a tag, so these names are not those under which the registry's
        responses are stored.
        """
        by_name = {}
        for tag, digest in self.tags.items():
            blob = self.blobs[digest]
            name = (Name.of_imported if tag in self.not_pulled else Name.of_pulled)(_name(tag))
            by_name[name] = Resolution(blob.size, digest, blob.media_type, seen_at=self.updated_at.get(tag, 0.0))
        return by_name


@dataclass(frozen=True, slots=True)
class Change:
    """The difference between two inventories. A tag that now has another digest is only in `tags_added`."""

    added: tuple[SharedBlob, ...] = ()
    removed: tuple[Digest, ...] = ()
    tags_added: Mapping[str, Digest] = field(default_factory=dict)
    tags_removed: tuple[str, ...] = ()
    names_added: tuple[Name, ...] = ()
    names_removed: tuple[Name, ...] = ()

    def __bool__(self) -> bool:
        return self != Change()

    def added_keys(self) -> list[str]:
        """Return the keys to advertise for the content that this node can serve from now on."""
        return _keys((blob.digest for blob in self.added), self.names_added)

    def removed_keys(self) -> list[str]:
        """Return the keys to withdraw for the content that this node can no longer serve."""
        return _keys(self.removed, self.names_removed)


def difference(before: Inventory, after: Inventory) -> Change:
    """Return what was added and removed between the inventories `before` and `after`."""
    names_before, names_after = before.names(), after.names()
    return Change(
        added=tuple(blob for digest, blob in after.blobs.items() if before.blobs.get(digest) != blob),
        removed=tuple(digest for digest in before.blobs if digest not in after.blobs),
        tags_added={tag: digest for tag, digest in after.tags.items() if before.tags.get(tag) != digest},
        tags_removed=tuple(tag for tag in before.tags if tag not in after.tags),
        names_added=tuple(names_after - names_before),
        names_removed=tuple(names_before - names_after),
    )


async def take_inventory(
    images: Sequence[ImageRecord],
    held: Mapping[Digest, StoredBlob],
    rule: ShareRule,
    children_of: Callable[[BlobDescriptor], Awaitable[tuple[BlobDescriptor, ...]]],
) -> Inventory:
    """Return the inventory of the images that `rule` allows, with all their blobs that containerd has.

    Missing blobs are normal, because containerd fetches only one platform of an index. With `discard_unpacked_layers`,
    containerd also deletes layers after unpacking them. Such layers are left out even while they still exist. Otherwise
    peerd would drop its cached copy in favor of containerd's, and the node would soon have no copy. A descriptor whose
    size differs from that of the blob is ignored.

    Args:
        images: all images of the namespace.
        held: all complete blobs in containerd.
        rule: decides which names are shared.
        children_of: returns what a manifest or index refers to.
    """
    blobs: dict[Digest, SharedBlob] = {}
    tags: dict[str, Digest] = {}
    updated_at: dict[str, float] = {}
    not_pulled: set[str] = set()
    repositories: dict[Name, dict[Digest, SharedImage]] = {}
    pulled_at: dict[Digest, float] = {}
    imported = _imported_blobs(images, held)
    ambiguous = _hosts_with_several_ports(images)
    for image in images:
        name = ImageName.parse(image.name)
        if name is None or not rule.allows(image.name):
            continue
        found: set[Digest] = set()
        listed: dict[Digest, Sequence[BlobDescriptor]] = {}
        pending = [image.target]
        while pending:
            descriptor = pending.pop()
            blob = held.get(descriptor.digest)
            if blob is None or blob.size != descriptor.size or descriptor.digest in found:
                continue
            found.add(descriptor.digest)
            blobs.setdefault(descriptor.digest, SharedBlob(descriptor.digest, blob.size, descriptor.media_type))
            if descriptor.is_document:
                listed[descriptor.digest] = await children_of(descriptor)
                pending.extend(child for child in listed[descriptor.digest] if child.digest in blob.protects)
        if (root := image.target.digest) not in found:
            continue
        pulled_at[root] = max(image.updated_at, pulled_at.get(root, 0.0))
        if name.reference is not None:
            tags[name.reference] = root
            updated_at[name.reference] = image.updated_at
            if image.is_preloaded or name.source not in held[root].sources:
                not_pulled.add(name.reference)
        by_root = repositories.setdefault(Name.of_scope(f"{name.registry}/{name.repository}"), {})
        if root not in by_root or image.is_preloaded:
            source = name.source
            # A pull stores the manifest or index first. An older blob may have arrived without a source label, and then
            # got this pull's label without being downloaded.
            stored_since = frozenset(one for one in found if held[one].created_at >= held[root].created_at)
            sources = {} if source.host in ambiguous else {digest: held[digest].sources for digest in found - imported}
            labelled = frozenset(one for one in sources if {host for host, _ in sources[one]} == {source.host})
            by_root[root] = SharedImage(
                ManifestInRegistry(name.registry, name.repository, root, requester=Requester.NODE),
                root,
                frozenset(found),
                _is_imported(image, held),
                image.updated_at,
                documents=frozenset(listed),
                absent=frozenset(one.digest for some in listed.values() for one in some if not one.is_document) - found,
                labelled=labelled,
                from_host=labelled & stored_since,
                from_repository=stored_since.intersection(one for one in sources if sources[one] == {source}),
            )
    by_scope = {scope: list(one.values()) for scope, one in repositories.items()}
    return Inventory(blobs, tags, updated_at, by_scope, frozenset(not_pulled), pulled_at)


def _is_imported(image: ImageRecord, held: Mapping[Digest, StoredBlob]) -> bool:
    root = held.get(image.target.digest)
    return root is not None and (image.is_preloaded or not root.is_pulled)


def _hosts_with_several_ports(images: Iterable[ImageRecord]) -> set[str]:
    """Return the hosts that appear in image names with more than one port.

    containerd's labels omit the port, so they cannot tell the registries on such a host apart.
    """
    names = filter(None, (ImageName.parse(image.name) for image in images))
    counts = Counter({name.registry: name.source.host for name in names}.values())
    return {host for host, count in counts.items() if count > 1}


def _imported_blobs(images: Iterable[ImageRecord], held: Mapping[Digest, StoredBlob]) -> set[Digest]:
    """Return the blobs of all imported images, shared or not.

    containerd's label with the source registry is unreliable for these blobs, because a later pull adds the label
    without downloading the blob.
    """
    found: set[Digest] = set()
    pending = [image.target.digest for image in images if _is_imported(image, held)]
    while pending:
        if (digest := pending.pop()) in held and digest not in found:
            found.add(digest)
            pending.extend(held[digest].protects)
    return found


async def find_unmirrored(
    images: Sequence[ImageRecord],
    held: Mapping[Digest, StoredBlob],
    rule: ShareRule,
    children_of: Callable[[BlobDescriptor], Awaitable[tuple[BlobDescriptor, ...]]],
) -> list[Unmirrored]:
    """Return the registries that containerd has pulled images from, but that are missing from `--hosts`.

    Images are ignored if `--share-filter` excludes them, if they are pinned or preloaded, or if they are shared under
    another name. At most `_UNMIRRORED_MAX` registries are returned, largest first. Sizes come from the manifests,
    because containerd may have discarded the layers.
    """
    ignored = {one.target.digest for one in images if one.is_preloaded or one.is_pinned or rule.allows(one.name)}
    any_registry = replace(rule, registries=frozenset())
    platform = Platform.here()
    roots: dict[str, set[BlobDescriptor]] = {}
    for image in images:
        name = ImageName.parse(image.name)
        root = image.target.digest
        if name and root not in ignored and root in held and held[root].is_pulled and any_registry.allows(image.name):
            roots.setdefault(name.registry, set()).add(image.target)
    found = []
    for registry, targets in roots.items():
        sizes: dict[Digest, int] = {}
        pending = list(targets)
        while pending:
            one = pending.pop()
            if one.digest not in sizes and platform.matches(one.platform or platform):
                sizes[one.digest] = one.size
                if one.is_document and one.digest in held and held[one.digest].size == one.size:
                    pending.extend(await children_of(one))
        found.append(Unmirrored(registry, len(targets), sum(sizes.values())))
    return sorted(found, key=lambda one: -one.size_bytes)[:_UNMIRRORED_MAX]


def _keys(blobs: Iterable[Digest], names: Iterable[Name]) -> list[str]:
    keys = [advertised.whole(ContentKey.of_digest(digest)) for digest in blobs]
    return keys + [advertised.name(name.identity) for name in names]


def _name(reference: str) -> Name:
    image = ImageName.parse(reference)
    if image is None or image.tag is None:
        raise ValueError(f"not a tag of an inventory: {reference!r}")
    return Name.of_tag(image.registry, image.repository, image.tag)
