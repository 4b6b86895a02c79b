"""How `make` creates its Python environment, and recreates an unusable one. These tests install no packages."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pip
import pytest

from tests.support.commands import completed

pytestmark = pytest.mark.packaging

ROOT = Path(__file__).parents[2]
STAMP = ".venv/.installed-run"


PYTHON = f"""#!/bin/sh
# Creates environments in a moment: with the pip of the tests instead of a copy.
[ "$1" != -c ] || exec {sys.executable} "$@"
{sys.executable} "$@" --without-pip && cd .venv/lib/python3*/site-packages && echo {Path(pip.__file__).parents[1]} > pip.pth
"""


def make(clone: Path, *variables: str) -> subprocess.CompletedProcess[str]:
    command = ["make", STAMP, "PYTHON=../python", "PIP_INSTALL=true", *variables]
    return subprocess.run(command, cwd=clone, capture_output=True, text=True, check=False)


def has_pip(clone: Path) -> bool:
    return subprocess.run([clone / ".venv/bin/python", "-m", "pip", "--version"], check=False).returncode == 0


@pytest.fixture(scope="module")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The files that `make` needs, and a Python environment."""
    clone = tmp_path_factory.mktemp("clone") / "peerd"
    (clone / "requirements").mkdir(parents=True)
    for name in ("Makefile", "pyproject.toml", "requirements/build.txt", "requirements/run.txt"):
        shutil.copy(ROOT / name, clone / name)
    (clone.parent / "python").write_text(PYTHON)
    (clone.parent / "python").chmod(0o755)
    result = make(clone)
    assert result.returncode == 0, result.stderr
    assert f"into {clone}/.venv" in result.stdout
    return clone


def without_pip(clone: Path) -> None:
    """Debian's Python creates this if python3-venv is missing."""
    shutil.rmtree(clone / ".venv")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", clone / ".venv"], check=True)


def interrupted(clone: Path) -> None:
    """pip was killed while it copied files."""
    (clone / STAMP).unlink()
    assert make(clone, "PIP_INSTALL=false").returncode != 0
    (clone / ".venv/half-a-package").touch()


def python_gone(clone: Path) -> None:
    """The Python that the environment refers to was upgraded."""
    for link in (clone / ".venv/bin").glob("python*"):
        link.unlink()
        link.symlink_to("/usr/bin/python3.0")


def moved(clone: Path) -> None:
    """Scripts contain the previous path of the clone."""
    (clone / ".venv/bin/peerd").write_text("#!/former/peerd/.venv/bin/python\n")


@pytest.mark.parametrize("damage", [without_pip, interrupted, python_gone, moved], ids=lambda damage: damage.__name__)
def test_unusable_environment_is_recreated(clone: Path, damage: Callable[[Path], None]) -> None:
    damage(clone)
    result = make(clone)
    assert result.returncode == 0, result.stderr
    assert has_pip(clone)
    assert not (clone / ".venv/half-a-package").exists()
    assert not (clone / ".venv/bin/peerd").exists()
    assert "Installing" in result.stdout
    assert "Installing" not in make(clone).stdout, "nothing is left to do"


@pytest.mark.parametrize(
    ("variables", "index"),
    [({}, "https://file.example"), ({"PIP_INDEX_URL": "https://a.example"}, "https://a.example")],
)
def test_uv_gets_the_settings_of_pip(tmp_path: Path, variables: dict[str, str], index: str) -> None:
    config = tmp_path / "pip.conf"
    config.write_text("[global]\nindex-url = https://file.example\ncert = /our CAs.pem\n[install]\ntimeout = 90\n")
    names = ("UV_INDEX_URL", "SSL_CERT_FILE", "UV_HTTP_TIMEOUT")
    output = subprocess.check_output(
        [ROOT / "scripts/like_pip.sh", sys.executable, "printenv", *names],
        env={"PATH": os.defpath, "PIP_CONFIG_FILE": str(config), **variables},
        text=True,
    )
    assert output.splitlines() == [index, "/our CAs.pem", "90"]


def test_old_python_is_refused_at_once(tmp_path: Path) -> None:
    shutil.copy(ROOT / "Makefile", tmp_path)
    (tmp_path / "sitecustomize.py").write_text("import sys\nsys.version_info = (3, 14, 8)\n")
    command = ["make", ".venv/pyvenv.cfg", f"PYTHON=env PYTHONPATH=. {sys.executable}"]
    result = completed(command, cwd=tmp_path)
    assert result.returncode != 0
    assert "peerd needs Python 3.15 or newer" in result.stderr
    assert not (tmp_path / ".venv").exists()


def test_demo_on_another_system_points_to_docker_compose(tmp_path: Path) -> None:
    shutil.copy(ROOT / "Makefile", tmp_path)
    (tmp_path / "uname").write_text("#!/bin/sh\necho Darwin\n")
    (tmp_path / "uname").chmod(0o755)
    result = completed(["make", "demo"], cwd=tmp_path, env={"PATH": f"{tmp_path}:{os.environ['PATH']}"})
    assert result.returncode != 0
    assert "The demo needs Linux, and this is Darwin" in result.stderr
    assert "docker-compose" in result.stderr
    assert not (tmp_path / ".venv").exists()
