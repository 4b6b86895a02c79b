"""Installs programs from conda-forge for which Debian 12 has no package."""

import subprocess
from functools import cache
from pathlib import Path

import pytest

_INSTALL = Path(__file__).parents[2] / "scripts/conda_programs.sh"


def conda_folder(package: str) -> Path:
    """The folder with the programs of a package. Skips the test where it cannot be installed."""
    run = _installation(package)
    if run.returncode != 0:
        pytest.fail(run.stderr)
    if not run.stdout:
        pytest.skip(run.stderr.strip())
    return Path(run.stdout.strip())


@cache
def _installation(package: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([_INSTALL, package], capture_output=True, text=True, check=False)
