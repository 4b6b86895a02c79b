"""Builds OCI images: in memory, or with layers of any size in a folder (OCI image-spec, image-layout.md)."""

import gzip
import hashlib
import io
import json
import tarfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any

from app.content.digest import Digest
from tests.support import made

INDEX = "application/vnd.oci.image.index.v1+json"
MANIFEST = "application/vnd.oci.image.manifest.v1+json"
CONFIG = "application/vnd.oci.image.config.v1+json"
LAYER = "application/vnd.oci.image.layer.v1.tar+gzip"

Descriptor = dict[str, Any]
Put = Callable[[str, bytes], Descriptor]
"""Stores a blob with this media type."""


def descriptor(media_type: str, data: bytes) -> Descriptor:
    return {"mediaType": media_type, "digest": made.digest_of(data), "size": len(data)}


def document(media_type: str = MANIFEST, **fields: object) -> bytes:
    """A manifest or an index with these fields."""
    return json.dumps({"schemaVersion": 2, "mediaType": media_type, **fields}).encode()


@dataclass(frozen=True)
class Part:
    """A manifest, an index or a blob."""

    media_type: str
    data: bytes

    @property
    def path(self) -> str:
        """Its path by digest, below a repository."""
        kind = "manifests" if self.media_type in (MANIFEST, INDEX) else "blobs"
        return f"{kind}/{made.digest_of(self.data)}"


def by_path(*parts: Part) -> dict[str, Part]:
    return {one.path: one for one in parts}


@dataclass
class OciImage:
    """An image for this machine's platform, in an index that also names another platform.

    Attributes:
        blobs: all existing blobs, by digest.
        target: digest of the index.
        manifest: digest of this platform's manifest.
        layers: digests of its layers.
        foreign: digest of the other platform's manifest, which does not exist.
    """

    blobs: dict[Digest, bytes]
    target: Digest
    manifest: Digest
    config: Digest
    layers: list[Digest]
    foreign: Digest
    media_types: dict[Digest, str]

    @property
    def digests(self) -> set[Digest]:
        return set(self.blobs)

    @property
    def parts(self) -> dict[str, Part]:
        """The target, and then all other blobs, by their paths."""
        return by_path(*(Part(self.media_types[digest], self.blobs[digest]) for digest in (self.target, *self.blobs)))

    def save(self, path: Path, *names: str) -> Path:
        """Write an archive in which the image has all of these names."""
        manifests = [
            {
                **descriptor(self.media_types[self.target], self.blobs[self.target]),
                "annotations": {"io.containerd.image.name": name},
            }
            for name in names
        ]
        files = {f"blobs/sha256/{digest.hex}": data for digest, data in self.blobs.items()}
        path.write_bytes(layer(files | _layout_files(manifests)))
        return path

    def publish(self, storage: Path, repository: str, tag: str) -> None:
        """Put the image into the folder of a docker-registry."""
        publish_blobs(storage, repository, tag, self.blobs, [self.target, self.manifest])


def publish_blobs(
    storage: Path, repository: str, tag: str, blobs: Mapping[Digest, bytes], manifests: Sequence[Digest]
) -> None:
    """Put blobs into the folder of a docker-registry (distribution, registry/storage/paths.go).

    Some of them are `manifests`, and the tag names the first of those.
    """
    root = storage / "docker/registry/v2"
    home = root / "repositories" / repository
    links = {f"_layers/sha256/{digest.hex}": digest for digest in blobs}
    links |= {f"_manifests/revisions/sha256/{digest.hex}": digest for digest in manifests}
    links |= {f"_manifests/tags/{tag}/index/sha256/{manifests[0].hex}": manifests[0]}
    links |= {f"_manifests/tags/{tag}/current": manifests[0]}
    for digest, data in blobs.items():
        _write(root / "blobs/sha256" / digest.hex[:2] / digest.hex / "data", data)
    for place, digest in links.items():
        _write(home / place / "link", str(digest).encode())


def build_image(*, seed: object = 0, layers: int = 2, layer_size: int = 20_000) -> OciImage:
    """An image with a file of `layer_size` random bytes in each layer. The same seed gives the same image."""
    return image_of([random_layer(f"{seed}/{number}", layer_size) for number in range(layers)], label=str(seed))


def random_layer(seed: str, size: int) -> bytes:
    """A layer with one file of `size` bytes, which depend only on `seed`."""
    return layer({f"file-{seed.replace('/', '-')}": made.content(seed, size)})


