"""The containerd releases for tests: Debian 12's, and a current one that is built for the tests."""

import os
import shutil
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache

import pytest

from app.containerd.config import ContainerdVersion
from tests.support.go_programs import folder_of
from tests.support.needs import UNPACKED, installed, need_root


@dataclass(frozen=True)
class Programs:
    """containerd, ctr and the shim of one release.

    Args:
        containerd: path of the daemon.
        path: the folders of all programs, as in PATH.
        release: the result of `containerd --version`.
    """

    containerd: str
    path: str
    release: ContainerdVersion

    @property
    def environ(self) -> dict[str, str]:
        """The environment variables with which these programs find each other."""
        return {**os.environ, "PATH": self.path}

    @property
    def one_platform(self) -> list[str]:
        """Options for ctr to skip the manifests of other platforms, as kubelets do. ctr 1 always skips them."""
        return ["--skip-metadata"] if self.release.major >= 2 else []

    @classmethod
    @cache
    def find(cls, path: str) -> Programs:
        containerd = shutil.which("containerd", path=path) or installed("containerd", "containerd")
        installed("runc", "runc")
        version = subprocess.run([containerd, "--version"], capture_output=True, text=True, check=True, timeout=30)
        release = ContainerdVersion.parse(version.stdout.split()[2])
        assert release is not None, version.stdout
        return cls(containerd, path, release)


def containerd_1() -> Programs:
    """Debian's package."""
    need_root()
    return Programs.find(f"{UNPACKED}:{os.environ['PATH']}")


def containerd_2() -> Programs:
    """The current release, which is built on first use."""
    need_root()
    return Programs.find(f"{folder_of('containerd')}:{os.environ['PATH']}")


def with_releases(*releases: Callable[[], Programs]) -> pytest.MarkDecorator:
    """Runs a test that depends on the fixture `programs` with each of these releases."""
    return pytest.mark.parametrize("programs", releases, ids=lambda one: one.__name__.replace("_", " "), indirect=True)


with_each_release = with_releases(containerd_1, containerd_2)
