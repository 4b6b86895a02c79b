"""The files of the cache, and which of them are trusted after a crash.

A change to one of these files needs a step in `app.migrations` (docs/development/design.md, Formats).

    <cache-dir>/
        format-3                    empty; its name says which format the folder has (`app.migrations`)
        lock                        locked by the node that owns the folder (`ownership`)
        readers                     locked by a node that has handed the folder over and still reads from it
        handover                    socket where the next process takes over the node (`app/server/handover.py`)
        life                        the node's last incarnation number in the cluster (`app/swarm/joining.py`)
        v2/contents/<aa>/<id>/      one entry; id: SHA-256 of its content key, aa: the first two digits of id
            meta.json               size, digest and so on; replaced atomically; its last line is a CRC-32
            chunks                  one record of 37 bytes per chunk: state, checksum, and a CRC-32 of both
            data                    chunk i at i * chunk_size; sparse, so missing chunks take no disk space
            order                   a JSON list of the fragments that random reads needed; optional (`fragments`)
        v2/names/<aa>/<id>.json     the last known resolution of a tag or URL, or the digest of a file
        v2/facts/                   who may read what (`app/access/records/fact_files.py`)
        v2/labels.json              the names that clients have requested
        v2/totals.json              the node's delivered and downloaded bytes (`app/observability/formats.py`)
        v2/pulls.json               recent pulls and downloads, and unused prepared layers (`app/admin/formats.py`)
        v2/pulls.log                what has changed since pulls.json was written
        v2/kept.json                which content is never evicted (`app/keep/formats.py`)
        v2/.migrated.json.3         empty; the migration to that format has finished
        v2/trash/                   what is being deleted; emptied at start

A complete entry is one plain file: `sha256sum data` verifies it, and a range over many chunks is contiguous in it. The
exception is a layer whose chunks are in containerd's file (`transit`).

These files need no fsync to be safe after a crash. A record in `chunks` has the checksum of its chunk, and each chunk
is hashed before its first use after a start. If data never reached the disk, a record is torn or a bit has flipped, the
checksum differs and the chunk counts as missing.

Records have their own CRC-32, because a checksum is used even after its chunk was evicted: it defines what the next
source must send. For a verified entry, `meta.json` has a hash over all checksums (`hash_of_checksums`). If the disk
returns older records after a power loss, this hash differs, and the entry counts as unverified again.

`meta.json` is complete or absent, because rename is atomic. If a power loss left it empty, or a bit has flipped, its
CRC-32 differs and the folder of the entry is deleted.
"""

import contextlib
import hashlib
import json
import os
import random
import shutil
import sys
import zlib
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Annotated, Literal

from pydantic import ConfigDict, Field, PlainValidator, StrictBool, with_config

from app.cache.capacity import DiskSpace
from app.cache.open_file import OpenFile
from app.content.byte_range import chunk_count
from app.content.json_text import Count, DigestText, parsed, validated
from app.content.key import ContentKey
from app.content.validator import Validator

META_FILE = "meta.json"
CHUNKS_FILE = "chunks"
DATA_FILE = "data"
ORDER_FILE = "order"

ABSENT, PRESENT, GONE = 0, 1, 2
"""The state of a chunk. GONE: not cached any more, but its checksum is known."""

CHECKSUM_SIZE = 32
RECORD_SIZE = 1 + CHECKSUM_SIZE + 4

FRAGMENT_BYTES = 32 << 10
"""The size of a fragment. Fragment i of a blob begins at byte i * FRAGMENT_BYTES.

Nodes exchange and store fragment numbers (`AccessTrace`), so the size is a part of the format.
"""

CHUNKS_MAX = 1 << 20
"""The maximum number of chunks in one entry: 1 TiB with chunks of 1 MiB. Larger content is not cached.

Fetches use bit sets with one bit for each chunk. Without a limit, upstream could exhaust the node's memory by stating a
huge size.
"""

_RECORDS_AT_ONCE = 128
_TEMPORARY_DIGITS = 12


