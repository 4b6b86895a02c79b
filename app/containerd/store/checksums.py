"""Checksums of a blob's chunks. They are valid if the digest of the whole blob matches."""

from app.cache.hashing import ChunkHash
from app.content.digest import Digest


class ChunkChecksums:
    """Hashes a blob from its first byte to its last. Blocks meanwhile."""

    def __init__(self, digest: Digest, chunk_size_bytes: int) -> None:
        self._digest = digest
        self._chunk_size_bytes = chunk_size_bytes
        self._blob_hash = digest.hasher()
        self._chunk_hash = ChunkHash()
        self._chunk_bytes = 0
        self._checksums: list[bytes] = []

    def update(self, data: bytes) -> None:
        """Add the next bytes."""
        self._blob_hash.update(data)
        view = memoryview(data)
        while view:
            piece = view[: self._chunk_size_bytes - self._chunk_bytes]
            self._chunk_hash.update(piece)
            self._chunk_bytes += len(piece)
            view = view[len(piece) :]
            if self._chunk_bytes == self._chunk_size_bytes:
                self._end_chunk()

    def finish(self) -> tuple[bytes, ...] | None:
        """The checksum of each chunk; the last chunk may be shorter.

        None if the digest of the whole blob does not match.
        """
        if self._chunk_bytes:
            self._end_chunk()
        return tuple(self._checksums) if self._blob_hash.hexdigest() == self._digest.hex else None

    def _end_chunk(self) -> None:
        self._checksums.append(self._chunk_hash.digest())
        self._chunk_hash = ChunkHash()
        self._chunk_bytes = 0
