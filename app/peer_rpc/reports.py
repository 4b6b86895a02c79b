"""The documents with which a node searches the content of other nodes, and learns which members they have lost."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated

from pydantic import Field, StrictBool

from app.content.json_text import Printable
from app.content.reference import is_image
from app.peer_rpc.documents import COUNT_MAX, Document, NodeHealth

IDS_MAX = 400
"""How many IDs one `ItemFilter` may have, so that a request with the longest IDs stays below 64 KiB."""

FAILED_MAX = 1000
"""How many failed members one `NodeReport` may name."""

# With fewer digits, a client could find out the layers of a private image one digit at a time.
_PART_ID = re.compile(r"[0-9a-f]{12,}")


@dataclass(frozen=True, slots=True)
class ItemFilter:
    """Selects rows of a content list. A row must meet each condition that is set.

    Attributes:
        image: the image's name or the beginning of its digest, as `is_image` takes it.
        text: a part of the row's name, ID or source, in any case. Twelve or more hexadecimal digits also select the
            rows that have a manifest, layer or file whose digest or key begins with these digits.
        ids: the IDs of the wanted rows.
    """

    image: str | None = None
    text: str | None = None
    ids: Annotated[tuple[str, ...], Field(max_length=IDS_MAX)] = ()

    def __bool__(self) -> bool:
        return bool(self.image or self.text or self.ids)

    def selects(self, *, kind: str, name: str | None, id_: str, source: str, parts: Iterable[str] | None) -> bool:
        """Return whether a row is wanted. `name` must be None unless the client may see it.

        `parts` has the digests and keys of the row's content. It is None for a row that a node has already selected.
        """
        if self.image and not (kind == "image" and is_image(self.image, name, id_)):
            return False
        if self.ids and id_ not in self.ids:
            return False
        text = (self.text or "").lower().strip().removesuffix("…")  # Lists shorten digests with this character.
        if any(text in field.lower() for field in (name or "", id_, source)):
            return True
        if (digits := _PART_ID.search(text)) is None:
            return False
        return parts is None or any(part.partition(":")[2].startswith(digits[0]) for part in parts)


EVERYTHING = ItemFilter()


@dataclass(frozen=True, slots=True)
class ItemQuery(Document):
    """Asks a node for at most `limit` of the images, models and files that `wanted` selects.

    Attributes:
        consent: the asking node's `--consent`, which may hide more names than the receiver's own setting.
        has_key: whether the asking node's client has proved that it can read the TLS key, and so may see all names.
    """

    consent: str
    limit: Annotated[int, Field(strict=True, gt=0, lt=COUNT_MAX)]
    has_key: StrictBool = False
    wanted: ItemFilter = EVERYTHING


@dataclass(frozen=True, slots=True)
class NodeReport(NodeHealth):
    """A node's health, and the names of the members that it has seen fail. Nodes that started later never saw them."""

    failed: Annotated[tuple[Printable, ...], Field(max_length=FAILED_MAX)] = ()
