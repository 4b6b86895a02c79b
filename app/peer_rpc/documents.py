"""The JSON documents that nodes exchange in the calls that `calls` declares.

`from_json` validates a document against the type annotations, and ignores unknown fields.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Literal, NamedTuple, Self

from pydantic import Field, PlainSerializer, PlainValidator, StrictBool

from app.access.background.readiness import ClientGroup
from app.access.records.peers import FURTHER_MAX
from app.access.rules.facts import THIS_NODE, Fact, on_own_clock, without_future
from app.api.models import Finding, Item, Pull
from app.content.byte_range import chunk_count
from app.content.digest import Digest
from app.content.json_text import Count, DigestText, Printable, json_fields, parsed, validated
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.names import Resolution
from app.content.reference import ALL_FILES, FileSelection
from app.content.requester import Requester
from app.observability.formats import BlobDownload, Totals, bytes_per_bit
from app.observability.upstream_copies import CONTENTS_REPORTED_MAX, NAME_LENGTH_MAX, Received

REFERENCES_MAX = 100
"""Maximum number of references in a preheat; openapi/peerd.yaml has the same limit."""

PARTS_MAX = 800
"""Maximum number of digests in one field of a document, which keeps requests between nodes small. It is enough for an
image with 20 platforms of 30 layers each, which has 641 digests."""

PART_DIGITS = 16
"""The length of the shortened IDs of layers and files in `NodeItems.parts`. Short IDs keep the response small."""

FINDINGS_MAX = 200
"""Maximum number of problems that one node reports in its `NodeHealth`, which keeps the response small."""

COUNT_MAX = 1 << 60
"""The exclusive upper limit for sizes and other positive numbers in a document. It rejects absurd values from a faulty
peer, and is far more than the bytes that any node transfers."""

PullState = Literal["waiting", "running", "finished", "failed"]
GoalState = Literal["waiting", "fetching", "unpacking", "ready", "failed", "skipped"]
GoalReason = Literal["kept", "prepared"]
ReachFault = Literal["connection", "certificate", "silence"]

_Digests = Annotated[
    frozenset[DigestText],
    Field(max_length=PARTS_MAX),
    PlainSerializer(lambda digests: sorted(map(str, digests))[:PARTS_MAX]),
]
_References = Annotated[tuple[str, ...], Field(min_length=1, max_length=REFERENCES_MAX)]
_Positions = Annotated[frozenset[Annotated[Count, Field(lt=REFERENCES_MAX)]], PlainSerializer(sorted)]
_Seconds = Annotated[float, Field(strict=True, ge=0)]
_Positive = Annotated[int, Field(strict=True, gt=0, lt=COUNT_MAX)]


@dataclass(frozen=True, slots=True)
class Document:
    """The empty document, and the base class of the others."""

    def to_json(self) -> bytes:
        """Return the document as the JSON body of a request or response."""
        return json.dumps(json_fields(self)).encode()

    @classmethod
    def from_json(cls, text: bytes) -> Self:
        """Decode a document; raises ValueError if it is invalid."""
        return validated(cls, parsed(text))


@dataclass(frozen=True, slots=True)
class PurgeInstruction(Document):
    """Tells a node to purge `target`, a text that `app.admin.purge_targets.parse_target` accepts.

    Attributes:
        roots: the digests to which the requesting node has resolved the target's tag. Other nodes may know no digest
            for the tag, or an older one.
        parts: the known manifests and blobs of the image. A node may have chunks of a layer without the manifest that
            lists the layer.
    """

    target: str
    roots: _Digests = frozenset()
    parts: _Digests = frozenset()


@dataclass(frozen=True, slots=True)
class PurgeResult(Document):
    """What one node has purged.

    Attributes:
        freed: the bytes freed on the node's disk.
        contents: the number of purged blobs and files, including those without any cached bytes left.
        names: the number of tags and URLs for which the node has forgotten what they resolve to.
        roots: the digests to which the image's name was resolved.
        parts: the manifests and blobs that belong only to this image.
        is_kept: whether the node has left some of the content in place, because it is kept.
    """

    freed: Count = 0
    contents: Count = 0
    names: Count = 0
    roots: _Digests = frozenset()
    parts: _Digests = frozenset()
    is_kept: StrictBool = False

    def __bool__(self) -> bool:
        return bool(self.contents or self.names)

    def __add__(self, later: Self) -> Self:
        """Return the combined result of this purge and a later one."""
        return type(self)(
            self.freed + later.freed,
            self.contents + later.contents,
            self.names + later.names,
            self.roots | later.roots,
            self.parts | later.parts,
            self.is_kept or later.is_kept,
        )


@dataclass(frozen=True, slots=True)
class PullInstruction(Document):
    """Tells the receiving node to download `references`, which are texts that `parse_reference` accepts.

    Attributes:
        id: identifies the instruction in requests for its progress.
        from_members: whether another node already has all of this content, so that the receiver should use peers and
            avoid upstream.
        selection: which files of models to download.
        private_commits: by reference, the commits of the private models that another node has already downloaded.
        grantees: by reference, the hashes of the tokens that the hub has authorized for those models on that node.
    """

    id: str
    references: _References
    from_members: StrictBool = False
    selection: FileSelection = ALL_FILES
    private_commits: Mapping[str, str] = field(default_factory=dict)
    grantees: Mapping[str, tuple[str, ...]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class PullProgress(Document):
    """The progress of a `PullInstruction` on one node.

    Attributes:
        done: the number of bytes on the node. Content with a digest is verified once the instruction has finished.
        total: the number of bytes in all, or None until the node has read all manifests and sizes.
        completed: the positions, in the instruction's `references`, of the completely downloaded references.
        left_out: a message that lists the skipped foreign layers (layers with their own download URLs), and why each
            could not be downloaded.
    """

    state: PullState = "waiting"
    done: Count = 0
    total: Count | None = None
    error: str | None = None
    completed: Annotated[_Positions, Field(alias="brought")] = frozenset()
    left_out: str | None = None

    @property
    def ended(self) -> bool:
        """Whether the instruction has finished or failed."""
        return self.state in ("finished", "failed")


class _ReceivedRow(NamedTuple):
    """A `Received` as it is transmitted: a JSON array instead of an object, so that many fit into a document."""

    name: Annotated[Printable, Field(min_length=1, max_length=NAME_LENGTH_MAX)]
    content: Annotated[str, Field(pattern=r"^[0-9a-f]{32}$")]
    pieces: Annotated[str, Field(pattern=r"^[0-9a-f]{1,256}$")]
    size: _Positive
    received: _Positive
    at: _Positive


def _from_row(fields: object) -> Received:
    row = validated(_ReceivedRow, fields)
    bitmap = int(row.pieces, 16)
    if not 0 < bitmap < 1 << chunk_count(row.size, bytes_per_bit(row.size)):
        raise ValueError(f"invalid pieces for a blob of {row.size} bytes: {row.pieces}")
    return Received(row.name, row.content, row.size, row.received, bitmap, row.at)


def _to_row(one: Received) -> list[object]:
    return [one.name, one.content, f"{one.bitmap:x}", one.size, one.count, one.at]


_Received = Annotated[Received, PlainValidator(_from_row), PlainSerializer(_to_row)]


@dataclass(frozen=True, slots=True)
class Load(Document):
    """A node's cache size, and its traffic since its start. The numbers are in bytes.

    Attributes:
        from_upstream: what upstream has sent to the node recently, newest first.
        unpacked: the layers that the node has written to containerd ahead of a pull, and that a pull has then used.
        unused_prepared: the layers that the node has written to containerd ahead of a pull, but that no pull has used.
        repeated: how many of the served bytes containerd had already received before.
        selftest: how much of `received_upstream` came from `peerd selftest`.
        bypassed: the layers that containerd has pulled without going through peerd.
        cache_shortfall: how much of `cache_quota` does not fit on the disk.
        totals: the sums over all of the node's restarts, if it reports them.
    """

    cache_used: Count
    cache_quota: Count
    served_cache: Count
    served_containerd: Count
    served_peer: Count
    served_upstream: Count
    received_peer: Count
    received_upstream: Count
    uploaded: Count
    from_upstream: Annotated[tuple[_Received, ...], Field(max_length=CONTENTS_REPORTED_MAX)] = ()
    unpacked: Count = 0
    selftest: Count = 0
    bypassed: Count = 0
    repeated: Count = 0
    unused_prepared: Count = 0
    cache_shortfall: Count = 0
    totals: Totals | None = None

    @property
    def served(self) -> int:
        """The bytes of all responses to clients."""
        return self.served_cache + self.served_containerd + self.served_peer + self.served_upstream

    @property
    def delivered(self) -> int:
        """The bytes served to clients, minus repeated downloads, plus layers that were unpacked in advance and used."""
        return max(0, self.served - self.repeated) + self.unpacked

    @property
    def upstream(self) -> int:
        """The bytes from upstream, without those of `peerd selftest`."""
        return max(0, self.received_upstream - self.selftest)


@dataclass(frozen=True, slots=True)
class HealthProbe(Document):
    """Asks a peer for its `NodeHealth`.

    The request is padded to more than a jumbo frame, because some networks drop only large packets.
    """

    padding: str = " " * 9000


@dataclass(frozen=True, slots=True)
class NodeHealth(Document):
    """The problems that a node's self-checks have found, and the peers that it cannot reach."""

    findings: Annotated[tuple[Finding, ...], Field(max_length=FINDINGS_MAX)]
    unreachable: Mapping[str, ReachFault]


