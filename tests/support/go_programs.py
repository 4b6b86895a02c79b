"""Builds Go programs for which Debian 12 has no package."""

from pathlib import Path

from tests.support.needs import installed_by


def folder_of(name: str) -> Path:
    """The folder with the programs of `name`."""
    return installed_by("go_programs.sh", name)