def layer(files: Mapping[str, bytes]) -> bytes:
    """A tar archive with these executable files."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, data in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(data), 0o755
            archive.addfile(entry, io.BytesIO(data))
    return buffer.getvalue()


def image_of(layers: Sequence[bytes], *, label: str, compressed: Sequence[bytes] = ()) -> OciImage:
    """An image with these layers. Their gzip files are `compressed`, or else have no compression, which is faster."""
    blobs: dict[Digest, bytes] = {}
    media_types: dict[Digest, str] = {}

    def put(media_type: str, data: bytes) -> Descriptor:
        described = descriptor(media_type, data)
        digest = Digest.parse(described["digest"])
        blobs[digest], media_types[digest] = data, media_type
        return described

    packed = [put(LAYER, data) for data in compressed or [gzip.compress(tar, 0, mtime=0) for tar in layers]]
    own = _manifest(put, "amd64", packed, [made.digest_of(tar) for tar in layers], config={"Labels": {"label": label}})
    foreign = descriptor(MANIFEST, b"foreign") | {"platform": {"architecture": "s390x", "os": "linux"}}
    put(INDEX, document(INDEX, manifests=[own, foreign]))
    *_, config, manifest, index = blobs
    digests = [Digest.parse(one["digest"]) for one in packed]
    return OciImage(blobs, index, manifest, config, digests, Digest.of(b"foreign"), media_types)


@dataclass(frozen=True)
class Image:
    """An image index in an OCI layout on disk."""

    layout: Path
    tag: str
    index: str
    layers: Sequence[str]

    @property
    def blobs(self) -> dict[str, int]:
        """The size of each blob, by digest."""
        return blobs_of(self.layout)


def blobs_of(layout: Path) -> dict[str, int]:
    """The size of each blob of a layout, by digest. The digests are those in the file names."""
    return {f"sha256:{path.name}": path.stat().st_size for path in (layout / "blobs/sha256").iterdir()}


def hash_of(path: Path) -> str:
    with path.open("rb") as file:
        return f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}"


def make_image(layout: Path, layers: Mapping[str, Sequence[int]], *, tag: str = "1") -> Image:
    """Create an image index. `layers` has the sizes of the layers in bytes for each architecture."""
    blobs = layout / "blobs/sha256"
    blobs.mkdir(parents=True)

    def put(media_type: str, data: bytes) -> Descriptor:
        (blobs / Digest.of(data).hex).write_bytes(data)
        return descriptor(media_type, data)

    manifests, digests = [], []
    for architecture, sizes in layers.items():
        written = [_write_layer(blobs, f"{layout.name}/{architecture}/{n}", size) for n, size in enumerate(sizes)]
        packed, diff_ids = zip(*written, strict=True)
        manifests.append(_manifest(put, architecture, packed, diff_ids))
        digests += [one["digest"] for one in packed]
    index = put(INDEX, document(INDEX, manifests=manifests))
    for name, data in _layout_files([index | {"annotations": {"org.opencontainers.image.ref.name": tag}}]).items():
        (layout / name).write_bytes(data)
    return Image(layout, tag, index["digest"], digests)


def _manifest(
    put: Put, architecture: str, layers: Sequence[Descriptor], diff_ids: Sequence[str], **more: object
) -> Descriptor:
    """Store the config, with `more` fields, and the manifest of one platform. Returns its entry in an index."""
    platform = {"architecture": architecture, "os": "linux"}
    config = json.dumps({**platform, "rootfs": {"type": "layers", "diff_ids": diff_ids}, **more}).encode()
    return put(MANIFEST, document(config=put(CONFIG, config), layers=layers)) | {"platform": platform}


def _layout_files(images: Sequence[Descriptor]) -> dict[str, bytes]:
    return {"oci-layout": b'{"imageLayoutVersion":"1.0.0"}', "index.json": document(INDEX, manifests=images)}


def _write_layer(blobs: Path, seed: str, size: int) -> tuple[Descriptor, str]:
    """Write a layer with one file, without holding it in memory.

    Returns its descriptor and the digest of its tar archive. Gzip does not compress it, to save time.
    """
    entry, unpacked, path = tarfile.TarInfo("data"), hashlib.sha256(), blobs / "being-made"
    entry.size = size
    with gzip.GzipFile(path, "wb", compresslevel=0, mtime=0) as file:
        for piece in chain([entry.tobuf()], made.pieces(seed, size), [bytes(-size % 512 + 1024)]):
            unpacked.update(piece)
            file.write(piece)
    digest = hash_of(path)
    path = path.rename(blobs / digest.removeprefix("sha256:"))
    return {"mediaType": LAYER, "digest": digest, "size": path.stat().st_size}, f"sha256:{unpacked.hexdigest()}"


def _write(path: Path, data: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