@dataclass(frozen=True, slots=True)
class JobId(Document):
    """A request for the progress of the `PullInstruction` with this `id`."""

    id: str


@dataclass(frozen=True, slots=True)
class NodeItems(Document):
    """A node's list of its cached images, models and files. `total` also counts those beyond the limit.

    `parts` lists the layers and files of all `items`, each as the last PART_DIGITS characters of its ID. The asking
    node needs `parts` because a third node may report such a layer or file without knowing its image or model.
    """

    items: list[Item]
    total: Count
    parts: list[str]


@dataclass(frozen=True, slots=True)
class PullsRequest(Document):
    """Asks a node for its newest `limit` pulls.

    Attributes:
        consent: the asking node's `--consent`, which may hide more names than the receiver's own setting.
        image: if set, only pulls of this image are returned.
        has_key: whether the asking node's client has proved that it can read the TLS key, and so may see all names.
    """

    consent: str
    limit: Count
    image: str | None = None
    has_key: StrictBool = False


@dataclass(frozen=True, slots=True)
class NodePulls(Document):
    """The response to a `PullsRequest`: the pulls, newest first, and how long the node has been running."""

    pulls: list[Pull]
    uptime_seconds: _Seconds


@dataclass(frozen=True, slots=True)
class ImageDigest(Document):
    """Asks a node for the `BlobIds` of the image with this index or manifest."""

    digest: DigestText


