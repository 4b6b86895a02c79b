"""The formats in which nodes store kept content and tell each other about it.

An advertisement is a fixed sentence, such as "holds the goal <ID>", whose hash a node publishes in gossip for other
nodes to look up. Nodes that differ in a sentence, an ID or the ranking silently miss each other's copies. The IDs of
goals and subjects are also stored in `kept.json`, so a change of them needs a step in `app/migrations`
(docs/development/design.md, Formats).
"""

import hashlib
import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cached_property, lru_cache
from hashlib import blake2b
from typing import Final

from pydantic import TypeAdapter

from app.content.names import Name, Resolution
from app.content.reference import (
    FileReference,
    FileSelection,
    ImageReference,
    ModelReference,
    Reference,
    exact_text,
    full_text,
)
from app.peer_rpc.documents import GoalReason
from app.prepare.formats import HAS_GOALS

# Advertisements in the Bloom filter


class AdvertisementKind(StrEnum):
    """The sentences with which a node advertises its goals and kept copies in gossip."""

    GOALS = HAS_GOALS
    PLATFORM = "names its platform"
    UNDECIDED = "does not know yet which entries are for it"
    APPLIED = "has applied the list"
    CHANGED = "has lately got other entries for the goal"
    CANDIDATE = "is a candidate for the entry"
    HOLDS = "holds the goal"
    FAILS = "fails at the goal"
    REFUSED = "is refused the goal"
    CREDENTIAL = "has a credential for the goal"
    IRREPLACEABLE = "cannot get from upstream the goal"
    DELETED = "keeps the deleted digest"
    ACCESS = "holds the access to"
    PART = "keeps the digest"

    def about(self, *subject: str) -> str:
        """Return the full advertisement: this sentence, followed by what it is about.

        For example, `HOLDS.about(goal_id, version)` returns "holds the goal <goal_id> <version>".
        """
        return " ".join((self, *subject))


def changes_of(goal_id: str, entries: Iterable[tuple[str, int | None, bool]]) -> tuple[str, str]:
    """Return the two advertisements that a node publishes after its list entries for a goal have changed.

    The first advertisement names only the goal. The second also has the ID, `copies` and `unpack` of each of the new
    `entries`, so that other nodes can tell whether they have the same entries.
    """
    return AdvertisementKind.CHANGED.about(goal_id), AdvertisementKind.CHANGED.about(goal_id, repr(list(entries)))


# IDs and the ranking


def id_of_goal(reason: GoalReason, reference: Reference, selection: FileSelection) -> str:
    """Return the hash that identifies a goal (content to keep or to pre-pull). It is the same on all nodes."""
    return _short_hash(repr((reason, full_text(reference), sorted(selection.include), sorted(selection.exclude))))


def subject_of(reference: Reference) -> str:
    """Return `Goal.subject`: a hash of the repository, or of the URL without its query."""
    match reference:
        case ImageReference():
            text = f"image {reference.registry}/{reference.repository}"
        case ModelReference():
            text = f"model {reference.hub}/{reference.repository}"
        case FileReference():
            text = f"url {reference.url.partition('?')[0]}"
    return _short_hash(text)


def alias(reference: Reference) -> str:
    """Return a hash of a reference.

    Status reports include this hash, so that a client can look up a goal even if the report hides the goal's name.

    The hash ignores the query of a URL, and the tag of an image that also has a digest.
    """
    if isinstance(reference, ImageReference) and reference.digest is not None:
        reference = replace(reference, tag=None)
    return _short_hash(exact_text(reference))


def id_of_entry(goal_id: str, selector: tuple[tuple[str, tuple[str, ...]], ...]) -> str:
    """Return `ListEntry.id`: a hash of the goal's ID and the node selector."""
    return _short_hash(repr((goal_id, selector)))


def id_of_list(changes: Iterable[tuple[str, str]]) -> str:
    """Return the ID by which nodes compare their lists. `changes` has the result of `changes_of` for each goal."""
    return hashlib.sha256(repr(list(changes)).encode()).hexdigest()


@lru_cache(maxsize=256)
def ranked(goal_id: str, names: frozenset[str]) -> tuple[str, ...]:
    """Return the node names in the order in which the nodes are chosen to keep a goal."""
    return tuple(sorted(names, key=lambda name: blake2b(f"{goal_id} {name}".encode(), digest_size=16).digest()))


def _short_hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:32]


# The file `kept.json`


@dataclass(frozen=True)
class KeptCopy:
    """The record of one version of an image, model or file that this node has fully downloaded and now keeps.

    The record is written to disk, so it contains tags, repositories and URLs only as hashes.

    Attributes:
        version: the digest of an image, the commit of a model, or the content ID of a file.
        seen_at: when upstream last reported this version as the current one, in seconds since the epoch; 0 if that is
            unknown.
        parts: the size in bytes of each manifest, blob, file and hub response, by `Meta.content_id`.
        keys: the cache's content keys for the items in `parts`.
        is_private: whether this is a model that needs a token.
        is_deleted: whether upstream's last response about this image was 404, or a denial despite `is_public`.
        subject: the hash of the repository or URL (`Goal.subject`); empty if it is unknown.
        names: what the copy's tags, URLs and hub requests resolve to, so that these names can be resolved without
            upstream. The dictionary maps `Name.identity` to `Resolution.to_json()`.
        was_named: for an image, whether upstream itself has confirmed that the listed reference resolves to this
            version. A confirmation to another node that keeps the image counts too.
        is_public: whether this is an image that was public while it was kept. It then stays so, whatever upstream says.
    """

    version: str
    seen_at: float
    parts: dict[str, int]
    keys: tuple[str, ...] = ()
    is_private: bool = False
    is_deleted: bool = False
    subject: str = ""
    names: dict[str, str] = field(default_factory=dict)
    was_named: bool = False
    is_public: bool = False

    @cached_property
    def resolutions(self) -> dict[Name, Resolution]:
        """The parsed form of `names`. It is empty if the names were damaged on disk."""
        try:
            return {Name(identity): Resolution.from_json(text) for identity, text in self.names.items()}
        except ValueError:
            return {}

    @cached_property
    def content(self) -> str:
        """An ID of what this copy contains. Two copies with the same ID are interchangeable.

        The version is not enough for that, because one version of an image has different layers on each platform.
        """
        # This is a model. Only its commit counts, because nodes may have different hub responses about it.
        if self.version not in self.parts:
            return f"commit {self.version}"
        return _short_hash(" ".join(sorted(self.parts)))

    @cached_property
    def text(self) -> str:
        """This record as JSON."""
        return _KEPT_COPY_JSON.dump_json(self).decode()


_KEPT_COPY_JSON: Final = TypeAdapter(KeptCopy)

KEPT_JSON: Final = TypeAdapter(dict[str, KeptCopy])
"""The format of `kept.json`: the kept copies, by goal ID."""


def kept_json(kept_copies: Mapping[str, KeptCopy]) -> str:
    """Return the text of `kept.json`. It is joined from each copy's text, so that only changed copies are encoded."""
    members = (f"{json.dumps(goal_id)}:{kept_copy.text}" for goal_id, kept_copy in kept_copies.items())
    return "{" + ",".join(members) + "}"
