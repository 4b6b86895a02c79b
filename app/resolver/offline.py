"""A resolver for the dry run, a simulated pull that checks whether kept content can be served without upstream.

Kept content is the content on the operator's keep list. The resolver behaves as if it ran on a new node that cannot
reach upstream. It knows only the tags and URLs that such a node would learn from one peer that has the content.
"""

from collections.abc import Hashable, Iterator, Mapping
from typing import override

from app.cache.document_table import NameTable
from app.content.names import Name, Resolution
from app.errors import UpstreamDown
from app.resolver.resolver import Resolver


class OfflineResolver(Resolver):
    """A resolver that knows only `names`, the tags and URLs of the content to check. It stores no resolutions."""

    def __init__(self, names: Mapping[Name, Resolution]) -> None:
        super().__init__(_NoNames(), (), ttl_seconds=0.0)
        self.set_kept(names)

    @override
    async def resolve(self, name: Name, location: Hashable, *_ask: object, **_options: object) -> Resolution:
        """Always raise UpstreamDown, as in an outage."""
        raise UpstreamDown(f"{location} is not kept")


class _NoNames(NameTable):
    def __init__(self) -> None:
        pass

    @override
    def get(self, name: Name) -> Resolution | None:
        return None

    @override
    def put(self, name: Name, resolution: Resolution) -> list[Name]:
        return []

    @override
    def forget(self, name: Name) -> bool:
        return False

    @override
    def __iter__(self) -> Iterator[Name]:
        return iter(())
