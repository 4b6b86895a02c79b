"""`scripts/generate_api.py`. `make check-generated` runs it on the project itself."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.system


def generate(root: Path, *options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(root / "scripts" / "generate_api.py"), *options]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def contents(root: Path) -> dict[str, bytes]:
    folder = root / "app" / "api"
    return {
        str(path.relative_to(folder)): path.read_bytes()
        for path in folder.rglob("*")
        if path.is_file() and "__pycache__" not in path.parts
    }


@pytest.fixture
def copy(root: Path, tmp_path: Path) -> Path:
    """A copy of the files for generating, which tests may damage. Its path contains a space, as a user's may."""
    target = tmp_path / "a copy"
    for name in ("openapi", "app/api"):
        shutil.copytree(root / name, target / name, ignore=shutil.ignore_patterns("__pycache__"))
    (target / "scripts").mkdir()
    for script in root.glob("scripts/generate_api*.py"):
        shutil.copy(script, target / "scripts")
    return target


def test_differences_are_shown_and_then_removed(copy: Path) -> None:
    """One test for all kinds of differences, because each run of the generator takes seconds."""
    committed, folder = contents(copy), copy / "app" / "api"
    (folder / "models.py").write_bytes(committed["models.py"].replace(b"uptime_seconds", b"uptime_minutes"))
    (folder / "routers" / "stale.py").write_text("router = None\n")
    (folder / "routers" / "hub.py").unlink()
    description = copy / "openapi" / "peerd.yaml"
    description.write_text(description.read_text().replace("operationId: get_status", "operationId: show_status"))
    damaged = contents(copy)

    result = generate(copy, "--check")
    assert result.returncode == 1
    for difference in ("-    uptime_minutes:", "+    uptime_seconds:", "-router = None", "hub.py", "show_status"):
        assert difference in result.stdout
    assert "make generate" in result.stderr
    assert contents(copy) == damaged

    assert generate(copy).returncode == 0
    generated = contents(copy)
    assert generated.keys() == committed.keys()
    assert {name for name in committed if generated[name] != committed[name]} == {
        "openapi.json",
        "routers/operations.py",
    }
    assert b"operations.show_status(request)" in generated["routers/operations.py"]
