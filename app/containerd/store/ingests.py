"""Finds containerd's unfinished file of a blob, its *ingest*. The layout is the same from containerd 1.6 to 2.4.

    <content folder>/ingest/<hash of the ref>/
        ref     `<namespace>/<number>/<kind of blob>-<digest>`, perhaps with a name and `@` before the digest
        data    the bytes so far, in order; it is truncated if containerd starts again

containerd creates these before it requests the blob. When it has verified the digest, it renames `data` to the blob's
name. It deletes the folder of a cancelled pull when that pull's lease ends (`plugins/content/local/store.go` and
`writer.go`, `core/metadata/content.go`).
"""

import os
from contextlib import suppress
from pathlib import Path

from app.cache.open_file import OpenFile
from app.content.digest import Digest


def open_ingest(content_dir: Path, namespace: str, digest: Digest) -> OpenFile | None:
    """Open containerd's unfinished file of a blob for reading, or return None if none is readable. Blocks."""
    try:
        folders = list((content_dir / "ingest").iterdir())
    except OSError:
        return None
    for folder in folders:
        with suppress(OSError):  # Another ingest has just ended.
            ref = (folder / "ref").read_text(errors="replace")
            if ref.startswith(f"{namespace}/") and ref.endswith(str(digest)):
                return OpenFile(os.open(folder / "data", os.O_RDONLY | os.O_CLOEXEC))
    return None
