"""Migrates copies of a cache, and kills the first run before its first write, the second before its second, and so on.

    python -m tests.migrations.killed CACHE KEEP_LIST FOLDER

The copies are FOLDER/0, FOLDER/1 and so on. The last run is the first that has no write left to be killed at.
"""

import os
import shutil
import signal
import sys
from functools import partial
from pathlib import Path

from app.cache.layout import Layout
from app.keep.keep_list.watch import read_goals
from app.migrations import migrate

WRITES_MAX = 200

_CHANGES = {"os.mkdir", "os.remove", "os.rename", "os.rmdir", "os.truncate", "os.utime"}


def main(cache_dir: Path, keep_list: Path, folder: Path) -> None:
    for writes in range(WRITES_MAX):
        copy = shutil.copytree(cache_dir, folder / str(writes))
        if (child := os.fork()) == 0:
            kill_after(writes)
            migrate(Layout(copy), partial(read_goals, keep_list))
            os._exit(0)
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        if code != -signal.SIGKILL:
            sys.exit(code)
    sys.exit(f"the migration has over {WRITES_MAX} writes")


def kill_after(writes: int) -> None:
    """Let this process change the disk so many times, and kill it when it tries again."""

    def audit(event: str, arguments: tuple) -> None:
        nonlocal writes
        if event in _CHANGES or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)):
            if not writes:
                os.kill(os.getpid(), signal.SIGKILL)
            writes -= 1

    sys.addaudithook(audit)


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
