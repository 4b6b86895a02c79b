"""Peers that have only the content and the names that a test gives them."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from app.content.key import ContentKey
from app.content.names import Name, Resolution
from app.content.source import Stat


@dataclass
class OtherNodes:
    """A `MetadataSource`."""

    keys: set[ContentKey] = field(default_factory=set)
    names: dict[Name, Resolution] = field(default_factory=dict)

    async def find(self, keys: Sequence[ContentKey]) -> Stat | None:
        return Stat(5, None) if self.keys.intersection(keys) else None

    async def resolve(self, name: Name) -> Resolution | None:
        return self.names.get(name)

    async def resolutions(self, name: Name) -> list[Resolution]:
        return [self.names[name]] if name in self.names else []
