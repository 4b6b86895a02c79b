"""Installs programs from conda-forge for which Debian 12 has no package."""

from pathlib import Path

from tests.support.needs import installed_by


def conda_folder(package: str) -> Path:
    """The folder with the programs of a package."""
    return installed_by("conda_programs.sh", package)
