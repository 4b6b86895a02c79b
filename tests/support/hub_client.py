"""Runs the real `huggingface_hub` like users' programs do: in a separate process, with only `HF_ENDPOINT` set.

The process is `python -m tests.support.hub_client CALL ARGUMENTS`, which prints the result or the error of the call.
"""

import json
import os
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
OLD_PACKAGES = Path(sys.prefix) / "old-hub"


@dataclass
class Client:
    """A client of one endpoint.

    `home` is its cache. Without an endpoint, it uses the real hub and this machine's settings.
    """

    endpoint: str | None
    home: Path
    token: str | None = None
    is_old: bool = False
    """Whether it has huggingface_hub 0.34."""

    def begin(self, call: str, **arguments: Any) -> Call:
        """Start a call of a function of `huggingface_hub`."""
        command = [sys.executable, "-m", "tests.support.hub_client", call, json.dumps(arguments)]
        return Call(
            subprocess.Popen(command, cwd=ROOT, env=self.environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        )

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables of a program that loads models."""
        # Python refuses a socket's timeout of years, which a machine may have set to mean "never".
        environment = {**os.environ, "HF_HOME": str(self.home), "HF_HUB_ETAG_TIMEOUT": "300"}
        if self.endpoint is not None:
            # Without this machine's settings, to test the defaults that users get.
            environment = {name: value for name, value in os.environ.items() if not name.startswith("HF_")}
            environment |= {"HF_ENDPOINT": self.endpoint, "HF_HOME": str(self.home), "XDG_CACHE_HOME": str(self.home)}
            # The command asks a registry for its newest version otherwise.
            environment |= {"HF_HUB_DISABLE_UPDATE_CHECK": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
        if self.is_old:
            environment["PYTHONPATH"] = str(OLD_PACKAGES)
        if self.token is not None:
            environment["HF_TOKEN"] = self.token
        return environment

    def run(self, program: Path | str, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a program, such as `hf`, with this client's settings."""
        command = [Path(sys.executable).parent / program, *arguments]
        return subprocess.run(
            command,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
            timeout=120,
        )

    def call(self, call: str, **arguments: Any) -> Any:
        """Call a function of `huggingface_hub`, and wait for the result. Raises ClientError."""
        return self.begin(call, **arguments).result()


class ClientError(Exception):
    """An error that `huggingface_hub` raised, with its name and text."""

    def __init__(self, name: str, text: str) -> None:
        super().__init__(f"{name}: {text}")
        self.name = name


@dataclass
class Call:
    """A call in progress."""

    process: subprocess.Popen[bytes]
    seconds: float = 0.0
    """How long the call took, without the start of the process. `result` sets it."""

    def result(self) -> Any:
        """Wait for the result of the call. Raises ClientError."""
        output, errors = self.process.communicate()
        assert self.process.returncode == 0, errors.decode()
        returned, raised, self.seconds = json.loads(output.splitlines()[-1])
        if raised is not None:
            raise ClientError(*raised)
        return returned


def contents(folder: str) -> dict[str, bytes]:
    """The files of a downloaded snapshot, by path."""
    root = Path(folder)
    return {path.relative_to(root).as_posix(): path.read_bytes() for path in root.rglob("*") if path.is_file()}


def main() -> None:
    import huggingface_hub

    call, arguments = sys.argv[1:]
    function = getattr(huggingface_hub, call)  # This imports the function's module.
    began = time.monotonic()
    try:
        outcome = function(**json.loads(arguments)), None
    except Exception as error:
        outcome = None, (type(error).__name__, str(error))
    print(json.dumps([*outcome, time.monotonic() - began]))


if __name__ == "__main__":
    main()