@dataclass(frozen=True, slots=True)
class BlobIds(Document):
    """The blobs of an image, each by its `reported_id`. It is empty if the node lacks the image's manifest.

    As a request, it asks a node for its `BlobDownloads` of these blobs.
    """

    blobs: Annotated[tuple[str, ...], Field(max_length=PARTS_MAX)]


@dataclass(frozen=True, slots=True)
class BlobDownloads(Document):
    """What registries have sent of some blobs to a node."""

    downloads: Annotated[tuple[BlobDownload, ...], Field(max_length=PARTS_MAX)]


@dataclass(frozen=True, slots=True)
class GoalReport:
    """The state of one *goal* on one node. A goal is content to keep, or an image to unpack ahead of a pull.

    Attributes:
        name: the reference of an image that is unpacked ahead of a pull, unless `--consent` hides it. None for kept
            content, because each node has those names in its own keep list.
        aliases: hashes of the goal's references, by which a client can ask about the goal without learning its name.
        is_required: whether this very node must have the goal. False if the list entry asks only for a number of
            `copies` on any nodes.
        is_private: whether the goal is a model that needs a token.
        version: the digest of an image, the commit of a model, or the content ID of a file.
        seen_at: when upstream last reported this version as current, in seconds since the epoch.
        content: identifies the content that the node keeps for this goal.
        was_named: whether upstream itself has confirmed that the listed reference resolves to this version.
        stays: whether other nodes may rely on this copy and delete their own: the node has checked the copy, and will
            not delete it without asking other nodes first.
        ready_for: which clients could get the kept copy during an outage.
    """

    id: str
    reason: GoalReason
    state: GoalState
    why: str | None
    name: str | None
    aliases: list[str]
    is_required: bool
    is_deleted: bool
    is_private: bool
    version: str | None
    seen_at: float
    size: Count | None
    done: Count
    stays: bool = False
    content: str | None = None
    ready_for: ClientGroup | None = None
    was_named: bool = False


@dataclass(frozen=True, slots=True)
class FactsMessage(Document):
    """Facts about who may read what in one repository or URL. It is both the request and the response.

    With `key`, it asks about some content (`app.access.records.peers.Question`), and the response is a report, whose
    `further` has the vouched ones of the request's. Without, both nodes send the facts about the scope's principals.

    `sent_at` is in milliseconds since the epoch, on the same clock as the dates of the facts.
    """

    scope: Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
    sent_at: Annotated[Count, Field(lt=10**14)]
    facts: tuple[Fact, ...] = ()
    key: str | None = None
    host: str = ""
    is_for_outage: bool = False
    is_kept: bool = False
    has_copy: bool = False
    is_vouched: bool = False
    further: Annotated[tuple[DigestText, ...], Field(max_length=FURTHER_MAX)] = ()

    def facts_at(self, now: int) -> list[Fact]:
        """Return the facts with dates on the receiver's clock, which shows `now`."""
        facts = without_future(on_own_clock(self.facts, self.sent_at - now), now)
        return [one for one in facts if one.principal != THIS_NODE]