@with_config(ConfigDict(extra="forbid"))
@dataclass(frozen=True, slots=True)
class Meta:
    """The description of an entry, stored in `meta.json`. Only `from_json` validates the fields.

    Attributes:
        verified: whether all of the content was hashed and matched `digest`.
        proof: the `hash_of_checksums` at the time of the verification, for a verified entry on disk.
        source: the registry or host that the content came from, for people to read; never a URL with its query.
    """

    key: Annotated[ContentKey, PlainValidator(lambda text: ContentKey(str(text)))]
    size: Count
    chunk_size: Annotated[Count, Field(gt=0)]
    digest: DigestText | None = None
    verified: StrictBool = False
    proof: str | None = None
    media_type: str | None = None
    validator: Validator | None = None
    last_modified: str | None = None
    kind: Literal["blob", "manifest", "file"] = "blob"
    source: str = ""

    def __post_init__(self) -> None:
        for name in ("media_type", "source"):  # Thousands of entries have the same values.
            if (text := getattr(self, name)) is not None:
                object.__setattr__(self, name, sys.intern(text))

    @property
    def chunks(self) -> int:
        """Number of chunks."""
        return chunk_count(self.size, self.chunk_size)

    @property
    def content_id(self) -> str:
        """The digest, or the key if there is no digest. It is the same on all nodes, before and after verification."""
        return str(self.digest or self.key)

    def to_json(self) -> str:
        """Return the text of `meta.json`."""
        digest = str(self.digest) if self.digest else None
        return json.dumps({**asdict(self), "key": self.key.text, "digest": digest}, indent=1)

    @staticmethod
    def from_json(text: str) -> Meta:
        """Parse `meta.json`. Raises ValueError if it is incomplete or has impossible values."""
        meta = validated(Meta, parsed(text))
        if meta.chunks > CHUNKS_MAX:
            raise ValueError(f"not a meta.json: size {meta.size}, chunk size {meta.chunk_size}")
        return meta


class Layout:
    """The paths within one cache folder, as the module's docstring shows them."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._base = root / "v2"
        self.lock = root / "lock"
        self.readers = root / "readers"
        self.facts = self._base / "facts"
        self.labels = self._base / "labels.json"
        self.totals = self._base / "totals.json"
        self.pulls = self._base / "pulls.json"
        self.pull_changes = self._base / "pulls.log"
        self.kept = self._base / "kept.json"
        self.trash = self._base / "trash"

    def is_new(self) -> bool:
        """Return whether no node has used this folder yet."""
        return not os.path.lexists(self.lock)

    def prepare(self) -> None:
        """Create the folders, and delete the leftovers of interrupted changes."""
        for name in ("contents", "names", "trash"):
            (self._base / name).mkdir(parents=True, exist_ok=True)
        for left_over in self.trash.iterdir():
            shutil.rmtree(left_over, ignore_errors=True)
        for left_over in self._base.glob(f".*.json.{'?' * _TEMPORARY_DIGITS}"):  # Temporary files of `write_whole`.
            with contextlib.suppress(OSError):
                left_over.unlink()

    def disk(self) -> DiskSpace:
        """Return the size and free space of the folder's file system. Blocks."""
        return disk_of(self.root)

    @property
    def scratch(self) -> Path:
        """The trash folder, which also holds unnamed temporary files. It is created again if it is missing."""
        with contextlib.suppress(OSError):
            self.trash.mkdir(parents=True, exist_ok=True)
        return self.trash

    def content(self, key: ContentKey) -> Path:
        """Return the folder of one entry."""
        identity = hashlib.sha256(key.text.encode()).hexdigest()
        return self._base / f"contents/{identity[:2]}/{identity}"

    def name(self, identity: str) -> Path:
        """Return the file with the stored resolution of one tag or URL. `identity` is hexadecimal."""
        return self._base / "names" / identity[:2] / f"{identity}.json"

    def contents(self) -> Iterator[Path]:
        """Yield the folders of all entries. Folders with other names are skipped, because peerd did not create them."""
        yield from (self._base / "contents").glob(f"??/{'[0-9a-f]' * 64}")

    def names(self) -> Iterator[Path]:
        """Yield the files of all stored resolutions of tags and URLs."""
        yield from (self._base / "names").glob("??/*.json")

    def discard(self, path: Path) -> Path:
        """Move a folder to the trash in one step. Returns its new path, which the caller must delete."""
        name = f"{path.name}.{random.getrandbits(48):x}"
        try:
            return path.rename(self.trash / name)
        except FileNotFoundError:  # One system call in the usual case, because eviction repeats this on the event loop.
            return path.rename(self.scratch / name)


