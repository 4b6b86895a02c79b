"""The documents of the call `HELD`, by which a drill finds out which nodes have an image's blobs."""

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from app.content.json_text import DigestText
from app.peer_rpc.documents import PARTS_MAX, Document

_Digests = Annotated[tuple[DigestText, ...], Field(max_length=PARTS_MAX)]


@dataclass(frozen=True, slots=True)
class WantedBlobs(Document):
    """Asks a node which of these blobs it could serve completely for a repository (`scope`) at `host`."""

    scope: str
    host: str
    digests: _Digests


@dataclass(frozen=True, slots=True)
class HeldBlobs(Document):
    """The blobs of `WantedBlobs` that a node could serve."""

    digests: _Digests
