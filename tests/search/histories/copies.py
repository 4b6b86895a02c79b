"""Runs a check in a copy of the world, so that it takes no time from the history and leaves no trace in it.

The copy is a forked process with copies of all files. The original stands still meanwhile.
"""

import asyncio
import gc
import os
import pickle
import random
import shutil
import tempfile
import traceback
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NoReturn

from app.cache.linux import memfd_create


def temporary_folder() -> tempfile.TemporaryDirectory[str]:
    """For the files of a world. They are in memory, if possible."""
    return tempfile.TemporaryDirectory(dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else None)


async def in_copy(folder: Path, check: Callable[[], Awaitable[Any]]) -> Any:
    """The result of `check`, or its exception. `folder` has all files that it may change."""
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    random_state = random.getstate()
    open_files = _open_files(folder)
    original = folder.rename(folder.with_suffix(".original"))
    reading, writing = os.pipe()
    if (child := os.fork()) == 0:
        try:
            asyncio._set_running_loop(loop)  # Python resets these three in a new process.
            asyncio.tasks._swap_current_task(loop, task)
            random.setstate(random_state)
            gc.disable()
            _copy_folder(str(original), str(folder))
            for descriptor, path in open_files.items():
                _reopen(descriptor, path)
            _report(writing, await check())
        except Exception as error:
            error.add_note(traceback.format_exc())
            _report(writing, error)
        finally:
            os._exit(1)
    os.close(writing)
    with open(reading, "rb") as pipe:
        report = pipe.read()
    os.waitpid(child, 0)
    shutil.rmtree(folder)
    original.rename(folder)
    if isinstance(result := pickle.loads(report), Exception):
        raise result
    return result


@contextmanager
def waiting_for_copies() -> Iterator[None]:
    """Wait at the end for all processes that were forked meanwhile, because a copy can outlive its original."""
    reading, writing = os.pipe()
    try:
        yield
    finally:
        os.close(writing)
        with open(reading, "rb") as pipe:
            pipe.read()  # Each of them has inherited the other end.


def _report(descriptor: int, result: object) -> NoReturn:
    with open(descriptor, "wb") as pipe:
        pickle.dump(result, pipe)
    os._exit(0)


def _open_files(folder: Path) -> dict[int, str]:
    """By descriptor: the paths of this process's open files in a folder, or in memory."""
    paths = {}
    for name in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            paths[int(name)] = os.readlink(f"/proc/self/fd/{name}")
    return {descriptor: path for descriptor, path in paths.items() if path.startswith((f"{folder}/", "/memfd:"))}


def _copy_folder(source: str, target: str) -> None:
    """As `shutil.copytree`, which takes five times as long."""
    os.mkdir(target)
    for entry in list(os.scandir(source)):
        if entry.is_dir():
            _copy_folder(entry.path, f"{target}/{entry.name}")
        else:
            _copy_file(entry.path, os.open(f"{target}/{entry.name}", os.O_WRONLY | os.O_CREAT))


def _copy_file(source: str, target: int) -> None:
    """Copy bytes and times to a descriptor, and close that."""
    descriptor = os.open(source, os.O_RDONLY)
    status = os.fstat(descriptor)
    os.write(target, os.read(descriptor, status.st_size))
    os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))
    os.close(descriptor)
    os.close(target)


def _reopen(descriptor: int, path: str) -> None:
    """Let a descriptor stand for the copy of its file."""
    if path.endswith(" (deleted)"):
        copy = memfd_create("copy")
        _copy_file(f"/proc/self/fd/{descriptor}", os.dup(copy))
    else:
        copy = os.open(path, os.O_RDONLY if os.path.isdir(path) else os.O_RDWR)
    os.dup2(copy, descriptor)
    os.close(copy)
