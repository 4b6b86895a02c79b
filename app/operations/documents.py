"""The JSON documents that nodes exchange about operations: orders and their results.

Everything in another node's document is checked here. All `from_json` methods raise ValueError for invalid documents.
"""

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Literal, Self, cast, get_args

from app.content.byte_range import chunk_count
from app.content.digest import Digest
from app.content.json_text import parsed
from app.content.reference import ALL_FILES, Selection
from app.errors import BadRequest
from app.observability.copies import CONTENTS_REPORTED_MAX, NAME_LENGTH_MAX, Received, piece_size

REFERENCES_MAX = 100
"""Maximum number of references in a preheat; openapi/peerd.yaml has the same limit."""

PARTS_MAX = 800
"""Maximum number of digests in a document. An index of 20 platforms with 30 layers each has 641."""

COUNT_MAX = 1 << 60
"""Maximum number of bytes in a counter: more than any node transfers, and small enough to add up over all nodes."""

_CONTENT = re.compile(r"[0-9a-f]{32}")
_PIECES = re.compile(r"[0-9a-f]{1,256}")

PullState = Literal["waiting", "running", "finished", "failed"]


def _fields(text: bytes) -> dict[str, Any]:
    fields = parsed(text)
    if not isinstance(fields, dict):
        raise ValueError("expected a JSON object")  # noqa: TRY004 -- one error type for all invalid documents
    return fields


def _count(fields: dict[str, Any], name: str) -> int:
    value = fields.get(name)
    if not isinstance(value, int) or value < 0:
        raise ValueError(f"{name} must be a number of at least 0, not {value!r}")
    return value


def _digests(fields: dict[str, Any], name: str) -> frozenset[Digest]:
    texts = fields.get(name)
    if not isinstance(texts, list) or len(texts) > PARTS_MAX or not all(isinstance(text, str) for text in texts):
        raise ValueError(f"{name} must be a list of up to {PARTS_MAX} digests")
    try:
        return frozenset(map(Digest.parse, texts))
    except BadRequest as error:
        raise ValueError(f"{name}: {error}") from error


def _texts(digests: Iterable[Digest]) -> list[str]:
    return sorted(map(str, digests))[:PARTS_MAX]


@dataclass(frozen=True, slots=True)
class PurgeOrder:
    """Purge `target`, a string for `targets.parse_target`.

    Attributes:
        roots: digests to which the requesting node has resolved the target's tag; other nodes may know none or an older one.
        parts: known parts of the image; a node may hold chunks of a layer without the manifest that lists it.
    """

    target: str
    roots: frozenset[Digest] = frozenset()
    parts: frozenset[Digest] = frozenset()

    def to_json(self) -> bytes:
        """Encode the order."""
        fields = {"target": self.target, "roots": _texts(self.roots), "parts": _texts(self.parts)}
        return json.dumps(fields).encode()

    @classmethod
    def from_json(cls, text: bytes) -> Self:
        """Decode an order; raises ValueError if it is invalid."""
        fields = _fields(text)
        target = fields.get("target")
        if not isinstance(target, str):
            raise ValueError("not a purge order")  # noqa: TRY004
        return cls(target, _digests(fields, "roots"), _digests(fields, "parts"))


@dataclass(frozen=True, slots=True)
class PurgeResult:
    """What one node has purged.

    Attributes:
        freed: bytes freed on its disk.
        contents: number of blobs and files, including those without any cached bytes left.
        names: number of deleted tag and URL resolutions.
        roots: digests to which the image's name was resolved.
        parts: parts that belong only to this image.
    """

    freed: int = 0
    contents: int = 0
    names: int = 0
    roots: frozenset[Digest] = frozenset()
    parts: frozenset[Digest] = frozenset()

    def __bool__(self) -> bool:
        return bool(self.contents or self.names)

    def __add__(self, later: Self) -> Self:
        """Add the results of two orders."""
        return type(self)(
            self.freed + later.freed,
            self.contents + later.contents,
            self.names + later.names,
            self.roots | later.roots,
            self.parts | later.parts,
        )

    def to_json(self) -> bytes:
        """Encode the result."""
        fields = {"freed": self.freed, "contents": self.contents, "names": self.names}
        return json.dumps({**fields, "roots": _texts(self.roots), "parts": _texts(self.parts)}).encode()

    @classmethod
    def from_json(cls, text: bytes) -> Self:
        """Decode a result; raises ValueError if it is invalid."""
        fields = _fields(text)
        freed, contents, names = (_count(fields, name) for name in ("freed", "contents", "names"))
        return cls(freed, contents, names, _digests(fields, "roots"), _digests(fields, "parts"))


