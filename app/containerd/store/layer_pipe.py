"""Has containerd extract a layer from a named pipe, so that it can begin before the layer is complete.

`Diff.Apply` reads only complete blobs. But it first passes a blob through the *stream processor* that containerd's
configuration has for the blob's media type (containerd's docs/stream_processors.md). The processor of `config_entry`
ignores its input, and prints peerd's pipe instead. So peerd applies any stored blob as `MEDIA_TYPE`, and writes the
layer into the pipe. No image can start the processor, because containerd does not take that media type for a layer.

The pipe has its name only until the processor has opened it. containerd kills the processor when the call ends, also if
peerd has died.
"""

import asyncio
import errno
import fcntl
import os
import secrets
import tarfile
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, BinaryIO

from app.containerd.store.api import ContainerdUnavailable
from app.containerd.store.snapshots import NO_MOUNTS, Mounts, Snapshots
from app.content.digest import Digest
from app.content.manifest_document import BlobDescriptor
from app.errors import Unobtainable
from app.linux import F_SETPIPE_SZ

MEDIA_TYPE = "application/vnd.peerd.pipe.v1"
PIPE_NAME = "layer.pipe"
"""These two are in the users' configuration of containerd, so they cannot change."""

PIPE_BYTES = 1 << 20
"""The capacity of the pipe, which is the most that Linux gives to a process without privileges."""

OPEN_POLL_SECONDS = 0.002

TRIAL_SECONDS = 10.0

Pieces = Callable[[threading.Event], Iterable[bytes]]
"""Returns the bytes to write into the pipe. It may block, but must end soon after the event is set."""


class NoEntry(Unobtainable):
    """containerd's configuration lacks `config_entry`."""


def config_entry(cache_dir: Path) -> tuple[str, ...]:
    """Return the lines that containerd's configuration needs. With this `returns`, it detects the compression."""
    return (
        "[stream_processors.peerd]",
        f'accepts = ["{MEDIA_TYPE}"]',
        'returns = "application/vnd.oci.image.layer.v1.tar+gzip"',
        'path = "/bin/cat"',
        f'args = ["{cache_dir / PIPE_NAME}"]',
    )


class LayerPipe:
    """The pipe in `cache_dir`. `stand_in` is any blob that containerd has."""

    def __init__(self, containerd: Snapshots, cache_dir: Path, stand_in: BlobDescriptor) -> None:
        self._containerd = containerd
        self._path = cache_dir / PIPE_NAME
        self._stand_in = replace(stand_in, media_type=MEDIA_TYPE)

    async def try_out(self) -> None:
        """Check that containerd reads this pipe, by applying an empty archive to nothing. That stores nothing.

        Raises NoEntry, or another PeerdError or an OSError if the entry does not work.
        """
        archive = bytes(2 * tarfile.BLOCKSIZE) + secrets.token_bytes()
        try:
            async with asyncio.timeout(TRIAL_SECONDS):
                found = await self.apply(lambda _: [archive], NO_MOUNTS, flushes=False)
        except ContainerdUnavailable as error:
            if "no processor for media-type" in str(error):
                raise NoEntry("containerd's configuration has no stream processor for peerd") from error
            raise
        except TimeoutError:
            found = None
        if found != str(Digest.of(archive)):
            raise Unobtainable(f"containerd's stream processor does not read {self._path}")

    async def apply(self, pieces: Pieces, mounts: Mounts, *, flushes: bool) -> str:
        """Have containerd extract `pieces` into `mounts`, and return the digest of the archive that it has extracted.

        Raises ContainerdUnavailable, OSError, and the errors of `pieces`.
        """
        stop = threading.Event()
        applying = asyncio.create_task(self._containerd.apply(self._stand_in, mounts, flushes=flushes), name="apply")
        work: list[asyncio.Future[Any]] = [applying]
        try:
            with self._created():  # The task does not begin before this block waits.
                while (pipe := self._open()) is None:
                    await asyncio.wait(work, timeout=OPEN_POLL_SECONDS)
                    if applying.done():
                        return applying.result()
            work.append(asyncio.get_running_loop().run_in_executor(None, _write, pipe, pieces, stop))
            done, _ = await asyncio.wait(work, return_when=asyncio.FIRST_EXCEPTION)
            for one in done:
                one.result()
            return applying.result()
        finally:
            stop.set()
            for one in work:
                one.cancel()

    @contextmanager
    def _created(self) -> Iterator[None]:
        """Create the pipe for this block. Raises BlockingIOError while another process, such as the doctor, has one."""
        with ExitStack() as stack:
            folder = os.open(self._path.parent, os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, folder)
            fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self._path.unlink(missing_ok=True)  # A killed process may have left it.
            os.mkfifo(self._path, 0o600)
            stack.callback(self._path.unlink)
            yield

    def _open(self) -> BinaryIO | None:
        """Open the pipe for writing, or return None if it has no reader yet."""
        try:
            return os.fdopen(os.open(self._path, os.O_WRONLY | os.O_NONBLOCK), "wb")
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            return None


def _write(pipe: BinaryIO, pieces: Pieces, stop: threading.Event) -> None:
    """Write `pieces` into a pipe, and close it. Blocks. If the reader leaves, containerd's response has the reason."""
    with suppress(BrokenPipeError), pipe:
        os.set_blocking(pipe.fileno(), True)
        fcntl.fcntl(pipe, F_SETPIPE_SZ, PIPE_BYTES)
        pipe.writelines(pieces(stop))