@dataclass(frozen=True, slots=True)
class TagAnswer(Document):
    """The newest answer that a node knows for the tag with this `Name.identity`. It is both request and response.

    The response has no `answer` if that node does not know the tag.
    """

    name: Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
    answer: Resolution | None = None


@dataclass(frozen=True, slots=True)
class KeptScope(Document):
    """Asks a node whether upstream sends it a login or maintenance page instead of content that the node keeps.

    `scope` identifies the repository or URL. The node uses its own credential to find out.
    """

    scope: str


@dataclass(frozen=True, slots=True)
class PageFound(Document):
    """A node's response on whether upstream sends it a login or maintenance page instead of the content.

    `is_page` is None if the node cannot tell. The request is `KeptScope`.
    """

    is_page: bool | None = None


@dataclass(frozen=True, slots=True)
class GoalQuestion(Document):
    """Asks a node for the states of its *goals*: the content that it should keep, or unpack ahead of a pull.

    Attributes:
        goal: the ID of the only goal to report on; None for all goals.
        checks: if True, the node instead checks whether upstream still has the image that is kept for `goal`.
        part: with `checks`, the digest of a blob or manifest to check. It must belong to an image that the node keeps
            in the same repository.
        is_public: with `checks`, whether the image was public, so that the node can tell even without a credential.
    """

    goal: str | None = None
    checks: bool = False
    is_public: bool = False
    part: str | None = None


@dataclass(frozen=True, slots=True)
class GoalReports(Document):
    """The response to a `GoalQuestion`: the states of a node's *goals*, or the result of a check at upstream.

    A goal is content that the node should keep, or an image that it should unpack ahead of a pull.

    Attributes:
        faults: the reasons why the node cannot read its keep list or its Kubernetes labels.
        is_at_upstream: after a check, whether upstream still has the manifest of the image that the node keeps.
        deleted: after a check, the digests of the image's blobs and manifests that upstream has deleted.
        replaced_bytes: by goal ID, the size of the old versions that are kept only until some node has downloaded that
            goal.
    """

    goals: Sequence[GoalReport] = ()
    faults: Sequence[str] = ()
    is_at_upstream: bool = False
    deleted: Sequence[str] = ()
    replaced_bytes: dict[str, Count] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ReplacedFile(Document):
    """Tells a node that upstream has replaced a file.

    `name` is the hash of the file's URL (`Name.identity`), and `key` is the content key of the old version.
    """

    name: str
    key: str


@dataclass(frozen=True, slots=True)
class PulledImage(Document):
    """Tells a node that the sender is pulling, or has pulled, a new image of a repository that the node uses."""

    image: str


@dataclass(frozen=True, slots=True)
class WantedTime(Document):
    """Asks the node that schedules `--cluster-upstream-limit` for `seconds` of download time."""

    seconds: _Seconds
    urgent: StrictBool


@dataclass(frozen=True, slots=True)
class BookedTime(Document):
    """The response to a request for download time (`WantedTime`).

    The asking node must wait for `wait` seconds. It may then download if `granted` is True, and must otherwise ask
    again.
    """

    wait: _Seconds
    granted: StrictBool


@dataclass(frozen=True, slots=True)
class Turn(Document):
    """A node's claim to be the first that needs a result from a registry (`turns`). The response is the first claim."""

    topic: str
    node: str


@dataclass(frozen=True, slots=True)
class Part(Document):
    """Asks the first node for its result about a blob or manifest (`turns`)."""

    registry: str
    repository: str
    digest: DigestText
    is_manifest: StrictBool

    @classmethod
    def of(cls, location: BlobInRegistry | ManifestInRegistry) -> Self:
        """Describe a location that has a digest. The client's credential is left out."""
        if isinstance(location, BlobInRegistry):
            return cls(location.registry, location.repository, location.digest, is_manifest=False)
        return cls(location.registry, location.repository, Digest.parse(str(location.reference)), is_manifest=True)

    def location(self) -> BlobInRegistry | ManifestInRegistry:
        """Return the location that the request is about."""
        kind = ManifestInRegistry if self.is_manifest else BlobInRegistry
        return kind(self.registry, self.repository, self.digest, requester=Requester.NODE)