@dataclass(frozen=True, slots=True)
class PullOrder:
    """Download `references`, strings for `targets.parse_reference`, to the node that receives this order.

    Attributes:
        id: identifies the order in requests for its progress.
        from_members: another node has everything; download from other nodes and avoid upstream.
        selection: the files of models.
        private_commits: the commits of those models that another node has downloaded with a token, by reference.
        grantees: the fingerprints of the tokens that the hub has accepted for them on that node, by reference.
    """

    id: str
    references: tuple[str, ...]
    from_members: bool = False
    selection: Selection = ALL_FILES
    private_commits: Mapping[str, str] = field(default_factory=dict)
    grantees: Mapping[str, tuple[str, ...]] = field(default_factory=dict)

    def to_json(self) -> bytes:
        """Encode the order. Older nodes would ignore a selection and download all files, so they find no references."""
        fields = asdict(self)
        if self.selection != ALL_FILES:
            fields["selected_references"] = fields.pop("references")
        return json.dumps(fields).encode()

    @classmethod
    def from_json(cls, text: bytes) -> Self:
        """Decode an order; raises ValueError if it is invalid."""
        fields = _fields(text)
        identity, from_members = fields.get("id"), fields.get("from_members")
        references = fields.get("selected_references", fields.get("references"))
        if (
            not isinstance(identity, str)
            or not isinstance(from_members, bool)
            or not isinstance(references, list)
            or not 0 < len(references) <= REFERENCES_MAX
            or not all(isinstance(one, str) for one in references)
        ):
            raise ValueError("not a valid order to download content")
        # Older nodes send none of these.
        listed = fields.get("grantees", {})
        if not isinstance(listed, dict) or not all(
            isinstance(some, list) and all(isinstance(one, str) for one in some) for some in listed.values()
        ):
            raise ValueError("not a valid list of grantees")
        grantees = {reference: tuple(some) for reference, some in listed.items()}
        match fields.get("selection", {"include": [], "exclude": []}), fields.get("private_commits", {}):
            case {"include": list(include), "exclude": list(exclude)}, dict(commits) if all(
                isinstance(one, str) for one in (*include, *exclude, *commits.values())
            ):
                selection = Selection((*include,), (*exclude,))
                return cls(identity, tuple(references), from_members, selection, commits, grantees)
        raise ValueError("not a valid selection of files")


@dataclass(frozen=True, slots=True)
class PullProgress:
    """Progress of an order on one node. Sizes are in bytes.

    Attributes:
        done: number of bytes on the node; they are verified once it has finished, if there is a digest.
        total: None until the node has read all manifests and sizes.
        brought: positions of the references that are complete.
        left_out: foreign layers that neither the registry nor their URLs provide, with the reasons.
    """

    state: PullState = "waiting"
    done: int = 0
    total: int | None = None
    error: str | None = None
    brought: frozenset[int] = frozenset()
    left_out: str | None = None

    @property
    def ended(self) -> bool:
        """Whether the order has finished or failed."""
        return self.state in ("finished", "failed")

    def to_json(self) -> bytes:
        """Encode the progress."""
        return json.dumps({**asdict(self), "brought": sorted(self.brought)}).encode()

    @classmethod
    def from_json(cls, text: bytes) -> Self:
        """Decode a progress; raises ValueError if it is invalid."""
        fields = _fields(text)
        state, error, brought, left_out = (fields.get(name) for name in ("state", "error", "brought", "left_out"))
        if (
            state not in get_args(PullState)
            or not isinstance(error, str | None)
            or not isinstance(left_out, str | None)
            or not isinstance(brought, list)
            or not all(isinstance(one, int) and 0 <= one < REFERENCES_MAX for one in brought)
        ):
            raise ValueError("not a valid progress")
        total = None if fields.get("total") is None else _count(fields, "total")
        return cls(cast("PullState", state), _count(fields, "done"), total, error, frozenset(brought), left_out)


def _received(row: object) -> Received:
    """Decode one row of `Load.from_upstream`."""
    if not isinstance(row, list) or len(row) != 6:
        raise ValueError(f"invalid record of received bytes: {row!r}")
    name, content, pieces, *counts = row
    if (
        not all(isinstance(one, str) for one in (name, content, pieces))
        or not 0 < len(name) <= NAME_LENGTH_MAX
        or not name.isprintable()
        or not _CONTENT.fullmatch(content)
        or not _PIECES.fullmatch(pieces)
        or not all(isinstance(one, int) and 0 < one < COUNT_MAX for one in counts)
    ):
        raise ValueError(f"invalid record of received bytes: {row!r}")
    size, count, at = counts
    bits = int(pieces, 16)
    if not 0 < bits < 1 << chunk_count(size, piece_size(size)):
        raise ValueError(f"invalid pieces for a blob of {size} bytes: {pieces}")
    return Received(name, content, size, count, bits, at)


@dataclass(frozen=True, slots=True)
class Load:
    """Cache size and traffic of a node since its start, in bytes.

    `from_upstream` lists what upstream has sent to the node recently, newest first.
    """

    cache_used: int
    cache_quota: int
    served_cache: int
    served_containerd: int
    served_peer: int
    served_upstream: int
    received_peer: int
    received_upstream: int
    uploaded: int
    from_upstream: tuple[Received, ...] = ()

    def to_json(self) -> bytes:
        """Encode the document."""
        rows = [[one.name, one.content, f"{one.pieces:x}", one.size, one.count, one.at] for one in self.from_upstream]
        return json.dumps({**asdict(self), "from_upstream": rows}).encode()

    @classmethod
    def from_json(cls, text: bytes) -> Self:
        """Decode the document; raises ValueError if it is invalid."""
        values = _fields(text)
        rows = values.get("from_upstream", [])
        if not isinstance(rows, list) or len(rows) > CONTENTS_REPORTED_MAX:
            raise ValueError(f"invalid list of received bytes: {rows!r:.100}")
        counts = {one.name: _count(values, one.name) for one in fields(cls) if one.name != "from_upstream"}
        return cls(**counts, from_upstream=tuple(map(_received, rows)))
