"""Which manifests of an index belong to an image on one platform."""

import json

import pytest

from app.content.digest import Digest
from app.content.image_walk import ImageWalk
from app.content.manifest_document import INDEX_TYPES, MANIFEST_TYPES, NotAnImage, Platform
from app.content.reference import ImageReference

Entry = dict[str, object]


class Repository:
    """Documents by digest. Each manifest has only a configuration, whose digest is that of the manifest's name."""

    def __init__(self) -> None:
        self.documents: dict[object, bytes] = {}

    def manifest(self, name: str) -> Entry:
        """`name` is a platform such as `arm/v7` or `none`, and may be followed by a space and a remark."""
        entry = self._add(MANIFEST_TYPES[0], config=blob(name))
        architecture, _, variant = name.split(maxsplit=1)[0].partition("/")
        features = ["erofs"] if "erofs" in name else None
        platform = {"os": "linux", "architecture": architecture, "variant": variant, "os.features": features}
        return entry if architecture == "none" else entry | {"platform": platform}

    def index(self, *entries: Entry) -> Entry:
        return self._add(INDEX_TYPES[0], manifests=entries)

    def walk(self, root: Entry, platform: str, *, only_best: bool = False) -> list[Digest]:
        image = ImageReference("registry.test", "app", None, Digest.parse(str(root["digest"])))
        walk = ImageWalk(image, Platform.parse(platform), only_best=only_best)
        for location, _ in walk:
            walk.read(self.documents[location.reference], "")
        return list(walk.blobs)

    def _add(self, media_type: str, **fields: object) -> Entry:
        data = json.dumps({"schemaVersion": 2, "mediaType": media_type, **fields}).encode()
        self.documents[Digest.of(data)] = data
        return {"mediaType": media_type, "digest": str(Digest.of(data)), "size": len(data)}


def blob(name: str) -> Entry:
    return {"mediaType": "application/json", "digest": str(Digest.of(name.encode())), "size": len(name)}


def digests(*names: str) -> list[Digest]:
    return [Digest.of(name.encode()) for name in names]


@pytest.mark.parametrize(
    ("platform", "listed", "expected"),
    [
        ("amd64", ["arm64", "386", "amd64", "unknown"], ["amd64"]),
        ("amd64", ["amd64 gzip", "amd64 zstd"], ["amd64 gzip", "amd64 zstd"]),
        ("amd64", ["amd64/v3", "amd64/v1"], ["amd64/v1"]),
        ("amd64", ["amd64 erofs", "amd64"], ["amd64", "amd64 erofs"]),
        ("amd64", ["none", "amd64"], ["amd64", "none"]),
        ("amd64", ["arm64", "none a", "none b"], ["none a", "none b"]),
        ("amd64", ["arm64", "386"], ["386"]),
        ("amd64", ["X86_64"], ["X86_64"]),
        ("arm64", ["arm/v7", "aarch64/8"], ["aarch64/8"]),
        ("arm64", ["arm/v6", "arm"], ["arm"]),
    ],
)
def test_all_that_containerd_fetches_and_the_one_that_it_runs(
    platform: str, listed: list[str], expected: list[str]
) -> None:
    repository = Repository()
    root = repository.index(*map(repository.manifest, listed))
    assert repository.walk(root, platform) == digests(*expected)
    assert repository.walk(root, platform, only_best=True) == digests(expected[0])


def test_further_index_without_the_platform_is_no_error() -> None:
    repository = Repository()
    root = repository.index(repository.index(repository.manifest("arm64")), repository.manifest("amd64"))
    assert repository.walk(root, "amd64") == digests("amd64")


def test_entry_that_is_no_manifest_is_a_blob() -> None:
    repository = Repository()
    root = repository.index(blob("notes"), repository.manifest("none"))
    assert repository.walk(root, "amd64") == digests("notes", "none")
    assert repository.walk(root, "amd64", only_best=True) == digests("none")


def test_document_that_is_listed_many_times_is_read_once() -> None:
    repository = Repository()
    root = repository.manifest("none")
    for _ in range(3):
        root = repository.index(*(root | {"size": size} for size in range(1, 500)))
    assert repository.walk(root, "amd64") == digests("none")


def test_missing_platform_error_lists_the_available_ones() -> None:
    repository = Repository()
    root = repository.index(repository.manifest("arm/v6"), repository.manifest("amd64"))
    with pytest.raises(NotAnImage, match="no manifest for linux/s390x; it has linux/amd64, linux/arm/v6"):
        repository.walk(root, "s390x")
