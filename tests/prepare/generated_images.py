"""Generates images with all kinds of files, compression and damage."""

import gzip
import io
import random
import struct
import tarfile
from collections.abc import Callable
from itertools import pairwise
from typing import NamedTuple

from isal import igzip

from app.prepare.layers import PIPELINED_BYTES_MIN
from tests.support import made
from tests.support.oci import LAYER, OciImage, image_of

PLAIN, ZSTD = "application/vnd.oci.image.layer.v1.tar", "application/vnd.oci.image.layer.v1.tar+zstd"

_BIND_SERVICE = struct.pack("<5I", 0x02000001, 1 << 10, 0, 0, 0).decode()
"""A value of the attribute `security.capability`."""


class Layer(NamedTuple):
    """`archive` is what the image's configuration claims to be in `blob`."""

    archive: bytes
    blob: bytes
    media_type: str = LAYER


def _gzip(data: bytes) -> bytes:
    return igzip.compress(data, 1, mtime=0)


def _zstd(data: bytes) -> bytes:
    """One frame of raw blocks (RFC 8878)."""
    size = 128 << 10
    blocks = [data[start : start + size] for start in range(0, len(data), size)] or [b""]
    headers = [
        (len(block) << 3 | (number == len(blocks))).to_bytes(3, "little") for number, block in enumerate(blocks, 1)
    ]
    return b"".join(
        [b"\x28\xb5\x2f\xfd\x00\x38", *(part for pair in zip(headers, blocks, strict=True) for part in pair)]
    )


def _members(archive: bytes, rng: random.Random) -> Layer:
    cuts = [0, 1, 1, *sorted(rng.randrange(1, len(archive)) for _ in range(5)), len(archive)]
    return Layer(archive, b"".join(_gzip(archive[start:stop]) for start, stop in pairwise(cuts)))


def _padded(archive: bytes, rng: random.Random) -> Layer:
    padded = archive + rng.randbytes(rng.randrange(1, 3 << 20))
    return Layer(padded, _gzip(padded))


def _flipped(archive: bytes, rng: random.Random) -> Layer:
    blob = bytearray(_gzip(archive))
    blob[rng.randrange(len(blob) // 2, len(blob))] ^= 0x10
    return Layer(archive, bytes(blob))


def _cut_archive(archive: bytes, _rng: random.Random) -> Layer:
    cut = archive[: len(archive) - (1 << 20)]
    return Layer(cut, _gzip(cut))


Packing = Callable[[bytes, random.Random], Layer]

SOUND: dict[str, Packing] = {
    "gzip": lambda archive, _: Layer(archive, gzip.compress(archive, 1, mtime=0)),
    "zstd": lambda archive, _: Layer(archive, _zstd(archive), ZSTD),
    "plain": lambda archive, _: Layer(archive, archive, PLAIN),
    "several members": _members,
    "bytes after the archive": _padded,
    "plain, called gzip": lambda archive, _: Layer(archive, archive),
}
"""Ways to pack a layer that containerd can extract."""

DAMAGED: dict[str, Packing] = {
    "bytes after the gzip": lambda archive, rng: Layer(archive, _gzip(archive) + rng.randbytes(rng.randrange(1, 99))),
    "zeros after the gzip": lambda archive, _: Layer(archive, _gzip(archive) + bytes(512)),
    "cut gzip": lambda archive, rng: Layer(archive, _gzip(archive)[: -rng.randrange(1, 9)]),
    "cut archive": _cut_archive,
    "flipped bit": _flipped,
    "wrong diff ID": lambda archive, _: Layer(archive + bytes(512), _gzip(archive)),
    "gzip twice": lambda archive, _: Layer(archive, _gzip(_gzip(archive))),
    "gzip, called plain": lambda archive, _: Layer(archive, _gzip(archive), PLAIN),
}
"""Ways to pack a layer that containerd refuses, at least with some decompressors."""

_EMPTY = (Layer(bytes(1024), _gzip(bytes(1024))), Layer(b"", _gzip(b"")))


class Generated(NamedTuple):
    """`base` has some of the small layers of `image`. `large` is the index of the layer that is worth pipelining."""

    image: OciImage
    base: OciImage
    large: int


def generate(rng: random.Random, packing: Packing) -> Generated:
    """An image of small, empty and repeated layers, and a large layer that is packed by `packing`."""
    small = [rng.choice(list(SOUND.values()))(archive_of(rng, 0), rng) for _ in range(rng.randrange(1, 4))]
    layers = [*small, rng.choice(small), *rng.choices(_EMPTY, k=2)]
    rng.shuffle(layers)
    base = rng.choice([layers[:1], layers[-2:]])
    large = rng.randrange(len(layers) + 1)
    layers.insert(large, packing(archive_of(rng, PIPELINED_BYTES_MIN + (2 << 20)), rng))
    return Generated(image_from(layers, rng), image_from(base, rng), large)


def image_from(layers: list[Layer], rng: random.Random) -> OciImage:
    archives, blobs, types = zip(*layers, strict=True)
    return image_of(archives, label=str(rng.random()), compressed=blobs, types=types)


def archive_of(rng: random.Random, large_bytes: int) -> bytes:
    """An archive whose names collide with those of other archives. It ends with a file of `large_bytes`."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:

        def add(name: str, kind: bytes = tarfile.REGTYPE, data: bytes = b"", **fields: object) -> None:
            entry = tarfile.TarInfo(name)
            entry.type, entry.size, entry.mtime = kind, len(data), rng.randrange(1 << 30)
            entry.mode, entry.uid, entry.gid = rng.choice([0o755, 0o4711, 0o1777]), rng.randrange(9), rng.randrange(9)
            for field, value in fields.items():
                setattr(entry, field, value)
            archive.addfile(entry, io.BytesIO(data))

        for folder in rng.sample("abcd", 3):
            add(folder, tarfile.DIRTYPE)
            if rng.random() < 0.3:
                add(f"{folder}/.wh..wh..opq")
            removed, text, program, link, hard_link, pipe = (f"{folder}/{name}" for name in rng.sample("stuvwxyz", 6))
            add(removed.replace("/", "/.wh."))
            add(text, data=rng.randbytes(20) * rng.randrange(50_000))
            add(program, data=rng.randbytes(999), pax_headers={"SCHILY.xattr.security.capability": _BIND_SERVICE})
            add(link, tarfile.SYMTYPE, linkname="../nowhere")
            add(hard_link, tarfile.LNKTYPE, linkname=text)
            add(pipe, tarfile.FIFOTYPE)
        add("large", data=made.content(str(rng.random()), large_bytes))
    return buffer.getvalue()
