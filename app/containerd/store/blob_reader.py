"""Reads blobs from containerd: from their files if these are readable, otherwise through its API."""

import asyncio
import logging
import os
from collections.abc import AsyncGenerator
from concurrent.futures import Executor
from contextlib import aclosing
from pathlib import Path

from app.cache.open_file import OpenFile
from app.containerd.store.api import BlobAbsent, ContainerdApi, ContainerdUnavailable
from app.content.byte_range import ByteRange
from app.content.digest import Digest

_log = logging.getLogger(__name__)

# Large enough to keep a disk busy, small enough that an abandoned read ends soon.
_PIECE_SIZE_BYTES = 1 << 20


class BlobReader:
    """Reads blobs, whether or not they may be shared.

    Args:
        content_dir: containerd's content folder as this process sees it, or None. containerd stores complete blobs as
            `<content_dir>/blobs/<algorithm>/<hex>` (`plugins/content/local/store.go`).
        executor: threads for reading files.
    """

    def __init__(self, content_dir: Path | None, executor: Executor) -> None:
        self._content_dir = content_dir
        self._executor = executor

    @property
    def reads_files(self) -> bool:
        """Whether blobs can be read while containerd is not running."""
        return self._content_dir is not None

    def open_file(self, digest: Digest, size: int) -> OpenFile | None:
        """The file of a blob of `size` bytes; None if it cannot be opened or has another size. Blocks."""
        if self._content_dir is None:
            return None
        path = self._path(self._content_dir, digest)
        try:
            file = OpenFile(os.open(path, os.O_RDONLY | os.O_CLOEXEC))
        except OSError as error:
            _log.debug("%s cannot be opened (%s): containerd's API is asked", path, error.strerror)
            return None
        return file if os.fstat(file.fileno()).st_size == size else None

    def is_deleted(self, digest: Digest) -> bool:
        """Whether there are readable files, but none of this blob. Blocks."""
        return self._content_dir is not None and not self._path(self._content_dir, digest).exists()

    @staticmethod
    def _path(content_dir: Path, digest: Digest) -> Path:
        return content_dir / "blobs" / digest.algorithm / digest.hex

    async def pieces(
        self, digest: Digest, size: int, span: ByteRange, api: ContainerdApi | None
    ) -> AsyncGenerator[bytes, None]:
        """Yield all bytes of `span`, in order.

        Args:
            digest: of the blob.
            size: of the blob in bytes.
            span: the requested bytes.
            api: the connection to containerd, if there is one.

        Raises:
            BlobAbsent: the blob no longer exists, is too short, or cannot be read.
            ContainerdUnavailable: there is no file, and containerd does not answer.
        """
        loop = asyncio.get_running_loop()
        position = span.start
        file = await loop.run_in_executor(self._executor, self.open_file, digest, size)
        if file is not None:
            while position < span.stop:
                count = min(_PIECE_SIZE_BYTES, span.stop - position)
                try:
                    piece = await loop.run_in_executor(self._executor, os.pread, file.fileno(), count, position)
                except OSError as error:
                    raise BlobAbsent(
                        f"containerd's file of {digest} cannot be read at byte {position}: {error}"
                    ) from error
                if not piece:
                    raise BlobAbsent(f"containerd's file of {digest} ends at byte {position} of {size}")
                position += len(piece)
                yield piece
            return
        if api is None:
            raise ContainerdUnavailable(f"containerd is away, and there is no file of {digest} to read")
        async with aclosing(api.read(digest, span.start, len(span))) as received:
            async for piece in received:
                position += len(piece)
                yield piece
        if position != span.stop:
            raise BlobAbsent(f"containerd's {digest} ends at byte {position} of {size}")
