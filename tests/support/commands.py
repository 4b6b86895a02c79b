"""Runs commands to their end. program.py has servers."""

import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.support.needs import CACHE, installed
from tests.support.traces import discarding_changes


def completed(command: Sequence[str | Path], **options: Any) -> subprocess.CompletedProcess[str]:
    """The exit code, output and errors of a command, which may fail. `options` are those of `subprocess.run`."""
    return subprocess.run(command, check=False, capture_output=True, text=True, **options)


def output_of(command: Sequence[str | Path], **options: Any) -> str:
    """The output of a command that must succeed."""
    result = completed(command, **options)
    assert result.returncode == 0, f"{' '.join(map(str, command))}: {result.stderr}"
    return result.stdout


def skopeo_command() -> list[str]:
    """Runs skopeo without the machine's policy, and without adding to its list of known blobs."""
    for_users = ("env", f"XDG_DATA_HOME={CACHE / 'skopeo'}")
    return [*discarding_changes("/var/lib"), *for_users, installed("skopeo", "skopeo"), "--insecure-policy"]


def skopeo(*arguments: str) -> str:
    return output_of([*skopeo_command(), *arguments], timeout=200)
