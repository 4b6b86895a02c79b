"""Large images that are made of real files. Their layers are built once, and kept in the tests' cache."""

import gzip
import os
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from pathlib import Path

from tests.support.needs import CACHE
from tests.support.oci import OciImage, image_of

TORCH = "torch==2.16.0"
LIBRARIES_BYTES, LIBRARY_BYTES_MIN = 1_500_000_000, 10 << 20
APPLICATION_FILES = (3000, 500, 12000, 500, 25000, 5000, 1000)
"""The number of files in each layer."""

APPLICATION_FILE_BYTES_MAX = 256 << 10
GZIP_LEVEL = 6
"""That of Docker and BuildKit."""


def libraries() -> OciImage:
    """Return an image with one layer of this machine's large libraries and programs."""

    def build(folder: Path) -> None:
        sizes: dict[int, Path] = {}  # Files of the same size are probably copies.
        for file in _files("/usr/lib", "/usr/local", "/usr/bin", CACHE):
            if (size := file.stat().st_size) >= LIBRARY_BYTES_MIN and _is_elf(file):
                sizes.setdefault(size, file)
                if sum(sizes) >= LIBRARIES_BYTES:
                    break
        _pack(folder / "0", sizes.values())

    return _cached("libraries", build)


def pytorch() -> OciImage:
    """Return an image with the layer of `pip install --no-deps torch`."""

    def build(folder: Path) -> None:
        with tempfile.TemporaryDirectory(prefix="peerd-bench-") as target:
            install = ("install", "--quiet", "--no-deps", "--no-cache-dir", "--target", target, TORCH)
            subprocess.run([sys.executable, "-m", "pip", *install], check=True)
            _pack(folder / "0", _files(target))

    return _cached(TORCH, build)


def application() -> OciImage:
    """Return an image with seven layers of small files, from this Python's packages and from the system."""

    def build(folder: Path) -> None:
        files = _files(sysconfig.get_path("purelib"), "/usr/share", "/usr/lib")
        small = (file for file in files if file.stat().st_size <= APPLICATION_FILE_BYTES_MAX)
        for number, count in enumerate(APPLICATION_FILES):
            _pack(folder / str(number), islice(small, count))

    return _cached("application", build)


def _cached(name: str, build: Callable[[Path], None]) -> OciImage:
    """Return the image whose layers `build` writes into a folder."""
    folder = CACHE / "images" / name
    if not folder.exists():
        print(f"Building the image {name}, which takes some minutes once", flush=True)
        unfinished = folder.with_name(f"{name}.part")
        shutil.rmtree(unfinished, ignore_errors=True)
        unfinished.mkdir(parents=True)
        build(unfinished)
        unfinished.rename(folder)
    blobs = [file.read_bytes() for file in sorted(folder.iterdir())]
    archives = list(map(gzip.decompress, blobs))
    print(f"{name}: {sum(map(len, blobs)) / 1e6:.0f} MB, {sum(map(len, archives)) / 1e6:.0f} MB unpacked", flush=True)
    return image_of(archives, label=name, compressed=blobs)


def _files(*roots: str | Path) -> Iterator[Path]:
    """Yield the readable, regular files below some folders, in a fixed order."""
    for root in roots:
        for folder, folders, names in os.walk(root):
            folders.sort()
            files = (Path(folder, name) for name in sorted(names))
            yield from (file for file in files if file.is_file() and not file.is_symlink() and os.access(file, os.R_OK))


def _is_elf(file: Path) -> bool:
    with file.open("rb") as opened:
        return opened.read(4) == b"\x7fELF"


def _pack(layer: Path, files: Iterable[Path]) -> None:
    with tarfile.open(layer, "w:gz", compresslevel=GZIP_LEVEL, dereference=True) as archive:
        for file in files:
            archive.add(file)
