"""The records of pulls by `peerd pull`."""

from collections.abc import Iterator
from contextlib import contextmanager

from app.content.digest import Digest
from app.content.location import BlobInRegistry, ManifestInRegistry
from app.content.manifest_document import MANIFEST_TYPES, BlobDescriptor
from app.content.requester import Requester
from app.content.source import SourceKind
from app.observability.transfers import Transfers
from app.pull_tracker.commands import CommandPulls
from app.pull_tracker.open_pull import STALLED_SECONDS
from app.pull_tracker.record import Bytes, Pull
from app.pull_tracker.tracker import OPEN_MAX


def digest(name: str) -> Digest:
    return Digest.of(name.encode())


class Node:
    """Each blob has 100 bytes."""

    def __init__(self) -> None:
        self.now = 10.0
        self.ended: list[Pull] = []
        self.pulls = CommandPulls(self.ended.append, lambda: self.now)
        self._transfers = Transfers(sent=lambda *_: None)

    def begin(self, tag: str, *blobs: str) -> None:
        """Send an index with two platforms, and one of its manifests."""
        manifests = [BlobDescriptor(MANIFEST_TYPES[0], digest(f"{tag} {one}"), 1) for one in ("amd64", "arm64")]
        layers = [BlobDescriptor("layer", digest(one), 100) for one in blobs]
        chosen = manifests[0].digest
        for reference, own, listed in ((tag, digest(tag), manifests), (chosen, chosen, layers)):
            location = ManifestInRegistry("r.test", "app", reference, requester=Requester.NODE)
            self.pulls.manifest_sent(location, own, listed, 1.0)

    @contextmanager
    def sending(self, blob: str, kind: SourceKind, count: int) -> Iterator[None]:
        location = BlobInRegistry("r.test", "app", digest(blob), requester=Requester.NODE)
        with self._transfers.transfer(blob, "blob", 100, "") as transfer, self.pulls.sending(location, transfer):
            self._transfers.sent(transfer, kind, count)
            yield
            self.now += 1

    def send(self, blob: str, kind: SourceKind, count: int = 100) -> None:
        with self.sending(blob, kind, count):
            pass


def test_pull_is_complete_with_its_last_byte_also_after_a_resumed_download() -> None:
    node = Node()
    node.begin("v1", "a", "b")
    node.send("a", SourceKind.UPSTREAM)
    with node.sending("b", SourceKind.PEER, 30):
        node.now += STALLED_SECONDS
        assert [(one.state, one.bytes) for one in node.pulls.running()] == [("running", Bytes(peer=30, upstream=100))]
    node.send("b", SourceKind.CACHE, 70)
    sent = Bytes(cache=70, peer=30, upstream=100)
    assert node.ended == [
        Pull(image="r.test/app:v1", registry="r.test", digest=digest("v1"), began_at=9, seconds=34, bytes=sent)
    ]
    assert node.pulls.running() == []


def test_pulls_of_one_repository_are_kept_apart() -> None:
    node = Node()
    node.begin("v1", "base", "old")
    node.begin("v2", "base", "new")
    with node.sending("base", SourceKind.PEER, 100), node.sending("base", SourceKind.PEER, 100):
        node.send("old", SourceKind.CACHE)
        node.send("new", SourceKind.UPSTREAM)
    assert {one.image: one.bytes for one in node.ended} == {
        "r.test/app:v1": Bytes(peer=100, cache=100),
        "r.test/app:v2": Bytes(peer=100, upstream=100),
    }


def test_interrupted_pull_is_abandoned_and_takes_no_bytes_from_its_retry() -> None:
    node = Node()
    node.begin("v1", "a")
    node.send("a", SourceKind.UPSTREAM, 10)
    node.begin("v1", "a")
    node.send("a", SourceKind.CACHE)
    node.now += STALLED_SECONDS
    assert node.pulls.running() == []
    assert [(one.state, one.bytes.sent) for one in node.ended] == [("complete", 100), ("abandoned", 10)]


def test_open_pulls_are_bounded() -> None:
    node = Node()
    for number in range(OPEN_MAX + 1):
        node.begin(f"v{number}", "a")
    assert [(one.image, one.state) for one in node.ended] == [("r.test/app:v0", "unknown")]
