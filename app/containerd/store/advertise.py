"""What this node advertises of containerd's content: digests of complete blobs, tags and repositories."""

from collections.abc import Iterable

from app.cache import advertised
from app.containerd.store.image import ImageName
from app.containerd.store.inventory import Change, Inventory
from app.content.key import ContentKey
from app.content.names import Name, Resolution


def added_keys(change: Change) -> list[str]:
    """The keys, as other nodes look them up, for what can be served from now on."""
    blobs = [advertised.whole(ContentKey.of_digest(blob.digest)) for blob in change.added]
    return blobs + _names(change.tags_added) + [advertised.name(name.identity) for name in change.repositories_added]


def removed_keys(change: Change) -> list[str]:
    """The keys for what can no longer be served."""
    blobs = [advertised.whole(ContentKey.of_digest(digest)) for digest in change.removed]
    return (
        blobs + _names(change.tags_removed) + [advertised.name(name.identity) for name in change.repositories_removed]
    )


def resolutions(inventory: Inventory) -> dict[Name, Resolution]:
    """The digest, size and media type behind each shared tag, for other nodes and the resolver."""
    by_name: dict[Name, Resolution] = {}
    for reference, digest in inventory.tags.items():
        blob = inventory.blobs[digest]
        by_name[_name(reference)] = Resolution(
            blob.size, digest, blob.media_type, seen_at=inventory.updated_at.get(reference, 0.0)
        )
    return by_name


def _names(references: Iterable[str]) -> list[str]:
    return [advertised.name(_name(reference).identity) for reference in references]


def _name(reference: str) -> Name:
    image = ImageName.parse(reference)
    if image is None or image.tag is None:
        raise ValueError(f"not a tag of an inventory: {reference!r}")
    return Name.of_tag(image.registry, image.repository, image.tag)
