"""Runs a program that prints a password: a credential helper, or a plugin of the kubelet."""

import os
import signal
from collections.abc import Mapping, Sequence
from contextlib import suppress
from subprocess import DEVNULL, PIPE, Popen, TimeoutExpired

_OUTPUT_BYTES_MAX = 256 * 1024


class ProgramFailed(Exception):
    """A credential helper or plugin has failed.

    The message is written to follow the program's name, as in "fails with exit status 1". It never quotes `output`,
    which may contain a secret.
    """

    def __init__(self, message: str, output: bytes = b"") -> None:
        super().__init__(message)
        self.output = output


def output_of(command: Sequence[str], request: bytes, variables: Mapping[str, str], seconds_max: float) -> bytes:
    """Run `command` with `request` as its input, and return its standard output. Blocks.

    The program gets this process's environment, plus `variables`. Raises ProgramFailed if the program cannot be
    started, fails, prints too much, or runs longer than `seconds_max`.
    """
    try:
        process = Popen(  # noqa: S603 -- the operator's own file names it
            command, stdin=PIPE, stdout=PIPE, stderr=DEVNULL, env={**os.environ, **variables}, process_group=0
        )
    except OSError as error:
        raise ProgramFailed(f"cannot be run: {error.strerror}") from None
    except ValueError:
        raise ProgramFailed("cannot be run: an argument or an environment variable is invalid") from None
    with process:
        try:
            output, _ = process.communicate(request, seconds_max)
        except TimeoutExpired:
            _kill_group(process)
            raise ProgramFailed(f"does not finish within {seconds_max:g} s") from None
    if len(output) > _OUTPUT_BYTES_MAX:
        raise ProgramFailed(f"prints more than {_OUTPUT_BYTES_MAX} bytes")
    if process.returncode != 0:
        raise ProgramFailed(f"fails with exit status {process.returncode}", output)
    return output


def _kill_group(process: Popen[bytes]) -> None:
    """Kill the process and its children, and wait for them.

    If a script hangs, the cause is usually one of its children. As the first process of a container, peerd inherits
    those children and must reap them.
    """
    with suppress(ProcessLookupError, ChildProcessError):
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        while True:
            os.waitpid(-process.pid, 0)