def write_whole(path: Path, text: str) -> int:
    """Replace a file atomically, and return its size in bytes.

    The file ends with a CRC-32, so that `read_whole` can detect damage from a power loss.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    beside = path.with_name(f".{path.name}.{os.urandom(_TEMPORARY_DIGITS // 2).hex()}")
    whole = sealed(text)
    try:
        beside.write_text(whole)
        beside.replace(path)
    except OSError:
        with contextlib.suppress(OSError):
            beside.unlink()
        raise
    return len(whole.encode())


def disk_of(file: Path | int) -> DiskSpace:
    """Return the size and free space of the file system that contains `file`, a path or a file descriptor. Blocks.

    If the file system cannot be queried or reports no size, it counts as unlimited.
    """
    with contextlib.suppress(OSError):
        if (found := os.statvfs(file)).f_blocks:
            unit = found.f_frsize
            return DiskSpace(found.f_blocks * unit, found.f_bavail * unit, found.f_files, found.f_ffree)
    return DiskSpace(sys.maxsize, sys.maxsize)


def read_whole(path: Path) -> str:
    """Return the text that `write_whole` stored. Raises OSError, or ValueError if the file is damaged or incomplete."""
    text, _, seal = path.read_text().removesuffix("\n").rpartition("\n")
    if seal != _seal(text):
        raise ValueError(f"{path.name} is damaged")
    return text


def sealed(text: str) -> str:
    """Return the content of a file from which `read_whole` reads `text`."""
    return f"{text}\n{_seal(text)}\n"


def _seal(text: str) -> str:
    """Return the last line of a stored document: the CRC-32 of `text`, as a JSON string."""
    return f'"{zlib.crc32(text.encode()):08x}"'


def record(state: int, checksum: bytes) -> bytes:
    """Return the bytes of one chunk's record. An ABSENT chunk has all zeros, like a range that was never written."""
    if state == ABSENT:
        return bytes(RECORD_SIZE)
    body = bytes([state]) + checksum
    return body + zlib.crc32(body).to_bytes(4, "big")


def hash_of_checksums(checksums: bytes | bytearray) -> str:
    """Return the SHA-256, in hexadecimal, of the checksums of all chunks in order."""
    return hashlib.sha256(checksums).hexdigest()


def read_records(path: Path, count: int) -> Iterator[tuple[int, int, bytes]]:
    """Yield the index, state and checksum of each intact record among the first `count` in the file `chunks`.

    The file is sparse, and its holes are not read. If a client has read only the end of a huge blob, nearly all of the
    file is a hole. Raises OSError.
    """
    try:
        file = OpenFile(os.open(path, os.O_RDONLY | os.O_CLOEXEC))
    except FileNotFoundError:
        return
    stop = 0
    while stop < count and (offset := file.next_data(stop * RECORD_SIZE)) is not None:
        first = offset // RECORD_SIZE
        stop = first + _RECORDS_AT_ONCE
        raw = os.pread(file.fileno(), _RECORDS_AT_ONCE * RECORD_SIZE, first * RECORD_SIZE)
        for index in range(first, min(count, first + len(raw) // RECORD_SIZE)):
            found = raw[(index - first) * RECORD_SIZE : (index - first + 1) * RECORD_SIZE]
            state = found[0]
            checksum = found[1 : 1 + CHECKSUM_SIZE]
            if state in (PRESENT, GONE) and found == record(state, checksum):
                yield index, state, checksum
