"""The list of releases, and their code from this clone's history."""

import atexit
import hashlib
import shlex
import shutil
import tempfile
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from tests.support.commands import output_of
from tests.support.forked import EXECUTABLE
from tests.support.needs import CACHE, check_tier, installed, unavailable
from tests.support.tiers import Tier

ROOT = Path(__file__).parents[2]


@dataclass(frozen=True)
class Release:
    """A released version. It runs on the Python packages of this environment."""

    version: str
    commit: str

    def __str__(self) -> str:
        return self.version

    @cached_property
    def tree(self) -> Path:
        """Its files, without tests and benchmarks. With this folder as PYTHONPATH, `peerd` runs the release.

        Tests must not change them. They stay in the cache, so that Python compiles them only once.
        """
        check_tier("an earlier release", Tier.SYSTEM)
        git = (installed("git", "git"), "-C", ROOT)
        if not (ROOT / ".git").exists():
            unavailable("Earlier releases come from git's history, and this folder has none: use `git clone`")
        if output_of([*git, "rev-parse", "--is-shallow-repository"]).strip() == "true":
            unavailable("Earlier releases come from git's history, and this clone is shallow: git fetch --unshallow")
        entry = ROOT / "peerd.py"  # The installed command starts there, and 0.1 has no such module.
        folder = CACHE / "releases" / f"{self.commit}-{hashlib.sha256(entry.read_bytes()).hexdigest()[:12]}"
        if not folder.exists():
            folder.parent.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=folder.parent) as name:
                archive, files = Path(name, "release.tar"), Path(name, "files")
                files.mkdir()
                output_of([*git, "archive", "--output", archive, self.commit, ":!tests", ":!bench"])
                output_of(["tar", "--extract", "--file", archive, "--directory", files])
                shutil.copy(entry, files)
                with suppress(OSError):  # Another process was faster.
                    files.rename(folder)
        return folder

    @cached_property
    def program(self) -> Path:
        """Its `peerd` command."""
        folder = Path(tempfile.mkdtemp(prefix=f"peerd-{self.version}-"))
        atexit.register(shutil.rmtree, folder)
        return write_command(folder / "run-peerd", "env", f"PYTHONPATH={self.tree}", EXECUTABLE)


RELEASES = {
    release.version: release
    for release in (
        Release("0.1.0", "7d9460cb19050a6a5489b9f48d4ce1110c4dd1c6"),
        Release("0.1.1", "08c22b8245748bcdf7c3dcfb27b7309f10e665b1"),  # It reports its version as 0.1.0.
        Release("0.2.0", "56c5a8fb2d84e02578d190ce65eb3b6285d66daf"),
        Release("0.3.0", "13c56dbfa04f48cde1cbd0f3d489f0c01bc7a6f5"),
        Release("0.4.0", "fe0654bf1eae3148c113d64ac7782f4db2cdff56"),
        Release("0.5.0", "1320a9e09f86b56a968e1524395b23c2bd8f72a2"),
        Release("0.6.0", "5a40d01bb7ed740fa1e54d4b9decaaf765b396bf"),
        Release("0.7.0", "e7e1691dc22a5837912ac5c9775870a5e60eefd8"),
        Release("0.8.0", "b80e030cadc16f7466b40ae6f0b3005b0f77d553"),
        Release("0.9.0", "12b029d1dffeb99fbba086c027f5fa955c582316"),
    )
}
"""The oldest first. docs/development/releasing.md says when to add one."""

LAST_RELEASE = list(RELEASES.values())[-1]


def program_of(name: str) -> Path:
    """The `peerd` command of the release with this version. Any other name is a path."""
    return RELEASES[name].program if name in RELEASES else Path(name)


def write_command(path: Path, *words: str | Path) -> Path:
    """Write a script that becomes this command, with further arguments. Returns its path."""
    path.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, words))} "$@"\n')
    path.chmod(0o755)
    return path
