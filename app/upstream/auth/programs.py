"""Runs a program that prints a password: a credential helper, or a plugin of the kubelet."""

import os
import select
import signal
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from subprocess import DEVNULL, PIPE, Popen, TimeoutExpired
from typing import IO, cast

_OUTPUT_BYTES_MAX = 256 * 1024


class ProgramFailed(Exception):
    """The message continues a sentence about the program. It has nothing of `output`, which may contain a secret."""

    def __init__(self, message: str, output: bytes = b"") -> None:
        super().__init__(message)
        self.output = output


def output_of(command: Sequence[str], request: bytes, variables: Mapping[str, str], seconds_max: float) -> bytes:
    """Run `command` with `request` as its input, and `variables` in addition to this process's environment.

    Blocks. Raises ProgramFailed.
    """
    try:
        process = Popen(  # noqa: S603 -- the operator's own file names it
            command,
            bufsize=0,
            stdin=PIPE,
            stdout=PIPE,
            stderr=DEVNULL,
            env={**os.environ, **variables},
            process_group=0,
        )
    except OSError as error:
        raise ProgramFailed(f"cannot be run: {error.strerror}") from None
    except ValueError:
        raise ProgramFailed("cannot be run: an argument or an environment variable is invalid") from None
    with process:
        try:
            output = _communicate(process, request, seconds_max)
        except ProgramFailed:
            _kill_group(process)
            raise
        except TimeoutExpired:
            _kill_group(process)
            raise ProgramFailed(f"does not finish within {seconds_max:g} s") from None
    if process.returncode != 0:
        raise ProgramFailed(f"fails with exit status {process.returncode}", output)
    return output


def _communicate(process: Popen[bytes], request: bytes, seconds_max: float) -> bytes:
    """Like `Popen.communicate`, which has no limit for the output. A request is one name, and fits into the pipe."""
    stdin, stdout = cast("tuple[IO[bytes], IO[bytes]]", (process.stdin, process.stdout))
    deadline = time.monotonic() + seconds_max
    with suppress(BrokenPipeError), stdin:
        stdin.write(request)
    readable = select.poll()
    readable.register(stdout, select.POLLIN)
    output = b""
    while len(output) <= _OUTPUT_BYTES_MAX:
        if not readable.poll(max(deadline - time.monotonic(), 0) * 1000):
            raise TimeoutExpired(process.args, seconds_max)
        if not (more := stdout.read(_OUTPUT_BYTES_MAX)):
            process.wait(deadline - time.monotonic())
            return output
        output += more
    raise ProgramFailed(f"prints more than {_OUTPUT_BYTES_MAX} bytes")


def _kill_group(process: Popen[bytes]) -> None:
    """In a script, it is usually a child that hangs. As a container's first process, peerd must reap that too."""
    with suppress(ProcessLookupError, ChildProcessError):
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        while True:
            os.waitpid(-process.pid, 0)
