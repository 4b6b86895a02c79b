"""Starts `peerd` without its imports, which take seconds of CPU time: a loaded process forks for each command.

Each command still has its own process, and the surroundings that the caller gives it (see `fork_server.py`). All have
the same seed for Python's hashes, share memory pages, and end without freeing their modules. So tests of start-up,
imports and memory use `EXECUTABLE`, and so does all that runs outside pytest, such as benchmarks. Only a forked node
can be patient with its peers (`long_timeouts.py`).

A forked process cannot enter another user or PID namespace. There, `python -m tests.support.forked COMMAND` runs a
command with a server of its own.
"""

import atexit
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

from tests.support import late_threads
from tests.support.program import start_child

EXECUTABLE = str(Path(sys.executable).with_name("peerd"))
"""The console script of this interpreter's environment, independent of PATH."""

_HERE = Path(__file__).parent


@cache
def forked_peerd() -> str:
    """The path of a program that behaves like `EXECUTABLE`. Its folder can be put in PATH."""
    if "PYTEST_VERSION" not in os.environ:
        return EXECUTABLE
    folder = Path(tempfile.mkdtemp(prefix="peerd-tests-"))
    launcher = folder / "peerd"
    launcher.write_text(f"#!{sys.executable} -IS\n{(_HERE / 'launcher.py').read_text()}")
    launcher.chmod(0o755)
    (folder / "executable").symlink_to(EXECUTABLE)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(str(folder / "socket"))
        listener.listen()
        options = ["--late-threads"] if late_threads.is_on() else []
        server = start_child(
            [sys.executable, _HERE / "fork_server.py", str(listener.fileno()), *options],
            pass_fds=[listener.fileno()],
            stdout=subprocess.DEVNULL,
            start_new_session=True,  # After Ctrl-C, fixtures still stop their nodes in order.
        )

    @atexit.register
    def end() -> None:
        server.kill()
        server.wait()
        shutil.rmtree(folder)

    return str(launcher)


def search_path(rest: str) -> str:
    """A value of PATH in which `peerd` is the forked one, followed by this environment's programs and `rest`."""
    return f"{Path(forked_peerd()).parent}:{Path(EXECUTABLE).parent}:{rest}"


if __name__ == "__main__":
    sys.exit(subprocess.call(sys.argv[1:], env=os.environ | {"PATH": search_path(os.environ["PATH"])}))
