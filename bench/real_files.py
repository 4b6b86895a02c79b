"""Layers of this machine's files, which take as long to decompress and unpack as those of real images."""

import gzip
import io
import os
import sysconfig
import tarfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.support.oci import OciImage, image_of


def real_files(bytes_min: int, bytes_max: int) -> Iterator[Path]:
    """Yield the files of this Python's packages and of the system whose size is within these limits."""
    files = (
        Path(folder, name)
        for root in (sysconfig.get_path("purelib"), "/usr/lib", "/usr/share")
        for folder, _, names in os.walk(root)
        for name in sorted(names)
    )
    readable = (file for file in files if file.is_file() and os.access(file, os.R_OK))
    return (file for file in readable if bytes_min <= file.stat().st_size < bytes_max)


def compressed_layer(files: Iterator[Path], size: int) -> bytes:
    """Return a layer of the next `files`, with about `size` bytes after compression with gzip."""
    blob = io.BytesIO()
    with gzip.open(blob, "wb", compresslevel=1) as stream, tarfile.open(fileobj=stream, mode="w") as archive:
        archive.dereference = True
        while blob.tell() < size:
            archive.add(next(files))
    return blob.getvalue()


def image_of_compressed(layers: Sequence[bytes], label: str) -> OciImage:
    """Return an image with these compressed layers."""
    return image_of([gzip.decompress(blob) for blob in layers], label=label, compressed=layers)
