"""Tells `app.access` which repositories are kept, and on which nodes. A URL counts as a repository."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from app.access.repositories import scope_of
from app.access.request import KeptTag
from app.access.rules.decision import Identity
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.names import Name, Resolution
from app.content.reference import FileReference, ImageReference, ModelReference, Reference
from app.content.signatures import canonical_url
from app.content.url_digest import digest_in_url
from app.hub.formats import repository_scope
from app.hub.target import parse_target
from app.keep.formats import AdvertisementKind, ranked
from app.keep.goal import Goal
from app.keep.keeper_versions import KeeperVersions
from app.keep.kinds import KeptContent
from app.keep.rules import version_to_keep


def scope_of_entry(
    reference: Reference, *, hub_urls: Mapping[str, str], registry_hosts: Collection[str]
) -> Name | None:
    """Return the scope in which access to listed content is checked: its repository or its URL.

    Return None for a model of a hub that this node is not configured for.
    """
    match reference:
        case ImageReference():
            return scope_of(reference.location)
        case ModelReference():
            url = hub_urls.get(reference.hub)
            tree = parse_target(reference.files)
            return repository_scope(url, tree) if url and tree else None
        case FileReference(url=url):
            has_digest = digest_in_url(url, registry_hosts=registry_hosts) is not None
            return Name.of_scope(url.partition("?")[0] if has_digest else canonical_url(url))


class KeptRepositories:
    """Implements `Kept` for `app.access`. It knows only the entries of this node's own list.

    Args:
        versions: knows which versions this node and other nodes keep.
        content_of: returns the `KeptContent` of a goal, or None until the node has started to keep content.
    """

    def __init__(self, versions: KeeperVersions, content_of: Callable[[Goal], KeptContent | None]) -> None:
        self._versions = versions
        self._list = versions.list
        self._content_of = content_of

    def is_known(self) -> bool:
        """Return whether the keep list has been read."""
        return self._list.entries is not None

    def revision(self) -> int:
        """Return a counter that grows whenever an earlier result of `scopes` or `keepers` may be outdated."""
        return self._list.revision

    def scopes(self) -> Mapping[Name, ManifestInRegistry | None]:
        """Return the repositories and URLs on the keep list.

        A repository of images maps to one of its listed images. A model or a file maps to None.
        """
        return self._list.scopes

    def keepers(self, scope: Name) -> Sequence[str]:
        """Return the live nodes that keep content of a listed repository, in the same order on all nodes.

        These nodes also replicate the facts about who may read the repository.
        """
        if scope not in self._list.scopes:
            return ()
        return ranked(scope.identity, self._list.advertisements.nodes(AdvertisementKind.ACCESS.about(scope.identity)))

    def is_ready(self, scope: Name) -> bool:
        """Return whether some nodes keep content of the repository, and none of them has failed its last attempt."""
        nodes = self._list.advertisements.nodes
        kept = [(goal, keepers) for goal in self._list.goals_in(scope) if (keepers := self._list.keepers(goal))]
        return bool(kept) and not any(keepers & nodes(AdvertisementKind.FAILS.about(goal.id)) for goal, keepers in kept)

    def keeper_groups(self, key: ContentKey, scope: Name) -> Sequence[Collection[str]]:
        """Return groups of live nodes that may keep the content `key` of the repository `scope`.

        The first group is the nodes that advertise this digest. They come first because they also know who may read the
        content. Then come the nodes that keep each listed goal of the repository, and last all nodes that keep anything
        of it. These later groups are needed because digests are advertised only for images.
        """
        if not (keepers := self.keepers(scope)):
            return ()
        naming = self._list.advertisements.nodes(AdvertisementKind.PART.about(key.text, scope.identity))
        of_entries = map(self._list.keepers, self._list.goals_in(scope))
        return [group for group in (naming, *of_entries, frozenset(keepers)) if group]

    def keeps(self, key: ContentKey, scope: Name) -> bool:
        """Return whether the content `key` belongs to one of this node's kept copies in the repository `scope`."""
        return any(key.text in kept.parts or key.text in kept.keys for kept in self._list.copies_in(scope))

    def keeps_as_public(self, key: ContentKey, scope: Name) -> bool:
        """Return whether this node keeps `key` as a part of an image that was public when it was kept."""
        return any(kept.is_public and key.text in kept.parts for kept in self._list.copies_in(scope))

    async def gets_page(self, scope: Name) -> bool | None:
        """Return whether upstream sends this node a login or maintenance page instead of the repository's content.

        One listed goal of the repository is requested, preferably a goal of which this node has a copy. Return None if
        this node cannot tell, for example because it has no credential or no copy in the repository.
        """
        goals = self._list.goals_in(scope) if self._list.copies_in(scope) else ()
        content = self._first_content(sorted(goals, key=lambda goal: self._list.kept_copies.get(goal.id) is None))
        return None if content is None else await content.gets_page()

    async def keeps_with(self, scope: Name, identity: Identity) -> bool:
        """Return whether this node should keep content of the repository `scope`, and downloads it with `identity`."""
        content = self._first_content(goal for goal in self._list.goals_in(scope) if goal.id in self._list.goals)
        return content is not None and await content.is_fetched_with(identity)

    def _first_content(self, goals: Iterable[Goal]) -> KeptContent | None:
        """Return the `KeptContent` of the first goal, or None if there is none.

        Any goal will do, because a node has one credential for a whole repository.
        """
        return None if (goal := next(iter(goals), None)) is None else self._content_of(goal)

    async def resolution(self, tag: Name) -> KeptTag | None:
        """Return the digest that the nodes keep for an image tag, or None if the tag is not kept."""
        for goal, image in self._list.images_of(tag):
            if image.digest is not None:
                return KeptTag(Resolution(None, image.digest), await self._versions.was_named(goal), is_pinned=True)
            if (found := version_to_keep(await self._versions.of_keepers(goal), None)) is not None:
                return KeptTag(Resolution(None, Digest.parse(found.version), seen_at=found.seen_at), found.was_named)
        return None

    def is_deleted(self, key: ContentKey, scope: Name) -> bool:
        """Return whether a node that keeps an image has found that upstream has deleted its blob or manifest `key`."""
        return self._versions.is_deleted(key, scope)

    async def is_at_upstream(self, location: BlobInRegistry | ManifestInRegistry, *, is_public: bool) -> bool:
        """Return whether `location` belongs to a kept image, and a node that keeps it can get it from upstream now."""
        return await self._versions.is_at_upstream(location, is_public=is_public)
