"""Runs commands to their end. program.py has servers."""

import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.support.needs import installed


def completed(command: Sequence[str | Path], **options: Any) -> subprocess.CompletedProcess[str]:
    """The exit code, output and errors of a command, which may fail. `options` are those of `subprocess.run`."""
    return subprocess.run(command, check=False, capture_output=True, text=True, **options)


def output_of(command: Sequence[str | Path], **options: Any) -> str:
    """The output of a command that must succeed."""
    result = completed(command, **options)
    assert result.returncode == 0, f"{' '.join(map(str, command))}: {result.stderr}"
    return result.stdout


def skopeo(*arguments: str) -> str:
    return output_of([installed("skopeo", "skopeo"), "--insecure-policy", *arguments], timeout=200)
