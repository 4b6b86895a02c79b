"""The content of a history: versions of images, of a file and of a model. Each has a tag, `repository:name`."""

import hashlib
import json
from dataclasses import dataclass, field, replace
from functools import cache, cached_property

from app.content.key import ContentKey
from app.content.validator import Validator
from tests.support.oci import CONFIG, INDEX, LAYER, MANIFEST

HOST, HUB_HOST = "reg.test", "hub.test"
FILES_URL, HUB_URL = "https://files.test", f"https://{HUB_HOST}"
PUBLIC, PRIVATE = "open/app", "team/app"
IMAGES = (f"{PUBLIC}:1", f"{PRIVATE}:1", f"{PRIVATE}:2")
INDEXES = (f"{PUBLIC}:all", f"{PRIVATE}:all")
FILE, MODEL = "files/data:1", "org/model:main"
TAGS = (*IMAGES, *INDEXES, FILE, MODEL)
"""Each has a version when a history begins."""

ARCHITECTURES = ("amd64", "arm64")
CHUNK_BYTES = 4096
SMALL_BYTES, LARGE_BYTES = 3900, 2 * CHUNK_BYTES + 800


@cache
def digest_of(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def repository_of(tag: str) -> str:
    return tag.partition(":")[0]


def scope_of(host: str, repository: str) -> str:
    """Tell the repositories of other registries from those of HOST that have the same name."""
    return repository if host == HOST else f"{host}/{repository}"


def kind_of(tag: str) -> str:
    return {FILE: "url", MODEL: "model"}.get(tag) or ("index" if tag in INDEXES else "image")


def is_image(tag: str) -> bool:
    return tag not in (FILE, MODEL)


def reference_of(tag: str) -> str:
    """As in the list."""
    return {FILE: f"{FILES_URL}/data", MODEL: "hf://org/model@main"}.get(tag) or f"{HOST}/{tag}"


@dataclass(frozen=True, eq=False)
class Version:
    """A version of a tag.

    Attributes:
        id: as nodes report it: the digest of an image, the commit of a model, or the key of a file.
        by_platform: the parts that each architecture needs, by their keys in a cache. Those of an image begin with its
            manifests, and the last one is in all images of the repository.
        media_types: of the manifests.
        files: of a model, by path.
        layers: those that containerd unpacks, in order, each with the diff ID that the configuration claims for it.
        foreign: the parts of a forged image that the registry has only in other repositories.
    """

    tag: str
    number: int
    id: str
    by_platform: dict[str, dict[str, bytes]]
    media_types: dict[str, str] = field(default_factory=dict)
    files: dict[str, bytes] = field(default_factory=dict)
    layers: dict[str, str] = field(default_factory=dict)
    foreign: frozenset[str] = frozenset()
    host: str = HOST

    @cached_property
    def parts(self) -> dict[str, bytes]:
        return {key: data for some in self.by_platform.values() for key, data in some.items()}

    @property
    def repository(self) -> str:
        return repository_of(self.tag)

    @property
    def scope(self) -> str:
        return scope_of(self.host, self.repository)

    def own_blob(self, architecture: str) -> str:
        """The key of a part that is no manifest, and that no other version has."""
        return next(key for key in self.by_platform[architecture] if key not in self.media_types)

    def path(self, digest: str) -> str:
        return f"/v2/{self.repository}/{'manifests' if digest in self.media_types else 'blobs'}/{digest}"

    def __repr__(self) -> str:
        return f"version {self.number} of {self.tag}"


@cache
def version_of(tag: str, number: int) -> Version:
    return {"image": _image, "index": _index, "url": _file, "model": _model}[kind_of(tag)](tag, number)


@cache
def large_version_of(tag: str, size: int) -> Version:
    """A first version with about this many bytes. An image has them in two layers."""
    if not is_image(tag):
        return (_file if tag == FILE else _model)(tag, 1, size)
    layers = made(f"{tag} base", size // 4), made(tag, size - size // 4)
    return image_of(tag, 1, with_manifest(made(f"{tag} config", 300), *layers))


@cache
def with_weights_of(old: Version, new: Version) -> Version:
    """A commit of the model that changes only its small file."""
    return _model_with(new.number, new.files | {"model.bin": old.files["model.bin"]})


def made(text: str, size: int) -> bytes:
    return hashlib.shake_128(text.encode()).digest(size)


def _by_digest(*parts: bytes) -> dict[str, bytes]:
    return {digest_of(data): data for data in parts}


def _descriptor(media_type: str, data: bytes) -> dict[str, object]:
    return {"mediaType": media_type, "digest": digest_of(data), "size": len(data)}


def with_manifest(config: bytes, *layers: bytes, **more: object) -> tuple[bytes, ...]:
    fields = {"config": _descriptor(CONFIG, config), "layers": [_descriptor(LAYER, one) for one in layers]}
    return json.dumps({"schemaVersion": 2, "mediaType": MANIFEST, **fields, **more}).encode(), config, *layers


def _base_of(tag: str) -> bytes:
    return made(repository_of(tag), 600)


def _image(tag: str, number: int) -> Version:
    return image_of(tag, number, with_manifest(made(f"{tag} {number}", SMALL_BYTES), _base_of(tag)))


def image_of(tag: str, number: int, parts: tuple[bytes, ...]) -> Version:
    digest = digest_of(parts[0])
    return Version(tag, number, digest, dict.fromkeys(ARCHITECTURES, _by_digest(*parts)), {digest: MANIFEST})


def with_layers(tag: str, number: int, config: bytes, *layers: bytes) -> Version:
    """An image whose layers containerd unpacks."""
    image = image_of(tag, number, with_manifest(config, *layers, annotations={"tag": tag}))
    return replace(image, layers={digest: digest for digest in map(digest_of, layers)})


def _index(tag: str, number: int) -> Version:
    images = {one: with_manifest(made(f"{tag} {number} {one}", LARGE_BYTES), _base_of(tag)) for one in ARCHITECTURES}
    return _index_of(tag, number, images)


def in_index(tag: str, image: Version) -> Version:
    """An index with this image for the first architecture."""
    index = _index_of(tag, image.number, {ARCHITECTURES[0]: tuple(image.parts.values())}, annotations={"tag": tag})
    return replace(index, layers=image.layers)


def _index_of(tag: str, number: int, images: dict[str, tuple[bytes, ...]], **more: object) -> Version:
    entries = [
        _descriptor(MANIFEST, parts[0]) | {"platform": {"os": "linux", "architecture": one}}
        for one, parts in images.items()
    ]
    index = json.dumps({"schemaVersion": 2, "mediaType": INDEX, "manifests": entries, **more}).encode()
    media_types = {digest_of(index): INDEX} | {digest_of(parts[0]): MANIFEST for parts in images.values()}
    by_platform = {one: _by_digest(index, *parts) for one, parts in images.items()}
    return Version(tag, number, digest_of(index), by_platform, media_types)


def _file(tag: str, number: int, size: int = LARGE_BYTES) -> Version:
    data = made(f"{tag} {number}", size)
    key = ContentKey.of_url(reference_of(tag), Validator(etag_of(data), None, None)).text
    return Version(tag, number, key, {one: {key: data} for one in ARCHITECTURES}, files={"data": data})


def _model(tag: str, number: int, size: int = LARGE_BYTES) -> Version:
    files = {"model.bin": made(f"{tag} {number}", size), "config.json": made(f"config {number}", 300)}
    return _model_with(number, files)


def _model_with(number: int, files: dict[str, bytes]) -> Version:
    commit = hashlib.sha256(f"commit {number}".encode()).hexdigest()[:40]
    return Version(MODEL, number, commit, dict.fromkeys(ARCHITECTURES, _by_digest(*files.values())), files=files)


@cache
def etag_of(data: bytes) -> str:
    return f'"{hashlib.sha256(data).hexdigest()}"'
